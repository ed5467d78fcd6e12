//! Creates a node from a backup, and checks that this is possible.
//!
//! The node takes over the ID and key of the node that the backup came from, because agents trust that key. It then
//! removes all other nodes and skips a range of event indices, just as `recover` does.

use super::certificates;
use super::config::{ConfigError, NodeFile};
use super::data_dir::{IDENTITY_FILE, LOG_DIR, load_ca, save_ca};
use super::init::{InitError, NewDir, Settings, node_file};
use super::offline::{OfflineError, OfflineLog};
use super::recover::new_incarnation;
use crate::handle::committed::CommittedWorld;
use crate::retired::RetiredJobs;
use crate::storage::backup::{Backup, BackupError, Object};
use crate::storage::blobs::{self, BlobDir};
use forge_event::{CLUSTER_FORMAT, Digest, EventIndex, NodeId, NodeMoved, RELEASE};
use forge_log::files::{private_folder, sync_folder};
use forge_log::{Options, StateMachine, make_sole_voter};
use forge_network::{Identity, IdentityError};
use forge_projections::World;
use forge_protocol::HubAddress;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

/// Size of the reads with which a blob is copied.
const COPY_BYTES: usize = 1 << 20;

/// Why a backup could not be verified or restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Init(#[from] InitError),
    #[error("failed to copy the node's key from the backup")]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Offline(#[from] OfflineError),
    #[error("failed to restore into {dir}")]
    Write { dir: PathBuf, source: io::Error },
    #[error("replaying the backup's log does not lead to the state that the backup's manifest records at event {0}")]
    StateDiffers(EventIndex),
    #[error(
        "the backup was made by release {release} (cluster format {format}), and release {RELEASE} (cluster format \
         {CLUSTER_FORMAT}) cannot restore that format; use release {release}"
    )]
    Format { format: u8, release: String },
    #[error("the backup's history is corrupt")]
    History,
    #[error("blobs or archive segments are missing or corrupt ({count} in all), among them {first}")]
    Incomplete { count: usize, first: PathBuf },
}

/// The outcome of a restore.
#[derive(Clone, Debug)]
pub struct Restored {
    pub node: NodeId,
    /// The other nodes of the backed-up cluster, which are not members of the restored one.
    pub removed: Vec<NodeId>,
    /// The event index at which the log continues after the restore.
    pub incarnation: EventIndex,
    /// Where agents find the node.
    pub hub: HubAddress,
    /// Number of blobs and segments that were left out because they are missing or corrupt.
    pub objects_missing: usize,
    /// Whether the old cluster kept its blobs in an object store. The new one keeps them on its disk.
    pub had_object_store: bool,
}

fn cannot_write(dir: &Path) -> impl Fn(io::Error) -> RestoreError + Copy + '_ {
    move |source| RestoreError::Write { dir: dir.into(), source }
}

/// Checks that a backup can be restored. Verifies all of its blobs and archive segments, restores its log into the
/// empty directory `scratch`, and compares the resulting state with the backup's manifest.
///
/// # Errors
/// [`RestoreError`].
pub async fn verify(backup: &Backup, scratch: &Path) -> Result<(), RestoreError> {
    check_format(backup)?;
    let old = NodeFile::load(&backup.dir)?;
    let missing = missing_objects(backup)?;
    require_complete(backup, &missing)?;
    let link = |from: &Path, to: &Path| std::os::unix::fs::symlink(from, to);
    let offline = restore_log(backup, (old.node(&backup.dir)?, String::new()), scratch, &missing, link).await?;
    let checked = check_state(backup, &offline).await;
    offline.log.shutdown().await;
    checked.map(drop)
}

/// Restores a backup into `dir`, as the only node of its cluster. On failure, whatever was created is removed again.
///
/// # Errors
/// [`RestoreError`]. Missing or corrupt objects are an error unless `allow_incomplete` is set.
pub async fn restore(
    backup: &Backup,
    dir: &Path,
    settings: Settings,
    allow_incomplete: bool,
) -> Result<Restored, RestoreError> {
    check_format(backup)?;
    let old = NodeFile::load(&backup.dir)?;
    let node = old.node(&backup.dir)?;
    let identity = Identity::load(&backup.dir.join(IDENTITY_FILE))?;
    let new_dir = NewDir::new(dir)?;
    let own_ca = settings.ca.clone();
    // The object store is not carried over: if the old cluster still runs, each would delete the other's blobs.
    let file = NodeFile {
        limits: old.limits,
        scrub: old.scrub,
        ..node_file(old.node.clone(), old.cluster_name.clone(), settings)
    };
    let addresses = file.addresses().map_err(InitError::from)?;
    let ca = load_ca(&backup.dir).map_err(InitError::from)?;
    let ca = own_ca.add_to(ca, &file.tls).map_err(InitError::from)?;
    // Load the certificate only to check the TLS settings.
    certificates::load(&file, &ca).map_err(InitError::from)?;
    let missing = missing_objects(backup)?;
    if !allow_incomplete {
        require_complete(backup, &missing)?;
    }

    private_folder(dir).map_err(cannot_write(dir))?;
    save_ca(dir, &ca).map_err(InitError::from)?;
    identity.save(&dir.join(IDENTITY_FILE))?;
    let blobs = BlobDir::open(dir.join(blobs::DIR)).map_err(cannot_write(dir))?;
    for object in backup.objects()? {
        let Object { is_blob, digest, .. } = object?;
        if is_blob && !missing.contains(&digest) {
            copy_blob(&backup.object_path(&digest), &blobs).map_err(cannot_write(dir))?;
        }
    }

    let copy = |from: &Path, to: &Path| {
        fs::copy(from, to).and_then(|_| File::open(to)?.sync_all())?;
        sync_folder(to.parent().unwrap_or(to))
    };
    let offline = restore_log(backup, (node, addresses.peers.clone()), dir, &missing, copy).await?;
    let hub = HubAddress { address: addresses.agents.clone(), url: String::new(), public_key: identity.public_key() };
    // The block catches errors, so that the log is shut down in either case.
    let started = async {
        let world = check_state(backup, &offline).await?;
        let moved = vec![NodeMoved { node, addresses }.into()];
        Ok::<_, RestoreError>(new_incarnation(&offline, world, moved).await?)
    };
    let started = started.await;
    offline.log.shutdown_with_snapshot().await;
    let (incarnation, removed) = started?;
    // Write `node.toml` last, so that a node cannot start from an interrupted restore.
    file.save(dir)?;
    new_dir.keep()?;
    let objects_missing = missing.len();
    let had_object_store = old.blobs.is_some();
    Ok(Restored { node, removed, incarnation, hub, objects_missing, had_object_store })
}

