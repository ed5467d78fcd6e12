//! Creates an admin key for whoever can write to a node's data directory.
//!
//! A running node is asked through a file, so that no credential and no network endpoint is involved. It commits the
//! key like any other command, which works in a cluster of any size.

use super::config::{ConfigError, NodeFile};
use super::data_dir::{ADMIN_KEY_FILE, write_private};
use super::offline::{OfflineError, OfflineLog};
use crate::clock::Clock;
use crate::handle::Hub;
use forge_api::key;
use forge_event::{EventIndex, Fact, KeyCreated, KeyId, NodeId, Scope, UserRole};
use forge_projections::genesis::{ADMIN, PROJECT};
use forge_projections::{Command, World};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use tokio::time::{Instant, sleep};
use tracing::warn;

/// Creating this file asks the running node for a key. The node deletes the file once it has written the key.
const REQUEST_FILE: &str = "admin.key.request";
const LABEL: &str = "admin";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a running node has to serve a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

type Secret = [u8; key::SECRET_BYTES];

/// Why an admin key could not be created.
#[derive(Debug, thiserror::Error)]
pub enum AdminKeyError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Offline(#[from] OfflineError),
    #[error("cannot access {path}")]
    File { path: PathBuf, source: io::Error },
    #[error(
        "{0} is stopped and cannot create an admin key without the other nodes; start it, and run this command again"
    )]
    Stopped(NodeId),
    #[error(
        "{0} did not create a key within {REQUEST_TIMEOUT:?}; its log says why. If the cluster has lost its quorum for \
         good, run `forge hub recover` first"
    )]
    Deadline(NodeId),
}

/// Creates a key with every scope, writes it to [`ADMIN_KEY_FILE`] and returns it. Existing keys stay valid.
///
/// # Errors
/// [`AdminKeyError`]. The node must be running, unless it is the only voter.
pub async fn create(dir: &Path) -> Result<String, AdminKeyError> {
    let node = NodeFile::load(dir)?.node(dir)?;
    match OfflineLog::open(node, dir).await {
        Ok(offline) => {
            let created = create_offline(&offline, node, dir).await;
            offline.log.shutdown_with_snapshot().await;
            created?;
        }
        Err(error) if error.is_node_running() => request(node, dir).await?,
        Err(error) => return Err(error.into()),
    }
    let path = dir.join(ADMIN_KEY_FILE);
    fs::read_to_string(&path).map(|key| key.trim().into()).map_err(|source| AdminKeyError::File { path, source })
}

/// Commits and saves an admin key on a stopped node, which must be the only voter.
async fn create_offline(offline: &OfflineLog, node: NodeId, dir: &Path) -> Result<(), AdminKeyError> {
    if !offline.is_sole_voter() {
        return Err(AdminKeyError::Stopped(node));
    }
    let world = offline.lead().await?;
    let secret = Clock::system().random();
    let facts = vec![fact(&world, &secret)];
    let index = offline.commit(world, facts).await?;
    save(dir, index, &secret).map_err(|source| AdminKeyError::File { path: dir.join(ADMIN_KEY_FILE), source })
}

/// Asks the running node for a key by creating the request file, and waits for the node to delete it.
async fn request(node: NodeId, dir: &Path) -> Result<(), AdminKeyError> {
    let path = dir.join(REQUEST_FILE);
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    fs::write(&path, "").map_err(|source| AdminKeyError::File { path: path.clone(), source })?;
    while path.exists() {
        // Withdraw the request at the deadline. If that fails, the node may just have served it, so check again.
        if Instant::now() >= deadline && fs::remove_file(&path).is_ok() {
            return Err(AdminKeyError::Deadline(node));
        }
        sleep(POLL_INTERVAL / 5).await;
    }
    Ok(())
}

/// Serves the requests of [`create`] on a running node.
pub(super) async fn serve(hub: Hub, dir: PathBuf) {
    let request = dir.join(REQUEST_FILE);
    loop {
        sleep(POLL_INTERVAL).await;
        if !request.exists() {
            continue;
        }
        let secret = hub.clock().random();
        let command = Command::Fact(hub.read(|world| fact(world, &secret)));
        match hub.command(command).await {
            Ok(committed) => match save(&dir, committed.index, &secret).and_then(|()| fs::remove_file(&request)) {
                Ok(()) => {
                    warn!(key = %KeyId::from_event(committed.index), "created an admin key for `forge key create --data`")
                }
                Err(error) => {
                    warn!(%error, "failed to write a new admin key to the data directory");
                    // Each retry would add another key to the log, so wait until the request file has been removed.
                    while request.exists() {
                        sleep(POLL_INTERVAL).await;
                    }
                }
            },
            Err(error) => warn!(?error, "failed to commit a new admin key; retrying"),
        }
    }
}

/// Returns the fact that creates an admin key with every scope.
fn fact(world: &World, secret: &Secret) -> Fact {
    let scopes = Scope::ALL.to_vec();
    let project = world.tenants.project(PROJECT).map(|_| PROJECT);
    let users = world.tenants.users();
    let has_first_admin = users.get(ADMIN).is_some_and(|user| user.removed.is_none() && user.project == project);
    let user = if has_first_admin { Some(ADMIN) } else { users.named(project, LABEL) };
    let digest = key::digest(secret);
    KeyCreated { label: LABEL.into(), user, role: UserRole::Admin, scopes, project, digest, ..KeyCreated::default() }
        .into()
}

fn save(dir: &Path, created: EventIndex, secret: &Secret) -> io::Result<()> {
    let key = key::compose(LABEL, KeyId::from_event(created), secret);
    write_private(&dir.join(ADMIN_KEY_FILE), format!("{key}\n").as_bytes())
}
