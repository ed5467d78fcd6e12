//! Decides which of the files that tasks have changed in their working directory may be saved to the user's folder, and
//! where.
//!
//! This module has the checks that need no access to the user's files. A client adds the checks that depend on what is
//! in its local folder. `tests/paths/saved.json` has test cases for both parts.

use crate::private::{GENERATED_MARKERS, IGNORE_FILE, is_version_control};
use crate::task::TaskOutput;
use crate::tree::{FileEntry, FileType};
use forge_event::Digest;
use forge_tasks::command::{EntryKind, Pattern, TreeEntry, tree_digest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The endings of the file names of a user's scripts. A task's file replaces such a script only if the user has named
/// it as an output. `.gitignore` is included because it determines which files a Python project uploads.
const SCRIPTS: &str = ".bash .gitignore .jl .pl .py .r .rprofile .sbatch .sh .smk makefile snakefile";
/// The endings of the files that Python, R, Make or Snakemake may load automatically, so that even a new one could run
/// code.
const LOADED: &str = ".pth .py .pyc .rprofile .smk .snakemake .so makefile snakefile";
/// The endings of all other source files, and of the configuration files from which tools run commands.
const SOURCES: &str = ".awk .bat .c .cc .cjs .class .cmake .cpp .cs .csh .cu .cxx .dll .do .dylib .exe .f .f90 .f95 .fish \
    .go .h .hpp .hs .hy .ipynb .jar .java .js .kt .lua .m .mjs .mk .nf .php .pm .ps1 .pyx .qmd .rb .rmd .rs .scala \
    .slurm .sql .swift .tcl .ts .xsh .zsh .pre-commit-config.yaml .vscode/tasks.json cargo.toml cmakelists.txt \
    dockerfile justfile package.json pyproject.toml requirements.txt .cargo/config.toml .renviron .whl \
    nextflow.config setup.cfg tox.ini";
/// Maximum number of versions of one path that are remembered as safe to overwrite.
const VERSIONS_MAX: usize = 4;

/// What a job's tasks have created or changed in their copies of a working directory.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct WorkdirChanges {
    /// Whether the caller submitted this job. Files from another user's job must not overwrite any local file.
    pub own: bool,
    /// The changed files, ordered by task, and within a task as in its `outputs`.
    pub files: Vec<FileChange>,
    /// Some of the files that tasks have deleted from their copies. `deleted_count` is the largest number that any one
    /// task has deleted. Saving the changes never deletes a local file.
    pub deleted: Vec<String>,
    pub deleted_count: u64,
    /// The tasks whose list of files the cluster has lost.
    pub lost_tasks: Vec<u32>,
    /// The `first_task` of the next page, if there is one.
    pub next_task: Option<u32>,
}

/// A file as one task has created or changed it. If all tasks that wrote this path agree on its contents, `saved_path`
/// is the path itself. Otherwise `saved_path` is inside `task_folder`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FileChange {
    #[serde(flatten)]
    pub output: TaskOutput,
    pub task: u32,
    /// The task's own folder. The file is saved in this folder if it cannot be saved at its own path.
    pub task_folder: String,
    /// Why the file must not be saved. Null if it may be saved.
    pub refusal: Option<Refusal>,
    /// The leading part of the path that the user has written out, without wildcards, in a declared output. The user
    /// has asked for that part explicitly, so it is exempt from the checks that protect local files. May be empty.
    pub named: String,
    /// Whether the file matches a declared output. Such a file may also overwrite a local file that was not sent with
    /// the job.
    pub declared: bool,
    /// Whether a local file at this path counts as the user's code, and must not be overwritten with different
    /// contents.
    pub guarded: bool,
    /// The versions of the local file that may be overwritten: the version that was sent with the job and, if the job
    /// is a retry, the versions that the earlier jobs produced.
    pub replaces: Vec<FileEntry>,
}

/// Why a file must not be saved. `path` is the protected file or folder, which the user would have to name as an output
/// to have it saved.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Refusal {
    pub path: String,
    pub reason: String,
}

