//! Whether a node has the files that the log refers to.

use forge_event::NodeId;
use forge_log::Status;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The outcome of a node's last comparison of its stored blobs with those that the log refers to, and its progress in
/// copying the missing ones.
///
/// A blob is acknowledged once a majority of the voters has it. That may stop being true if a disk is replaced or the
/// voters change. A node therefore counts towards the failure tolerance only after it has checked its blobs under the
/// current set of voters.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct BlobHealth {
    /// The voters at the time of the comparison, or `None` if there has been none since the node started.
    pub voters: Option<Vec<NodeId>>,
    /// The removed nodes for which this node has verified the contents of its own files since the removal. A removed
    /// node may leave once a majority of the voters list it here.
    pub verified_for: BTreeSet<NodeId>,
    /// The number of blobs that the node should have. It is 0 with an object store.
    pub total_count: u64,
    /// The number of blobs that the node has yet to copy. `missing_bytes` is their total size.
    pub missing_count: u64,
    pub missing_bytes: u64,
    /// The number of missing blobs that the node has failed to copy.
    pub blocked_count: u64,
    /// The number of blobs that no node has any more. They do not count as missing.
    pub lost_count: u64,
    /// Why the node cannot store or read its files.
    pub error: Option<String>,
    pub disk: DiskState,
    /// Why the node cannot use the object store.
    pub store_error: Option<String>,
}

/// How much room a node's disk has for files.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub enum DiskState {
    #[default]
    Ample,
    Low,
    Full,
}

impl BlobHealth {
    /// Returns why the node cannot store or serve files, whatever the cause.
    pub fn problem(&self) -> Option<String> {
        if self.disk == DiskState::Full {
            return Some("its disk is full".into());
        }
        self.error.clone().or(self.store_error.clone())
    }

    /// Returns whether the node had every blob when it last checked.
    pub fn is_synced(&self) -> bool {
        self.voters.is_some() && self.missing_count == 0 && self.error.is_none()
    }

    /// Returns whether the node had every blob when it last checked, and the voters have not changed since.
    pub fn is_complete(&self, status: &Status) -> bool {
        self.is_synced() && self.voters == settled_voters(status)
    }
}

/// Returns the voters, or `None` while they are changing.
pub fn settled_voters(status: &Status) -> Option<Vec<NodeId>> {
    if status.changing {
        return None;
    }
    Some(status.members.iter().filter(|member| member.voter).map(|member| member.node).collect())
}
