//! Files that a command wrote but that were discarded because they are not declared as outputs, and suggestions for
//! output patterns that would keep them.

use crate::readable::grouped;
use crate::remedy::{self, Suggestion};
use crate::text;
use forge_tasks::command::undeclared::{Discarded, IN_HOME, OUTSIDE};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use utoipa::ToSchema;

/// Files that a task has written, and that were discarded because they match none of its outputs.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct DiscardedFiles {
    /// The paths of up to 8 discarded files. A path with a final slash is a folder that contains discarded files.
    pub names: Vec<String>,
    /// The number of further discarded files and folders that are not listed in `names`.
    pub unnamed_count: u32,
}

/// A summary of the undeclared files that a job's tasks wrote, with one task as an example.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DiscardedSummary {
    /// The number of tasks that have discarded any files.
    pub task_count: u64,
    /// The example task: the first successful one that discarded files or, if none succeeded, the first that did so.
    pub task: u32,
    pub files: DiscardedFiles,
    /// A human-readable description of what was discarded.
    #[schema(example = "task 0 wrote files that are not outputs, and they were discarded: `result.csv`")]
    pub detail: String,
    /// How to keep such files.
    pub suggestions: Vec<Suggestion>,
}

impl DiscardedFiles {
    /// Lists the discarded files under names that are safe to print, or returns `None` if there are none.
    pub fn of(discarded: &Discarded) -> Option<DiscardedFiles> {
        if discarded.is_empty() {
            return None;
        }
        let printable = |name: &String| name.replace(|c| text::is_control(c) || c == '`', "?");
        let names = discarded.names.iter().map(printable).collect();
        Some(DiscardedFiles { names, unnamed_count: discarded.unnamed_count })
    }

    /// Formats the files as `` `a.csv`, `plots/` and 3 more``.
    pub fn list(&self) -> String {
        let names = Vec::from_iter(self.names.iter().map(|name| format!("`{name}`"))).join(", ");
        match u64::from(self.unnamed_count) {
            0 => names,
            count if names.is_empty() => format!("{} with a name that cannot be shown", grouped(count)),
            count => format!("{names} and {} more", grouped(count)),
        }
    }

    /// Returns output patterns that would have kept these files. A name that seems to depend on the task's `parameters`
    /// becomes a wildcard, so that the pattern also matches the files of other tasks.
    fn patterns(&self, parameters: &[String]) -> BTreeSet<String> {
        // Only a wildcard is sure to match the files whose names are unknown.
        if self.unnamed_count > 0 {
            return ["*".into()].into();
        }
        let pattern = |path: &String| {
            Vec::from_iter(path.split_terminator('/').map(|name| generalize(name, parameters))).join("/")
        };
        self.names.iter().filter(|name| !is_outside(name)).map(pattern).collect()
    }
}

fn is_outside(name: &str) -> bool {
    name.starts_with(IN_HOME) || name.starts_with(OUTSIDE)
}

/// Turns a file name into an output pattern. That is the name itself, or a glob such as `*.csv` if the name probably
/// differs between tasks or has special characters.
fn generalize(name: &str, parameters: &[String]) -> String {
    fn words(text: &str) -> impl Iterator<Item = &str> {
        text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty())
    }
    let is_plain = |text: &str| text.chars().all(|c| c.is_alphanumeric() || " +,-._".contains(c));
    let (stem, extension) = match name.rfind('.') {
        Some(dot) if name[dot..].contains(char::is_alphabetic) => name.split_at(dot),
        _ => (name, ""),
    };
    // A name that contains a digit, or a word from the task's parameters, probably differs between tasks.
    let has_parameter = words(stem)
        .any(|word| parameters.iter().any(|value| words(value).any(|parameter_word| parameter_word == word)));
    let may_vary = has_parameter || stem.contains(|c: char| c.is_ascii_digit());
    if !may_vary && is_plain(name) && !name.starts_with('-') {
        return name.into();
    }
    let hidden_prefix = if name.starts_with('.') { "." } else { "" };
    format!("{hidden_prefix}*{}", if is_plain(extension) { extension } else { "" })
}

impl DiscardedSummary {
    /// Summarizes the discarded files of `task_count` tasks, using the `files` and `parameters` of `task` as the
    /// example. `is_typical` says that every task is expected to write such files.
    pub fn new(
        task_count: u64,
        task: u32,
        files: DiscardedFiles,
        parameters: &[String],
        is_typical: bool,
    ) -> DiscardedSummary {
        let (who, example) = match task_count {
            1 => (format!("task {task}"), String::new()),
            _ => (format!("{} tasks", grouped(task_count)), format!(" in task {task}")),
        };
        let detail =
            format!("{who} wrote files that are not outputs, and they were discarded: {}{example}", files.list());
        let mut suggestions = Vec::new();
        if files.names.iter().any(|name| is_outside(name)) {
            suggestions.push(remedy::write_into_folder());
        }
        let patterns = files.patterns(parameters);
        if !patterns.is_empty() {
            suggestions.push(remedy::declare_outputs(&patterns, is_typical));
        }
        DiscardedSummary { task_count, task, files, detail, suggestions }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_tasks::command::Pattern;

    #[test]
    fn suggested_pattern_is_harmless_and_matches_its_file() {
        for (path, expected) in [
            ("result.h5", "result.h5"),
            ("my plots/a.png", "my plots/a.png"),
            ("run7/liver.sorted.bam", "*/*.bam"),
            ("core.4711", "*"),
            ("$(reboot)'`.txt", "*.txt"),
            ("a.{n}[x]", "*"),
            ("--help", "*"),
            (".a\u{202e}.csv", ".*.csv"),
        ] {
            let files = DiscardedFiles::of(&Discarded::of(&[path.into()])).expect("a file");
            assert_eq!(Vec::from_iter(files.patterns(&["reads/liver.fq".into()])), [expected]);
            assert!(Pattern::new(expected).matches(path), "{path}");
            assert!(!files.list().contains(text::is_control), "{files:?}");
        }
    }
}
