//! Paths on file systems that may be mounted late, be unmounted, or stop responding.

use super::Finding;
use forge_api::readable::shell_word;
use rustix::fs::{Access, access};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A file system that takes longer than this to answer counts as hung.
const RESPONSE_DEADLINE: Duration = Duration::from_secs(5);

/// Returns whether the file system of `path` answers in time, if only with an error.
///
/// A call into a hung NFS mount cannot be interrupted, so it is made on another thread. Each path has at most one such
/// thread. While that thread is stuck past the deadline, this function returns `false` at once.
pub fn responds(path: &Path) -> bool {
    // NFS answers `stat` from its cache, whereas `statvfs` reaches the server.
    answers_within(path, RESPONSE_DEADLINE, |path| _ = rustix::fs::statvfs(path))
}

/// Calls `ask` on another thread, unless a call for `path` is still pending. Returns whether the call ends within
/// `deadline` of its start.
fn answers_within(path: &Path, deadline: Duration, ask: impl FnOnce(&Path) + Send + 'static) -> bool {
    static ASKED_AT: Mutex<BTreeMap<PathBuf, Instant>> = Mutex::new(BTreeMap::new());
    static ANSWERED: Condvar = Condvar::new();
    let mut pending = ASKED_AT.lock().unwrap_or_else(PoisonError::into_inner);
    if !pending.contains_key(path) {
        let path = path.to_owned();
        let thread = std::thread::Builder::new().spawn(move || {
            ask(&path);
            ASKED_AT.lock().unwrap_or_else(PoisonError::into_inner).remove(&path);
            ANSWERED.notify_all();
        });
        if thread.is_err() {
            // The thread could not be started. That is no sign of a hung file system, so assume that it responds.
            return true;
        }
    }
    let asked_at = *pending.entry(path.into()).or_insert_with(Instant::now);
    let left = deadline.saturating_sub(asked_at.elapsed());

    // The call has ended once its entry is gone, or has been replaced by that of a later call.
    let waited = ANSWERED.wait_timeout_while(pending, left, |pending| pending.get(path) == Some(&asked_at));
    let (_pending, outcome) = waited.unwrap_or_else(PoisonError::into_inner);
    !outcome.timed_out()
}

/// Why a path cannot be used at the moment. The message continues a sentence that begins with the path.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    #[error("is on a file system that does not respond")]
    Hung,
    #[error("is unavailable, because nothing is mounted on {}", .0.display())]
    Unmounted(PathBuf),
    #[error("is unavailable: {0}")]
    Io(#[from] io::Error),
}

impl Unavailable {
    /// Returns an error finding that says why the path is unavailable and how to fix that. `name` describes the path,
    /// and starts the message.
    pub fn finding(&self, name: &str) -> Finding {
        let remedy = match self {
            Unavailable::Hung => "check the file server, and the network to it".into(),
            Unavailable::Unmounted(point) => format!("run `sudo mount {}`", shell_word(&point.to_string_lossy())),
            Unavailable::Io(_) => "check the path and its permissions, or mount its file system".into(),
        };
        Finding::error(format!("{name} {self}"), remedy)
    }
}

/// A line of `/etc/fstab` or `/proc/self/mounts`. Source: fstab(5).
#[derive(Clone, Debug, Default)]
pub struct FileSystem {
    pub point: PathBuf,
    /// The file system type, such as `ext4`.
    pub kind: String,
    options: String,
}

impl FileSystem {
    /// Returns whether the file system is mounted with an option, such as `noexec`.
    pub fn has_option(&self, option: &str) -> bool {
        self.options.split(',').any(|own| own == option)
    }

    /// Returns the file systems in a mount table whose mount points are `path` or its ancestors.
    fn above(path: &Path, table: &str) -> Vec<FileSystem> {
        let parse = |line: &str| {
            let mut fields = line.split_whitespace();
            let device = fields.next()?;
            if device.starts_with('#') {
                return None;
            }
            // The table writes a space as `\040`.
            let point = PathBuf::from(fields.next()?.replace("\\040", " "));
            Some(FileSystem { point, kind: fields.next()?.into(), options: fields.next().unwrap_or("").into() })
        };
        table.lines().filter_map(parse).filter(|entry| path.starts_with(&entry.point)).collect()
    }
}

