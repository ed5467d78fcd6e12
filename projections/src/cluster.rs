//! The hub's own nodes, the current leader, its clocks and its outages.
//!
//! A *node* is one server of the hub. It joins with an *invite*, a single-use token, or with the cluster's secret,
//! and is a *member* until it is removed. Each node copies the log into its own *archive*, in consecutive *segments*.
//! Old events can be *pruned* (deleted) once they have been archived and exported. A *recovery* restarts the cluster
//! from one node's log, and begins a new *incarnation*, which is identified by the event index at which the log
//! resumes.
//!
//! Leases run on the *lease clock*, which stops during the hub's outages, and a `Deadline` is a reading of it. A *fact*
//! is an event that reports something from outside. The `admit` functions check a fact before it enters the log, so
//! that applying it cannot fail.

mod timeline;
mod versions;

pub use timeline::{CONFIRMATION_TIME, Deadline, Timeline};
pub use versions::{Barrier, PreviousFormat, Versions};

use crate::collections::CowMap;
use crate::digest::impl_root;
use crate::rejection::{Admitted, Rejection, ensure};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{
    Addresses, Clocks, ClusterRecovered, Digest, DurationMs, Elapsed, Event, EventIndex, JobId, KeyId, LeaderStarted,
    NodeAdmitted, NodeId, NodeInvited, NodeLost, NodeMoved, RulesFaulted, Step, StorageFault, Term, Timestamp,
};
use serde::{Deserialize, Serialize};

/// The highest event index at which the log may resume after a recovery or a restore. It leaves room for further events
/// below 2^53, the limit of exact JSON numbers.
const INCARNATION_MAX: EventIndex = EventIndex(1 << 52);

/// How long a step of the rules that derive decisions is skipped after it has panicked, before it is tried again.
pub const SUSPENSION: DurationMs = DurationMs(60_000);

/// The position and the time of the event being applied.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Now {
    pub index: EventIndex,
    /// The date, from the leader's wall clock.
    pub at: Timestamp,
    /// The monotonic time, which keeps running during outages.
    pub elapsed: Elapsed,
    /// The reading of the lease clock, on which leases expire. That clock stops during the hub's outages.
    pub lease: Deadline,
}

impl Now {
    pub fn clocks(self) -> Clocks {
        Clocks { at: self.at, elapsed: self.elapsed }
    }
}

/// A fault of the cluster's storage that has not ended.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct StorageOutage {
    pub fault: StorageFault,
    /// The `storage.changed` event with which the outage began, and its time.
    pub started: EventIndex,
    pub since: Elapsed,
}

/// A hub node.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Node {
    pub admitted: EventIndex,
    pub addresses: Addresses,
    pub public_key: [u8; 32],
    pub removed: bool,
    /// The last `node.lost` event. Cleared when the node becomes leader or an agent connects to it.
    pub lost: Option<EventIndex>,
    /// The last event that the node has archived and verified, or that has been pruned.
    pub archived_upto: EventIndex,
}

/// A single-use token with which a node joins.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Invite {
    pub index: EventIndex,
    pub expires_at: Timestamp,
    pub spent: Option<NodeId>,
    /// The API key that created the token, or `None` if the cluster did not record that.
    #[serde(default)]
    pub created_with: Option<KeyId>,
}

/// The most recent leader.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Leader {
    pub node: NodeId,
    pub term: Term,
    /// The `leader.started` event with which this node took over.
    pub started: EventIndex,
}

/// The end of the pruned part of the log. All zeros if nothing has been pruned.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Pruned {
    pub last: EventIndex,
    /// The log time of the last pruned event.
    pub at: Timestamp,
}

/// A `rules.faulted` event, which reports a bug in the hub's rules, with its position in the log and its time.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct RecordedFault {
    pub index: EventIndex,
    pub at: Timestamp,
    pub fault: RulesFaulted,
}