/// Returns the folders that a path is in, starting with the outermost.
pub fn parents(path: &str) -> impl DoubleEndedIterator<Item = &str> {
    path.match_indices('/').map(move |(end, _)| &path[..end])
}

fn has_ending(path: &str, endings: &str) -> bool {
    let path = path.to_lowercase();
    endings.split(' ').any(|ending| path.ends_with(ending))
}

/// Returns whether an entry is source code or executable.
pub fn is_code(entry: &FileEntry) -> bool {
    let is_source = [SCRIPTS, LOADED, SOURCES].iter().any(|endings| has_ending(&entry.path, endings));
    entry.executable || (is_source && entry.r#type != FileType::Folder)
}

/// Returns the first version-control folder in `path`, such as `.git`, that no `declared` output names explicitly.
/// Saving into such a folder is unsafe, because a hook in it would run as the user.
pub fn unnamed_version_control<'p>(declared: &[Pattern], path: &'p str) -> Option<&'p str> {
    let count_named = |pattern: &Pattern| pattern.as_str().split('/').filter(|name| is_version_control(name)).count();
    let named_count = declared.iter().filter(|pattern| pattern.matches(path)).map(count_named).max().unwrap_or(0);
    parents(path).chain([path]).filter(|part| part.rsplit('/').take(1).any(is_version_control)).nth(named_count)
}

/// Decides whether and where each file that a job's tasks have changed is saved. Pass all of the changes to
/// [`SavingRule::observe`] before asking for a decision.
#[derive(Debug, Default)]
pub struct SavingRule {
    /// Whether to apply stricter checks: new files that tools load automatically are refused, and YAML files, source
    /// code and executables are not overwritten.
    pub is_strict: bool,
    /// For each path, the versions of the local file that may be overwritten.
    replaceable: BTreeMap<String, Vec<FileEntry>>,
    /// What tasks have left at each path, or `None` if they disagree. The keys are digests, to bound their size.
    versions: BTreeMap<Digest, Option<Digest>>,
}

impl SavingRule {
    /// Allows a task's file to overwrite this version of a local file. Only the first `VERSIONS_MAX` versions of each
    /// path are kept.
    pub fn add_replaceable(&mut self, entry: FileEntry) {
        let versions = self.replaceable.entry(entry.path.clone()).or_default();
        if versions.len() < VERSIONS_MAX {
            versions.push(entry);
        }
    }

    /// Records one task's version of a path, in order to detect paths on which tasks disagree. Returns the number of
    /// distinct paths recorded so far.
    pub fn observe(&mut self, entry: &TreeEntry) -> usize {
        let as_folder = Digest::default();
        let own = if entry.kind == EntryKind::Folder { as_folder } else { tree_digest([entry]) };
        for (path, version) in parents(&entry.path).map(|folder| (folder, as_folder)).chain([(entry.path(), own)]) {
            let known = self.versions.entry(Digest::of(path.as_bytes())).or_insert(Some(version));
            known.take_if(|first| *first != version);
        }
        self.versions.len()
    }

    /// Returns whether `path` is a marker file that would make a folder of the job's inputs look like an environment or
    /// a cache. Later jobs would then leave that folder out of their uploads.
    fn hides_sent_files(&self, path: &str) -> bool {
        let Some((folder, name)) = path.rsplit_once('/') else { return false };
        let prefix = format!("{folder}/");
        GENERATED_MARKERS.contains(&name)
            && self.replaceable.range(prefix.clone()..).next().is_some_and(|(sent, _)| sent.starts_with(&prefix))
    }

