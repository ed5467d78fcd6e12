//! The data directory: its files, and the checks that run before a node opens it.

use super::NodeError;
use super::config::{ConfigError, NodeFile};
use crate::handle::committed;
use crate::ingress::RestCa;
use crate::retired::RetiredJobs;
use forge_event::NodeId;
use forge_log::files::{Files, RealFiles, private_folder, sync_folder};
use forge_log::{OpenError, POISON_FILE, VersionError};
use forge_projections::Incompatible;
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tracing::warn;

/// The node's private key.
pub const IDENTITY_FILE: &str = "node.key";
/// The CA certificates that clients and agents trust for REST.
pub const CA_FILE: &str = "ca.pem";
/// The REST CA's private key.
const CA_KEY_FILE: &str = "ca.key";
/// The cluster's initial API key. Only present on the first node.
pub const ADMIN_KEY_FILE: &str = "admin.key";
/// The Raft log, its snapshots and its archive.
pub const LOG_DIR: &str = "log";
/// The directory of the dashboard's sessions.
pub const SESSIONS_DIR: &str = "sessions";
/// A marker file that exists from a node's first attempt to join a cluster until its data directory is complete.
const JOINING_FILE: &str = "joining";

/// Files that cannot be recreated, with their descriptions.
const REQUIRED_FILES: [(&str, &str); 5] = [
    (IDENTITY_FILE, "it holds the private key that identifies this node"),
    (CA_FILE, "it holds the REST CA certificate, which is identical on every node"),
    (CA_KEY_FILE, "it holds the REST CA key, which is identical on every node"),
    ("log/raft.redb", "it holds the Raft log, including every write this node has acknowledged"),
    ("log/raft.journal", "it holds the most recent log entries"),
];
const SECRETS: [&str; 4] = [IDENTITY_FILE, CA_KEY_FILE, ADMIN_KEY_FILE, "node.toml"];

/// Why a node cannot use its data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("{path} is missing; {what}")]
    Missing { path: PathBuf, what: &'static str },
    #[error("cannot access {path}")]
    File { path: PathBuf, source: io::Error },
}

/// Returns whether a directory contains a node, even a partial one.
pub fn holds_a_node(dir: &Path) -> bool {
    NodeFile::path(dir).exists() || dir.join(LOG_DIR).exists()
}

/// Returns whether a node has tried to join a cluster from this directory, and has not succeeded.
pub fn has_tried_to_join(dir: &Path) -> bool {
    dir.join(JOINING_FILE).exists() && !NodeFile::path(dir).exists()
}

/// Returns whether a directory has no node, or only the remains of an attempt to join that was cut short.
pub fn is_vacant(dir: &Path) -> bool {
    !holds_a_node(dir) || has_tried_to_join(dir)
}

/// Creates the marker file that says that this directory's node is joining a cluster, and deletes the log and the key
/// that an interrupted earlier attempt has left. Does nothing unless the directory is [vacant](is_vacant).
///
/// The deleted files never include an acknowledged write, because a node runs only once it has `node.toml`, which is
/// written last.
///
/// # Errors
/// [`DataDirError::File`].
pub fn begin_joining(dir: &Path) -> Result<(), DataDirError> {
    let begin = || {
        if has_tried_to_join(dir) {
            unless_missing(fs::remove_dir_all(dir.join(LOG_DIR)))?;
            unless_missing(fs::remove_file(dir.join(IDENTITY_FILE)))?;
        }
        private_folder(dir)?;
        write_private(&dir.join(JOINING_FILE), b"")
    };
    if is_vacant(dir) { begin().map_err(|source| DataDirError::File { path: dir.to_owned(), source }) } else { Ok(()) }
}

