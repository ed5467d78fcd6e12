//! Options for opening a log.

use crate::files::Files;
use forge_event::NodeId;
use forge_network::PublicKey;
use futures::future::BoxFuture;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How many entries before the snapshot are retained in the Raft log. Lagging peers catch up from them, and openraft
/// must not purge entries that it is still applying.
pub const PURGE_KEEP_ENTRIES: u64 = 10_000;

/// File name of the Raft log's database. The journal is stored next to it.
pub const STORE_FILE: &str = "raft.redb";

/// Where the Raft log is stored.
pub enum Disk {
    /// A file made by [`create`](crate::create). It is never created implicitly, because a node that has lost its log
    /// must not start with an empty one and vote.
    File(PathBuf),
    /// A virtual disk, for simulations.
    Backend(Arc<dyn redb::StorageBackend>),
}

/// Where blocking work runs.
#[derive(Clone)]
pub enum Executor {
    /// On dedicated threads for the log writer, snapshots and the archive.
    Threads,
    /// On the caller's runtime, for simulations. Each commit first waits for the simulated disk.
    Inline { wait_for_disk: WaitForDisk },
}

/// Returns a future that takes as much virtual time as one commit does.
pub type WaitForDisk = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// Called after each fsync of the log, with its duration and the number of entries it made durable.
pub type FsyncObserver = Arc<dyn Fn(Duration, usize) + Send + Sync>;

/// Configuration for opening a log.
pub struct Options {
    pub node: NodeId,
    /// The node's public key. The store records it and later opens only with the same key. `None` skips the check.
    pub public_key: Option<PublicKey>,
    pub disk: Disk,
    /// Storage for snapshots, segments and marker files.
    pub files: Arc<dyn Files>,
    pub executor: Executor,
    pub on_fsync: Option<FsyncObserver>,
    /// The disk space that is preallocated, so that votes and deletions can still be written on a full disk. With 0,
    /// free space is not monitored.
    pub reserve_bytes: u64,
    /// Events per archive segment; `SEGMENT_EVENTS` except in tests.
    pub segment_events: u64,
    /// How many entries before the snapshot are kept in the Raft log; [`PURGE_KEEP_ENTRIES`] except in tests.
    pub purge_keep_entries: u64,
}

impl Options {
    /// Production defaults for a node that stores its log in `folder`.
    pub fn production(node: NodeId, folder: PathBuf) -> Options {
        Options {
            node,
            public_key: None,
            disk: Disk::File(folder.join(STORE_FILE)),
            files: Arc::new(crate::files::RealFiles::new(folder)),
            executor: Executor::Threads,
            on_fsync: None,
            reserve_bytes: 64 << 20,
            segment_events: forge_event::limits::SEGMENT_EVENTS,
            purge_keep_entries: PURGE_KEEP_ENTRIES,
        }
    }

    /// Uses smaller archive segments and retains correspondingly fewer Raft entries, for tests and benchmarks.
    pub fn with_segment_events(self, segment_events: NonZeroU64) -> Options {
        let segment_events = segment_events.get();
        Options { segment_events, purge_keep_entries: self.purge_keep_entries.min(segment_events), ..self }
    }
}
