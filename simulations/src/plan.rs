//! The configuration and fault schedule of a run, derived from its seed.
//!
//! Each seed leaves out some kinds of fault altogether, and gives the others weights of its own. With all kinds in
//! every run, some would keep hiding others: a node that often crashes never notices that its disk hangs.
//!
//! Source: Groce et al., "Swarm testing" (2012).

use crate::clock::Skew;
use crate::cuts::Case;
use crate::lasting::LastingFaults;
use crate::long_shards::LongShards;
use crate::network::LinkConditions;
use crate::rng::SimRng;
use crate::steps::Step;
use crate::storage::Hang;

/// Number of nodes in a run, unless its plan asks for another.
pub const NODES: u64 = 3;
/// The most CPUs that an agent has. The second agent, which is an honest anchor, always has this many.
pub const AGENT_CPUS_MAX: u32 = 4;
/// The memory that every agent declares.
pub const AGENT_MEMORY_BYTES: u64 = 1 << 30;
/// One seed in this many has a long run. Nodes delete the files of blobs only after a grace period, which outlasts the
/// faults of the other runs.
const LONG_RUN_EVERY: u64 = 25;
/// A long run has this many times the usual period of faults.
const LONG_RUN_PERIODS: u64 = 5;

/// How an agent behaves; see `agents/`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AgentKind {
    Honest,
    Slow,
    Flaky,
    Late,
    Duplicate,
    Dishonest,
    Staller,
}

impl AgentKind {
    pub const ALL: [AgentKind; 7] = [
        AgentKind::Honest,
        AgentKind::Slow,
        AgentKind::Flaky,
        AgentKind::Late,
        AgentKind::Duplicate,
        AgentKind::Dishonest,
        AgentKind::Staller,
    ];
}

/// The node that a fault affects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    Node(u64),
    /// The current leader, or node 1 if there is none.
    Leader,
    /// The node after the leader.
    Follower,
    /// The first node that took this step of an upgrade, or else the leader.
    FirstAt(Step),
}

/// One fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The node loses power and restarts after `down_ms`.
    Crash {
        target: Target,
        down_ms: u64,
    },
    /// The node loses power mid-write, after `operations` disk operations.
    CrashMidWrite {
        target: Target,
        operations: u64,
        down_ms: u64,
    },
    /// The leader crashes, then a second node crashes during the election.
    CrashInElection {
        after_ms: u64,
        down_ms: u64,
    },
    /// Jobs of one kind make the rules panic.
    RulesBug {
        for_ms: u64,
    },
    PowerCut {
        down_ms: u64,
    },
    /// The node is disconnected from the others for `for_ms`.
    Partition {
        target: Target,
        for_ms: u64,
    },
    /// The node's outgoing messages are dropped, but it can still receive.
    DropOutgoing {
        target: Target,
        for_ms: u64,
    },
    /// The node's incoming messages are dropped, but it can still send.
    DropIncoming {
        target: Target,
        for_ms: u64,
    },
    /// The node's disk takes up to `sync_ms` per sync.
    SlowDisk {
        target: Target,
        sync_ms: u64,
        for_ms: u64,
    },
    /// The node's messages to one other node are dropped, and with `is_two_way` also the responses. The other node is
    /// `distance` further on, wrapping around.
    CutLink {
        from: Target,
        distance: u64,
        is_two_way: bool,
        for_ms: u64,
    },
    /// Every write to one or both of the node's disks waits until `for_ms` have passed.
    HangDisk {
        target: Target,
        hang: Hang,
        for_ms: u64,
    },
    Transfer,
    /// The node has all its agents connect again, as it does with some after another node has started.
    Rebalance {
        target: Target,
    },
    /// The node takes a snapshot, so that it can purge its log and restart from the snapshot.
    Snapshot {
        target: Target,
    },
    /// A batch built on stale state is appended, as if by a deposed leader.
    StaleBatch,
    /// The node's data is copied, and restored at least `age_ms` later. If the others' log `is_purged` by then, the
    /// node may need a snapshot.
    Rollback {
        target: Target,
        age_ms: u64,
        is_purged: bool,
    },
    /// An operator prunes the segments that the leader has archived.
    Prune,
    /// A bit flips in the node's copy of every blob that all nodes have, from now on.
    BitRot {
        target: Target,
    },
    /// No node can reach any agent for `for_ms`.
    HubOffline {
        for_ms: u64,
    },
    /// The disks of all nodes take this long for their next sync.
    DisksStall {
        for_ms: u64,
    },
    /// The first `node_count` nodes cannot write files for `for_ms`.
    FilesUnwritable {
        node_count: u64,
        for_ms: u64,
    },
    /// The date on the first `node_count` nodes is wrong by this much, until the next such fault.
    ClockStep {
        node_count: u64,
        by_ms: i64,
    },
    /// The agent can reach no node for `for_ms`, and keeps computing.
    AgentOffline {
        agent: u64,
        for_ms: u64,
    },
}

