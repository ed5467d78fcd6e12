//! The inputs that differ between tasks, such as `reads/{sample}_R1.fq`.

use super::manifest::{self, InputFile};
use super::path::PATH_BYTES_MAX;
use super::template::{Modifier, Part, Source, Template, Unknown, Values};
use alloc::string::String;
use alloc::vec::Vec;

/// A path with placeholders for a task's parameters.
///
/// # Examples
/// ```
/// use forge_tasks::command::TaskInput;
///
/// let index = TaskInput::parse("{bam}.bai", &["bam".into()]).expect("a known parameter");
/// assert_eq!(index.path(vec!["./out/a.bam".into()]).text, "out/a.bam.bai");
/// assert!(index.path(vec!["".into()]).is_optional);
/// ```
#[derive(Clone, Debug)]
pub struct TaskInput(Template);

/// What a [`TaskInput`] stands for in one task.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TaskPath {
    /// The path, without empty and `.` components, unless it is a URL. Empty if it is too long.
    pub text: String,
    /// Whether the path was built from an empty parameter value. Such an input is used only if there is a file with
    /// exactly this path.
    pub is_optional: bool,
}

impl TaskInput {
    /// Parses `text` for a job with these parameters.
    ///
    /// # Errors
    /// If a placeholder is not a parameter.
    pub fn parse(text: &str, names: &[String]) -> Result<TaskInput, Unknown> {
        let template = Template::parse(text, names)?;
        if template.sources().any(|source| !matches!(source, Source::Parameter(_))) {
            let detail = "the path of an input cannot depend on `{task}` or `{seed}`".into();
            return Err(Unknown { detail, fix: "use a parameter, such as a range of integers".into() });
        }
        Ok(TaskInput(template))
    }

    /// Returns the positions of the parameters that the path uses.
    pub fn parameters(&self) -> impl Iterator<Item = usize> {
        self.0.sources().filter_map(|source| if let Source::Parameter(at) = source { Some(at) } else { None })
    }

    /// Returns the parameter that decides in which folder the path starts, as in `{bam}.bai` or `{bam.dir}/index`.
    pub fn leading_parameter(&self) -> Option<usize> {
        match self.0.0.first()? {
            Part::Placeholder(Source::Parameter(at), Modifier::Whole | Modifier::Dir) => Some(*at),
            _ => None,
        }
    }

    /// Returns the path of the task that has these values.
    pub fn path(&self, parameters: Vec<String>) -> TaskPath {
        // An empty parameter, such as a blank cell in a table, means that the task may lack this input.
        let is_optional = self.parameters().any(|at| parameters[at].is_empty());
        let text = self.0.render(&Values { task: 0, seed: 0, parameters }, PATH_BYTES_MAX).unwrap_or_default();
        // A URL is kept as it is. A path loses its empty and `.` components, but keeps a leading slash.
        if text.contains("://") {
            return TaskPath { text, is_optional };
        }
        let mut names: Vec<&str> = text.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
        if text.starts_with('/') {
            names.insert(0, "");
        }
        TaskPath { text: names.join("/"), is_optional }
    }
}

impl TaskPath {
    /// Returns the file, or the files of the folder, that this path names. `files` must be sorted by path.
    pub(super) fn select<'f>(&self, files: &'f [InputFile]) -> &'f [InputFile] {
        match manifest::named(files, &self.text) {
            [first, ..] if self.is_optional && first.path() != self.text => &[],
            named => named,
        }
    }
}
