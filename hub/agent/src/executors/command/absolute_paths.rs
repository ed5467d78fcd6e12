//! Keeps a job that names its own folder by the absolute path from running where that path does not exist.
//!
//! Suppose that a script runs `find /data/ana/study -name '*.csv'`. A sandbox with namespaces shows the task's copy of
//! the folder at that path. Any other sandbox cannot, so the script would find nothing and still succeed. An agent that
//! lacks the path therefore searches the job's command, scripts and configuration files for it. If the path occurs, the
//! agent fails the attempt before the program starts, and the hub tries other agents.

use super::sandboxes::Provided;
use crate::runner::Workspace;
use forge_api::saving::is_code;
use forge_api::tree::FileEntry;
use forge_contract::adapter::Blobs;
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use forge_tasks::command::{ClientFolder, ClientPaths, InputFile, Invocation};
use std::path::Path;

/// Larger files are taken for data, and are not searched.
const SEARCHED_BYTES_MAX: u64 = 1 << 20;
const CONFIGURATION_ENDINGS: [&str; 7] = [".cfg", ".conf", ".ini", ".json", ".toml", ".yaml", ".yml"];
/// Programs name these folders for their own purposes, even if the user happens to submit a job from one of them.
const SYSTEM_FOLDERS: [&str; 2] = ["/", "/tmp"];

/// The folders of a job that its tasks do not find at their absolute paths.
pub struct MissingFolders<'a> {
    folders: Vec<&'a ClientFolder>,
    /// The user's home folder, through which a script can also name a folder.
    home: Option<&'a str>,
    reason: &'static str,
}

impl<'a> MissingFolders<'a> {
    /// Finds the `wanted` folders that the tasks in a workspace can reach neither as a copy nor as the original.
    pub fn find(wanted: Option<&'a ClientPaths>, workspace: &Workspace, provided: &Provided) -> MissingFolders<'a> {
        let mut folders = Vec::new();
        for folder in wanted.into_iter().flat_map(|client| &client.folders) {
            let path = Path::new(&folder.path);
            let is_visible = !workspace.isolation().confines_files() || provided.has_on_a_volume(path);
            let exists = workspace.client_paths().folders.contains(folder) || (is_visible && path.is_dir());
            if !exists && !workspace.runs_in_place() && !SYSTEM_FOLDERS.contains(&folder.path.as_str()) {
                folders.push(folder);
            }
        }
        let home = wanted.and_then(|client| client.home.as_deref());
        MissingFolders { folders, home, reason: why_missing(workspace) }
    }

    /// Checks the scripts and configuration files among the inputs that all tasks share.
    ///
    /// # Errors
    /// `folder_not_shared`, or any error from `blobs`.
    pub fn check_files(&self, files: &[InputFile], blobs: &dyn Blobs) -> Result<(), Stop> {
        for folder in &self.folders {
            for file in files {
                let Some(name) = path_within(folder, file) else { continue };
                let Some(stored) = file.entry.stored().filter(|_| is_searched(name, file)) else { continue };
                let mut contents = vec![0; stored.bytes as usize];
                blobs.read(&stored.digest, stored.offset, &mut contents)?;
                if str::from_utf8(&contents).is_ok_and(|text| self.is_named(folder, text, &[files])) {
                    let fix = "use a relative path or, if the job does not need that file, list it in `.forgeignore`";
                    return Err(self.refusal(folder, &format!("`{name}`"), fix));
                }
            }
        }
        Ok(())
    }

    /// Checks one task's command line and environment variables, which include a batch script.
    ///
    /// # Errors
    /// `folder_not_shared`.
    pub fn check_command(&self, invocation: &Invocation, shared: &[InputFile]) -> Result<(), Stop> {
        let inputs = [shared, invocation.inputs.as_slice()];
        for folder in &self.folders {
            let mut texts = invocation.argv.iter().chain(invocation.env.iter().map(|(_, value)| value));
            if texts.any(|text| self.is_named(folder, text, &inputs)) {
                return Err(self.refusal(folder, "the command or its environment", "use a relative path"));
            }
        }
        Ok(())
    }

    /// Returns whether `text` has the absolute path of `folder`, of a pattern in it, or of one of the `inputs` in it.
    fn is_named(&self, folder: &ClientFolder, text: &str, inputs: &[&[InputFile]]) -> bool {
        let is_sent = |name: &str| {
            let mut paths = inputs.iter().copied().flatten().filter_map(|file| path_within(folder, file));
            paths.any(|path| path.split('/').next() == Some(name))
        };
        let mut spellings = vec![folder.path.clone()];
        if let Some(rest) = self.home.and_then(|home| folder.path.strip_prefix(home)?.strip_prefix('/')) {
            spellings.extend(["~", "$HOME", "${HOME}"].map(|home| format!("{home}/{rest}")));
        }
        spellings.iter().any(|path| mentions(text, path, is_sent))
    }

    fn refusal(&self, folder: &ClientFolder, place: &str, fix: &str) -> Stop {
        let path = &folder.path;
        let reason = self.reason;
        let detail = format!(
            "this agent cannot show your folder at {path}, because {reason}; {place} names that path, so {fix}"
        );
        Stop::failed(FailureCode::FolderNotShared, detail)
    }
}

/// Says why a workspace cannot show a folder at the path that it has on the client.
pub(super) fn why_missing(workspace: &Workspace) -> &'static str {
    if workspace.isolation().has_namespaces() {
        "that path overlaps with the system, the job's software or a volume"
    } else {
        "its sandbox has no namespaces, which it needs to mount a folder at another path"
    }
}

