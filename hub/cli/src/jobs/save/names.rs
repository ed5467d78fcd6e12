//! The names under which the outputs of a task may be saved.

use forge_api::saving::unnamed_version_control;
use forge_api::task::TaskOutput;
use forge_tasks::command::Pattern;
use std::io;

/// Why an output is not saved for safety: a file in that place, such as a Git hook, could later be run as the user.
/// This is only a warning and not an error, since a task may well have cloned a repository.
#[derive(Debug, thiserror::Error)]
pub enum Protected {
    #[error("not saving `{0}` (hidden); to save it, choose an empty folder")]
    Hidden(String),
    #[error("leaving out `{0}` (version control), because its hooks would run as you")]
    Hooks(String),
    #[error("not saving `{0}` ({1}); to save it, name it as an output when you run the job")]
    Unnamed(String, String),
}

/// Fails if a task's output may not be saved at the path that the hub gives for it. The path must be the output's own,
/// possibly in its task's subfolder. It must match the `declared` patterns, if there are any, and hidden or version
/// control files need a pattern that names them.
pub fn check(declared: Option<&[Pattern]>, task: u32, output: &TaskOutput) -> io::Result<()> {
    let is_declared =
        declared.is_none_or(|patterns| patterns.iter().any(|pattern| pattern.matches(&output.entry.path)));
    if !has_own_name(task, output) {
        return Err(io::Error::other("it is not a declared output"));
    }
    if !is_declared {
        return Err(io::Error::other(Protected::Unnamed(output.entry.path.clone(), "not a declared output".into())));
    }
    if let Some(part) = unnamed_version_control(declared.unwrap_or_default(), &output.entry.path) {
        return Err(io::Error::other(Protected::Unnamed(part.into(), "version control".into())));
    }
    // A hidden output needs a pattern that starts with a dot. Otherwise `--output '*'` would let a task replace
    // `.bashrc`.
    let matches_with_leading_dot =
        |pattern: &Pattern| pattern.as_str().starts_with('.') && pattern.matches(&output.entry.path);
    if output.saved_path.starts_with('.')
        && declared.is_some_and(|patterns| !patterns.iter().any(matches_with_leading_dot))
    {
        return Err(io::Error::other("it is hidden, and no --output that starts with a dot matches it"));
    }
    Ok(())
}

/// Returns whether an output is to be saved under its path, directly or in its task's folder.
fn has_own_name(task: u32, output: &TaskOutput) -> bool {
    // A task's own folder is named after its number or its parameters, as in `7` or `rate-0.1`.
    let is_own_folder = |folder: &str| folder == task.to_string() || (folder.contains('-') && !folder.starts_with('.'));
    output.saved_path == output.entry.path || output.folder().is_some_and(is_own_folder)
}

/// Returns a pattern that matches what an `--output` stands for in any task.
pub fn pattern_for_any_task(output: &str) -> Pattern {
    let output = output.trim_start_matches("./").trim_end_matches('/');
    match output.find('{').zip(output.rfind('}')).filter(|(open, close)| open < close) {
        Some((open, close)) => Pattern::new(&format!("{}**{}", &output[..open], &output[close + 1..])),
        None => Pattern::new(output),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::tree::FileEntry;

    #[test]
    fn only_declared_names_are_accepted() {
        let declared = ["./plots/", "{f.dir}/{f.stem}.json"].map(pattern_for_any_task);
        let accepts = |path: &str, saved_path: &str| {
            let output = TaskOutput::new(FileEntry { path: path.into(), ..FileEntry::default() }, saved_path.into());
            check(Some(&declared), 7, &output).is_ok()
        };
        assert!(
            accepts("plots/a.png", "7/plots/a.png") && accepts("a.json", "a.json") && accepts("d/a.json", "d/a.json")
        );
        assert!(
            accepts("a.json", "n-1/a.json") && !accepts("a.json", "src/a.json") && !accepts("a.json", "n-1/../a.json")
        );
        assert!(!accepts("Makefile", "Makefile") && !accepts("a.json", "Makefile"));
        assert!(!accepts(".vscode/tasks.json", ".vscode/tasks.json") && accepts("plots/.zarray", "plots/.zarray"));
    }
}