    /// Decides whether and where a file that a task has changed is saved. `declared` are the output patterns that the
    /// user has given.
    pub fn decide(&self, task: u32, task_folder: &str, entry: FileEntry, declared: &[Pattern]) -> FileChange {
        let path = entry.path.as_str();
        let parts = || parents(path).chain([path]);
        let covering = Vec::from_iter(declared.iter().filter(|pattern| pattern.matches(path)).map(Pattern::as_str));
        let named = parts().rfind(|part| covering.iter().any(|pattern| pattern.starts_with(part))).unwrap_or_default();
        let in_folder = format!("{task_folder}/{path}");
        let replaces = [path, &in_folder].into_iter().filter_map(|place| self.replaceable.get(place));
        let replaces = Vec::from_iter(replaces.flatten().cloned());

        let is_profile = parents(path).any(|folder| has_ending(folder, "profiles")) && has_ending(path, ".yaml");
        let refusal = if let Some(part) = unnamed_version_control(declared, path) {
            Some((part, "version control"))
        } else if named == path {
            None
        } else if path.rsplit('/').next() == Some("HEAD") {
            // Git takes a folder of any name for a repository if it has this file, and obeys its configuration.
            Some((path, "version control"))
        } else if has_ending(path, "uv.toml") {
            Some((path, "it controls which packages are installed"))
        } else if has_ending(path, IGNORE_FILE) || parts().any(|part| self.hides_sent_files(part)) {
            Some((path, "it controls which files are uploaded"))
        } else if self.is_strict && (is_profile || has_ending(path, LOADED)) {
            Some((path, "code"))
        } else {
            None
        };
        let replaces_code = replaces.iter().any(is_code);
        let steers_workflow = has_ending(path, ".yaml .yml") || replaces_code;
        let is_disputed = parts().any(|part| self.versions.get(&Digest::of(part.as_bytes())) == Some(&None));
        let saved_path = if is_disputed { in_folder } else { path.to_owned() };
        FileChange {
            task,
            task_folder: task_folder.into(),
            refusal: refusal.map(|(path, reason)| Refusal { path: path.into(), reason: reason.into() }),
            named: named.into(),
            // A hidden path needs a pattern that starts with a dot, or `*` would let a task replace `.bashrc`.
            declared: covering.iter().any(|pattern| pattern.starts_with('.') || !path.starts_with('.')),
            guarded: named != path && (has_ending(path, SCRIPTS) || (self.is_strict && steers_workflow)),
            replaces,
            // A file that replaces code counts as code even without the executable bit, since `sh` can still run it.
            output: TaskOutput { code: replaces_code || is_code(&entry), entry, saved_path },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_would_steer_a_tool_is_refused() {
        let file = |path: &str| FileEntry::from(TreeEntry::of_blob(path.into(), Digest::default(), 1));
        let mut rule = SavingRule::default();
        rule.add_replaceable(file("data/a"));
        let is_refused = |path: &str| rule.decide(0, "0", file(path), &[]).refusal.is_some();
        assert_eq!(["uv.toml", "results/HEAD", "data/CACHEDIR.TAG", "data/conda-meta/a"].map(is_refused), [true; 4]);
        assert_eq!(["results/AHEAD", "build/CACHEDIR.TAG"].map(is_refused), [false; 2]);
    }

    #[test]
    fn replacement_of_an_executable_is_code_whatever_its_mode() {
        let file = |path: &str| FileEntry::from(TreeEntry::of_blob(path.into(), Digest::default(), 1));
        let mut rule = SavingRule::default();
        rule.add_replaceable(FileEntry { executable: true, ..file("configure") });
        rule.add_replaceable(file("data"));
        assert_eq!(["configure", "data"].map(|path| rule.decide(0, "0", file(path), &[]).output.code), [true, false]);
    }

    #[test]
    fn version_control_folder_has_to_be_spelled_out() {
        let declared = ["*", ".*", "**", "mine/.git"].map(Pattern::new);
        for path in [".git/hooks/a", "a/b/.GIT/config", "a/.git", "mine/.hg/hgrc", "mine/.git/a/.git/config"] {
            assert!(unnamed_version_control(&declared, path).is_some(), "{path}");
        }
        for path in ["mine/.git/config", "a/.gitignore"] {
            assert_eq!(unnamed_version_control(&declared, path), None, "{path}");
        }
    }
}
