//! Checks a node's data folder before anything in it is opened: its files, and who may read them.

use crate::ingress::{CA_FILE, CA_KEY_FILE};
use crate::node::config::{ConfigError, NodeFile};
use crate::node::init::ADMIN_KEY_FILE;
use crate::node::{IDENTITY_FILE, LOG_FOLDER, NodeError};
use forge_log::files::private_folder;
use forge_log::{OpenError, POISON_FILE};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tracing::warn;

/// Files that cannot be recreated, with their descriptions.
const NEEDED: [(&str, &str); 5] = [
    (IDENTITY_FILE, "the node's key, by which the others know it"),
    (CA_FILE, "the certificate of the cluster's REST; every other node has the same file"),
    (CA_KEY_FILE, "the key of that certificate; every other node has the same file"),
    ("log/raft.redb", "the log, with all that this node acknowledged"),
    ("log/raft.journal", "the newest part of the log"),
];
const SECRETS: [&str; 4] = [IDENTITY_FILE, CA_KEY_FILE, ADMIN_KEY_FILE, "node.toml"];

#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    #[error("{path} is missing: {what}")]
    Missing { path: PathBuf, what: &'static str },
    #[error("{path}")]
    File { path: PathBuf, source: io::Error },
}

/// Whether a folder holds a node, or parts of one.
pub fn holds_a_node(folder: &Path) -> bool {
    NodeFile::path(folder).exists() || folder.join(LOG_FOLDER).exists()
}

/// Removes other users' access, and checks that no important file is missing.
///
/// # Errors
/// [`FolderError`]; only permissions may have changed.
pub fn check(folder: &Path) -> Result<(), FolderError> {
    let bad = |path: &Path| {
        let path = path.to_owned();
        move |source| FolderError::File { path, source }
    };
    private_folder(folder).map_err(bad(folder))?;
    for secret in SECRETS.map(|name| folder.join(name)) {
        match fs::metadata(&secret) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(FolderError::File { path: secret, source }),
            Ok(known) if known.permissions().mode() & 0o077 != 0 => {
                match fs::set_permissions(&secret, Permissions::from_mode(0o600)) {
                    Ok(()) => {
                        warn!(file = %secret.display(), "other users could read this secret; now only its owner can")
                    }
                    Err(error) => {
                        warn!(file = %secret.display(), %error, "other users may be able to read this secret")
                    }
                }
            }
            Ok(_) => {}
        }
    }
    for (name, what) in NEEDED {
        let path = folder.join(name);
        if !path.try_exists().map_err(bad(&path))? {
            return Err(FolderError::Missing { path, what });
        }
    }
    Ok(())
}

/// What the operator should know and do if a node cannot start or continue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecoveryAdvice {
    /// The storage failed, as opposed to missing permissions or space.
    pub is_storage_failure: bool,
    pub safe: String,
    pub fix: Vec<String>,
}

impl RecoveryAdvice {
    /// Advice after a failed write, fsync or checksum. `alone`: whether this is the only voter, if known.
    pub fn after_storage_failure(node: &str, folder: &Path, alone: Option<bool>) -> RecoveryAdvice {
        // The node stopped itself after the failure and wrote nothing since.
        let is_stopped = folder.join(LOG_FOLDER).join(POISON_FILE).exists();
        let folder = folder.display();
        let replace = format!(
            "on another node run `forge cluster replace {node}`, then `forge hub init --join TOKEN --data NEW_FOLDER` here"
        );
        let recover =
            format!("if the disk works again, `forge hub recover --data {folder}` checks the data and goes on with it");
        let others = "every acknowledged event is on a majority of the cluster's nodes";
        let own = "every acknowledged event was on this disk before it was acknowledged";
        let (safe, fix) = match alone {
            Some(true) => (own.to_string(), vec![recover]),
            Some(false) => (others.to_string(), vec![replace]),
            None if is_stopped => (
                format!("{others}, and was on this disk before"),
                vec![replace, format!("if this was the only node: {recover}")],
            ),
            None => {
                let backup = format!("if this was the only node: put back what is missing from a backup of {folder}");
                let fix = vec![replace, backup];
                (format!("nothing in {folder} was changed, and {others}"), fix)
            }
        };
        RecoveryAdvice { is_storage_failure: true, safe, fix }
    }

    /// Advice for a node that did not start; `None` if the reason is not its data.
    pub fn for_start_error(error: &NodeError, node: &str, folder: &Path) -> Option<RecoveryAdvice> {
        let source = match error {
            NodeError::Folder(FolderError::Missing { .. }) | NodeError::Config(ConfigError::Missing { .. }) => {
                return Some(RecoveryAdvice::after_storage_failure(node, folder, None));
            }
            NodeError::Folder(FolderError::File { source, .. }) | NodeError::Blobs(source) => source,
            NodeError::Log { source: OpenError::Store(source) | OpenError::Archive(source), .. } => source,
            _ => return None,
        };
        let shown = folder.display();
        let fix = match source.kind() {
            io::ErrorKind::ResourceBusy => "stop the other process first".to_string(),
            io::ErrorKind::PermissionDenied => {
                format!("give the folder to the user that runs the node: `chown -R USER {shown}`")
            }
            io::ErrorKind::ReadOnlyFilesystem => format!("make the file system of {shown} writable"),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => format!("make room on the disk of {shown}"),
            _ => return Some(RecoveryAdvice::after_storage_failure(node, folder, None)),
        };
        Some(RecoveryAdvice {
            is_storage_failure: false,
            safe: format!("nothing in {shown} was changed"),
            fix: vec![fix],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A folder with all files that a node needs, readable by everybody.
    fn open_folder() -> tempfile::TempDir {
        let folder = tempfile::tempdir().expect("a folder");
        fs::create_dir(folder.path().join(LOG_FOLDER)).expect("made");
        for name in NEEDED.map(|(name, _)| name).into_iter().chain(SECRETS) {
            fs::write(folder.path().join(name), "x").expect("written");
            fs::set_permissions(folder.path().join(name), Permissions::from_mode(0o644)).expect("ours");
        }
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).expect("ours");
        folder
    }

    #[test]
    fn a_missing_file_is_named() {
        for (name, _) in NEEDED {
            let folder = open_folder();
            check(folder.path()).expect("everything is there");
            fs::remove_file(folder.path().join(name)).expect("removed");
            let refused = check(folder.path()).expect_err("it is missing").to_string();
            assert!(refused.contains(name), "{refused}");
        }
    }

    #[test]
    fn other_users_lose_access() {
        let folder = open_folder();
        check(folder.path()).expect("everything is there");
        let mode = |path: &Path| fs::metadata(path).expect("it is there").permissions().mode() & 0o777;
        assert_eq!(mode(folder.path()), 0o700);
        for secret in SECRETS {
            assert_eq!(mode(&folder.path().join(secret)), 0o600, "{secret}");
        }
    }

    #[test]
    fn only_a_storage_failure_needs_another_node() {
        let of = |kind: io::ErrorKind| {
            let source = OpenError::Store(kind.into());
            let error = NodeError::Log { folder: "d".into(), source };
            RecoveryAdvice::for_start_error(&error, "n2", Path::new("d")).expect("it is about the data")
        };
        assert!(
            !of(io::ErrorKind::ResourceBusy).is_storage_failure
                && !of(io::ErrorKind::ReadOnlyFilesystem).is_storage_failure
        );
        let damaged = of(io::ErrorKind::InvalidData);
        assert!(damaged.is_storage_failure && damaged.fix[0].contains("forge cluster replace n2"), "{damaged:?}");
    }
}
