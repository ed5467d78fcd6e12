//! Gives each running agent a data directory of its own, and deletes those that nobody uses any more.

use crate::data_dir::location::{is_own_folder, replaces_home, secure_root_of};
use crate::data_dir::{self, KEY_FILE, Stored, epoch_file, running_file};
use crate::machine::disk::{SCRATCH_FOLDER, private_folder};
use crate::machine::host_label;
use crate::runner::tree;
use forge_event::Digest;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Locked for as long as an agent runs in the data directory.
const LOCK_FILE: &str = "agent.lock";
/// How often a running agent checks that its lock file still exists.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most data directories that are created in the default location for one user, host and cluster. Each running
/// agent needs its own.
const DIRECTORIES_MAX: u32 = 256;
/// A data directory in the default location is deleted after this long without use. By then, the hub has forgotten the
/// agent that it belonged to.
const UNUSED_AGE_MAX: Duration = Duration::from_secs(30 * 86_400);
/// A temporary (`--ephemeral`) data directory that is this old and not locked was left behind by a killed agent, and is
/// deleted.
const ABANDONED_AGE_MIN: Duration = Duration::from_secs(600);
/// The entries of a data directory, starting with the directory itself, and the permissions that the agent needs.
const NEEDED_MODES: [(&str, u32); 9] = [
    ("", 0o700),
    (KEY_FILE, 0o400),
    (data_dir::FILE, 0o400),
    (LOCK_FILE, 0o600),
    (epoch_file::NAME, 0o600),
    (running_file::NAME, 0o600),
    (SCRATCH_FOLDER, 0o700),
    (crate::blobs::FOLDER, 0o700),
    (crate::executors::environments::FOLDER, 0o700),
];

/// Why an agent cannot have a data directory.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("another agent is running in {}; give each agent a data directory of its own", .0.display())]
    InUse(PathBuf),
    #[error("{DIRECTORIES_MAX} agents are running in {}; pass --data or --ephemeral to start more", .0.display())]
    TooMany(PathBuf),
    #[error("cannot use {path} for the agent's data")]
    Io { path: PathBuf, source: io::Error },
}

/// A data directory that no other process uses until this is dropped. Two agents in one directory would share a key
/// and delete each other's files.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    folder: File,
    _lock: File,
    lock_inode: u64,
    is_ephemeral: bool,
}

