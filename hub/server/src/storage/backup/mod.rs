//! Backups: a consistent copy of one node, streamed while it runs, and the directory in which a client keeps them.
//!
//! A backup has a few files of its own, and refers to *objects*: the blobs and archive segments, which are immutable
//! and named by their digest. Objects are downloaded separately, and shared by all backups in a directory.

mod folder;
mod stream;

pub use folder::{Backup, BackupError, BackupFolder};
pub use stream::Receiver;

use crate::handle::{Hub, committed};
use crate::telemetry::metrics::Metrics;
use bytes::Bytes;
use forge_event::{Digest, EventIndex, RELEASE};
use forge_log::{BackupWriter, Captured};
use forge_projections::World;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use stream::Sender;
use tokio::sync::{Semaphore, mpsc};
use tracing::{info, warn};

const MANIFEST_FILE: &str = "manifest.json";
/// The file in a backup that lists its blobs and archive segments, one [`Object`] per line.
const OBJECTS_FILE: &str = "objects.txt";
/// The files of the data directory that a backup copies as they are. They include private keys.
const NODE_FILES: [&str; 4] = ["node.toml", "node.key", "ca.pem", "ca.key"];
/// Maximum number of backups that a node streams at once.
const BACKUPS_MAX: usize = 2;
/// Maximum number of chunks of a backup that are buffered until the client reads them.
const CHUNKS_MAX: usize = 4;
/// A backup is abandoned if its client reads nothing for this long, because a running backup keeps old log entries from
/// being deleted.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether a backup can have a file of this name. Any other name might lead out of its directory.
fn is_backup_file(name: &str) -> bool {
    [MANIFEST_FILE, OBJECTS_FILE].iter().chain(&NODE_FILES).chain(&forge_log::BACKUP_FILES).any(|known| *known == name)
}

/// Describes a backup. Every release reads this, so a new field needs a default.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The cluster format and the release of the node that wrote the backup.
    pub format: u8,
    pub release: String,
    pub cluster: String,
    /// The node that the backup was taken from.
    pub node: String,
    /// When the backup was taken, by the node's clock.
    pub time: String,
    /// The index of the last event in the backup.
    pub last_index: EventIndex,
    /// The digests of the log and of the state at `last_index`.
    pub head: String,
    pub state: String,
    /// Inclusive ranges of events that the node could not read, and that the backup therefore lacks.
    pub damaged: Vec<(EventIndex, EventIndex)>,
    /// The first damage in `jobs.redb` that could not be repaired. The backup lacks the damaged records.
    pub damaged_records: Option<String>,
    /// The digest of each of the backup's own files.
    pub files: BTreeMap<String, String>,
}

impl Manifest {
    /// Returns whether the node could read all its events and records.
    pub fn is_intact(&self) -> bool {
        self.damaged.is_empty() && self.damaged_records.is_none()
    }
}

/// A blob or an archive segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Object {
    pub is_blob: bool,
    pub digest: Digest,
    pub bytes: u64,
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", if self.is_blob { "blob" } else { "segment" }, self.digest, self.bytes)
    }
}

impl Object {
    fn parse(line: &str) -> Option<Object> {
        let (kind, rest) = line.split_once(' ')?;
        let (digest, bytes) = rest.split_once(' ')?;
        Some(Object { is_blob: kind == "blob", digest: digest.parse().ok()?, bytes: bytes.parse().ok()? })
    }
}

/// Streams backups of a running node. Cheap to clone.
#[derive(Clone)]
pub struct BackupSource {
    hub: Hub,
    dir: PathBuf,
    pub log_dir: PathBuf,
    metrics: Arc<Metrics>,
    running: Arc<Semaphore>,
}

impl BackupSource {
    /// Returns the source of backups for the node whose data directory is `dir`.
    pub fn new(hub: Hub, dir: PathBuf, log_dir: PathBuf, metrics: Arc<Metrics>) -> BackupSource {
        BackupSource { hub, dir, log_dir, metrics, running: Arc::new(Semaphore::new(BACKUPS_MAX)) }
    }

    /// Starts a backup and returns its chunks, for a [`Receiver`]. Returns `None` if too many backups are running.
    pub fn start(&self) -> Option<mpsc::Receiver<Bytes>> {
        let permit = self.running.clone().try_acquire_owned().ok()?;
        let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
        let source = self.clone();
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let mut out = Sender::new(|chunk| {
                let sent = runtime.block_on(chunks.send_timeout(chunk, STALL_TIMEOUT));
                sent.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client stopped reading"))
            });
            match source.write(&mut out) {
                Ok(index) => info!(index = index.0, "sent a backup"),
                Err(error) => {
                    warn!(%error, "failed to send a backup");
                    out.fail(&error);
                }
            }
        });
        Some(receiver)
    }

    /// Writes a whole backup: the node's files, the log, the list of objects and the manifest. Returns its last event.
    fn write(&self, out: &mut Sender<impl FnMut(Bytes) -> io::Result<()>>) -> io::Result<EventIndex> {
        for name in NODE_FILES {
            out.start_file(name)?;
            io::copy(&mut File::open(self.dir.join(name))?, out)?;
        }
        let damaged_records = super::job_records::check_before_backup(self.hub.retired());

        // The callback captures the state and the retired jobs, provided that both are exactly at the log's `head`. It
        // also keeps that state in `world`, for the list of objects and the manifest.
        let mut world = World::default();
        let segments = self.hub.log().backup(out, &mut |head| {
            let state = self.hub.read(|current| if current.head == head { Some(current.clone()) } else { None });
            let Some(state) = state else { return Ok(None) };
            let Some(projection) = self.hub.retired().freeze_at(head)? else { return Ok(None) };
            world = state.clone();
            Ok(Some(Captured { state: Box::new(move |out| committed::encode(&state, out)), projection }))
        })?;

        out.start_file(OBJECTS_FILE)?;
        // List the blobs before the archive segments, so that the client downloads them first: a blob may be deleted at
        // any moment. A blob with several owners is listed once.
        super::blobs::visit_all(&world, self.hub.retired(), |digest, bytes| {
            writeln!(out, "{}", Object { is_blob: true, digest, bytes })
        })?;
        for segment in segments.intact {
            writeln!(out, "{}", Object { is_blob: false, digest: segment.digest, bytes: segment.bytes })?;
        }

        let last_index = EventIndex(world.head.events);
        let manifest = Manifest {
            format: world.cluster.versions().format(),
            release: RELEASE.into(),
            cluster: world.genesis.hex(),
            node: self.hub.node().to_string(),
            time: self.hub.clock().now().to_string(),
            last_index,
            head: world.head.digest.to_string(),
            state: world.state_digest().digest.to_string(),
            damaged: segments.damaged,
            damaged_records,
            files: out.digests(),
        };
        out.start_file(MANIFEST_FILE)?;
        serde_json::to_writer_pretty(&mut *out, &manifest)?;
        out.flush()?;
        // Set the metric before sending the last record, so that it is up to date once the client has the backup.
        self.metrics.backup_sent.set((self.hub.clock().now().0 / 1000).cast_signed());
        out.finish()?;
        Ok(last_index)
    }
}
