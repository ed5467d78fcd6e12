//! Injects the planned faults and heals them at the end.

use crate::broken_kind::BrokenKind;
use crate::invariants::Observation;
use crate::network::{Endpoint, LinkConditions, Network};
use crate::node::Cluster;
use crate::oracle::Oracle;
use crate::plan::{Fault, Plan, Target};
use crate::setup;
use crate::trace::{Kind, Trace};
use forge_event::codec::encode_batch;
use forge_event::{
    AgentsObserved, Clocks, Digest, EventBatch, EventIndex, Head, LogPruned, NodeId, Term, Version, codec,
};
use forge_log::{Appended, Log};
use forge_projections::RULES_VERSION;
use forge_projections::jobs::Job;
use forge_protocol::limits::IDLE_TIMEOUT_MS;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Range of normal sync latencies.
const SYNC_MS: (u64, u64) = (1, 4);
/// Downtime of the forced leader crash; long enough to elect a new leader.
const LAST_DOWN_MS: u64 = 4_000;

#[derive(Clone)]
pub(crate) struct FaultInjector {
    pub cluster: Cluster,
    pub network: Network,
    pub oracle: Oracle,
    pub trace: Trace,
}

impl FaultInjector {
    /// Injects the planned faults over a period of `faults_ms`.
    pub async fn run(&self, plan: &Plan) {
        self.network.set_conditions(plan.conditions);
        let start = Instant::now();
        let first = self.started_term();
        let mut running = JoinSet::new();
        for (at_ms, fault) in &plan.schedule {
            tokio::time::sleep_until(start + Duration::from_millis(*at_ms)).await;
            self.trace.note_text(Kind::Fault, || format!("{fault:?}"));
            running.spawn(self.clone().inject(*fault));
        }
        tokio::time::sleep_until(start + Duration::from_millis(plan.faults_ms)).await;
        // The remaining tasks are only waiting to undo their fault.
        running.abort_all();
        while running.join_next().await.is_some() {}
        if !plan.schedule.is_empty() && plan.upgrade.is_none() && self.started_term() == first {
            // Force a leader change if none has happened yet.
            self.clone().inject(Fault::Crash { target: Target::Leader, down_ms: LAST_DOWN_MS }).await;
        }
    }

    /// Returns the term of the last leader that wrote to the log.
    fn started_term(&self) -> Option<Term> {
        self.oracle.read(|world| world.cluster.leader().map(|leader| leader.term))
    }

    /// Clears all faults and starts every node.
    pub async fn heal(&self) {
        self.trace.note_text(Kind::Fault, || "heal".into());
        self.cluster.set_rules_broken(false);
        self.network.reconnect_all();
        self.network.set_conditions(LinkConditions::perfect());
        for node in self.cluster.nodes() {
            self.cluster.storage(node).set_sync(SYNC_MS);
            self.cluster.storage(node).set_hang(None);
            self.cluster.storage(node).cancel_power_cut();
            if self.cluster.storage(node).has_lost_power() {
                self.cluster.crash(node);
            }
            for _ in 0..3 {
                if self.cluster.start(node).await {
                    break;
                }
            }
        }
    }

    fn node(&self, target: Target) -> u64 {
        let leader = self.cluster.leader().unwrap_or(1);
        match target {
            Target::Node(node) => node,
            Target::Leader => leader,
            Target::Follower => leader % self.cluster.node_count() + 1,
            Target::FirstAt(step) => self.oracle.steps().first_at(step).unwrap_or(leader),
        }
    }

