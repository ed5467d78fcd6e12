//! Finds the tree of a task's outputs: those that it has declared and, in a writable copy, all of its changes.

use crate::attempt::{Contents, KeptFolder, OutputFile};
use crate::runner::workdir::Workdir;
use crate::runner::{Workspace, parents, staging, tree};
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode};
use forge_tasks::command::{
    EntryKind, Invocation, OUTPUT_BYTES_MAX, Outcome, PATH_BYTES_MAX, Pattern, Slice, TREE_BYTES_MAX, TREE_ENTRIES_MAX,
    TreeEntry, check_path, resolve_link,
};
use rustix::fs::{FileType, readlinkat};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex, PoisonError};

/// A file up to this size is read at once, so that it does not hold a file descriptor while it waits for its upload.
const READ_BYTES_MAX: u64 = 64 << 10;
/// A task with more outputs keeps its workspace until they have been uploaded.
const OPEN_MAX: usize = 128;
/// An upper bound on the size of an encoded entry, without its path and its target.
const ENTRY_BYTES_MAX: usize = 100;
/// Number of other files that are named if an output is missing.
const WRITTEN_MAX: usize = 8;
/// Maximum number of links in a row that are followed.
const HOPS_MAX: usize = 8;
/// The errors of the system that a task can cause, if only by replacing a file while it is being opened.
const TASK_ERRORS: [Errno; 8] = [
    Errno::ACCESS,
    Errno::PERM,
    Errno::NOENT,
    Errno::NOTDIR,
    Errno::LOOP,
    Errno::NAMETOOLONG,
    Errno::NXIO,
    Errno::AGAIN,
];

/// An entry of the tree and, for a file, the path in the workspace that has its contents.
pub struct Found {
    pub entry: TreeEntry,
    pub source: Option<String>,
}

impl Found {
    /// Describes the regular file at `source` as the output `path`.
    fn file(workspace: &Workspace, path: &str, source: String) -> io::Result<Found> {
        let metadata = workspace.open_file(&source)?.metadata()?;
        if staging::is_placeholder(&metadata) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let stored = Slice { bytes: metadata.len(), ..Slice::default() };
        let kind = EntryKind::File { digest: Digest::default(), is_executable: metadata.mode() & 0o100 != 0, stored };
        let mtime_ns = TreeEntry::mtime_ns_of(metadata.mtime(), metadata.mtime_nsec());
        Ok(Found { entry: TreeEntry { path: path.into(), kind, mtime_ns }, source: Some(source) })
    }
}

/// Returns what matches `patterns`, sorted by path, and what is wrong with that, if anything. Each of the `required`
/// patterns must match something. In a writable copy, every other change that can be kept is returned too.
///
/// # Errors
/// `scratch_unreadable` for an error that the task cannot have caused.
pub fn collect(
    workspace: &Workspace,
    patterns: &[Pattern],
    required: &[Pattern],
) -> Result<(Vec<Found>, Option<Outcome>), Fault> {
    let mut search = Search::run(workspace, patterns)?;
    if search.folders.len() > TREE_ENTRIES_MAX || workspace.workdir().is_some_and(Workdir::is_truncated) {
        return Ok((Vec::new(), Some(Outcome::TooManyOutputs)));
    }
    let mut outputs = Vec::new();

    // `tree_bytes` bounds the size of the listing of the outputs, and `total_bytes` counts their contents.
    let mut tree_bytes = 0;
    let mut total_bytes = 0u64;
    for (path, kind) in search.matches.clone() {
        let described = search.describe(&path, kind);
        let Some(found) = search.check(described, &path)? else { continue };
        let target_bytes = if let EntryKind::Link { target } = &found.entry.kind { target.len() } else { 0 };
        tree_bytes += (ENTRY_BYTES_MAX + path.len() + target_bytes) as u64;
        total_bytes = total_bytes.saturating_add(found.entry.bytes());
        if outputs.len() == TREE_ENTRIES_MAX || tree_bytes > TREE_BYTES_MAX {
            return Ok((outputs, Some(Outcome::TooManyOutputs)));
        }
        if total_bytes > OUTPUT_BYTES_MAX || workspace.changes_exceed_disk(total_bytes) {
            return Ok((Vec::new(), Some(Outcome::OutOfDisk)));
        }
        outputs.push(found);
    }
    let is_missing = |pattern: &&Pattern| !search.matches.keys().any(|path| pattern.matches(path));
    let problem = match (search.unsafe_path, required.iter().find(is_missing)) {
        (Some(path), _) => Some(Outcome::UnsafeOutput(path)),
        (None, Some(pattern)) => Some(missing(workspace, pattern)?),
        (None, None) => None,
    };
    Ok((outputs, problem))
}

