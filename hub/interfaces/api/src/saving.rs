//! Decides which of the files that tasks have changed in their working directory may be saved to the user's folder, and
//! where.
//!
//! This module has the checks that need no access to the user's files. A client adds the checks that depend on what is
//! in its local folder. `tests/paths/saved.json` has test cases for both parts.

use crate::private::{GENERATED_MARKERS, IGNORE_FILE, is_version_control};
use crate::task::TaskOutput;
use crate::tree::{FileEntry, FileType};
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use forge_tasks::command::{EntryKind, Pattern, Slice, TaskResult, TreeEntry, tree_digest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;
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
/// Size of each read from a file that tasks may have appended to.
const READ_BYTES: u64 = 1 << 20;
/// The folder, at the top of the destination, to which clients move the files that saving would otherwise destroy.
pub const BACKUP_FOLDER: &str = ".forge-backup";

/// What a job's tasks have created or changed in their copies of a working directory.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct WorkdirChanges {
    /// Whether the caller submitted this job. Files from another user's job must not overwrite any local file.
    pub own: bool,
    /// The changed files, ordered by task, and within a task as in its `outputs`.
    pub files: Vec<FileChange>,
    /// Some of the files that tasks have deleted from their copies. `deleted_count` is the largest number that any one
    /// task has deleted.
    pub deleted: Vec<String>,
    pub deleted_count: u64,
    /// The files and folders that were sent, that a task has deleted and that no task has written, as they were sent
    /// and in the order of their paths. A client moves such a file aside if it is unchanged, and removes such a folder
    /// if it is empty. Only the first page of the caller's own job has any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<FileChange>,
    /// Whether `removed` is incomplete, because an agent could not report all of the files that a task has deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unlisted_deletions: bool,
    /// The tasks whose list of files the cluster has lost.
    pub lost_tasks: Vec<u32>,
    /// The `first_task` of the next page, if there is one.
    pub next_task: Option<u32>,
}

/// A file as one task has created or changed it. If all tasks that wrote this path agree on its contents, `saved_path`
/// is the path itself. Otherwise, or if several tasks have appended to the file, `saved_path` is inside `task_folder`.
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
/// [`SavingRule::observe`], and then call [`SavingRule::dispute_additions`], before asking for a decision.
#[derive(Debug, Default)]
pub struct SavingRule {
    /// Whether to apply stricter checks: new files that tools load automatically are refused, and YAML files, source
    /// code and executables are not overwritten.
    pub is_strict: bool,
    /// For each path, the versions of the local file that may be overwritten.
    replaceable: BTreeMap<String, Vec<FileEntry>>,
    /// What tasks have left at each path, or `None` if they disagree. The keys are digests, to bound their size.
    versions: BTreeMap<Digest, Option<Digest>>,
    /// Where the contents are stored of each file that several tasks have written alike, by the digest of its path.
    repeated: BTreeMap<Digest, Slice>,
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
    /// records so far.
    pub fn observe(&mut self, entry: &TreeEntry) -> usize {
        let as_folder = Digest::default();
        let own = if entry.kind == EntryKind::Folder { as_folder } else { tree_digest([entry]) };
        let key = Digest::of(entry.path.as_bytes());
        if let Some(stored) = entry.stored()
            && self.versions.get(&key) == Some(&Some(own))
        {
            self.repeated.insert(key, *stored);
        }
        for (path, version) in parents(&entry.path).map(|folder| (folder, as_folder)).chain([(entry.path(), own)]) {
            let known = self.versions.entry(Digest::of(path.as_bytes())).or_insert(Some(version));
            known.take_if(|first| *first != version);
        }
        self.versions.len() + self.repeated.len()
    }

    /// Treats each of the `sent` files to which several tasks have appended the same bytes as one on which they
    /// disagree. A local run would have left all of those additions, so saving one of them would lose the others.
    ///
    /// # Errors
    /// Any error from `blobs`, unless a file is lost.
    pub fn dispute_additions(&mut self, sent: &[TreeEntry], blobs: &dyn Blobs) -> Result<(), Fault> {
        for original in sent {
            let key = Digest::of(original.path.as_bytes());
            if let Some(stored) = self.repeated.get(&key)
                && extends(stored, original, blobs)?
            {
                self.versions.insert(key, None);
            }
        }
        Ok(())
    }

    /// Returns whether a task has left something of the same sort, a folder or not, at the path of `entry`.
    fn is_written(&self, entry: &FileEntry) -> bool {
        match self.versions.get(&Digest::of(entry.path.as_bytes())) {
            Some(Some(version)) => (*version == Digest::default()) == (entry.r#type == FileType::Folder),
            Some(None) => true,
            None => false,
        }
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
        } else if parts().next() == Some(BACKUP_FOLDER) {
            Some((BACKUP_FOLDER, "it holds your backups"))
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
            output: TaskOutput { code: replaces_code || is_code(&entry), private: false, entry, saved_path },
        }
    }
}

