//! Disk errors. A full disk is a problem of this agent, not of the shard, and is reported as such.

use forge_event::ShardReportedFailed;
use forge_projections::adapter::Fault;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

/// A disk with less free space counts as full, because a write that fails may leave a little. Units: bytes.
const FULL_BYTES: u64 = 64 << 10;

/// The shard's failure after a disk error: `agent-disk-full`, or else `code`.
pub(crate) fn fault(code: &'static str, what: &str, error: &io::Error) -> Fault {
    if is_no_room(error) { no_room(&format!("{what}: {error}")) } else { Fault::new(code, format!("{what}: {error}")) }
}

/// The shard's failure on a full disk. The hub retries it later or on another agent.
pub(crate) fn no_room(detail: &str) -> Fault {
    Fault::new(ShardReportedFailed::DISK_FULL, format!("no room on this agent's disk: {detail}"))
}

/// Whether the disk is full or the user's quota is exceeded.
pub(crate) fn is_no_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Free space on the disk of a folder; `None` if unknown. Units: bytes.
pub(crate) fn free_bytes(folder: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(folder).ok().filter(|disk| disk.f_blocks > 0)?;
    // Only root may use the reserved blocks.
    let blocks = if rustix::process::geteuid().is_root() { disk.f_bfree } else { disk.f_bavail };
    Some(blocks.saturating_mul(disk.f_frsize))
}

pub(crate) fn is_full(folder: &Path) -> bool {
    free_bytes(folder).is_some_and(|free| free < FULL_BYTES)
}

/// Creates a folder that only its owner can access, or restricts the access to an existing one.
pub(crate) fn private_folder(folder: &Path) -> io::Result<()> {
    let Ok(known) = fs::metadata(folder) else {
        return DirBuilder::new().recursive(true).mode(0o700).create(folder);
    };
    let mode = known.permissions().mode();
    // A folder with the sticky bit is shared on purpose, like /tmp.
    if mode & 0o077 != 0 && mode & 0o1000 == 0 {
        let changed = fs::set_permissions(folder, Permissions::from_mode(mode & 0o700));
        match changed {
            Ok(()) => {
                tracing::warn!(folder = %folder.display(), "other users could read this folder; now only its owner can")
            }
            Err(error) => {
                tracing::warn!(folder = %folder.display(), %error, "other users may be able to read this folder")
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_has_its_own_code() {
        let code = |error: io::Error| fault("agent-disk", "writing", &error).code;
        assert_eq!(code(io::Error::from_raw_os_error(rustix::io::Errno::NOSPC.raw_os_error())), "agent-disk-full");
        assert_eq!(code(io::Error::from_raw_os_error(rustix::io::Errno::DQUOT.raw_os_error())), "agent-disk-full");
        assert_eq!(code(io::ErrorKind::PermissionDenied.into()), "agent-disk");
    }

    #[test]
    fn the_data_folder_is_private() {
        let base = tempfile::tempdir().expect("a folder");
        let mode = |folder: &Path| fs::metadata(folder).expect("it is there").permissions().mode() & 0o7777;
        let folder = base.path().join("new/agent");
        private_folder(&folder).expect("made");
        assert_eq!(mode(&folder), 0o700);
        fs::set_permissions(&folder, Permissions::from_mode(0o755)).expect("ours");
        private_folder(&folder).expect("there");
        assert_eq!(mode(&folder), 0o700);
        fs::set_permissions(&folder, Permissions::from_mode(0o1777)).expect("ours");
        private_folder(&folder).expect("there");
        assert_eq!(mode(&folder), 0o1777, "a shared folder stays shared");
    }
}