/// Returns the changed files that are not among the sorted `outputs`, such as sockets and links that lead outside.
pub fn lost_changes(workdir: &Workdir, outputs: &[Found]) -> Vec<String> {
    let mut paths = Vec::new();
    for (path, kind) in workdir.changes() {
        if kind != FileType::Directory && outputs.binary_search_by(|output| output.entry.path().cmp(path)).is_err() {
            paths.push(path.to_owned());
        }
    }
    paths
}

/// Returns the outcome for the first declared output that is unfinished: a killed process had it open for writing.
/// `open_files` has the device and inode numbers of such files.
///
/// The file that receives `stdout` is exempt, because every process inherits it, even a server that prints nothing.
pub(super) fn unfinished(
    workspace: &Workspace,
    outputs: &[Found],
    open_files: &BTreeSet<(u64, u64)>,
    invocation: &Invocation,
) -> Option<Outcome> {
    if open_files.is_empty() {
        return None;
    }
    for output in outputs {
        let Some(source) = output.source.as_deref() else { continue };
        let Ok(file) = workspace.open_file(source).and_then(|file| file.metadata()) else { continue };
        let is_declared = invocation.outputs.iter().any(|pattern| pattern.matches(&output.entry.path));
        let is_stdout = Some(source) == invocation.stdout.as_deref();
        if is_declared && !is_stdout && open_files.contains(&(file.dev(), file.ino())) {
            return Some(Outcome::UnsafeOutput(output.entry.path.clone()));
        }
    }
    None
}

/// Returns the outcome for a missing output, which says what the task has written instead.
fn missing(workspace: &Workspace, pattern: &Pattern) -> Result<Outcome, Fault> {
    let mut all = Search::run(workspace, &[Pattern::new("**")])?.matches;
    all.retain(|_, kind| *kind != FileType::Directory);
    let mut paths = Vec::from_iter(all.into_keys());
    // List first the paths that share the longest prefix with the pattern, since the user most likely meant one of
    // those.
    paths.sort_by_key(|path| {
        std::cmp::Reverse(path.bytes().zip(pattern.as_str().bytes()).take_while(|(a, b)| a == b).count())
    });
    let written = paths[..paths.len().min(WRITTEN_MAX)].join("\n");
    Ok(Outcome::MissingOutput { pattern: pattern.to_string(), written, written_count: paths.len() as u32 })
}

/// Prepares the outputs for their upload, and returns the workspace unless they still need it.
///
/// # Errors
/// `scratch_unreadable`.
pub fn open(outputs: Vec<Found>, workspace: Workspace) -> Result<(Vec<OutputFile>, Option<Workspace>), Fault> {
    let folder = Arc::new(Mutex::new(workspace));

    // If there are too many files to hold open, they stay in the workspace until they are uploaded.
    let opens_later = outputs.len() > OPEN_MAX;
    let open = |Found { entry, source }| {
        let contents = match (source, entry.bytes()) {
            (Some(path), bytes) if opens_later => Contents::Closed { folder: folder.clone(), path, bytes },
            (Some(path), bytes) if bytes > READ_BYTES_MAX => {
                Contents::File { file: folder.open(&path)?, bytes, digest: None }
            }
            (source, bytes) => {
                let mut contents = vec![0; bytes as usize];
                if let Some(path) = source {
                    folder.open(&path)?.read_exact(&mut contents)?;
                }
                Contents::Bytes(contents)
            }
        };
        Ok(OutputFile { entry, contents })
    };
    let files: io::Result<_> = outputs.into_iter().map(open).collect();
    let files =
        files.map_err(|error| Fault::new(FailureCode::ScratchUnreadable, format!("cannot read an output: {error}")))?;
    // Each closed file has a reference to the workspace, so this gets it back only if there is none.
    let workspace = Arc::into_inner(folder).and_then(|folder| folder.into_inner().ok());
    Ok((files, workspace))
}