fn unless_missing(removal: io::Result<()>) -> io::Result<()> {
    match removal {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Removes the marker file that [`begin_joining`] created, so that the node's files are never mistaken for the remains
/// of an interrupted attempt to join, and deleted.
pub(super) fn end_joining(dir: &Path) -> Result<(), DataDirError> {
    let path = dir.join(JOINING_FILE);
    if !path.exists() {
        return Ok(());
    }
    fs::remove_file(&path).and_then(|()| sync_folder(dir)).map_err(|source| DataDirError::File { path, source })
}

/// Atomically writes a file that only its owner can read.
///
/// # Errors
/// Fails on I/O errors.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    // A file that exists would keep its owner and its mode, and another user may have put it there.
    unless_missing(fs::remove_file(&temporary))?;
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_folder(path.parent().unwrap_or(path))
}

pub(super) fn load_ca(dir: &Path) -> Result<RestCa, DataDirError> {
    let read = |name: &str| {
        let path = dir.join(name);
        fs::read_to_string(&path).map_err(|source| DataDirError::File { path, source })
    };
    Ok(RestCa { certificate: read(CA_FILE)?, key: read(CA_KEY_FILE)? })
}

pub(super) fn save_ca(dir: &Path, ca: &RestCa) -> Result<(), DataDirError> {
    for (name, pem) in [(CA_FILE, &ca.certificate), (CA_KEY_FILE, &ca.key)] {
        let path = dir.join(name);
        write_private(&path, pem.as_bytes()).map_err(|source| DataDirError::File { path, source })?;
    }
    Ok(())
}

/// Restricts the directory and its secrets to their owner, and checks that no essential file is missing.
///
/// # Errors
/// [`DataDirError`]. Nothing but permissions has been modified.
pub fn check(dir: &Path) -> Result<(), DataDirError> {
    let cannot_access = |path: &Path| {
        let path = path.to_owned();
        move |source| DataDirError::File { path, source }
    };
    private_folder(dir).map_err(cannot_access(dir))?;
    for secret in SECRETS.map(|name| dir.join(name)) {
        match fs::metadata(&secret) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(DataDirError::File { path: secret, source }),
            Ok(metadata) if metadata.permissions().mode() & 0o077 != 0 => {
                match fs::set_permissions(&secret, Permissions::from_mode(0o600)) {
                    Ok(()) => {
                        warn!(file = %secret.display(), "secret was readable by other users; changed its mode to 0600")
                    }
                    Err(error) => {
                        warn!(file = %secret.display(), %error, "failed to restrict permissions; secret may be readable by other users")
                    }
                }
            }
            Ok(_) => {}
        }
    }
    for (name, what) in REQUIRED_FILES {
        let path = dir.join(name);
        if !path.try_exists().map_err(cannot_access(&path))? {
            return Err(DataDirError::Missing { path, what });
        }
    }
    Ok(())
}

/// Checks that a release with the cluster format `format` (the version of the stored data) can open the data directory,
/// or convert it. Call this before opening any database, because opening one modifies it.
///
/// If an earlier release has left the directory without handing it over, as after a crash, this catches up with its
/// log. That needs the cluster's only voter, unless `is_recovery` says that the node is about to become that.
pub(super) async fn check_version(dir: &Path, node: NodeId, format: u8, is_recovery: bool) -> Result<(), OpenError> {
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(dir.join(LOG_DIR)));
    let found = match forge_log::check_version(&files, format) {
        Err(VersionError::NotHandedOver { found, own }) if forge_event::applies_format(format, found.format) => {
            let options = forge_log::Options::production(node, dir.join(LOG_DIR));
            let machine = || RetiredJobs::open(dir).map(committed::CommittedWorld::new);
            return match forge_log::catch_up(options, found, is_recovery, machine).await {
                Ok(true) => Ok(()),
                Ok(false) => Err(VersionError::NotHandedOver { found, own }.into()),
                Err(error) if error.kind() != std::io::ErrorKind::Other => Err(OpenError::Store(error)),
                Err(error) => Err(VersionError::CannotImport { found, reason: error.to_string() }.into()),
            };
        }
        checked => checked?,
    };
    let Some(found) = found else { return Ok(()) };
    let Some(mut snapshot) = forge_log::newest_snapshot(&files).map_err(OpenError::Store)? else { return Ok(()) };
    let Err(error) = committed::load_as(&mut snapshot, format) else { return Ok(()) };
    match error.downcast::<Incompatible>() {
        Ok(reason) => Err(VersionError::CannotImport { found, reason: reason.to_string() }.into()),
        // A corrupt snapshot is set aside when the log is opened.
        Err(_) => Ok(()),
    }
}

/// Guidance for the operator when a node cannot start or has stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecoveryAdvice {
    /// Whether the storage itself failed, as opposed to a permissions or disk space problem.
    pub is_storage_failure: bool,
    /// A sentence that tells the operator which data is known to be intact.
    pub safe: String,
    pub fix: Vec<String>,
}

impl RecoveryAdvice {
    /// Returns advice for a failed write, fsync or checksum. `alone` says whether this is the only voter, if known.
    pub fn after_storage_failure(node: &str, dir: &Path, alone: Option<bool>) -> RecoveryAdvice {
        // The node shut itself down after the failure and has written nothing since.
        let is_stopped = dir.join(LOG_DIR).join(POISON_FILE).exists();
        let dir = dir.display();
        let replace = format!(
            "run `forge cluster remove --replace {node}` on another node, then `forge hub init --join TOKEN --data NEW_DIR` here"
        );
        let recover_other =
            "if the cluster has only two nodes, recover the other one instead; see `forge hub recover --help`";
        let recover =
            format!("once the disk is healthy, run `forge hub recover --data {dir}` to verify the data and resume");
        let on_majority = "every acknowledged event is stored on a majority of the nodes";
        let on_this_disk = "every acknowledged event was written to this disk first";
        let (safe, fix) = match alone {
            Some(true) => (on_this_disk.to_string(), vec![recover]),
            Some(false) => (on_majority.to_string(), vec![replace, recover_other.into()]),
            None if is_stopped => (
                format!("{on_majority} and was written to this disk first"),
                vec![replace, recover_other.into(), format!("if this was the only node: {recover}")],
            ),
            None => {
                let backup = format!(
                    "if this was the only node: put the missing data back into {dir}, or use `forge backup restore`"
                );
                let fix = vec![
                    "if the disk is full, free some space and start the node again".into(),
                    replace,
                    recover_other.into(),
                    backup,
                ];
                (format!("nothing in {dir} was modified, and {on_majority}"), fix)
            }
        };
        RecoveryAdvice { is_storage_failure: true, safe, fix }
    }