/// A fault that is triggered by a step of an upgrade.
#[derive(Clone, Copy, Debug)]
pub struct StepFault {
    pub step: Step,
    pub delay_ms: u64,
    pub fault: Fault,
}

/// When the new binary is installed, and what goes wrong from then on.
#[derive(Clone, Debug)]
pub struct Upgrade {
    pub at_ms: u64,
    /// Whether the nodes are prepared and then replaced, as containers are, instead of restarting themselves.
    pub is_immutable: bool,
    pub faults: Vec<StepFault>,
}

/// All random choices made before a run starts.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub node_count: u64,
    pub agent_kinds: Vec<AgentKind>,
    pub clients: u64,
    pub jobs_each: u64,
    pub conditions: LinkConditions,
    /// Whether the endpoints are up to 300 ms apart, on links of limited bandwidth.
    pub is_wide_area: bool,
    /// Clock skew per node, until its first restart.
    pub skews: Vec<Skew>,
    /// Faults with their start times in milliseconds, in ascending order.
    pub schedule: Vec<(u64, Fault)>,
    /// Duration of the fault injection phase.
    pub faults_ms: u64,
    /// Whether stalling agents never recover, so that their leases must expire.
    pub stall_forever: bool,
    pub segment_events: u64,
    /// Whether the project's blob quota is used up from time to time.
    pub has_blob_quota: bool,
    /// How long after its end a job retires. With `None`, none does within a run of the usual length.
    pub retire_after_ms: Option<u64>,
    /// The project's retention period.
    pub retention_ms: Option<u64>,
    /// Whether the run goes on until the nodes have deleted the files of deleted blobs.
    pub awaits_sweep: bool,
    /// A limit for the scheduler's searches that is small enough to be reached.
    pub search_limit: Option<u16>,
    pub long_shards: Option<LongShards>,
    pub upgrade: Option<Upgrade>,
    /// The faults that follow those of the schedule, and last until every job has ended.
    pub lasting: Option<LastingFaults>,
    /// What replaces the usual clients and faults.
    pub case: Option<Case>,
    /// Whether all agents are honest and stay up, so that no attempt may be lost.
    pub has_only_hub_faults: bool,
}

impl Plan {
    /// Returns whether the hub preempts tasks for a fair share. The wait for that is at most a second.
    pub fn has_preemption(&self) -> bool {
        self.seed % 2 == 1
    }

    /// Returns whether a provider retires one of its agents during the run.
    pub fn has_retirement(&self) -> bool {
        self.seed % 10 == 9 && !self.has_only_hub_faults
    }

    /// Returns whether the project is unlimited, and starts without credits.
    pub fn is_unlimited(&self) -> bool {
        self.seed % 3 == 2
    }

    /// Returns whether every third agent has another class of CPU.
    pub fn has_two_cpu_classes(&self) -> bool {
        self.seed % 5 >= 3
    }

