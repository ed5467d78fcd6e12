//! Manages `/tmp` and `/dev/shm` for an agent that runs in a container of its own. Its sandbox cannot give each task a
//! private copy of those folders, so all tasks share them.

use super::process::unavailable;
use super::{SandboxPolicy, listing, tree, writable};
use forge_kernels::host::Stop;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

pub const SHARED_FOLDERS: [&str; 2] = ["/tmp", "/dev/shm"];

static SHARED: Mutex<Shared> = Mutex::new(Shared { user_count: 0, kept: BTreeSet::new() });

struct Shared {
    user_count: usize,
    /// The files and folders that were in `/tmp` and `/dev/shm` before the current sandboxes started. The cleanup after
    /// tasks does not delete them.
    kept: BTreeSet<PathBuf>,
}

/// A guard that a sandbox holds while its tasks use the shared `/tmp` and `/dev/shm` ([`SHARED_FOLDERS`]). When the
/// last guard is dropped, the files that tasks have left there are deleted.
#[derive(Debug)]
pub struct SharedFolders(());

impl SharedFolders {
    /// Registers a sandbox as a user of the shared folders. The first user records which entries cleanup must spare.
    pub fn join() -> Result<SharedFolders, Stop> {
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        if shared.user_count == 0 {
            shared.kept = entries()?;
        }
        shared.user_count += 1;
        Ok(SharedFolders(()))
    }
}

impl Drop for SharedFolders {
    /// If this was the last user of the shared folders, deletes whatever tasks have left in them.
    fn drop(&mut self) {
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        shared.user_count -= 1;
        if shared.user_count > 0 {
            return;
        }
        let Ok(entries) = entries() else {
            tracing::warn!(
                "failed to list what tasks have left in /tmp and /dev/shm, so those folders were not cleaned up"
            );
            return;
        };
        for path in entries.difference(&shared.kept) {
            if let Err(error) = tree::remove(rustix::fs::CWD, path) {
                tracing::warn!(?path, %error, "failed to remove what a task has left in the container's shared /tmp or \
                    /dev/shm");
            }
        }
    }
}

/// Lists the paths directly inside the [`SHARED_FOLDERS`].
fn entries() -> Result<BTreeSet<PathBuf>, Stop> {
    let mut paths = BTreeSet::new();
    for folder in SHARED_FOLDERS {
        let listed = listing::list(Path::new(folder), usize::MAX)
            .map_err(|error| unavailable(format!("cannot list {folder}: {error}")))?;
        paths.extend(listed.iter().flatten().map(fs::DirEntry::path));
    }
    Ok(paths)
}

/// Returns whether this process runs in a container. Source: systemd's `CONTAINER_INTERFACE.md` and `virt.c`.
pub fn is_inside() -> bool {
    std::process::id() == 1
        || ["/.dockerenv", "/run/.containerenv"].iter().any(|marker| Path::new(marker).exists())
        || ["container", "KUBERNETES_SERVICE_HOST"].iter().any(|name| std::env::var_os(name).is_some())
}

/// Checks that it is safe to use the container itself as the sandbox, in which tasks can access `/tmp`, `/dev/shm` and
/// `/proc`. None of those may expose the agent's token, its data or its owner's files.
///
/// # Errors
/// A message that names the problem and its fix.
pub fn check(policy: &SandboxPolicy, volumes: &[PathBuf]) -> Result<(), String> {
    if !is_inside() {
        return Err(
            "this is not a container, so the container sandbox would give tasks all of the machine's /tmp; if the \
             agent does run in a container, set `container=other` in its environment"
                .into(),
        );
    }
    if std::env::args_os().any(|word| word == "--token" || word.as_encoded_bytes().starts_with(b"--token=")) {
        return Err("tasks could see `--token` in /proc; use `--token-file` or FORGE_AGENT_TOKEN".into());
    }
    for folder in SHARED_FOLDERS.into_iter().flat_map(fs::canonicalize) {
        let shared = [folder.clone()];
        let mut offered = volumes.iter().cloned().chain(policy.all_granted());
        let hidden = policy.hidden().find(|hidden| hidden.starts_with(&folder)).cloned();
        let exposed = hidden
            .or_else(|| offered.find(|path| writable::can_be_redirected(path, &shared)))
            .or_else(|| writable::exposed_software(policy, &folder));
        if let Some(path) = exposed {
            return Err(format!(
                "any task could read and change {}; keep it outside {}, which all tasks in this container share",
                path.display(),
                folder.display()
            ));
        }
        // An agent that runs as root puts its tasks' folders in the temporary directory, so that must not be shared.
        let temporary = crate::machine::temp_dir().canonicalize();
        if rustix::process::geteuid().is_root() && temporary.is_ok_and(|path| path.starts_with(&folder)) {
            return Err(
                "tasks could reach each other's files in the shared temporary directory; set TMPDIR=/var/tmp, or run \
                 as another user than root"
                    .into(),
            );
        }
    }
    Ok(())
}
