//! The replicated log. Batches passed to [`Log::append`] are replicated by Raft and delivered to [`StateMachine::fold`]
//! on every node, in the same order.
//!
//! openraft and redb are not part of the public API, except for redb's `StorageBackend`, through which simulations
//! supply a virtual disk.
//!
//! # Examples
//!
//! Create a node's log. Pass the options to [`RaftLog::start`] to open it.
//!
//! ```
//! use forge_event::NodeId;
//! use forge_log::{Disk, Options};
//!
//! let data = tempfile::tempdir()?;
//! forge_log::create(data.path(), NodeId(1), None)?;
//! let options = Options::production(NodeId(1), data.path().into());
//! assert!(matches!(options.disk, Disk::File(path) if path.exists()));
//! # std::io::Result::Ok(())
//! ```

mod apply;
pub mod archive;
mod backup;
mod disk_timer;
mod election;
mod encoding;
pub mod files;
#[cfg(test)]
mod golden;
mod handover;
pub mod log;
pub mod machine;
mod offload;
pub mod options;
mod raft;
mod random;
pub mod role;
mod rollback;
mod rpc;
mod shortage;
mod silence;
mod snapshot;
mod store;
mod types;

/// The `tracing` target of openraft's messages, for filters.
pub const RAFT_TARGET: &str = "openraft";

pub use crate::backup::{BACKUP_FILES, BackupSegments, BackupWriter, Capture, Captured, restore};
pub use crate::disk_timer::{DiskTimer, TimedWrite};
pub use crate::handover::{Handover, VersionError, check_version, newest_snapshot};
pub use crate::log::{
    AppendRejection, Appended, Fault, Log, MembershipError, NotReady, ReadBatch, ReadError, ReadFrame, SealedSegment,
    SnapshotBytes,
};
pub use crate::machine::{CommittedBatch, FrozenState, StateMachine};
pub use crate::options::{Disk, Executor, FsyncObserver, Options};
pub use crate::raft::{CatchUp, OpenError, RaftLog, catch_up, make_sole_voter};
pub use crate::random::seed_this_thread;
pub use crate::role::{Health, LAG_ENTRIES_MAX, PeerStatus, Role, RoleState, Status};
pub use crate::shortage::is_shortage;
pub use crate::snapshot::{SnapshotReader, SnapshotWriter, is_snapshot};
pub use crate::store::POISON_FILE;

/// Creates an empty log for a new node in `folder`.
///
/// # Errors
/// On I/O errors.
pub fn create(
    folder: &std::path::Path,
    node: forge_event::NodeId,
    public_key: Option<forge_network::PublicKey>,
) -> std::io::Result<()> {
    store::create(&folder.join(options::STORE_FILE), node.0, public_key)
}
