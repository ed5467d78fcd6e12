//! The names under which the outputs of a task may be saved.

use crate::arguments::input_filter::{IGNORE_FILE, is_generated};
use forge_adapters::command::Pattern;
use forge_api::private::{holds_credentials, is_version_control};
use forge_api::task::TaskOutput;
use forge_api::tree::{FileEntry, FileType};
use forge_client::hash_file;
use std::io;
use std::path::Path;

/// How the names of a user's scripts end, in lower case. `.gitignore` decides what a Python project sends.
const CODE_ENDINGS: [&str; 12] =
    [".bash", ".gitignore", ".jl", ".pl", ".py", ".r", ".rprofile", ".sbatch", ".sh", ".smk", "makefile", "snakefile"];

/// Why an output is skipped: in its location, a file could be run as the user. This is only a warning, since a task may
/// well have cloned a repository.
#[derive(Debug, thiserror::Error)]
pub enum Protected {
    #[error("not saving `{0}` (version control); to save it, name it as an output when you run the job")]
    VersionControl(String),
    #[error("not saving `{0}` (hidden); to save it, choose an empty folder")]
    Hidden(String),
    #[error("leaving out `{0}` (version control), because its hooks would run as you")]
    Hooks(String),
    #[error("not saving `{0}` ({1}); to save it, name it as an output when you run the job")]
    Unnamed(String, &'static str),
}

/// Checks that the hub's name for an output is one that the user can expect.
pub fn check(declared: Option<&[Pattern]>, task: u32, output: &TaskOutput) -> io::Result<()> {
    let is_declared =
        declared.is_none_or(|patterns| patterns.iter().any(|pattern| pattern.matches(&output.entry.path)));
    if !(has_own_name(task, output) && is_declared) {
        return Err(io::Error::other("it is not a declared output"));
    }
    check_version_control(declared.unwrap_or_default(), &output.entry.path).map_err(io::Error::other)?;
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

/// Returns whether a pattern matches a path. For a hidden path, the pattern has to start with a dot.
pub fn is_declared(declared: &[Pattern], path: &str) -> bool {
    let covers = |pattern: &Pattern| pattern.as_str().starts_with('.') || !path.starts_with('.');
    declared.iter().any(|pattern| pattern.matches(path) && covers(pattern))
}

/// Checks that a change to a working directory may be saved below `root`. A protected name has to be `declared`.
pub fn check_change(
    declared: &[Pattern],
    root: &Path,
    allows_hidden: bool,
    task: u32,
    output: &TaskOutput,
) -> io::Result<()> {
    if !has_own_name(task, output) {
        return Err(io::Error::other("it is not in the task's own folder"));
    }
    let path = output.entry.path.as_str();
    check_version_control(declared, path).map_err(io::Error::other)?;
    let is_named =
        |part: &str| declared.iter().any(|pattern| pattern.as_str().starts_with(part) && pattern.matches(path));
    let root = std::path::absolute(root)?;
    for part in parents(path).chain([path]) {
        let local = root.join(part);
        let kind = if part == path { output.entry.r#type } else { FileType::Folder };
        let is_private = match kind {
            FileType::Link => holds_credentials(&local, true) || holds_credentials(&local, false),
            _ => holds_credentials(&local, kind == FileType::Folder),
        };
        if is_private && !is_named(part) {
            return Err(io::Error::other(Protected::Unnamed(part.into(), "credentials")));
        }
        // Python runs even a new file in an environment, where version control would not show it.
        if kind != FileType::File && is_generated(&local) && !is_named(part) {
            return Err(io::Error::other(Protected::Unnamed(part.into(), "environment or cache")));
        }
    }
    // A task must not decide what the next job is sent.
    if Path::new(&path.to_lowercase()).ends_with(IGNORE_FILE) && !is_named(path) {
        return Err(io::Error::other(Protected::Unnamed(path.into(), "it decides what is sent")));
    }
    let local = root.join(path);
    let is_code = CODE_ENDINGS.iter().any(|ending| path.to_lowercase().ends_with(ending)) && local.is_file();
    if is_code && !is_named(path) && !holds(&local, &output.entry) {
        return Err(io::Error::other(Protected::Unnamed(path.into(), "it would replace your code")));
    }
    if path.starts_with('.') && !allows_hidden && !is_named(".") {
        let outermost = parents(path).next().unwrap_or(path);
        return Err(io::Error::other(Protected::Unnamed(outermost.into(), "hidden")));
    }
    Ok(())
}

/// Returns whether a local file or link has the contents of an entry.
pub fn holds(local: &Path, entry: &FileEntry) -> bool {
    match &entry.target {
        Some(target) => local.read_link().is_ok_and(|found| found == Path::new(target)),
        None => {
            local.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() == entry.bytes)
                && hash_file(local).is_ok_and(|digest| Some(digest.to_string()) == entry.digest)
        }
    }
}

/// Returns whether an output is to be saved under its path, directly or in its task's folder.
fn has_own_name(task: u32, output: &TaskOutput) -> bool {
    // A task's own folder is named after its number or its parameters, as in `7` or `rate-0.1`.
    let is_own_folder = |folder: &str| folder == task.to_string() || (folder.contains('-') && !folder.starts_with('.'));
    output.saved_path == output.entry.path || output.folder().is_some_and(is_own_folder)
}

/// Returns the folders that a path is in, starting with the outermost.
pub fn parents(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(move |(end, _)| &path[..end])
}

/// Checks that a pattern spells out each version-control folder in a path. A hook there would run outside any sandbox.
fn check_version_control(declared: &[Pattern], path: &str) -> Result<(), Protected> {
    let names = Vec::from_iter(path.split('/'));
    let count_named_folders =
        |pattern: &Pattern| pattern.as_str().split('/').filter(|name| is_version_control(name)).count();
    let named_count =
        declared.iter().filter(|pattern| pattern.matches(path)).map(count_named_folders).max().unwrap_or(0);
    let mut version_control_positions = (0..names.len()).filter(|index| is_version_control(names[*index]));
    // Skip as many version-control folders as a pattern names. A further one is not spelled out, and is refused.
    match version_control_positions.nth(named_count) {
        Some(unnamed) => Err(Protected::VersionControl(names[..=unnamed].join("/"))),
        None => Ok(()),
    }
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
            let output = TaskOutput {
                entry: FileEntry { path: path.into(), ..FileEntry::default() },
                saved_path: saved_path.into(),
            };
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

    #[test]
    fn version_control_folder_has_to_be_spelled_out() {
        let declared = ["*", ".*", "{name}", "mine/.git"].map(pattern_for_any_task);
        for path in [".git/hooks/a", "a/b/.GIT/config", "a/.git", "mine/.hg/hgrc", "mine/.git/a/.git/config"] {
            assert!(check_version_control(&declared, path).is_err(), "{path}");
        }
        for path in ["mine/.git/config", "a/.gitignore"] {
            assert!(check_version_control(&declared, path).is_ok(), "{path}");
        }
    }
}