    pub async fn inject(self, fault: Fault) {
        match fault {
            Fault::Crash { target, down_ms } => self.crash(self.node(target), down_ms).await,
            Fault::CrashMidWrite { target, operations, down_ms } => {
                let node = self.node(target);
                self.cluster.storage(node).cut_power_after(operations);
                // Give the node time to reach the disk operation that cuts its power. Even an idle node usually does
                // within 300 ms.
                tokio::time::sleep(Duration::from_millis(300)).await;
                self.crash(node, down_ms).await;
            }
            Fault::CrashInElection { after_ms, down_ms } => {
                let leader = self.node(Target::Leader);
                let other = leader % self.cluster.node_count() + 1;
                self.cluster.crash(leader);
                self.trace.count_fault("leader crashed");
                tokio::time::sleep(Duration::from_millis(after_ms)).await;
                self.cluster.crash(other);
                self.trace.count_fault("crash during an election");
                tokio::time::sleep(Duration::from_millis(20)).await;
                self.cluster.start(other).await;
                tokio::time::sleep(Duration::from_millis(down_ms)).await;
                self.cluster.start(leader).await;
            }
            Fault::RulesBug { for_ms } => {
                // Without an unfinished job of the kind, the bug would only reject submissions.
                let is_trigger = |job: &Job| job.ended.is_none() && job.submitted.kind == BrokenKind::KIND;
                while !self.oracle.read(|world| world.jobs.iter().any(|(_, job)| is_trigger(job))) {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                self.cluster.set_rules_broken(true);
                tokio::time::sleep(Duration::from_millis(for_ms)).await;
                self.cluster.set_rules_broken(false);
            }
            Fault::PowerCut { down_ms } => {
                self.trace.count_fault("power cut of all nodes");
                // Slow each sync down to 100–200 ms first, so that the power is likely to fail in the middle of a
                // write.
                self.cluster.nodes().for_each(|node| self.cluster.storage(node).set_sync((100, 200)));
                tokio::time::sleep(Duration::from_millis(500)).await;
                self.cluster.nodes().for_each(|node| self.cluster.crash(node));
                self.cluster.nodes().for_each(|node| self.cluster.storage(node).set_sync(SYNC_MS));
                tokio::time::sleep(Duration::from_millis(down_ms)).await;
                for node in self.cluster.nodes() {
                    self.cluster.start(node).await;
                }
            }
            Fault::Partition { target, for_ms } => {
                self.trace.count_fault("partition, two-way");
                self.cut(self.node(target), for_ms, true, true).await;
            }
            Fault::DropOutgoing { target, for_ms } => {
                self.trace.count_fault("partition, one-way");
                self.cut(self.node(target), for_ms, true, false).await;
            }
            Fault::DropIncoming { target, for_ms } => {
                self.trace.count_fault("partition, one-way");
                self.cut(self.node(target), for_ms, false, true).await;
            }
            Fault::SlowDisk { target, sync_ms, for_ms } => {
                let node = self.node(target);
                self.trace.count_fault("slow disk");
                self.cluster.storage(node).set_sync((sync_ms / 2, sync_ms));
                tokio::time::sleep(Duration::from_millis(for_ms)).await;
                self.cluster.storage(node).set_sync(SYNC_MS);
            }
            Fault::CutLink { from, distance, is_two_way, for_ms } => {
                self.trace.count_fault(if is_two_way { "link cut, two-way" } else { "link cut, one-way" });
                let from = self.node(from);
                let to = (from + distance - 1) % self.cluster.node_count() + 1;
                self.cut_links(Endpoint::Node(from), &[Endpoint::Node(to)], for_ms, (true, is_two_way)).await;
            }
            Fault::HangDisk { target, hang, for_ms } => {
                let storage = self.cluster.storage(self.node(target));
                self.trace.count_fault("hanging disk");
                storage.set_hang(Some(hang));
                tokio::time::sleep(Duration::from_millis(for_ms)).await;
                storage.set_hang(None);
            }
            Fault::Transfer => self.transfer().await,
            Fault::Rebalance { target } => self.cluster.redial(self.node(target)),
            Fault::Snapshot { target } => self.snapshot(self.node(target)).await,
            Fault::Rollback { target, age_ms, is_purged } => self.roll_back(self.node(target), age_ms, is_purged).await,
            Fault::BitRot { target } => self.rot(self.node(target)).await,
            Fault::Prune => self.prune().await,
            Fault::StaleBatch => self.append_stale_batch().await,
            Fault::HubOffline { for_ms } => {
                self.trace.count_fault("hub offline");
                let agent_count = self.oracle.read(|world| world.agents.iter().count() as u64);
                let agents = Vec::from_iter((1..=agent_count).map(Endpoint::Agent));
                join_all(
                    self.cluster
                        .nodes()
                        .map(|node| self.cut_links(Endpoint::Node(node), &agents, for_ms, (true, true))),
                )
                .await;
            }
            Fault::DisksStall { for_ms } => {
                self.trace.count_fault("disks stalled");
                self.cluster.nodes().for_each(|node| self.cluster.storage(node).set_sync((for_ms, for_ms)));
                tokio::time::sleep(Duration::from_secs(2)).await;
                self.cluster.nodes().for_each(|node| self.cluster.storage(node).set_sync(SYNC_MS));
            }
            Fault::FilesUnwritable { node_count, for_ms } => {
                self.trace.count_fault("files unwritable");
                let dirs =
                    Vec::from_iter((1..=node_count).filter_map(|node| self.cluster.blobs(node)?.dir().ok().cloned()));
                crate::hub_faults::block_writes(&dirs, Duration::from_millis(for_ms)).await;
            }
            Fault::ClockStep { node_count, by_ms } => {
                self.trace.count_fault("clock stepped");
                self.cluster
                    .nodes()
                    .for_each(|node| self.cluster.step_clock(node, if node <= node_count { by_ms } else { 0 }));
            }
            Fault::AgentOffline { agent, for_ms } => {
                self.trace.count_fault("agent offline");
                let nodes: Vec<Endpoint> = self.cluster.nodes().map(Endpoint::Node).collect();
                self.cut_links(Endpoint::Agent(agent), &nodes, for_ms, (true, true)).await;
            }
        }
    }

    async fn crash(&self, node: u64, down_ms: u64) {
        if self.cluster.leader() == Some(node) {
            self.trace.count_fault("leader crashed");
        }
        self.trace.count_fault("crash");
        self.cluster.crash(node);
        tokio::time::sleep(Duration::from_millis(down_ms)).await;
        if !self.cluster.start(node).await {
            self.cluster.start(node).await;
        }
    }

    /// Disconnects a node from its peers and from half of the agents.
    async fn cut(&self, node: u64, for_ms: u64, out: bool, into: bool) {
        let others = self.cluster.nodes().filter(|n| *n != node).map(Endpoint::Node);
        let others: Vec<Endpoint> = others.chain((1..=3).map(|n| Endpoint::Agent(2 * n))).collect();
        self.cut_links(Endpoint::Node(node), &others, for_ms, (out, into)).await;
    }

    async fn cut_links(&self, here: Endpoint, others: &[Endpoint], for_ms: u64, (out, into): (bool, bool)) {
        for other in others {
            if out {
                self.network.cut(here, *other);
            }
            if into {
                self.network.cut(*other, here);
            }
        }
        tokio::time::sleep(Duration::from_millis(for_ms.min(IDLE_TIMEOUT_MS))).await;
        if for_ms > IDLE_TIMEOUT_MS {
            others.iter().for_each(|other| self.network.time_out(here, *other));
            tokio::time::sleep(Duration::from_millis(for_ms - IDLE_TIMEOUT_MS)).await;
        }
        for other in others {
            self.network.reconnect(here, *other);
            self.network.reconnect(*other, here);
        }
    }

    async fn rot(&self, node: u64) {
        let mut rotten = BTreeSet::new();
        loop {
            let everywhere = self.cluster.nodes().map(|node| self.cluster.blob_files(node)).reduce(|a, b| &a & &b);
            everywhere
                .iter()
                .flatten()
                .filter(|digest| rotten.insert(**digest))
                .for_each(|digest| self.cluster.rot(node, digest));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    async fn transfer(&self) {
        let Some(leader) = self.cluster.leader() else { return };
        let Some(log) = self.cluster.log(leader) else { return };
        let to = NodeId(leader % self.cluster.node_count() + 1);
        if log.transfer(to).await.is_ok() {
            self.trace.count_fault("leader transferred");
        }
    }

    pub(crate) async fn snapshot(&self, node: u64) {
        let Some(log) = self.cluster.log(node) else { return };
        if log.snapshot().await.is_ok() {
            self.trace.count_fault("snapshot taken");
        }
    }

    /// Prunes the archive, as soon as it has a segment and the cluster has a leader.
    async fn prune(&self) {
        while self.try_prune().await.is_none() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    async fn try_prune(&self) -> Option<EventIndex> {
        let log = self.cluster.log(self.cluster.leader()?)?;
        let (pruned, archived) =
            self.oracle.read(|world| (world.cluster.pruned().last, world.cluster.archived_by_any()));
        let segment = log.segments(pruned).into_iter().rfind(|segment| segment.last() <= archived)?;
        let first = EventIndex(pruned.0 + 1);
        let last = segment.last();
        let Head { digest, batches, .. } = segment.head;
        let (header, _) = codec::decode_header(&self.oracle.frames()[batches as usize - 1]).ok()?;
        let pruning = LogPruned { first, last, at: header.at, head: digest };
        setup::admin(&self.cluster, &format!("prune {last}"), pruning.into()).await.ok()
    }

    /// Appends a batch at the correct position but with the wrong state digest, as a deposed leader might.
    async fn append_stale_batch(&self) {
        let Some(leader) = self.cluster.leader() else { return };
        let (Some(log), Some((hub, _))) = (self.cluster.log(leader), self.cluster.hub(leader)) else { return };
        let (head, Clocks { at, elapsed }) = hub.read(|world| (world.head, world.clocks()));
        let expected = Head { digest: Digest::of(&head.digest.0), ..head };
        let observed = AgentsObserved { node: NodeId(leader), agents: Vec::new() };
        let batch = EventBatch {
            version: Version::with_format(hub.format()),
            expected,
            at,
            elapsed,
            salt: [7; 32],
            rules_version: RULES_VERSION,
            facts: vec![observed.into()],
            decisions: vec![],
        };
        let term = log.role().borrow().term;
        if let Appended::Rejected(forge_log::AppendRejection::Ignored { .. }) =
            log.append(term, encode_batch(&batch)).await
        {
            self.trace.count_fault("stale batch ignored");
        }
    }

    /// Compares the nodes' files with the blobs in the state, and returns how many belong to none of them.
    pub fn check_blob_files(&self, is_swept: bool) -> usize {
        let mut recorded: std::collections::BTreeSet<Digest> =
            self.oracle.read(|world| world.tenants.blobs().from(Digest::default()).map(|(digest, _)| digest).collect());
        for digest in self.oracle.packs() {
            recorded.insert(digest);
            if let Some(contents) = self.cluster.nodes().find_map(|node| self.cluster.read_blob_file(node, &digest)) {
                self.oracle.observe(&Observation::PackRead { digest, contents: &contents });
            }
        }
        let files: Vec<_> = self.cluster.nodes().map(|node| self.cluster.blob_files(node)).collect();
        self.oracle.observe(&Observation::BlobFiles { recorded: &recorded, files: &files, is_swept });
        files.iter().map(|files| files.difference(&recorded).count()).sum()
    }

    /// Compares what each node has purged with what it and a majority have archived.
    pub fn check_archives(&self) {
        let voters: Vec<NodeId> = self.cluster.nodes().map(NodeId).collect();
        let majority = self.oracle.read(|world| world.cluster.archived_by_majority(&voters));
        let majority = self.oracle.entry_of(majority);
        for node in self.cluster.nodes() {
            let Some(log) = self.cluster.log(node) else { continue };
            // Such a node may have set a snapshot aside, which the oracle sees only once the next format restores it.
            if log.superseded_by().is_some() {
                continue;
            }
            let Some(purged) = log.status().purged.map(|entry| self.oracle.batch_upto(entry)) else { continue };
            // `own` is how far this node has archived. If all its segments have been pruned, that is the point up to
            // which it has pruned.
            let own = log.segments(EventIndex(0)).last().map_or(self.oracle.entry_of(log.pruned()), |s| s.raft_index);
            self.oracle.observe(&Observation::Purged { node, purged, own, majority });
            self.trace.count_fault("purged log seen");
        }
    }
}
