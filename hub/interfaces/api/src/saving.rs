//! The rule for saving what tasks have changed in their working directory, as far as it needs no local file.
//!
//! A client adds only what depends on its own folder. `tests/paths/saved.json` has the fixtures for all of it.

use crate::private::{GENERATED_MARKERS, IGNORE_FILE, is_version_control};
use crate::task::TaskOutput;
use crate::tree::{FileEntry, FileType};
use forge_event::Digest;
use forge_tasks::command::{EntryKind, Pattern, TreeEntry, tree_digest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// How the names of a user's scripts end. No task replaces one unasked. `.gitignore` decides what a Python project sends.
const SCRIPTS: &str = ".bash .gitignore .jl .pl .py .r .rprofile .sbatch .sh .smk makefile snakefile";
/// The files that Python, R, Make or Snakemake would load even if they are new.
const LOADED: &str = ".pth .py .pyc .rprofile .smk .snakemake .so makefile snakefile";
/// Other source code, and the files that tools run commands from.
const SOURCES: &str = ".awk .bat .c .cc .cjs .class .cmake .cpp .cs .csh .cu .cxx .dll .do .dylib .exe .f .f90 .f95 .fish \
    .go .h .hpp .hs .hy .ipynb .jar .java .js .kt .lua .m .mjs .mk .nf .php .pm .ps1 .pyx .qmd .rb .rmd .rs .scala \
    .slurm .sql .swift .tcl .ts .xsh .zsh .pre-commit-config.yaml .vscode/tasks.json cargo.toml cmakelists.txt \
    dockerfile justfile package.json pyproject.toml requirements.txt .cargo/config.toml .renviron .whl \
    nextflow.config setup.cfg tox.ini";
/// Maximum number of replaceable versions of a path.
const VERSIONS_MAX: usize = 4;

/// What a job's tasks have created or changed in their copies of a working directory.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct WorkdirChanges {
    /// Whether you have submitted the job. Anyone else's replaces nothing.
    pub own: bool,
    /// Ordered by task, and then as in the task's `outputs`.
    pub files: Vec<FileChange>,
    /// Some of the files that tasks have deleted, and the most that one task has. Saving deletes nothing.
    pub deleted: Vec<String>,
    pub deleted_count: u64,
    /// The tasks whose list of files the cluster has lost.
    pub lost_tasks: Vec<u32>,
    /// The `first_task` of the next page, if there is one.
    pub next_task: Option<u32>,
}

/// One task's version of a path. Its `saved_path` is that path if all tasks agree, and is otherwise in `task_folder`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FileChange {
    #[serde(flatten)]
    pub output: TaskOutput,
    pub task: u32,
    /// Where the file also goes if its own path is taken.
    pub task_folder: String,
    /// Why it must not be saved.
    pub refusal: Option<Refusal>,
    /// The start of the path that a declared output spells out. No protection applies to that part.
    pub named: String,
    /// Whether it is a declared output, which also replaces a file that was not sent.
    pub declared: bool,
    /// Whether it must not be saved over a local file with other contents, because that is the user's code.
    pub guarded: bool,
    /// The local versions that it may replace: those that were sent, and those of the jobs that this one retries.
    pub replaces: Vec<FileEntry>,
}

/// The part of a path that would have had to be named as an output, and why.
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

/// Returns the first version-control folder in a path that no pattern spells out. A hook there would run as the user.
pub fn unnamed_version_control<'p>(declared: &[Pattern], path: &'p str) -> Option<&'p str> {
    let count_named = |pattern: &Pattern| pattern.as_str().split('/').filter(|name| is_version_control(name)).count();
    let named_count = declared.iter().filter(|pattern| pattern.matches(path)).map(count_named).max().unwrap_or(0);
    parents(path).chain([path]).filter(|part| part.rsplit('/').take(1).any(is_version_control)).nth(named_count)
}

/// Decides how the changes of one job are saved. It has to [see](SavingRule::observe) all of them first.
#[derive(Debug, Default)]
pub struct SavingRule {
    /// Whether new code is refused too, and no configuration or executable is replaced.
    pub is_strict: bool,
    /// The versions that may be replaced, by path.
    replaceable: BTreeMap<String, Vec<FileEntry>>,
    /// What tasks have left at each path, or `None` if they disagree. The keys are digests, to bound their size.
    versions: BTreeMap<Digest, Option<Digest>>,
}

impl SavingRule {
    /// Lets a change replace this version of a path. Only the first few versions of each count.
    pub fn add_replaceable(&mut self, entry: FileEntry) {
        let versions = self.replaceable.entry(entry.path.clone()).or_default();
        if versions.len() < VERSIONS_MAX {
            versions.push(entry);
        }
    }

    /// Notes one task's version of a path, and returns the number of paths that are known.
    pub fn observe(&mut self, entry: &TreeEntry) -> usize {
        let as_folder = Digest::default();
        let own = if entry.kind == EntryKind::Folder { as_folder } else { tree_digest([entry]) };
        for (path, version) in parents(&entry.path).map(|folder| (folder, as_folder)).chain([(entry.path(), own)]) {
            let known = self.versions.entry(Digest::of(path.as_bytes())).or_insert(Some(version));
            known.take_if(|first| *first != version);
        }
        self.versions.len()
    }

    /// Returns whether a path would mark a folder that was sent as an environment or a cache.
    fn hides_sent_files(&self, path: &str) -> bool {
        let Some((folder, name)) = path.rsplit_once('/') else { return false };
        let prefix = format!("{folder}/");
        GENERATED_MARKERS.contains(&name)
            && self.replaceable.range(prefix.clone()..).next().is_some_and(|(sent, _)| sent.starts_with(&prefix))
    }

    /// Decides about one change of a task, for which the user has `declared` these outputs.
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
            Some((path, "it decides what is installed"))
        } else if has_ending(path, IGNORE_FILE) || parts().any(|part| self.hides_sent_files(part)) {
            Some((path, "it decides what is sent"))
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
            // An executable that has lost its mode can still be run with `sh`.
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