/// Cluster membership and leadership.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Cluster {
    nodes: CowMap<NodeId, Node>,
    pruned: Pruned,
    /// Keyed by the digest of the token.
    invites: CowMap<Digest, Invite>,
    leader: Option<Leader>,
    recovered_at: Timestamp,
    incarnation: EventIndex,
    timeline: Timeline,
    storage_outage: Option<StorageOutage>,
    /// When the latest outage of any kind ended.
    last_outage_end: Now,
    /// The event after which the digests of the state were last computed and recorded in a `state.rooted` event.
    rooted_upto: EventIndex,
    last_fault: Option<RecordedFault>,
    /// For each step of the rules that has panicked, the time until which the step is skipped.
    suspensions: BTreeMap<Step, Elapsed>,
    versions: Versions,
    /// If the cluster was founded for a fixed number of nodes and they are not all voters yet, that number.
    #[serde(default)]
    awaited_voter_count: Option<u32>,
}

impl_root!(Cluster {
    nodes, invites;
    pruned, leader, recovered_at, incarnation, timeline, storage_outage, last_outage_end,
    rooted_upto, last_fault, suspensions, versions, awaited_voter_count
});

impl Cluster {
    /// Returns a node, even a removed one.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// Returns all nodes, including removed ones.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    /// Returns the nodes that have not been removed.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.nodes().filter(|(_, node)| !node.removed)
    }

    /// Returns the id that the next admitted node will get.
    pub fn next_node(&self) -> NodeId {
        NodeId(self.nodes.last().map_or(0, |(id, _)| id.0) + 1)
    }

    /// Returns the node invitation whose token has this digest.
    pub fn invite(&self, token: &Digest) -> Option<&Invite> {
        self.invites.get(token)
    }

    /// Returns all invites with the digests of their tokens.
    pub fn invites(&self) -> impl Iterator<Item = (&Digest, &Invite)> {
        self.invites.iter()
    }

    /// Returns the invite that this `node.invited` event has created, unless it was revoked, and its token's digest.
    pub fn invite_at(&self, index: EventIndex) -> Option<(&Digest, &Invite)> {
        self.invites().find(|(_, invite)| invite.index == index)
    }

    pub(crate) fn add_invite(&mut self, e: &NodeInvited, index: EventIndex, created_with: Option<KeyId>) {
        self.invites.insert(e.token_digest, Invite { index, expires_at: e.expires_at, spent: None, created_with });
    }

    /// Returns the number of voting nodes that the cluster needs before it accepts work, or `None` if it already
    /// accepts work.
    ///
    /// A cluster that is founded for several nodes still begins with one. If it acknowledged a write then, the loss of
    /// a single disk would lose that write, although the operator has asked for several copies.
    pub fn awaited_voter_count(&self) -> Option<u32> {
        self.awaited_voter_count
    }

    /// Returns whether the cluster was founded for a fixed number of nodes, and is still waiting for some of them to
    /// join as voters. It accepts no work until then.
    pub fn is_forming(&self) -> bool {
        self.awaited_voter_count.is_some()
    }

    /// Returns the last leader that the log has recorded.
    pub fn leader(&self) -> Option<Leader> {
        self.leader
    }

    /// Returns the index at which the log resumed after the latest recovery or restore, or 0 if there was none.
    pub fn incarnation(&self) -> EventIndex {
        self.incarnation
    }

    /// Returns when the cluster was last restored or recovered, or the epoch if it never was.
    pub fn recovered_at(&self) -> Timestamp {
        self.recovered_at
    }

    /// Returns the last event that a majority of `voters` has archived.
    pub fn archived_by_majority(&self, voters: &[NodeId]) -> EventIndex {
        let archived = |id| self.nodes.get(id).map_or(EventIndex(0), |node| node.archived_upto);
        let mut archive_ends: Vec<EventIndex> = voters.iter().map(archived).collect();
        // In descending order, the middle entry and those before it make up a majority.
        archive_ends.sort_unstable_by(|a, b| b.cmp(a));
        archive_ends.get(archive_ends.len() / 2).copied().unwrap_or_default()
    }

    /// Returns the last event that any member has archived.
    pub fn archived_by_any(&self) -> EventIndex {
        self.members().map(|(_, node)| node.archived_upto).max().unwrap_or_default()
    }

    /// Returns the most recent `rules.faulted` event, which reports a bug in the hub's rules, or `None` if there has
    /// been none.
    pub fn last_fault(&self) -> Option<&RecordedFault> {
        self.last_fault.as_ref()
    }

    /// Returns the steps of the rules that are skipped at log time `at`, because they have panicked recently.
    pub fn suspended_steps(&self, at: Timestamp) -> impl Iterator<Item = Step> {
        let elapsed = self.timeline.now().elapsed_at(at);
        self.suspensions.iter().filter(move |(_, until)| elapsed < **until).map(|(step, _)| *step)
    }

    pub(crate) fn record_fault(&mut self, fault: &RulesFaulted, Now { index, at, elapsed, .. }: Now) {
        self.suspensions.extend(fault.steps.iter().map(|step| (*step, elapsed.after(SUSPENSION))));
        self.last_fault = Some(RecordedFault { index, at, fault: fault.clone() });
    }

    /// Clears the last fault's reference to a job that is retiring. The `rules.faulted` event still names the job.
    pub(crate) fn forget_job(&mut self, id: JobId) {
        if let Some(recorded) = &mut self.last_fault {
            recorded.fault.jobs.retain(|job| *job != id);
        }
    }

    /// Returns how much of the log has been pruned.
    pub fn pruned(&self) -> Pruned {
        self.pruned
    }

    /// Returns the log time at which a deadline passes, unless another outage extends it.
    pub fn time_of(&self, deadline: Deadline) -> Timestamp {
        self.timeline.time_of(deadline)
    }

    /// Converts the date `at` to a deadline on the lease clock, which stops during the hub's outages.
    pub(crate) fn deadline(&self, at: Timestamp) -> Deadline {
        self.timeline.deadline(at)
    }

    /// Returns the version of the cluster's log and state format, its software release, and the progress of any
    /// upgrade.
    pub fn versions(&self) -> &Versions {
        &self.versions
    }

    pub(crate) fn versions_mut(&mut self) -> &mut Versions {
        &mut self.versions
    }

    /// Returns the cluster's clocks.
    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    pub(crate) fn timeline_mut(&mut self) -> &mut Timeline {
        &mut self.timeline
    }

    /// Returns the current storage outage, if there is one.
    pub fn storage_outage(&self) -> Option<StorageOutage> {
        self.storage_outage
    }

    /// Returns the cause of the current storage outage, if there is one.
    pub fn storage_fault(&self) -> Option<StorageFault> {
        self.storage_outage.map(|outage| outage.fault)
    }

    /// Returns whether the disks have room for the events of new work.
    pub(crate) fn accepts_work(&self) -> bool {
        self.storage_fault() != Some(StorageFault::LogFull)
    }

    /// Starts, updates or ends the storage outage. An outage keeps its start when its cause changes.
    pub(crate) fn set_storage_fault(&mut self, fault: Option<StorageFault>, now: Now) {
        self.storage_outage = fault.map(|fault| match self.storage_outage {
            Some(outage) => StorageOutage { fault, ..outage },
            None => StorageOutage { fault, started: now.index, since: now.elapsed },
        });
    }

    pub(crate) fn last_outage_end(&self) -> Now {
        self.last_outage_end
    }

    pub(crate) fn end_outage(&mut self, now: Now) {
        self.last_outage_end = now;
    }

    pub(crate) fn rooted_upto(&self) -> EventIndex {
        self.rooted_upto
    }

    pub(crate) fn require_member(&self, id: NodeId) -> Result<&Node, Rejection> {
        self.node(id).filter(|node| !node.removed).ok_or_else(|| Rejection::not_found(id))
    }

    /// Checks a fact about the cluster. `committed` is the number of events before the current batch.
    pub(crate) fn admit(&self, event: &Event, at: Timestamp, committed: u64) -> Admitted {
        match event {
            Event::LeaderStarted(LeaderStarted { node, .. })
            | Event::NodeMoved(NodeMoved { node, .. })
            | Event::NodeLost(NodeLost { node, .. }) => self.require_member(*node).map(drop),
            // These facts need no membership check, because a leader that has been removed from the cluster keeps
            // working until it has handed over.
            Event::LeaderResumed(_) | Event::ClockRead(_) => Ok(()),
            Event::StorageChanged(e) => ensure(e.fault != self.storage_fault(), || {
                Rejection::internal(
                    "a `storage.changed` event must report a different storage condition than the current one",
                )
            }),
            Event::NodeInvited(e) => ensure(!self.invites.contains(&e.token_digest) && e.expires_at > at, || {
                Rejection::internal("a join token for a node must be unique and must expire in the future")
            }),
            Event::NodeInviteRevoked(e) => {
                let (_, invite) =
                    self.invite_at(e.invite).ok_or_else(|| Rejection::not_found(format!("join token {}", e.invite)))?;
                match invite.spent {
                    Some(node) => Err(Rejection::invalid_transition(
                        "revoke the token",
                        format!("{node} has already joined the cluster with it"),
                    )),
                    None => Ok(()),
                }
            }
            Event::NodeAdmitted(e) => self.admit_node(e),
            Event::ClusterDeclared(_) => ensure(committed == 0, || {
                Rejection::internal("a cluster's planned number of nodes can be set only in the first batch of its log")
            }),
            Event::ClusterFormed(e) => {
                let member_count = self.members().filter(|(id, _)| e.voters.contains(id)).count();
                ensure(self.awaited_voter_count.is_some_and(|count| member_count >= count as usize), || {
                    Rejection::internal(
                        "a cluster can be marked as formed only once, and only after all of its planned nodes have \
                         become voters",
                    )
                })
            }
            Event::NodeRemoved(e) => {
                self.require_member(e.node)?;
                ensure(self.members().any(|(id, _)| id != e.node), || Rejection::QuorumAtRisk {
                    detail: "the last voter cannot be removed, because the cluster needs at least one voting node"
                        .into(),
                })
            }
            Event::SegmentArchived(e) => {
                let is_next = e.first.0 == self.require_member(e.node)?.archived_upto.0 + 1;
                ensure(is_next && e.first <= e.last && e.last.0 <= committed, || {
                    Rejection::internal(
                        "an archive segment must start right after the node's previous segment, and contain only \
                         committed events",
                    )
                })
            }
            Event::LogPruned(e) => {
                let first = EventIndex(self.pruned.last.0 + 1);
                let archived = self.archived_by_any();
                let rejected = |why: String| Rejection::invalid_transition("prune", why);
                ensure(e.first == first, || {
                    rejected(format!(
                        "the export must start at event {first}, the first event that has not been pruned"
                    ))
                })?;
                ensure(e.first <= e.last && e.last <= archived, || {
                    rejected(format!("the export must end within the archive, which ends at event {archived}"))
                })
            }
            other => unreachable!("{} is not a fact about the cluster", other.name()),
        }
    }

    /// Validates an event that restarts the cluster from one node's log. `latest` is the last event applied, and
    /// `committed` is the number of events before the current batch.
    pub(crate) fn admit_recovery(&self, e: &ClusterRecovered, latest: EventIndex, committed: u64) -> Admitted {
        self.require_member(e.node)?;
        ensure(latest.0 == committed, || Rejection::internal("a recovery must be the first event of its batch"))?;
        ensure(e.incarnation.0 > committed + 1 && e.incarnation <= INCARNATION_MAX, || {
            Rejection::internal(
                "after a recovery, the log must resume at an index beyond its previous end and no higher than 2^52",
            )
        })
    }

    /// Checks that a joining node has the next ID and a new key.
    fn admit_node(&self, e: &NodeAdmitted) -> Admitted {
        ensure(e.node == self.next_node(), || Rejection::internal("node ids must be consecutive"))?;
        let is_new_key = self.members().all(|(_, node)| node.public_key != e.public_key);
        ensure(is_new_key, || Rejection::internal("another node already has this public key"))
    }

    /// Applies an event about the cluster.
    pub(crate) fn apply(&mut self, event: &Event, now: Now) {
        let index = now.index;
        match event {
            Event::ClockRead(_) => {}
            // This event is the *barrier* of an upgrade: no leader appends to the old format after it.
            Event::UpgradeStarted(e) => self.versions.set_barrier(e, index),
            // A stalled leader is working again. The time since the last batch must not count against leases.
            Event::LeaderResumed(_) => {
                self.timeline.skip_outage();
                self.end_outage(now);
            }
            Event::LeaderStarted(e) => {
                // Unless this is the cluster's first leader, the time since the last batch counts as an outage.
                if self.leader.is_some() {
                    self.timeline.skip_outage();
                    self.end_outage(now);
                }
                self.leader = Some(Leader { node: e.node, term: e.term, started: index });
                self.versions.record_leader(e);
                // The node may have been reported as lost, but it is evidently running if it leads.
                self.mark_reachable(e.node);
            }
            Event::NodeInviteRevoked(e) => {
                let (&token, _) = self.invite_at(e.invite).expect("only an existing invite is revoked");
                self.invites.remove(&token);
            }
            Event::ClusterDeclared(e) => self.awaited_voter_count = Some(e.node_count),
            Event::ClusterFormed(_) => self.awaited_voter_count = None,
            Event::NodeAdmitted(e) => self.add_node(e, index),
            Event::NodeMoved(e) => self.node_mut(e.node).addresses = e.addresses.clone(),
            Event::NodeRemoved(e) => self.node_mut(e.node).removed = true,
            Event::NodeLost(e) => self.node_mut(e.node).lost = Some(index),
            Event::ClusterRecovered(e) => {
                self.incarnation = e.incarnation;
                self.recovered_at = e.wall;
                // A recovery abandons any upgrade that was under way, and leaves the recovered node as the only member.
                self.versions.lift_barrier();
                self.awaited_voter_count = None;
                let others: Vec<NodeId> = self.members().map(|(id, _)| id).filter(|id| *id != e.node).collect();
                for id in others {
                    self.node_mut(id).removed = true;
                }
            }
            Event::SegmentArchived(e) => self.node_mut(e.node).archived_upto = e.last,
            Event::LogPruned(e) => {
                self.pruned = Pruned { last: e.last, at: e.at };
                // Count the pruned events as archived on every node. A node that lags behind may never receive them,
                // and its next report starts after them.
                let behind = self.members().filter(|(_, node)| node.archived_upto < e.last);
                for id in behind.map(|(id, _)| id).collect::<Vec<_>>() {
                    self.node_mut(id).archived_upto = e.last;
                }
            }
            // The event records digests of the state as it was after event `upto`.
            Event::StateRooted(e) => self.rooted_upto = e.upto,
            other => unreachable!("{} is not an event about the cluster", other.name()),
        }
    }

    pub(crate) fn mark_reachable(&mut self, id: NodeId) {
        if self.node(id).is_some_and(|node| node.lost.is_some()) {
            self.node_mut(id).lost = None;
        }
    }

    /// Adds an admitted node, and marks its invite as spent.
    fn add_node(&mut self, e: &NodeAdmitted, index: EventIndex) {
        let node = Node {
            admitted: index,
            addresses: e.addresses.clone(),
            public_key: e.public_key,
            removed: false,
            lost: None,
            // The new node can never receive pruned events, so its archive starts after them.
            archived_upto: self.pruned.last,
        };
        self.nodes.insert(e.node, node);
        let token = e.invite.and_then(|index| self.invite_at(index)).map(|(token, _)| *token);
        if let Some(invite) = token.and_then(|token| self.invites.get_mut(&token)) {
            invite.spent = Some(e.node);
        }
    }

    fn node_mut(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("events refer only to admitted nodes")
    }
}
