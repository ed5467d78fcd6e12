//! Disk helpers. A full disk is the agent's problem rather than the shard's, and is reported with its own code.

use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

/// The parent of all scratch directories, relative to the agent's data directory.
pub(crate) const SCRATCH_FOLDER: &str = "scratch";
const COPY_BYTES: u64 = 1 << 20;
/// A disk with less free space than this counts as full, because a failed write can leave a little unused.
const FULL_BYTES: u64 = 64 << 10;

/// Converts an I/O error into a shard failure whose message starts with `what`. The message includes the operating
/// system's error number, from which [`shortage`](super::shortage) can later tell that the machine ran out of
/// something.
pub(crate) fn fault(code: FailureCode, what: &str, error: &io::Error) -> Fault {
    Fault::new(code, format!("{what}: {error}"))
}

/// The shard failure for a full disk. The hub retries the shard later or on another agent.
pub(crate) fn full_fault(detail: &str) -> Fault {
    Fault::new(FailureCode::AgentDiskFull, format!("the agent's disk is full: {detail}"))
}

/// Returns the free space on the disk that contains `folder`, if known. A disk without free inodes has none.
pub(crate) fn free_bytes(folder: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(folder).ok().filter(|disk| disk.f_blocks > 0)?;
    // Some file systems always report zero free inodes, so confirm the shortage by trying to create a file.
    let is_refused = || tempfile::tempfile_in(folder).is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
    if disk.f_files > 0 && disk.f_favail == 0 && is_refused() {
        return Some(0);
    }
    // Only root may use the reserved blocks.
    let blocks = if rustix::process::geteuid().is_root() { disk.f_bfree } else { disk.f_bavail };
    Some(blocks.saturating_mul(disk.f_frsize))
}

pub(crate) fn is_full(folder: &Path) -> bool {
    free_bytes(folder).is_some_and(|free| free < FULL_BYTES)
}

/// Splits a range into parts that are small enough to buffer.
pub(crate) fn split(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(COPY_BYTES as usize).map(move |first| first..end.min(first + COPY_BYTES))
}

/// Creates a directory with mode 0700, or restricts an existing one to its owner.
pub(crate) fn private_folder(folder: &Path) -> io::Result<()> {
    let Ok(existing) = fs::metadata(folder) else {
        return DirBuilder::new().recursive(true).mode(0o700).create(folder);
    };
    let owner = std::os::unix::fs::MetadataExt::uid(&existing);
    if ![0, rustix::process::geteuid().as_raw()].contains(&owner) {
        let detail = format!(
            "the directory belongs to another user (UID {owner}); run as that user, or use a directory of your own"
        );
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, detail));
    }
    let mode = existing.permissions().mode();
    // Directories with the sticky bit, such as /tmp, are shared on purpose.
    let is_sticky = mode & 0o1000 != 0;
    let is_open_to_others = mode & 0o077 != 0;
    if is_open_to_others && !is_sticky {
        let changed = fs::set_permissions(folder, Permissions::from_mode(mode & 0o700));
        match changed {
            Ok(()) => {
                tracing::warn!(directory = %folder.display(), "restricted the directory to its owner, because its \
                    permissions gave other users access")
            }
            Err(error) => {
                tracing::warn!(directory = %folder.display(), %error, "failed to restrict permissions; other users may be able to read the directory")
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_directory_is_private() {
        let base = tempfile::tempdir().expect("create a temporary directory");
        let mode = |folder: &Path| fs::metadata(folder).expect("it exists").permissions().mode() & 0o7777;
        let folder = base.path().join("new/agent");
        private_folder(&folder).expect("create");
        assert_eq!(mode(&folder), 0o700);
        fs::set_permissions(&folder, Permissions::from_mode(0o755)).expect("set permissions");
        private_folder(&folder).expect("restrict the directory");
        assert_eq!(mode(&folder), 0o700);
        fs::set_permissions(&folder, Permissions::from_mode(0o1777)).expect("set permissions");
        private_folder(&folder).expect("restrict the directory");
        assert_eq!(mode(&folder), 0o1777, "a shared directory should stay shared");
    }
}
