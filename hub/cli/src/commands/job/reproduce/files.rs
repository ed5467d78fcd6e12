//! The files of a reproduced task, as the blobs that an executor reads.

use super::{INPUTS, SOFTWARE};
use anyhow::{Context, bail};
use forge_api::invocation::TaskInvocation;
use forge_event::{Digest, FailureCode};
use forge_projections::adapter::{Blobs, Fault};
use forge_tasks::command::{EntryKind, InputFile, Slice, TreeEntry};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

pub struct LocalBlobs {
    paths: RefCell<BTreeMap<Digest, PathBuf>>,
    /// The temporary directory that holds the manifest and the plan.
    written: tempfile::TempDir,
}

impl LocalBlobs {
    /// Reads the folder of a reproduced task. Returns its files as blobs that an executor can read, and the list of the
    /// task's inputs as they are on disk, including any changes that the user has made.
    pub fn scan(folder: &Path, task: &TaskInvocation) -> anyhow::Result<(LocalBlobs, Vec<InputFile>)> {
        let software = task.spec.options.software_blobs();
        let mut paths_by_digest =
            BTreeMap::from_iter(software.map(|digest| (digest, folder.join(SOFTWARE).join(digest.hex()))));
        let original_inputs_by_path =
            BTreeMap::from_iter(task.inputs.iter().map(|input| (input.entry.path.as_str(), input)));
        let root = folder.join(INPUTS);
        let mut inputs = Vec::new();
        let mut pending = children(&root)?;
        while let Some(path) = pending.pop() {
            let metadata = path.symlink_metadata().with_context(|| format!("cannot read {}", path.display()))?;
            let kind = if metadata.is_dir() {
                let children = children(&path)?;
                // Only an empty folder needs an entry of its own. Any other is implied by its contents.
                if !children.is_empty() {
                    pending.extend(children);
                    continue;
                }
                EntryKind::Folder
            } else if metadata.is_symlink() {
                EntryKind::Link { target: text(&path.read_link()?)? }
            } else if metadata.is_file() {
                let digest = forge_client::hash_file(&path)?;
                paths_by_digest.insert(digest, path.clone());
                let stored = Slice { digest, offset: 0, bytes: metadata.len() };
                EntryKind::File { digest, is_executable: metadata.mode() & 0o100 != 0, stored }
            } else {
                bail!("{} is not a file, a folder or a link", path.display());
            };
            let mtime_ns = metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec());
            let path = text(path.strip_prefix(&root)?)?;
            let original_input = original_inputs_by_path.get(path.as_str()).copied();
            inputs.push(InputFile {
                is_shared: original_input.is_none_or(|input| input.shared),
                is_writable: original_input.is_some_and(|input| input.writable),
                entry: TreeEntry { path, kind, mtime_ns: metadata.is_file().then_some(mtime_ns) },
            });
        }
        for file in task.placeholders.iter().filter(|file| root.join(&file.path).symlink_metadata().is_err()) {
            let kind = EntryKind::Placeholder { bytes: file.bytes };
            inputs.push(TreeEntry { path: file.path.clone(), kind, mtime_ns: file.mtime_ns }.into());
        }
        Ok((LocalBlobs { paths: paths_by_digest.into(), written: tempfile::tempdir_in(folder)? }, inputs))
    }

    fn with_file<T>(&self, digest: &Digest, read: impl FnOnce(File) -> io::Result<T>) -> Result<T, Fault> {
        let paths = self.paths.borrow();
        let missing = || Fault::new(FailureCode::BlobMissing, format!("the task's folder has no blob {digest}"));
        let path = paths.get(digest).ok_or_else(missing)?;
        let unreadable =
            |error| Fault::new(FailureCode::BlobUnreadable, format!("cannot read {}: {error}", path.display()));
        File::open(path).and_then(read).map_err(unreadable)
    }
}

fn children(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let list = || -> io::Result<Vec<PathBuf>> { fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect() };
    list().with_context(|| format!("cannot read {}", folder.display()))
}

fn text(path: &Path) -> anyhow::Result<String> {
    path.to_str().map(String::from).with_context(|| format!("the name {} is not UTF-8", path.display()))
}

impl Blobs for LocalBlobs {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.with_file(digest, |file| Ok(file.metadata()?.len()))
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        self.with_file(digest, |file| file.read_exact_at(buffer, first))
    }

    /// Stores `parts` as one blob in the temporary folder, and returns its digest and size.
    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let contents = parts.collect::<Result<Vec<_>, _>>()?.concat();
        let digest = Digest::of(&contents);
        let path = self.written.path().join(digest.hex());
        fs::write(&path, &contents).map_err(|error| Fault::new(FailureCode::BlobUnwritable, error.to_string()))?;
        self.paths.borrow_mut().insert(digest, path);
        Ok((digest, contents.len() as u64))
    }
}