    pub fn of(seed: u64) -> Plan {
        Plan::with_nodes(seed, NODES)
    }

    pub fn with_nodes(seed: u64, node_count: u64) -> Plan {
        let rng = &mut SimRng::of(seed, "plan");
        let agents = rng.between(4, 6);
        let mut agent_kinds = vec![AgentKind::Honest, AgentKind::Honest];
        while (agent_kinds.len() as u64) < agents {
            agent_kinds.push(*rng.pick(&AgentKind::ALL));
        }
        let rough = rng.chance(700);
        let conditions = LinkConditions {
            delay_ms: (1, rng.between(2, 6)),
            loss_permille: if rough { rng.between(1, 15) as u32 } else { 0 },
            duplicate_permille: if rough { rng.between(1, 15) as u32 } else { 0 },
            late_permille: rng.between(5, 40) as u32,
            late_ms: (5, rng.between(20, 150)),
        };
        let skews = (0..node_count)
            .map(|_| Skew {
                offset_ms: rng.between(0, 3_000) as i64 - 1_500,
                drift_permille: rng.between(0, 20) as i64 - 10,
            })
            .collect();
        let period_ms = rng.between(8_000, 9_500);
        let is_long = seed.is_multiple_of(LONG_RUN_EVERY);
        let period_count = if is_long { LONG_RUN_PERIODS } else { 1 };
        Plan {
            seed,
            node_count,
            agent_kinds,
            clients: 3,
            jobs_each: 18,
            is_wide_area: seed.is_multiple_of(4),
            conditions,
            skews,
            schedule: Swarm::new(rng, node_count).schedule(rng, period_ms, period_count),
            faults_ms: period_ms * period_count,
            stall_forever: rng.chance(120),
            segment_events: rng.between(150, 500),
            has_blob_quota: rng.chance(500),
            retire_after_ms: if rng.chance(900) { Some(*rng.pick(&[0, 0, 100, 700, 2_000])) } else { None },
            retention_ms: if rng.chance(350) { Some(rng.between(1_000, 5_000)) } else { None },
            awaits_sweep: is_long,
            search_limit: *rng.pick(&[None, Some(1), Some(1), Some(2)]),
            long_shards: None,
            upgrade: None,
            lasting: None,
            case: None,
            has_only_hub_faults: false,
        }
    }
}

/// The kinds of fault among which a seed chooses.
#[derive(Clone, Copy)]
enum FaultKind {
    Crash,
    CrashMidWrite,
    CrashInElection,
    PowerCut,
    Partition,
    DropOutgoing,
    DropIncoming,
    CutLink,
    SlowDisk,
    HangDisk,
    Transfer,
    RulesBug,
    Snapshot,
}

impl FaultKind {
    const ALL: [FaultKind; 13] = {
        use FaultKind::*;
        [
            Crash,
            CrashMidWrite,
            CrashInElection,
            PowerCut,
            Partition,
            DropOutgoing,
            DropIncoming,
            CutLink,
            SlowDisk,
            HangDisk,
            Transfer,
            RulesBug,
            Snapshot,
        ]
    };
}

/// One seed's mix of faults.
struct Swarm {
    node_count: u64,
    /// The kinds that can occur, each as often as its weight says.
    kinds: Vec<FaultKind>,
}

impl Swarm {
    fn new(rng: &mut SimRng, node_count: u64) -> Swarm {
        let mut kinds = vec![*rng.pick(&FaultKind::ALL)];
        for kind in FaultKind::ALL {
            let weight = *rng.pick(&[0, 0, 0, 1, 2, 4]);
            kinds.extend(std::iter::repeat_n(kind, weight));
        }
        Swarm { node_count, kinds }
    }

