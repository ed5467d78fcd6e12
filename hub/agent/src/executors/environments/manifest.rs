//! A manifest lists the files of an installed environment. The agent compares the folder with it to detect damage from
//! a cleanup tool, a person or a power failure.

use crate::machine::stamp::Stamp;
use forge_spec::encoding::{decode, encode};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::{self, DirEntry, File};
use std::io;
use std::path::{Path, PathBuf};

/// The limit for all paths of a manifest together. A hostile image could otherwise take gigabytes of memory.
const PATH_BYTES_MAX: usize = 128 << 20;

/// How thoroughly files are compared with a manifest: only by their size, mode and modification time (`Stamps`), or
/// also by a hash of their contents.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Depth {
    Stamps,
    Contents,
}

/// The first difference between a folder and its manifest.
#[derive(Debug, thiserror::Error)]
#[error("{} is missing or has changed", .0.display())]
pub struct Damage(PathBuf);

#[derive(Serialize, Deserialize)]
struct Entry {
    /// The file's path, relative to the manifest's folder.
    path: OsString,
    stamp: Stamp,
    /// The hash of the file's contents. `None` unless it is a regular file that the agent can read, and the manifest
    /// was written with hashes.
    hash: Option<[u8; 32]>,
}

/// Returns the path of a folder's manifest, which lies next to it.
pub fn path(folder: &Path) -> PathBuf {
    folder.with_extension("manifest")
}

/// Writes a manifest that lists everything in `folder`, so that damage can be detected later. The caller must ensure
/// that no sandbox can write to the folder.
pub fn write(folder: &Path, depth: Depth) -> io::Result<()> {
    let mut path_bytes = 0;
    let entry = |listed: DirEntry| -> io::Result<Entry> {
        let metadata = listed.metadata()?;
        let path = listed.path();
        path_bytes += path.as_os_str().len();
        if path_bytes > PATH_BYTES_MAX {
            return Err(io::Error::other(format!(
                "the folder has too many files: their paths alone exceed {} MiB in total",
                PATH_BYTES_MAX >> 20
            )));
        }
        let hash = if metadata.is_file() && depth == Depth::Contents { hash(&path) } else { None };
        Ok(Entry { path: path.strip_prefix(folder).unwrap_or(&path).into(), stamp: Stamp::from(&metadata), hash })
    };
    let entries = walk(folder).map(entry).collect::<io::Result<Vec<_>>>()?;
    fs::write(path(folder), encode(&entries))
}

/// Checks that every file in a folder's manifest still exists and is unchanged. Additional files are allowed.
///
/// # Errors
/// The first file that is missing or has changed.
pub fn verify(folder: &Path, depth: Depth) -> Result<(), Damage> {
    let entries = fs::read(path(folder)).ok().and_then(|bytes| decode::<Vec<Entry>>(&bytes));
    for entry in entries.ok_or_else(|| Damage(path(folder)))? {
        let path = folder.join(&entry.path);
        let is_intact = match path.symlink_metadata() {
            Ok(metadata) if Stamp::from(&metadata) == entry.stamp => {
                depth == Depth::Stamps || entry.hash.is_none() || entry.hash == hash(&path)
            }
            // The file's size, mode or time has changed. The quick check tolerates that in `__pycache__`, because
            // Python rewrites its bytecode there unless a sandbox prevents it.
            Ok(_) => depth == Depth::Stamps && path.parent().is_some_and(|parent| parent.ends_with("__pycache__")),
            Err(_) => false,
        };
        if !is_intact {
            return Err(Damage(path));
        }
    }
    Ok(())
}

fn hash(path: &Path) -> Option<[u8; 32]> {
    Some(blake3::Hasher::new().update_reader(File::open(path).ok()?).ok()?.finalize().into())
}

/// Lists everything beneath a directory, without following links.
pub fn walk(root: &Path) -> impl Iterator<Item = DirEntry> {
    let list = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    let mut pending = Vec::from_iter(list(root));
    std::iter::from_fn(move || {
        let entry = pending.pop()?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            pending.extend(list(&entry.path()));
        }
        Some(entry)
    })
}
