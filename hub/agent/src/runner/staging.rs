//! Creates a task's input files on disk, with their contents, executable bits and modification times.

use super::scratch::unwritable;
use crate::blobs::BlobHost;
use crate::machine::disk::split;
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use forge_tasks::command::{EntryKind, TreeEntry};
use rustix::process::{Resource, getrlimit};
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The largest apparent size of a placeholder, the unreadable sparse file that stands in for an input that was not
/// sent. Common file systems allow files of this size.
const PLACEHOLDER_BYTES_MAX: u64 = 1 << 40;

/// Whether a task may write to a file or a folder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Permission {
    ReadOnly,
    Writable,
}

impl Permission {
    pub(super) fn writable_if(is_writable: bool) -> Permission {
        if is_writable { Permission::Writable } else { Permission::ReadOnly }
    }
}

fn mtime(entry: &TreeEntry) -> Option<SystemTime> {
    let ns = entry.mtime_ns?;
    let epoch = SystemTime::UNIX_EPOCH;
    let distance = Duration::from_nanos(ns.unsigned_abs());
    Some(if ns < 0 { epoch - distance } else { epoch + distance })
}

/// Downloads the contents of these entries together, so that creating their files does not wait for each in turn.
pub fn fetch<'e>(entries: impl IntoIterator<Item = &'e TreeEntry>, host: &dyn BlobHost) -> Result<(), Stop> {
    if let Some(blobs) = host.shard_blobs() {
        blobs.fetch_files(entries.into_iter().filter_map(TreeEntry::stored).copied())?;
    }
    Ok(())
}

/// Creates a hard link at `path` to `copy`, the copy of an input file that several tasks share. It first resets the
/// copy's modification time if a task has changed that.
///
/// # Errors
/// If the file system has no hard links, or the file has as many as it can.
pub(super) fn link(entry: &TreeEntry, copy: &Path, path: &Path) -> io::Result<()> {
    // A task with the agent's user cannot change the file, but it can `touch` it.
    if let Some(time) = mtime(entry)
        && fs::metadata(copy)?.modified()? != time
    {
        File::open(copy)?.set_modified(time)?;
    }
    fs::hard_link(copy, path)
}

/// Creates a sparse file that stands in for one that was not sent. It cannot be read, even after it has been written.
pub(super) fn create_placeholder(
    entry: &TreeEntry,
    bytes: u64,
    path: &Path,
    permission: Permission,
) -> io::Result<File> {
    let file = File::create_new(path)?;
    // Stay within the agent's own limit on file sizes (`ulimit -f`), because exceeding it would kill the agent.
    let bytes_max = getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX).min(PLACEHOLDER_BYTES_MAX);
    file.set_len(bytes.min(bytes_max))?;
    if let Some(time) = mtime(entry) {
        file.set_modified(time)?;
    }
    file.set_permissions(Permissions::from_mode(if permission == Permission::Writable { 0o200 } else { 0 }))?;
    Ok(file)
}

/// Returns whether a file looks like a placeholder for an input that was not sent, which it does if even its owner may
/// not read it.
pub fn is_placeholder(file: &fs::Metadata) -> bool {
    file.permissions().mode() & 0o400 == 0
}

/// Copies a file out of its blob, and verifies it against its own digest.
///
/// # Errors
/// If the blob cannot be read, the file cannot be written, or the digest does not match.
pub fn copy(entry: &TreeEntry, path: &Path, has_write_bit: bool, host: &mut dyn BlobHost) -> Result<File, Stop> {
    if let Some(file) = try_copy(entry, path, has_write_bit, host)? {
        return Ok(file);
    }
    // The copy does not match its digest. The cached bytes may be corrupt, so verify them, download what is missing,
    // and try once more. A second mismatch means that the job has stated the wrong digest.
    if let (Some(blobs), Some(stored)) = (host.shard_blobs(), entry.stored()) {
        blobs.distrust(&stored.digest)?;
        blobs.fetch([*stored])?;
    }
    try_copy(entry, path, has_write_bit, host)?.ok_or_else(|| {
        Stop::failed(FailureCode::InputMismatch, format!("the input `{}` does not match its digest", entry.path))
    })
}

/// Copies a file to `path`. Removes the copy and returns `None` if it does not match its digest.
fn try_copy(
    entry: &TreeEntry,
    path: &Path,
    has_write_bit: bool,
    host: &mut dyn BlobHost,
) -> Result<Option<File>, Stop> {
    let EntryKind::File { digest, is_executable, stored } = &entry.kind else { unreachable!("only files are copied") };
    let mut file = File::create_new(path).map_err(unwritable)?;
    let mut hasher = blake3::Hasher::new();
    fetch([entry], host)?;
    let mut buffer = Vec::new();
    for part in split(stored.offset..stored.offset.saturating_add(stored.bytes)) {
        buffer.resize((part.end - part.start) as usize, 0);
        let has_read = match host.shard_blobs() {
            Some(blobs) => blobs.read_excerpt(&stored.digest, part.start, &mut buffer)?,
            None => false,
        };
        if !has_read {
            host.read(&stored.digest, part.start, &mut buffer)?;
        }
        hasher.update(&buffer);
        file.write_all(&buffer).map_err(unwritable)?;
    }
    if hasher.finalize() != digest.0 {
        fs::remove_file(path).map_err(unwritable)?;
        return Ok(None);
    }
    let execute_bits = if *is_executable { 0o111 } else { 0 };
    let write_bit = if has_write_bit { 0o200 } else { 0 };
    let mode = 0o444 | execute_bits | write_bit;
    file.set_permissions(Permissions::from_mode(mode)).map_err(unwritable)?;
    if let Some(time) = mtime(entry) {
        file.set_modified(time).map_err(unwritable)?;
    }
    Ok(Some(file))
}