/// A path that the agent depends on, such as its data directory or a volume. It remembers where the path was mounted,
/// so that it can detect when that file system has been unmounted.
#[derive(Debug)]
pub struct Location {
    pub path: PathBuf,
    /// The mount point on which the path was last found.
    last_mount: Mutex<Option<PathBuf>>,
}

impl Location {
    pub fn new(path: &Path) -> Location {
        Location { path: std::path::absolute(path).unwrap_or_else(|_| path.into()), last_mount: Mutex::default() }
    }

    /// Returns the file system of the path, which need not exist. Without `/proc`, its fields are empty.
    ///
    /// Fails if the file system hangs or is not mounted. An unused mount point looks like any folder, so it is
    /// recognised only if `/etc/fstab` lists it, or if an earlier call saw it mounted.
    pub fn file_system(&self) -> Result<FileSystem, Unavailable> {
        if !responds(&self.path) {
            return Err(Unavailable::Hung);
        }
        // Resolve the links in as much of the path as exists.
        let resolved =
            |ancestor: &Path| Some(ancestor.canonicalize().ok()?.join(self.path.strip_prefix(ancestor).ok()?));
        let real = self.path.ancestors().find_map(resolved).unwrap_or_default();
        let read = |table: &str| String::from_utf8_lossy(&fs::read(table).unwrap_or_default()).into_owned();
        self.find_in(&real, &read("/proc/self/mounts"), &read("/etc/fstab"))
    }

    /// Returns the file system that contains the path `real`, which is the deepest matching entry in the table
    /// `mounts`. Fails if a deeper mount point on the path is not mounted, although `fstab` lists it or the previous
    /// call found it mounted.
    fn find_in(&self, real: &Path, mounts: &str, fstab: &str) -> Result<FileSystem, Unavailable> {
        let mounted = FileSystem::above(real, mounts).into_iter().max_by_key(|entry| entry.point.components().count());
        let Some(mounted) = mounted else { return Ok(FileSystem::default()) };
        let mut last_mount = self.last_mount.lock().unwrap_or_else(PoisonError::into_inner);
        let mut expected =
            FileSystem::above(real, fstab).into_iter().map(|entry| entry.point).chain(last_mount.clone());
        if let Some(point) = expected.find(|point| real.starts_with(point) && !mounted.point.starts_with(point)) {
            return Err(Unavailable::Unmounted(point));
        }
        *last_mount = Some(mounted.point.clone());
        Ok(mounted)
    }

    /// Returns the path without links, if it is available and this user can read it.
    pub fn resolve(&self) -> Result<PathBuf, Unavailable> {
        self.file_system()?;
        let real = self.path.canonicalize()?;
        // A folder needs only search (execute) permission: even if it cannot be listed, its files can be opened by
        // name.
        let needed = if real.is_dir() { Access::EXEC_OK } else { Access::READ_OK };
        access(&real, needed).map_err(io::Error::from)?;
        Ok(real)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_mount_point_is_recognised_from_fstab_or_from_earlier() {
        let root = "/dev/sda / ext4 rw 0 0\n";
        let both = format!("{root}server:/x /our\\040lab nfs4 rw 0 0\n");
        let location = Location::new(Path::new("/our lab/genomes"));
        let kind =
            |mounts: &str, fstab: &str| location.find_in(&location.path, mounts, fstab).ok().map(|found| found.kind);
        assert_eq!(kind(root, "#server:/x /our\\040lab nfs4").as_deref(), Some("ext4"));
        assert_eq!(kind(root, &both), None);
        assert_eq!(kind(&both, &both).as_deref(), Some("nfs4"));
        assert_eq!(kind(root, ""), None);
    }

    #[test]
    fn hung_path_takes_one_thread_and_recovers() {
        let path = Path::new("/hung");
        let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
        assert!(!answers_within(path, Duration::ZERO, move |_| _ = released.recv()));
        assert!(!answers_within(path, Duration::from_millis(20), |_| {}), "the first call is still pending");
        drop(release);
        assert!(answers_within(path, Duration::from_secs(60), |_| {}));
    }
}