/// Checks that the backup has this release's cluster format, or an earlier one.
fn check_format(backup: &Backup) -> Result<(), RestoreError> {
    let format = backup.manifest.format;
    if format == CLUSTER_FORMAT || forge_event::imports_format(CLUSTER_FORMAT, format) {
        return Ok(());
    }
    Err(RestoreError::Format { format, release: backup.manifest.release.clone() })
}

/// Returns the objects that are missing or corrupt.
fn missing_objects(backup: &Backup) -> Result<BTreeSet<Digest>, RestoreError> {
    let mut missing = BTreeSet::new();
    for object in backup.objects()? {
        let object = object?;
        if !backup.is_intact(&object) {
            missing.insert(object.digest);
        }
    }
    Ok(missing)
}

/// Fails if any of the backup's objects is `missing`.
fn require_complete(backup: &Backup, missing: &BTreeSet<Digest>) -> Result<(), RestoreError> {
    match missing.first() {
        Some(first) => Err(RestoreError::Incomplete { count: missing.len(), first: backup.object_path(first) }),
        None => Ok(()),
    }
}

fn copy_blob(from: &Path, to: &BlobDir) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(COPY_BYTES, File::open(from)?);
    let mut blob = to.create()?;
    while !reader.fill_buf()?.is_empty() {
        blob.append(reader.buffer())?;
        // `consume` stops at the end of the buffer, so this is also right after a short read.
        reader.consume(COPY_BYTES);
    }
    blob.finish().map(drop)
}

/// Restores a backup's log into `dir`, with `node` at the address `peers` as the only voter, and opens it. `place(from,
/// to)` copies or links an archive segment from the backup into the new log. Segments in `missing` are left out.
async fn restore_log(
    backup: &Backup,
    (node, peers): (NodeId, String),
    dir: &Path,
    missing: &BTreeSet<Digest>,
    place: impl Fn(&Path, &Path) -> io::Result<()>,
) -> Result<OfflineLog, RestoreError> {
    let log = dir.join(LOG_DIR);
    let public_key = Identity::load(&backup.dir.join(IDENTITY_FILE))?.public_key();
    let write = async {
        forge_log::create(&log, node, Some(public_key))?;
        let machine = CommittedWorld::new(RetiredJobs::open(dir)?);
        let segments = forge_log::restore(Options::production(node, log.clone()), &machine, &backup.dir).await;
        machine.close();
        for (name, digest) in segments? {
            // A segment that was already damaged on the node may have no object.
            let object = backup.object_path(&digest);
            if !missing.contains(&digest) && object.exists() {
                place(&object, &log.join(name))?;
            }
        }
        make_sole_voter(Options::production(node, log.clone()), peers).await
    };
    write.await.map_err(cannot_write(dir))?;
    Ok(OfflineLog::open(node, dir).await?)
}

/// Checks the state of the restored log against the backup's manifest, and returns it.
async fn check_state(backup: &Backup, offline: &OfflineLog) -> Result<World, RestoreError> {
    let world = offline.lead().await?;
    let manifest = &backup.manifest;
    // A backup in another cluster format is converted on import, which may change the state's digest, so the digests
    // are not compared. The snapshot's checksums have still been verified.
    let is_imported = manifest.format != CLUSTER_FORMAT;
    let has_same_state = is_imported || world.state_digest().digest.to_string() == manifest.state;
    if world.head.digest.to_string() != manifest.head || !has_same_state {
        return Err(RestoreError::StateDiffers(manifest.last_index));
    }
    // Skip this check if the log has known gaps, which the operator has already been told of or has allowed.
    if offline.log.status().damaged.is_empty() && !offline.history_is_readable().await {
        return Err(RestoreError::History);
    }
    Ok(world)
}