impl DataDir {
    /// Locks a directory, creating it if necessary.
    ///
    /// # Errors
    /// [`LockError`].
    pub fn open(path: &Path) -> Result<DataDir, LockError> {
        let failed = |source| LockError::Io { path: path.into(), source };
        secure_root_of(path).and_then(|()| private_folder(path)).map_err(failed)?;
        DataDir::restore_access(path);
        let lock = lock_file(path).map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(LockError::InUse(path.into())),
            // Some cluster file systems do not support locks. Run without the lock there instead of refusing to start.
            Err(TryLockError::Error(error)) => tracing::warn!(%error, "cannot lock the data directory"),
        }
        // systemd-tmpfiles skips a directory that is locked itself. NFS shows such a lock to no other host, which is
        // why there is a lock file too.
        let folder = File::open(path).map_err(failed)?;
        let _ = folder.try_lock_shared();
        let lock_inode = lock.metadata().map_err(failed)?.ino();
        Ok(DataDir { path: path.into(), folder, _lock: lock, lock_inode, is_ephemeral: false })
    }

    /// Gives this user back the permissions that an agent needs in a data directory. In a container, a task can remove
    /// them.
    pub fn restore_access(path: &Path) {
        for (name, needed) in NEEDED_MODES {
            let entry = path.join(name);
            // Errors are ignored here, because the code that later opens the entry reports them.
            if let Ok(metadata) = entry.symlink_metadata()
                && metadata.uid() == rustix::process::geteuid().as_raw()
                && metadata.mode() & needed != needed
                && fs::set_permissions(&entry, fs::Permissions::from_mode(metadata.mode() | needed)).is_ok()
            {
                tracing::warn!(path = %entry.display(), "restored the agent's permissions on a path in its data \
                    directory, because they had been removed");
            }
        }
    }

    /// Locks the first free data directory under `root` for this host and `cluster`, and deletes this host's
    /// directories that have long been unused. The `reserved` directories are neither chosen nor deleted.
    ///
    /// # Errors
    /// [`LockError`].
    pub fn persistent(root: &Path, cluster: Digest, reserved: &[PathBuf]) -> Result<DataDir, LockError> {
        if replaces_home(root) {
            tracing::warn!(
                "keeping the agent's data in {}, because the home directory is not writable or not on a local disk; \
                 --data chooses another place",
                root.display()
            );
        }
        let host_folder = root.join(host_label());
        let paths = (1..=DIRECTORIES_MAX).map(|number| host_folder.join(format!("{}-{number}", &cluster.hex()[..12])));
        let mut opened = paths.clone().filter(|path| !reserved.contains(path)).map(|path| DataDir::open(&path));
        let first_free = opened.find(|opened| !matches!(opened, Err(LockError::InUse(_))));
        let locked = first_free.ok_or_else(|| LockError::TooMany(host_folder.clone()))??;

        // Any directory before the locked one was skipped because it belongs to another agent.
        if let Some(occupied) = paths.take_while(|path| *path != locked.path).last() {
            tracing::warn!(
                "this machine already has an agent of this hub, in {}; each offers the whole machine, unless you \
                 divide it with --cpus and --memory",
                occupied.display()
            );
        }
        delete_unused(
            entries(&host_folder).filter(|path| *path != locked.path && !reserved.contains(path)),
            UNUSED_AGE_MAX,
        );
        Ok(locked)
    }

    /// Creates a directory under `root` that is deleted on drop, and deletes those that killed agents have left.
    ///
    /// # Errors
    /// [`LockError::Io`].
    pub fn ephemeral(root: &Path) -> Result<DataDir, LockError> {
        let prefix = format!("forge-ephemeral-{}_", host_label());
        let is_ours = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix));
        delete_unused(entries(root).filter(is_ours), ABANDONED_AGE_MIN);
        let private = fs::Permissions::from_mode(0o700);
        let created = tempfile::Builder::new().prefix(&prefix).permissions(private).tempdir_in(root);
        let created = created.map_err(|source| LockError::Io { path: root.into(), source })?;
        let mut locked = DataDir::open(&created.keep())?;
        locked.is_ephemeral = true;
        Ok(locked)
    }

    /// Lists this host's directories under `root` in which an agent has enrolled.
    pub fn enrolled(root: &Path) -> Vec<PathBuf> {
        let own = entries(&root.join(host_label())).filter(|path| is_own_folder(path));
        let mut paths = Vec::from_iter(own.filter(|path| Stored::load(path).is_ok()));
        paths.sort();
        paths
    }

    /// Keeps the directory locked, by locking it again whenever it has been deleted and recreated. The future completes
    /// only if another agent has locked the new directory first, in which case this agent must stop.
    pub async fn keep_locked(&mut self) -> LockError {
        loop {
            tokio::time::sleep(LOCK_CHECK_INTERVAL).await;
            if let Err(error @ LockError::InUse(_)) = self.renew_lock().await {
                return error;
            }
        }
    }

    /// Locks the directory again if its lock file has been deleted or replaced.
    async fn renew_lock(&mut self) -> Result<(), LockError> {
        let is_lost = match tokio::fs::metadata(self.path.join(LOCK_FILE)).await {
            Ok(found) => found.ino() != self.lock_inode,
            // A missing lock file is recreated only if the key file exists. If both are gone, the directory may be the
            // empty mount point of an unmounted disk, where nothing should be written.
            Err(error) => error.kind() == io::ErrorKind::NotFound && self.key_file().exists(),
        };
        if is_lost {
            // Clear the flag until the lock is held again, so that a drop cannot delete a directory that another agent
            // has taken.
            let is_ephemeral = std::mem::take(&mut self.is_ephemeral);
            *self = DataDir::open(&self.path)?;
            self.is_ephemeral = is_ephemeral;
        }
        Ok(())
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the directory is deleted on drop.
    pub fn is_ephemeral(&self) -> bool {
        self.is_ephemeral
    }

    /// Returns the path of the agent's key. Without that file, an agent that has a token enrols anew.
    pub fn key_file(&self) -> PathBuf {
        self.path.join(KEY_FILE)
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if self.is_ephemeral {
            return delete(&self.path);
        }
        // Record the last use as the directory's modification time, by which `delete_unused` judges its age.
        let _ = self.folder.set_modified(SystemTime::now());
    }
}

fn lock_file(folder: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(folder.join(LOCK_FILE))
}