    fn schedule(&self, rng: &mut SimRng, period_ms: u64, period_count: u64) -> Vec<(u64, Fault)> {
        let mut all = Vec::new();
        for from_ms in (0..period_count).map(|period| period * period_ms) {
            all.extend(self.period(rng, period_ms).into_iter().map(|(at_ms, fault)| (from_ms + at_ms, fault)));
        }
        // Roll back at most once, because a second loss could take the only remaining copy of a blob.
        if rng.chance(600) {
            let rollback = Fault::Rollback {
                target: self.target(rng),
                age_ms: rng.between(200, 3_000),
                is_purged: rng.chance(500),
            };
            all.push((rng.between(0, period_count * period_ms - 5_000), rollback));
        } else {
            all.push((rng.between(0, 3_000), Fault::BitRot { target: self.target(rng) }));
        }
        all.sort_by_key(|(at_ms, _)| *at_ms);
        all
    }

    /// Returns the faults of one period, in any order.
    fn period(&self, rng: &mut SimRng, faults_ms: u64) -> Vec<(u64, Fault)> {
        // Every run loses at least one leader.
        let kill = match rng.below(3) {
            0 => Fault::Crash { target: Target::Leader, down_ms: rng.between(700, 2_500) },
            1 => Fault::CrashMidWrite {
                target: Target::Leader,
                operations: rng.between(1, 24),
                down_ms: rng.between(700, 2_500),
            },
            _ => Fault::Partition { target: Target::Leader, for_ms: rng.between(1_500, 3_000) },
        };
        let mut all = vec![(rng.between(300, faults_ms - 4_000), kill)];
        for _ in 0..rng.between(5, 10) {
            all.push((rng.between(0, faults_ms - 500), self.fault(rng)));
        }
        for _ in 0..rng.between(2, 5) {
            all.push((rng.between(500, faults_ms - 500), Fault::Snapshot { target: self.target(rng) }));
        }
        for _ in 0..rng.between(4, 8) {
            all.push((rng.between(0, faults_ms - 500), Fault::StaleBatch));
        }
        for _ in 0..rng.below(3) {
            all.push((rng.between(2_000, faults_ms - 500), Fault::Prune));
        }
        all
    }

    fn target(&self, rng: &mut SimRng) -> Target {
        match rng.below(5) {
            0 => Target::Leader,
            1 => Target::Follower,
            _ => Target::Node(rng.between(1, self.node_count)),
        }
    }

    fn fault(&self, rng: &mut SimRng) -> Fault {
        let target = self.target(rng);
        let down_ms = rng.between(100, 2_500);
        let for_ms = rng.between(300, 2_500);
        // It takes several seconds to notice a broken link or a disk that hangs, so these faults last longer.
        let long_ms = rng.between(300, 15_000);
        match rng.pick(&self.kinds) {
            FaultKind::Crash => Fault::Crash { target, down_ms },
            FaultKind::CrashMidWrite => Fault::CrashMidWrite { target, operations: rng.between(1, 24), down_ms },
            FaultKind::CrashInElection => Fault::CrashInElection { after_ms: rng.between(300, 700), down_ms },
            FaultKind::PowerCut => Fault::PowerCut { down_ms: rng.between(50, 800) },
            FaultKind::Partition => Fault::Partition { target, for_ms },
            FaultKind::DropOutgoing => Fault::DropOutgoing { target, for_ms },
            FaultKind::DropIncoming => Fault::DropIncoming { target, for_ms },
            FaultKind::CutLink => {
                let distance = rng.between(1, self.node_count - 1);
                Fault::CutLink { from: target, distance, is_two_way: rng.chance(500), for_ms: long_ms }
            }
            FaultKind::SlowDisk => Fault::SlowDisk { target, sync_ms: rng.between(20, 120), for_ms },
            FaultKind::HangDisk => Fault::HangDisk { target, hang: *rng.pick(&Hang::ALL), for_ms: long_ms },
            FaultKind::Transfer => Fault::Transfer,
            FaultKind::RulesBug => Fault::RulesBug { for_ms },
            FaultKind::Snapshot => Fault::Snapshot { target },
        }
    }
}