    /// Returns advice for a node that failed to start, or `None` if the failure is unrelated to its data.
    pub fn for_start_error(error: &NodeError, node: &str, dir: &Path) -> Option<RecoveryAdvice> {
        let source = match error {
            NodeError::DataDir(DataDirError::Missing { .. }) | NodeError::Config(ConfigError::Missing { .. }) => {
                return Some(RecoveryAdvice::after_storage_failure(node, dir, None));
            }
            NodeError::DataDir(DataDirError::File { source, .. }) | NodeError::Blobs(source) => source,
            NodeError::Retired(source) => source,
            NodeError::Log { source: OpenError::Store(source) | OpenError::Archive(source), .. } => source,
            _ => return None,
        };
        let shown = dir.display();
        let fix = match source.kind() {
            io::ErrorKind::ResourceBusy => "stop the other process first".to_string(),
            io::ErrorKind::PermissionDenied => {
                format!("make the node's user the owner of the directory: `chown -R USER {shown}`")
            }
            io::ErrorKind::ReadOnlyFilesystem => format!("remount the file system that holds {shown} read-write"),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                format!("free up space on the disk that holds {shown}")
            }
            _ => return Some(RecoveryAdvice::after_storage_failure(node, dir, None)),
        };
        Some(RecoveryAdvice {
            is_storage_failure: false,
            safe: format!("nothing in {shown} was modified"),
            fix: vec![fix],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_file_does_not_inherit_the_mode_of_a_planted_one() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let planted = dir.path().join("secret.tmp");
        fs::write(&planted, "").expect("write file");
        fs::set_permissions(&planted, Permissions::from_mode(0o666)).expect("set permissions");

        let path = dir.path().join("secret.key");
        write_private(&path, b"key").expect("write private file");
        assert_eq!(fs::metadata(&path).expect("read metadata").permissions().mode() & 0o777, 0o600);
    }

    /// Creates a world-readable directory containing every required file.
    fn world_readable_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("create temp dir");
        fs::create_dir(dir.path().join(LOG_DIR)).expect("create directory");
        for name in REQUIRED_FILES.map(|(name, _)| name).into_iter().chain(SECRETS) {
            fs::write(dir.path().join(name), "x").expect("write file");
            fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o644)).expect("set permissions");
        }
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).expect("set permissions");
        dir
    }

    #[test]
    fn error_names_the_missing_file() {
        for (name, _) in REQUIRED_FILES {
            let dir = world_readable_dir();
            check(dir.path()).expect("no file is missing");
            fs::remove_file(dir.path().join(name)).expect("remove file");
            let rejected = check(dir.path()).expect_err("a file is missing").to_string();
            assert!(rejected.contains(name), "{rejected}");
        }
    }

    #[test]
    fn permissions_are_restricted_to_the_owner() {
        let dir = world_readable_dir();
        check(dir.path()).expect("no file is missing");
        let mode = |path: &Path| fs::metadata(path).expect("exists").permissions().mode() & 0o777;
        assert_eq!(mode(dir.path()), 0o700);
        for secret in SECRETS {
            assert_eq!(mode(&dir.path().join(secret)), 0o600, "{secret}");
        }
    }

    #[test]
    fn only_storage_failures_call_for_replacing_the_node() {
        let of = |kind: io::ErrorKind| {
            let source = OpenError::Store(kind.into());
            let error = NodeError::Log { dir: "d".into(), source };
            RecoveryAdvice::for_start_error(&error, "n2", Path::new("d")).expect("a data error")
        };
        assert!(
            !of(io::ErrorKind::ResourceBusy).is_storage_failure
                && !of(io::ErrorKind::ReadOnlyFilesystem).is_storage_failure
        );
        let damaged = of(io::ErrorKind::InvalidData);
        assert!(
            damaged.is_storage_failure && damaged.fix[1].contains("forge cluster remove --replace n2"),
            "{damaged:?}"
        );
    }
}
