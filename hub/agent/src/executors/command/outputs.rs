//! Finds a task's output files. These are the files that its job declares as outputs and, if the task ran in a writable
//! copy of the client's folder, everything that it changed there.

use crate::attempt::{Contents, KeptFolder, OutputFile};
use crate::runner::workdir::Workdir;
use crate::runner::{Isolation, Workspace, parents, staging, tree};
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode};
use forge_tasks::command::{
    EntryKind, Invocation, OUTPUT_BYTES_MAX, Outcome, PATH_BYTES_MAX, PathSet, Pattern, Slice, TREE_BYTES_MAX,
    TREE_ENTRIES_MAX, TreeEntry, check_path, resolve_link,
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
/// The most output files of one task that are held open while they wait for their upload. If a task has more, its
/// working directory is kept until the upload is done, and each file is opened when it is needed.
const OPEN_MAX: usize = 128;
/// An upper bound on the size of one entry in the encoded listing of a task's outputs, not counting the entry's path
/// and link target.
const ENTRY_BYTES_MAX: usize = 100;
/// If a declared output is missing, the error lists at most this many of the files that the task did write.
const WRITTEN_MAX: usize = 8;
/// The longest chain of symbolic links that is followed when an output is a link.
const HOPS_MAX: usize = 8;
/// The errors that a task itself can cause when the agent reads its outputs, for example by making a file unreadable or
/// by replacing it while it is being opened. They are not the agent's fault.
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

/// A file, folder or link that was found among a task's outputs. For a file, `source` is the path in the task's
/// workspace from which its contents are read.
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

/// Finds the task's outputs that match `patterns`. If the task ran in a writable copy of the client's folder,
/// everything else that it changed there is included too, as far as it can be stored.
///
/// Returns the outputs, sorted by path, and the outcome with which the task fails if there is a problem with them. For
/// example, each of the `required` patterns must match something.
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

/// Returns those of the sorted `outputs` that are files which only their owner may read.
pub fn private(workspace: &Workspace, outputs: &[Found]) -> PathSet {
    // Without a sandbox, a task inherits the agent's umask, so a mode says nothing about what the program intended.
    if workspace.isolation() == Isolation::Host {
        return PathSet::default();
    }
    let is_closed =
        |file: io::Result<File>| file.and_then(|file| file.metadata()).is_ok_and(|found| found.mode() & 0o077 == 0);
    let mut paths = Vec::new();
    for output in outputs {
        if let Some(source) = &output.source {
            paths.push((output.entry.path(), is_closed(workspace.open_file(source))));
        }
    }
    PathSet::at_least(&paths)
}

/// Checks whether a declared output may be incomplete, because a process had it open for writing when it was killed. If
/// so, returns the outcome with which the task fails. `open_files` has the device and inode numbers of such files.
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

/// Opens or reads a task's output files, ready for their upload. Also returns the workspace for reuse, or `None` if the
/// files must stay in it until they have been uploaded.
///
/// # Errors
/// `scratch_unreadable` if a file cannot be opened or read.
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
    /// The paths that match the output patterns: files, links, and those folders that contain no other match.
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

    /// Records as outputs everything that a task has changed in its writable copy of the client's folder, and also any
    /// input that an output pattern names exactly.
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

    /// Records an output. A folder is listed as an output only while nothing inside it is listed, so the parents of
    /// `path` are removed from the list.
    fn add(&mut self, path: String, kind: FileType) {
        for folder in parents(&path) {
            if !self.folders.contains(folder) {
                self.matches.remove(folder);
                self.folders.insert(folder.into());
            }
        }
        self.matches.insert(path, kind);
    }

    /// Returns whether `path` is an output only because the task changed it in its writable copy of the client's
    /// folder, and not because an output pattern matches it.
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
                // Keep the link as a link if its target is among the outputs. Also keep an undeclared change, because
                // it is copied back into the user's folder, where the target exists.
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

    /// Reads the symbolic link at `path`. Returns its target as a relative path, and the path within the task's folder
    /// that it points to. Returns `None` if `path` is not a link, or leads outside the task's folder.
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

    /// Records that `path` cannot be stored as an output, which fails the task. Only the first such path is remembered.
    /// A changed file that no output pattern matches is ignored instead.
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