/// Returns the paths in a folder, or none if it cannot be listed.
fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Deletes each of the data directories that is older than `age_max` and has no running agent.
fn delete_unused(paths: impl Iterator<Item = PathBuf>, age_max: Duration) {
    for path in paths.filter(|path| is_own_folder(path) && path.join(LOCK_FILE).exists()) {
        if crate::machine::is_older_than(&path, age_max)
            && let Ok(lock) = lock_file(&path)
            && lock.try_lock().is_ok()
        {
            tracing::info!(directory = %path.display(), "deleting an unused data directory");
            delete(&path);
        }
    }
}

fn delete(path: &Path) {
    if let Err(error) = tree::remove(rustix::fs::CWD, path) {
        tracing::warn!(directory = %path.display(), %error, "failed to delete a data directory");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock_dir(root: &Path, cluster: u8, reserved: &[PathBuf]) -> DataDir {
        DataDir::persistent(root, Digest([cluster; 32]), reserved).expect("a directory is free")
    }

    /// Makes `path` a data directory that was last used long ago.
    fn make_old(path: PathBuf) -> PathBuf {
        fs::create_dir_all(&path).and_then(|()| lock_file(&path)).expect("create the directory");
        File::open(&path).and_then(|folder| folder.set_modified(SystemTime::UNIX_EPOCH)).expect("set its time");
        path
    }

    #[test]
    fn each_cluster_and_each_running_agent_has_its_own_directory() {
        let root = tempfile::tempdir().expect("create a temporary directory");
        let host = root.path().join(host_label());
        let reserved = [host.join("010101010101-2")];
        let locked = [1, 1, 2].map(|cluster| lock_dir(root.path(), cluster, &reserved));
        let expected = ["010101010101-1", "010101010101-3", "020202020202-1"].map(|name| host.join(name));
        assert_eq!(locked.each_ref().map(|data| data.path.clone()), expected);
        let cleaner = File::open(&expected[0]).expect("open the directory").try_lock();
        assert!(matches!(cleaner, Err(TryLockError::WouldBlock)), "systemd-tmpfiles would clean it: {cleaner:?}");
    }

    #[test]
    fn only_old_directories_of_this_host_that_nobody_needs_are_deleted() {
        let root = tempfile::tempdir().expect("create a temporary directory");
        let host = root.path().join(host_label());
        let agent = lock_dir(root.path(), 1, &[]);
        let recent = lock_dir(root.path(), 2, &[]).path.clone();
        let running = make_old(agent.path.clone());
        let unused = make_old(host.join("unused"));
        let reserved = make_old(host.join("reserved"));
        let foreign = make_old(root.path().join("another-host/unused"));
        lock_dir(root.path(), 3, std::slice::from_ref(&reserved));
        let exists = [unused, running, recent, reserved, foreign].map(|path| path.exists());
        assert_eq!(exists, [false, true, true, true, true]);
    }

    #[tokio::test]
    async fn deleted_directory_has_one_owner_once_it_is_back() {
        let root = tempfile::tempdir().expect("create a temporary directory");
        let mut first = lock_dir(root.path(), 1, &[]);
        delete(&first.path);
        fs::create_dir(&first.path).and_then(|()| fs::write(first.key_file(), "")).expect("restore the identity");
        first.renew_lock().await.expect("nobody has taken the directory");
        assert_ne!(lock_dir(root.path(), 1, &[]).path, first.path);

        delete(&first.path);
        let _second = lock_dir(root.path(), 1, &[]);
        let renewed = first.renew_lock().await;
        assert!(matches!(renewed, Err(LockError::InUse(_))), "{renewed:?}");
    }

    #[test]
    fn ephemeral_directories_are_deleted_even_after_a_kill() {
        let root = tempfile::tempdir().expect("create a temporary directory");
        make_old(root.path().join(format!("forge-ephemeral-{}_killed", host_label())));
        let unrelated = make_old(root.path().join("forge-agent"));
        DataDir::ephemeral(root.path()).expect("create a directory");
        assert_eq!(Vec::from_iter(entries(root.path())), [unrelated]);
    }

    #[test]
    fn permissions_that_a_task_has_removed_are_restored() {
        let root = tempfile::tempdir().expect("create a temporary directory");
        let paths = [KEY_FILE, LOCK_FILE, "unrelated", ""].map(|name| root.path().join(name));
        for file in &paths[..3] {
            fs::write(file, "").expect("create a file");
        }
        for path in &paths {
            fs::set_permissions(path, fs::Permissions::from_mode(0o000)).expect("remove the permissions");
        }
        DataDir::open(root.path()).expect("open the directory");
        assert_eq!(paths.map(|path| path.metadata().expect("it exists").mode() & 0o777), [0o400, 0o600, 0, 0o700]);
    }
}
