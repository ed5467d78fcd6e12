//! On the leader, records in the log whether the cluster can store and serve files, so that jobs wait during a storage
//! fault instead of failing.
//!
//! If only the leader has the fault, it also transfers leadership, because it uses its own disk to plan jobs and to
//! combine their results.

use super::peers::{NodeInfo, Peers};
use super::voters;
use crate::handle::DiskState;
use forge_api::readable::bytes;
use forge_event::{NodeId, StorageChanged, StorageFault};
use forge_log::Status;
use forge_projections::Command;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{debug, warn};

const INTERVAL: Duration = Duration::from_millis(500);
/// With less free space than this on its log's disk, a node counts as full. The remaining space is kept for work that
/// has already started, and for deletions.
const LOG_BYTES_MIN: u64 = 64 << 20;
/// How long a leader with a storage fault waits before it hands over leadership, if it can still write to its log. In
/// that time, the other nodes may report the same fault, which would make a handover pointless.
const HAND_OVER_AFTER: Duration = Duration::from_secs(45);

/// Returns the worst storage fault that a node reports, if any.
fn fault_of(node: &NodeInfo) -> Option<StorageFault> {
    if node.is_storage_degraded || node.disk_free_bytes.is_some_and(|free| free < LOG_BYTES_MIN) {
        Some(StorageFault::LogFull)
    } else if node.blobs.disk == DiskState::Full {
        Some(StorageFault::DiskFull)
    } else if node.blobs.error.is_some() {
        Some(StorageFault::DiskFailing)
    } else {
        node.blobs.store_error.as_ref().map(|_| StorageFault::StoreUnavailable)
    }
}

/// Returns the worst fault among the healthiest majority of the voters.
fn fault_of_quorum(peers: &Peers, status: &Status) -> Option<StorageFault> {
    let voters = || status.members.iter().filter(|member| member.voter);
    let mut faults: Vec<_> =
        voters().filter_map(|voter| peers.info_of(voter.node)).map(|node| fault_of(&node)).collect();
    // Nodes without a fault sort first, and those with the worst fault last.
    faults.sort_unstable();
    faults.truncate(voters().count() / 2 + 1);
    faults.pop().flatten()
}

/// Records the cluster's storage faults while this node is the leader. Runs until the future is dropped.
pub(super) async fn run(peers: &Peers) {
    let hub = &peers.hub;
    let mut last_healthy_at = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        // A leader whose disk hangs normally steps down. If it still leads, no other node would do better, so report
        // the hang.
        let hang = if hub.disks().slowest().hangs() { Some(StorageFault::DiskFailing) } else { None };
        let own_fault = fault_of(&peers.node_info()).max(hang);
        if own_fault.is_none() {
            last_healthy_at = Instant::now();
        }
        if !hub.is_leader() {
            continue;
        }
        let status = hub.log().status();
        let topology = peers.topology();
        let is_healthy = |node| {
            let hangs = topology.report(node).is_some_and(|report| report.slowest_disk.hangs());
            !hangs && peers.info_of(node).is_some_and(|node| fault_of(&node).is_none())
        };
        let should_hand_over = own_fault == Some(StorageFault::LogFull) || last_healthy_at.elapsed() > HAND_OVER_AFTER;
        if should_hand_over && let Some(next) = voters::successor(&status, is_healthy) {
            match hub.log().transfer(next).await {
                Ok(()) => warn!(to = %next, fault = ?own_fault, "leader has a storage fault; transferring leadership"),
                Err(error) => debug!(to = %next, %error, "leadership transfer failed; will retry"),
            }
        }
        let worst_fault = own_fault.max(fault_of_quorum(peers, &status));
        if worst_fault != hub.read(|world| world.cluster.storage_fault())
            && let Err(error) = hub.command_as_leader(Command::Fact(StorageChanged { fault: worst_fault }.into())).await
        {
            debug!(?error, "failed to record the state of the storage; will retry");
        }
    }
}

impl Peers {
    /// Returns a warning about the node with the least free disk space, or `None` if no node is short of space.
    pub fn disk_warning(&self) -> Option<String> {
        let members: Vec<NodeId> = self.hub.read(|world| world.cluster.members().map(|(id, _)| id).collect());
        let is_short = |node: &NodeId| self.blob_health(*node).is_some_and(|health| health.disk != DiskState::Ample);
        let short = members.into_iter().filter(is_short);
        let (free, node) = short.filter_map(|node| Some((self.info_of(node)?.disk_free_bytes?, node))).min()?;
        let shortage = describe_shortage(self.blob_health(node)?.disk, free);
        Some(format!("Hub node {node} {shortage}; `forge blob list --by-job` shows what the hub stores"))
    }
}

fn describe_shortage(disk: DiskState, free_bytes: u64) -> String {
    let free = bytes(free_bytes);
    if disk == DiskState::Full {
        // A disk counts as full once it refuses a file, however many bytes are free.
        format!("cannot store files for lack of inodes (see `df -i`), quota or disk space ({free} free)")
    } else {
        format!("has only {free} of disk space left")
    }
}

#[cfg(test)]
mod tests {
    use super::{DiskState, describe_shortage};

    #[test]
    fn refused_file_is_not_blamed_on_bytes_alone() {
        assert!(describe_shortage(DiskState::Full, 447_000_000).contains("inodes"));
        assert!(describe_shortage(DiskState::Low, 200_000_000).ends_with("of disk space left"));
    }
}
