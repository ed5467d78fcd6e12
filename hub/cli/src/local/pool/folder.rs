//! A pool's folder, which has its lock and the logs of its machines.

use crate::terminal::fail::{CONFLICT, Failure};
use anyhow::Context;
use std::fs::{self, File, TryLockError};
use std::path::PathBuf;
use std::time::Duration;

const LOG_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

/// Returns the parent of all pools' folders. It is in the home directory, which compute nodes can usually write to.
pub fn root() -> Result<PathBuf, Failure> {
    let state = crate::session::xdg_folder("XDG_STATE_HOME", ".local/state");
    let missing = || Failure::usage("this user has no home directory").with_fix("set XDG_STATE_HOME");
    Ok(state.ok_or_else(missing)?.join("forge/pools"))
}

/// The folder of a pool that this process runs.
pub struct Folder {
    pub path: PathBuf,
    _lock: File,
}

impl Folder {
    /// Creates and locks the folder, so that this user cannot run the same pool twice on this host. The hub detects a
    /// second process only if its user or host differs.
    pub fn lock(tag: &str) -> Result<Folder, Failure> {
        let path = root()?.join(tag);
        let lock = forge_log::files::private_folder(&path).and_then(|_| File::create(path.join("pool.lock")));
        let lock = lock.with_context(|| format!("writing to {}", path.display()))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => {
                tracing::warn!(%error, "cannot lock the pool's folder, so a second process running this pool would not \
                    be detected")
            }
            Err(TryLockError::WouldBlock) => {
                return Err(Failure::new(CONFLICT, "pool_running", "another process is running this pool")
                    .with_fix("stop that process first, or add a second pool with `--name NAME`"));
            }
        }
        Ok(Folder { path, _lock: lock })
    }

    pub fn delete_old_logs(&self) {
        let paths = fs::read_dir(&self.path).into_iter().flatten().flatten().map(|entry| entry.path());
        for log in paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
            if forge_agent::machine::is_older_than(&log, LOG_AGE_MAX)
                && let Err(error) = fs::remove_file(&log)
            {
                tracing::warn!(log = %log.display(), %error, "failed to delete an old log");
            }
        }
    }
}
