//! Text search over jobs. Everything that is searched is in the job's record, so a search reads no blobs.

use forge_event::JobId;
use forge_projections::jobs::Job;
use serde::Deserialize;

/// The fields in the spec of a command or a Python job that say what it runs, and on which files.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Program {
    argv: Vec<String>,
    /// The name of the Python function.
    name: Option<String>,
    task_inputs: Vec<String>,
    outputs: Vec<String>,
    optional_outputs: Vec<String>,
    stdout: Option<String>,
}

impl Program {
    fn of(job: &Job) -> Program {
        job.tasks().and_then(|_| serde_json::from_slice(&job.submitted.spec).ok()).unwrap_or_default()
    }
}

/// A text for a case-insensitive search.
pub struct SearchText(String);

impl SearchText {
    pub fn new(text: &str) -> SearchText {
        SearchText(text.to_lowercase())
    }

    fn is_in(&self, field: &str) -> bool {
        field.to_lowercase().contains(&self.0)
    }

    /// Returns whether the text is part of the job's command line, or of the name of its function.
    pub fn is_in_command(&self, job: &Job) -> bool {
        let Program { argv, name, .. } = Program::of(job);
        self.is_in(&name.unwrap_or_else(|| argv.join(" ")))
    }

    /// Returns whether the text is part of the path of an input file, or of an output as it was declared.
    pub fn is_in_files(&self, job: &Job) -> bool {
        let Program { task_inputs, outputs, optional_outputs, stdout, .. } = Program::of(job);
        let paths = [&job.submitted.input_paths, &task_inputs, &outputs, &optional_outputs];
        paths.into_iter().flatten().chain(&stdout).any(|path| self.is_in(path))
            || job.input_names.iter().flatten().any(|name| self.is_in(name))
    }

    /// Returns whether a job matches the search text. The job's ID, a label with its value (`team=ocean`) and a string
    /// value in the spec have to match in full. The name, group, kind, owner, command and file paths match if they
    /// contain the text, and so do the labels if the text has no `=`.
    pub fn is_in_job(&self, id: JobId, job: &Job, owner: Option<&str>) -> bool {
        let SearchText(text) = self;
        let fact = &job.submitted;
        let group = fact.group.as_ref().map(|group| group.name.as_str());
        let names = [fact.name.as_deref(), group, Some(&fact.kind), owner];
        let has_label =
            |label: String| if text.contains('=') { label.to_lowercase() == *text } else { self.is_in(&label) };
        names.into_iter().flatten().any(|name| self.is_in(name))
            || fact.labels.iter().any(|(name, value)| has_label(format!("{name}={value}")))
            || id.to_string() == *text
            || str::from_utf8(&fact.spec).is_ok_and(|spec| spec.to_lowercase().contains(&format!(":\"{text}\"")))
            || self.is_in_command(job)
            || self.is_in_files(job)
    }
}