impl KeptFolder for Mutex<Workspace> {
    fn open(&self, path: &str) -> io::Result<File> {
        self.lock().unwrap_or_else(PoisonError::into_inner).open_file(path)
    }
}

struct Search<'a> {
    workspace: &'a Workspace,
    patterns: &'a [Pattern],
    /// The matching files and links, and the matching folders that have none.
    matches: BTreeMap<String, FileType>,
    /// The folders that lead to the entries in `matches`.
    folders: BTreeSet<String>,
    unsafe_path: Option<String>,
}

impl<'a> Search<'a> {
    /// Walks the working directory for matches, and stops once there are too many.
    fn run(workspace: &'a Workspace, patterns: &'a [Pattern]) -> Result<Search<'a>, Fault> {
        let mut search =
            Search { workspace, patterns, matches: BTreeMap::new(), folders: BTreeSet::new(), unsafe_path: None };
        if let Some(workdir) = workspace.workdir() {
            search.add_changes(workdir);
            return Ok(search);
        }
        if patterns.is_empty() {
            return Ok(search);
        }
        let mut pending = vec![String::new()];
        while search.matches.len() <= TREE_ENTRIES_MAX
            && let Some(folder) = pending.pop()
        {
            let visited = search.visit(&folder, &mut pending);
            search.check(visited, if folder.is_empty() { "." } else { &folder })?;
        }
        Ok(search)
    }

    /// Records a task's changes to its copy, and the inputs that a pattern names exactly.
    fn add_changes(&mut self, workdir: &Workdir) {
        for (path, kind) in workdir.changes() {
            match kind {
                FileType::RegularFile | FileType::Directory | FileType::Symlink => self.add(path.into(), kind),
                _ => self.reject(path),
            }
        }
        for pattern in self.patterns {
            if !pattern.is_glob()
                && !self.folders.contains(pattern.as_str())
                && let Some(kind) = workdir.input(pattern.as_str())
            {
                self.add(pattern.as_str().into(), kind);
            }
        }
    }

    /// Records an output. A folder is an output of its own only while none of its contents is.
    fn add(&mut self, path: String, kind: FileType) {
        for folder in parents(&path) {
            if !self.folders.contains(folder) {
                self.matches.remove(folder);
                self.folders.insert(folder.into());
            }
        }
        self.matches.insert(path, kind);
    }

    /// Returns whether an entry is an output only because it has changed in a writable copy.
    fn is_undeclared_change(&self, path: &str) -> bool {
        self.workspace.workdir().is_some() && !self.patterns.iter().any(|pattern| pattern.matches(path))
    }

    /// Returns where an output's path is in the workspace.
    fn source(&self, path: &str) -> String {
        format!("{}{path}", self.workspace.prefix)
    }

    /// Records the matches in a folder, and adds the subfolders that may have more to `pending`.
    fn visit(&mut self, parent: &str, pending: &mut Vec<String>) -> io::Result<()> {
        let folder = self.workspace.open_folder(&self.source(parent))?;
        let patterns = self.patterns;
        let literals = || patterns.iter().filter(|pattern| !pattern.is_glob()).map(Pattern::as_str);
        for name in tree::names(&folder)? {
            let name = name?;
            let path = [parent, &name.to_string_lossy()].join(if parent.is_empty() { "" } else { "/" });
            let is_match = patterns.iter().any(|pattern| pattern.matches(&path));
            if !is_match && !patterns.iter().any(|pattern| pattern.may_match_below(&path)) {
                continue;
            }
            let (kind, identity) = tree::inspect(&folder, &name)?;
            // Skip the task's input files unless a pattern names one exactly. An output pattern such as `*.csv` should
            // match only the files that the task has written.
            if self.workspace.is_input(&self.source(&path), identity) && !literals().any(|literal| literal == path) {
                continue;
            }
            let is_named_safely = name.to_str().is_some() && check_path(&path).is_ok();
            let leads_to_literal = || literals().any(|literal| literal.starts_with(&format!("{path}/")));
            if kind == FileType::Directory && is_named_safely {
                pending.push(path.clone());
            }
            match kind {
                FileType::RegularFile | FileType::Directory | FileType::Symlink if is_match && is_named_safely => {
                    self.add(path, kind);
                }

                // Reject a match that is a special file or has an unsafe name, and a link on the way to an output that
                // is named exactly.
                _ if is_match || kind == FileType::Symlink && leads_to_literal() => self.reject(&path),
                _ => {}
            }
            if self.matches.len() > TREE_ENTRIES_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Describes the entry at `path` as an output. Fails with `PermissionDenied` if it cannot be kept.
    fn describe(&self, path: &str, kind: FileType) -> io::Result<Found> {
        let without_contents =
            |kind| Ok(Found { entry: TreeEntry { path: path.into(), kind, mtime_ns: None }, source: None });
        match kind {
            FileType::Directory => without_contents(EntryKind::Folder),
            FileType::Symlink => {
                let (target, mut resolved) = self.read_link(path)?.ok_or(io::ErrorKind::PermissionDenied)?;
                let is_link = |parent| self.matches.get(parent) == Some(&FileType::Symlink);
                // A change goes back into the user's folder, which has the link's target.
                if self.is_undeclared_change(path)
                    || self.matches.contains_key(&resolved)
                    || self.folders.contains(&resolved)
                    || parents(&resolved).any(is_link)
                {
                    return without_contents(EntryKind::Link { target });
                }
                // The link's target is not among the outputs, so the link would dangle once downloaded. Follow it, and
                // store the target's contents under the link's path instead.
                for _ in 0..HOPS_MAX {
                    let Some((_, next)) = self.read_link(&resolved)? else { break };
                    resolved = next;
                }
                match Found::file(self.workspace, path, self.source(&resolved)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {
                        without_contents(EntryKind::Link { target })
                    }
                    found => unless_caused_by_task(found)?.ok_or_else(|| io::ErrorKind::PermissionDenied.into()),
                }
            }
            _ => Found::file(self.workspace, path, self.source(path)),
        }
    }

    /// Returns the relative target of a link that stays in the task's folder, and the path that it points to.
    fn read_link(&self, path: &str) -> io::Result<Option<(String, String)>> {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        let Some(folder) = unless_caused_by_task(self.workspace.open_folder(&self.source(parent)))? else {
            return Ok(None);
        };
        let target = readlinkat(folder, name, Vec::new()).ok().and_then(|target| target.into_string().ok());
        let Some(mut target) = target else { return Ok(None) };
        // An absolute target within the working directory is made relative to the link.
        if let Some(located) = self.workspace.locate(&target)
            && let Some(inside) = located.strip_prefix(&self.workspace.prefix)
        {
            let sibling = inside.strip_prefix(&format!("{parent}/")).map(String::from);
            target = sibling.unwrap_or_else(|| "../".repeat(parents(path).count()) + inside);
        }
        Ok(resolve_link(path, &target).filter(|resolved| !resolved.is_empty()).map(|resolved| (target, resolved)))
    }

    /// Records the first path that cannot be kept as an output. Only a declared one fails its task.
    fn reject(&mut self, path: &str) {
        if self.is_undeclared_change(path) {
            return;
        }
        // The name is shown to the user, whose terminal must not interpret it.
        let printable = || path.chars().take(PATH_BYTES_MAX).map(|c| if c.is_control() { '?' } else { c }).collect();
        self.unsafe_path.get_or_insert_with(printable);
    }

    /// Returns the result of accessing `path`. If the task caused the error, by making `path` unreadable or by still
    /// changing it, rejects the path and returns `None`. Any other error is the agent's fault.
    fn check<T>(&mut self, result: io::Result<T>, path: &str) -> Result<Option<T>, Fault> {
        let value = unless_caused_by_task(result).map_err(|error| {
            Fault::new(FailureCode::ScratchUnreadable, format!("cannot read the output `{path}`: {error}"))
        })?;
        if value.is_none() {
            self.reject(path);
        }
        Ok(value)
    }
}

/// Returns `None` for an error that a task can cause, and passes on any other, such as a lack of file descriptors.
pub fn unless_caused_by_task<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if Errno::from_io_error(&error).is_none_or(|errno| TASK_ERRORS.contains(&errno)) => Ok(None),
        result => result.map(Some),
    }
}