/// Returns whether the `stored` file starts with all of the `original` file, and is longer. A lost file cannot be saved
/// anyway, and counts as no extension.
fn extends(stored: &Slice, original: &TreeEntry, blobs: &dyn Blobs) -> Result<bool, Fault> {
    let EntryKind::File { digest, .. } = &original.kind else { return Ok(false) };
    if stored.bytes <= original.bytes() {
        return Ok(false);
    }
    let mut hasher = blake3::Hasher::new();
    let mut buffer = Vec::new();
    while hasher.count() < original.bytes() {
        buffer.resize(READ_BYTES.min(original.bytes() - hasher.count()) as usize, 0);
        match blobs.read(&stored.digest, stored.offset + hasher.count(), &mut buffer) {
            Err(Fault { code: FailureCode::BlobLost, .. }) => return Ok(false),
            read => read?,
        }
        hasher.update(&buffer);
    }
    Ok(hasher.finalize() == digest.0)
}

/// Finds the files and folders that a job's tasks have deleted, among those that the job was sent.
#[derive(Debug)]
pub struct Deletions {
    /// The inputs and their parent folders, by path.
    sent: BTreeMap<String, FileEntry>,
    /// The first task that has deleted each path.
    deleted: BTreeMap<String, u32>,
    is_incomplete: bool,
}

impl Deletions {
    /// Starts without any deletions.
    pub fn among(inputs: &[TreeEntry]) -> Deletions {
        let mut sent = BTreeMap::new();
        for input in inputs {
            for folder in parents(&input.path) {
                let entry = FileEntry { path: folder.into(), r#type: FileType::Folder, ..FileEntry::default() };
                sent.insert(folder.to_owned(), entry);
            }
            sent.insert(input.path.clone(), FileEntry::from(input.clone()));
        }
        Deletions { sent, deleted: BTreeMap::new(), is_incomplete: false }
    }

    /// Adds what one task has deleted. `outputs` are sorted by path.
    pub fn add(&mut self, task: u32, result: &TaskResult, outputs: &[TreeEntry]) {
        let mut removed: Vec<&FileEntry> = Vec::new();
        if let Some((first, last)) = result.removed.bounds().filter(|(first, last)| first <= last) {
            for (path, entry) in self.sent.range::<str, _>((Bound::Included(first), Bound::Included(last))) {
                let output = outputs.binary_search_by_key(&path.as_str(), TreeEntry::path).ok().map(|at| &outputs[at]);
                let is_folder = entry.r#type == FileType::Folder;
                let is_kept = output.is_some_and(|output| (output.kind == EntryKind::Folder) == is_folder);
                if result.removed.contains(path) && !is_kept {
                    removed.push(entry);
                }
            }
        }
        // The set can also cover files that this task never had, such as the inputs of another task.
        let file_count = removed.iter().filter(|entry| entry.r#type != FileType::Folder).count();
        if result.removed.is_empty() || file_count > result.deleted.names.len() + result.deleted.unnamed_count as usize
        {
            self.is_incomplete |= result.deleted.unnamed_count > 0;
            removed = result.deleted.names.iter().filter_map(|name| self.sent.get(name)).collect();
        }
        for entry in removed {
            self.deleted.entry(entry.path.clone()).or_insert(task);
        }
    }

    /// Adds the deletions to `changes`. The `rule` must have observed the changes of all tasks.
    pub fn list(mut self, rule: &SavingRule, changes: &mut WorkdirChanges) {
        changes.has_unlisted_deletions = self.is_incomplete;
        for (path, task) in self.deleted {
            let Some(entry) = self.sent.remove(&path) else { continue };
            if rule.is_written(&entry) {
                changes.deleted.retain(|name| *name != path);
                continue;
            }
            let mut change = rule.decide(task, "", entry, &[]);
            // Without its `.gitignore`, a private file could end up in the user's next commit.
            if change.refusal.is_none() && !has_ending(&path, ".gitignore") {
                change.output.saved_path = path;
                change.replaces.clear();
                changes.removed.push(change);
            }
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
    fn deleted_folder_is_listed_whole_except_for_what_a_task_has_written() {
        let file = |path: &str| TreeEntry::of_blob(path.into(), Digest::default(), 1);
        let sent = ["keep", "out/1", "out/2", "out/3", "out/old/4"].map(file);
        let marked =
            [("keep", false), ("out", false), ("out/1", true), ("out/3", true), ("out/old", true), ("out/old/4", true)];
        let mut result =
            TaskResult { removed: forge_tasks::command::PathSet::at_least(&marked), ..TaskResult::default() };
        result.deleted.unnamed_count = 3;
        let list = |result: &TaskResult| {
            let mut rule = SavingRule::default();
            rule.observe(&file("out/2"));
            rule.observe(&file("out/3"));
            let mut deletions = Deletions::among(&sent);
            deletions.add(0, result, &[file("out/2")]);
            let mut changes = WorkdirChanges::default();
            deletions.list(&rule, &mut changes);
            let paths = Vec::from_iter(changes.removed.into_iter().map(|change| change.output.saved_path));
            (paths.join(" "), changes.has_unlisted_deletions)
        };
        assert_eq!(list(&result), ("out/1 out/old out/old/4".to_owned(), false));
        result.deleted.unnamed_count = 2;
        assert_eq!(list(&result), (String::new(), true));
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
