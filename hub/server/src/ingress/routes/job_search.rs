//! The texts by which a job can be found. They are all in its record, so a search reads no blobs.

use forge_adapters::command::manifest;
use forge_event::JobId;
use forge_event::limits::INPUT_PATH_BYTES_MAX;
use forge_projections::adapter::{Adapter, Blobs, Fault};
use forge_projections::jobs::Job;
use serde::Deserialize;

/// Returns the paths of a job's input files that its submission records.
///
/// # Errors
/// If the manifest cannot be read.
pub fn input_paths(adapter: &dyn Adapter, spec: &[u8], blobs: &dyn Blobs) -> Result<Vec<String>, Fault> {
    if adapter.tasks().is_none() {
        return Ok(Vec::new());
    }
    let Some(digest) = adapter.manifest(spec) else { return Ok(Vec::new()) };
    Ok(shallowest(manifest::load(&digest, blobs)?.into_iter().map(|file| file.entry.path).collect()))
}

/// Keeps as many paths as a submission can record. The shallowest come first, since users are likely to have typed
/// those.
fn shallowest(mut paths: Vec<String>) -> Vec<String> {
    paths.sort_by_cached_key(|path| path.matches('/').count());
    let mut bytes = 0;
    paths.retain(|path| {
        bytes += path.len();
        bytes <= INPUT_PATH_BYTES_MAX
    });
    paths.shrink_to_fit();
    paths
}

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

    /// Returns whether the text is the job's ID, one of its labels (`team=ocean`) or a string value in its spec, or part
    /// of anything else that describes the job.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_folder_does_not_displace_the_script_next_to_it() {
        let data = (0..1000).map(|number| format!("data/{number:04}.csv"));
        let kept = shallowest(data.chain(["train.py".into()]).collect());
        assert_eq!(kept[..2], ["train.py", "data/0000.csv"]);
        assert_eq!(kept.len(), 315);
    }
}