/// Returns an input's path relative to `folder`, or `None` if the input lies elsewhere.
fn path_within<'f>(folder: &ClientFolder, file: &'f InputFile) -> Option<&'f str> {
    if folder.input == "." {
        return Some(file.path());
    }
    file.path().strip_prefix(folder.input.as_str())?.strip_prefix('/')
}

/// Returns whether a file is a script or a configuration file. Hidden files and notebooks are left out, because tools
/// record the paths of earlier runs in them.
fn is_searched(name: &str, file: &InputFile) -> bool {
    let is_record = name.ends_with(".ipynb") || name.split('/').any(|part| part.starts_with('.'));
    let is_configuration = CONFIGURATION_ENDINGS.iter().any(|ending| name.ends_with(ending));
    !is_record
        && (1..=SEARCHED_BYTES_MAX).contains(&file.entry.bytes())
        && (is_configuration || is_code(&FileEntry::from(file.entry.clone())))
}

/// Returns whether `text` has `path` itself, a pattern in that folder, or a name in it that `is_sent`. Any other name,
/// such as `.venv`, would be missing on every agent.
fn mentions(text: &str, path: &str, is_sent: impl Fn(&str) -> bool) -> bool {
    let is_in_name = |c: char| c.is_alphanumeric() || "._-".contains(c);
    text.match_indices(path).any(|(start, _)| {
        let before = &text[..start];
        let after = &text[start + path.len()..];
        // A path may follow a flag directly, as in `-I/data/ana/study`, or be a default, as in `${DATA:-/data/ana}`.
        let word = &before[before.trim_end_matches(is_in_name).len()..];
        if !(word.is_empty() || word.starts_with('-')) || after.starts_with(is_in_name) {
            return false;
        }
        let Some(inside) = after.strip_prefix('/') else { return true };
        let rest = inside.trim_start_matches(is_in_name);
        let name = &inside[..inside.len() - rest.len()];
        // A name with other characters, such as a space, is cut short. It counts unless its end is certain.
        let is_whole = rest.is_empty() || rest.starts_with(['/', '\n', '"', '\'', ':']);
        name.is_empty() || !is_whole || is_sent(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_into_the_sent_folder_count() {
        let counts = |text: &str| mentions(text, "/ana/study", |name| name == "data");
        for text in ["cd /ana/study", "'/ana/study/data/a'", "/ana/study/run_*.csv", "-I/ana/study/", "/ana/study/$f"] {
            assert!(counts(text), "{text}");
        }
        for text in ["/ana/study2/data", "/old/ana/study/data", "/ana/study/.venv/bin/python", "study/data"] {
            assert!(!counts(text), "{text}");
        }
    }
}
