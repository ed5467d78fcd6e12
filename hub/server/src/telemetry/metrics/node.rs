//! Gauges for this node's Raft state, disk and memory.

use super::readings::Readings;
use crate::handle::BlobHealth;
use crate::handle::Hub;
use forge_api::cluster::RulesState;
use forge_event::{Digest, NodeId};
use forge_log::Status;
use forge_projections::RULES_VERSION;
use std::path::Path;

/// What a node knows about the links and disks of all running nodes.
pub struct Connectivity {
    pub is_link_broken: Vec<([NodeId; 2], bool)>,
    pub is_disk_hanging: Vec<(NodeId, bool)>,
    /// How many more voters can fail before the cluster loses its quorum. `None` except on a leader that has a
    /// majority.
    pub failure_tolerance: Option<u64>,
}

/// A sample of this node's state, from which its gauges are computed.
pub(super) struct NodeState<'a> {
    pub cluster: Digest,
    pub status: Status,
    pub has_leader: bool,
    pub connectivity: Connectivity,
    pub rules: RulesState,
    pub blobs: BlobHealth,
    pub has_damaged_records: bool,
    /// Index of the last applied event.
    pub applied: u64,
    pub dir: Option<&'a Path>,
}

impl<'a> NodeState<'a> {
    /// Samples a node's state. `dir` selects the disk whose usage is reported.
    pub fn of(hub: &Hub, connectivity: Connectivity, dir: Option<&'a Path>) -> NodeState<'a> {
        NodeState {
            cluster: hub.cluster(),
            status: hub.log().status(),
            blobs: hub.blob_health(),
            has_damaged_records: hub.retired().is_damaged(),
            rules: hub.rules_health().state,
            has_leader: hub.working_leader().is_some(),
            connectivity,
            applied: hub.read(|world| world.head.events),
            dir,
        }
    }

    /// Converts the node's state to gauges.
    pub fn readings(&self) -> Readings {
        let mut all = Readings::default();
        let labels = ["version", "rules_version", "node", "cluster"];
        let node = self.status.node.to_string();
        let cluster = self.cluster.hex();
        let build = [forge_event::RELEASE.into(), RULES_VERSION.0.to_string(), node, cluster];
        all.add_by("forge_build_info", "Build and cluster identity. Always 1", labels, [(build, 1.0)]);
        let help = "1 for the current state of the hub's decision logic, which is `healthy` unless it has hit a bug";
        let states = RulesState::ALL.map(|state| ([state.to_string()], f64::from(state == self.rules)));
        all.add_by("forge_rules_state", help, ["state"], states);
        self.add_log(&mut all);
        self.add_connectivity(&mut all);
        self.add_files(&mut all);
        if let Some((free, used)) = self.dir.and_then(disk) {
            all.add("forge_disk_free_bytes", "Free space on the disk that holds the data directory", free);
            all.add("forge_disk_used_bytes", "Used space on the disk that holds the data directory", used);
        }
        if let Some(bytes) = resident_bytes() {
            all.add("process_resident_memory_bytes", "Resident memory of the process", bytes);
        }
        all
    }

    /// Adds the gauges for the links and disks of all nodes. Every node reports them, because the one with the fault
    /// may be unable to.
    fn add_connectivity(&self, all: &mut Readings) {
        let Connectivity { is_link_broken, is_disk_hanging, failure_tolerance } = &self.connectivity;
        let links = is_link_broken.iter().map(|(ends, is)| (ends.map(|node| node.to_string()), f64::from(*is)));
        all.add_by("forge_link_broken", "1 if two running nodes cannot reach each other", ["node", "peer"], links);
        let disks = is_disk_hanging.iter().map(|(node, is)| ([node.to_string()], f64::from(*is)));
        all.add_by("forge_disk_hanging", "1 if a write to one of a node's disks takes 8 s or more", ["node"], disks);
        if let Some(voters) = failure_tolerance {
            let help = "Number of further voters that can fail, given the state of all links and disks. Leader only";
            all.add("forge_raft_failure_tolerance", help, *voters as f64);
        }
    }

    /// Adds the gauges for this node's blobs and job records.
    fn add_files(&self, all: &mut Readings) {
        let BlobHealth { missing_count, missing_bytes, lost_count, .. } = self.blobs;
        all.add(
            "forge_blobs_missing",
            "Number of blobs that this node has yet to copy from its peers",
            missing_count as f64,
        );
        all.add("forge_blobs_missing_bytes", "Size of the blobs that this node has yet to copy", missing_bytes as f64);
        all.add("forge_blobs_lost", "Number of blobs of which no node has an intact copy", lost_count as f64);
        let help = "1 if this node cannot store or read blobs, or its records of finished jobs are damaged";
        all.add("forge_files_degraded", help, f64::from(self.blobs.problem().is_some() || self.has_damaged_records));
    }

    /// Adds the gauges for Raft and the replicated log.
    fn add_log(&self, all: &mut Readings) {
        let status = &self.status;
        let flag = |is: bool| f64::from(u8::from(is));
        all.add("forge_raft_is_leader", "1 if this node is the leader", flag(status.role.leads().is_some()));
        let help = "1 if this node can reach a leader with a quorum";
        all.add("forge_raft_has_leader", help, flag(self.has_leader));
        all.add("forge_raft_term", "Current Raft term", status.role.term as f64);

        let others = || status.members.iter().filter(|member| member.node != status.node);
        let lag = others().filter_map(|member| Some(([member.node.to_string()], member.lag? as f64)));
        let help = "Number of log entries not yet replicated to a peer. Leader only";
        all.add_by("forge_raft_replication_lag_entries", help, ["peer"], lag);
        let silent = others().filter_map(|m| Some(([m.node.to_string()], m.silent_ms(&status.role)? as f64 / 1000.0)));
        let help = "Time since a peer last responded. Leader only";
        all.add_by("forge_raft_peer_silent_seconds", help, ["peer"], silent);

        let mut stalled = Vec::new();
        if status.role.leads().is_some() {
            stalled.extend(others().map(|peer| ([peer.node.to_string()], peer.stalled_ms as f64 / 1000.0)));
        }
        let help = "Time for which a peer has responded without storing the entries that it lacks. Leader only";
        all.add_by("forge_raft_peer_stalled_seconds", help, ["peer"], stalled);
        let help = "1 if this node's disk has lost log entries, so that it does not vote until it has caught up";
        all.add("forge_raft_repairing", help, flag(status.repairing));

        let behind = status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0));
        let help = "Number of committed log entries not yet applied by this node";
        all.add("forge_apply_lag_entries", help, behind as f64);
        all.add("forge_applied_index", "Index of the last event applied by this node", self.applied as f64);
        let help = "1 if the node is rejecting writes because it is low on disk space";
        all.add("forge_storage_degraded", help, flag(status.storage_degraded));
    }
}

/// Returns the free and used bytes on the disk that holds a directory.
fn disk(dir: &Path) -> Option<(f64, f64)> {
    let disk = rustix::fs::statvfs(dir).ok().filter(|disk| disk.f_blocks > 0)?;
    let bytes = |blocks: u64| blocks as f64 * disk.f_frsize as f64;
    Some((bytes(disk.f_bavail), bytes(disk.f_blocks.saturating_sub(disk.f_bfree))))
}

/// Returns this process's resident memory, or `None` on systems without `/proc`.
fn resident_bytes() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.split_whitespace().next()?.parse::<f64>().ok()? * 1024.0)
}
