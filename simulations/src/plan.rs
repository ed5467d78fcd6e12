//! The configuration and fault schedule of a run, derived from its seed.

use crate::clock::Skew;
use crate::long_shards::LongShards;
use crate::network::LinkConditions;
use crate::rng::SimRng;

/// Number of nodes in a run.
pub const NODES: u64 = 3;
/// The most slots that an agent has. The second agent, which is an honest anchor, always has this many.
pub const AGENT_SLOTS_MAX: u32 = 4;
/// The memory that every agent declares.
pub const AGENT_MEMORY_BYTES: u64 = 1 << 30;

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
    Transfer,
    /// The node takes a snapshot, so that it can purge its log and restart from the snapshot.
    Snapshot {
        target: Target,
    },
    /// A batch built on stale state is appended, as if by a deposed leader.
    StaleBatch,
    /// The agent can reach no node for `for_ms`, and keeps computing.
    AgentOffline {
        agent: u64,
        for_ms: u64,
    },
}

/// All random choices made before a run starts.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub agent_kinds: Vec<AgentKind>,
    pub clients: u64,
    pub jobs_each: u64,
    pub conditions: LinkConditions,
    /// Clock skew per node, until its first restart.
    pub skews: Vec<Skew>,
    /// Faults with their start times in milliseconds, in ascending order.
    pub schedule: Vec<(u64, Fault)>,
    /// Duration of the fault injection phase.
    pub faults_ms: u64,
    /// Whether stalling agents never recover, so that their leases must expire.
    pub stall_forever: bool,
    pub segment_events: u64,
    /// The project's quota of blobs, if it is small enough to be reached.
    pub blob_count_max: Option<u64>,
    pub long_shards: Option<LongShards>,
}

impl Plan {
    pub fn of(seed: u64) -> Plan {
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
        let skews = (0..NODES)
            .map(|_| Skew {
                offset_ms: rng.between(0, 3_000) as i64 - 1_500,
                drift_permille: rng.between(0, 20) as i64 - 10,
            })
            .collect();
        let faults_ms = rng.between(8_000, 9_500);
        Plan {
            seed,
            agent_kinds,
            clients: 3,
            jobs_each: 18,
            conditions,
            skews,
            schedule: schedule(rng, faults_ms),
            faults_ms,
            stall_forever: rng.chance(120),
            segment_events: rng.between(150, 500),
            blob_count_max: rng.chance(300).then(|| rng.between(8, 16)),
            long_shards: None,
        }
    }
}

fn schedule(rng: &mut SimRng, faults_ms: u64) -> Vec<(u64, Fault)> {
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
        all.push((rng.between(0, faults_ms - 500), fault(rng)));
    }
    for _ in 0..rng.between(2, 5) {
        all.push((rng.between(500, faults_ms - 500), Fault::Snapshot { target: target(rng) }));
    }
    for _ in 0..rng.between(4, 8) {
        all.push((rng.between(0, faults_ms - 500), Fault::StaleBatch));
    }
    all.sort_by_key(|(at, _)| *at);
    all
}

fn target(rng: &mut SimRng) -> Target {
    match rng.below(5) {
        0 => Target::Leader,
        1 => Target::Follower,
        _ => Target::Node(rng.between(1, NODES)),
    }
}

fn fault(rng: &mut SimRng) -> Fault {
    let target = target(rng);
    let (down_ms, for_ms) = (rng.between(100, 2_500), rng.between(300, 2_500));
    match rng.below(14) {
        0 | 1 => Fault::Crash { target, down_ms },
        2 | 3 => Fault::CrashMidWrite { target, operations: rng.between(1, 24), down_ms },
        4 => Fault::CrashInElection { after_ms: rng.between(300, 700), down_ms },
        5 => Fault::PowerCut { down_ms: rng.between(50, 800) },
        6 => Fault::Partition { target, for_ms },
        7 => Fault::DropOutgoing { target, for_ms },
        8 => Fault::DropIncoming { target, for_ms },
        9 | 10 => Fault::SlowDisk { target, sync_ms: rng.between(20, 120), for_ms },
        11 | 12 => Fault::Transfer,
        _ => Fault::Snapshot { target },
    }
}
