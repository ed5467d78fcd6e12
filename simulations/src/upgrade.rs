//! A run in which the cluster is upgraded to the next format, while nodes crash and are cut off at each step.
//!
//! Both formats are this build with a different number. Seeds that are even add the faults and agents of a usual run. In
//! the others only the hub has faults, so the upgrade must not cost a single attempt. In half of those, the nodes are
//! replaced like containers.

use crate::faults::FaultInjector;
use crate::plan::{AgentKind, Fault, NODES, Plan, StepFault, Target, Upgrade};
use crate::rng::SimRng;
use crate::setup;
use crate::steps::Step;
use crate::trace::Kind;
use forge_api::cluster::UpgradeState;
use forge_api::requests::UpgradeTarget;
use forge_event::{CLUSTER_FORMAT, Version};
use forge_hub::cluster::upgrade::{as_target, barrier, check};
use futures::future::join_all;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const NEXT_FORMAT: u8 = CLUSTER_FORMAT + 1;
/// Timeout for all nodes to run the next format, counted from the end of the usual faults.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the operator waits for a node to answer.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// A fault counts as striking at a step if it comes at most this much later.
const STEP_DELAY_MS_MAX: u64 = 50;
/// A node that is away for this long finds that the others have purged the entries that it lacks.
const LONG_ABSENCE_MS: u64 = 20_000;

pub(crate) fn plan(seed: u64) -> Plan {
    let rng = &mut SimRng::of(seed, "upgrade");
    let mut faults = Vec::new();
    for (number, step) in (0..).zip(Step::ALL) {
        // Seeds take turns in which step is certain to meet a fault.
        if seed % Step::ALL.len() as u64 == number || rng.chance(300) {
            let delay_ms = *rng.pick(&[0, 0, 2, 10, STEP_DELAY_MS_MAX]);
            faults.extend(outage(rng, step).into_iter().map(|fault| StepFault { step, delay_ms, fault }));
        }
    }
    if seed.is_multiple_of(3) {
        // One node misses the barrier. No other crash may bring it back early.
        faults.retain(|other| !matches!(other.fault, Fault::Crash { .. } | Fault::CrashMidWrite { .. }));
        let fault = Fault::Crash { target: Target::Follower, down_ms: LONG_ABSENCE_MS };
        faults.push(StepFault { step: Step::Submitted, delay_ms: 0, fault });
    }
    // These snapshots let the others purge their logs, so that an absent node is sent a snapshot of the new format.
    for node in 1..=NODES {
        let fault = Fault::Snapshot { target: Target::Node(node) };
        for delay_ms in [rng.between(500, 6_000), LONG_ABSENCE_MS / 2] {
            faults.push(StepFault { step: Step::Resumed, delay_ms, fault });
        }
    }
    let restart = Fault::Crash { target: Target::Leader, down_ms: 500 };
    faults.push(StepFault { step: Step::Resumed, delay_ms: rng.between(1_000, 8_000), fault: restart });
    let mut plan = Plan::of(seed);
    plan.upgrade = Some(Upgrade { at_ms: rng.between(1_500, 5_000), is_immutable: seed % 4 == 1, faults });
    if !seed.is_multiple_of(2) {
        plan.schedule.retain(|(_, fault)| matches!(fault, Fault::Snapshot { .. } | Fault::StaleBatch | Fault::Prune));
        plan.agent_kinds.fill(AgentKind::Honest);
        plan.has_blob_quota = false;
        plan.has_only_hub_faults = true;
    }
    plan
}

/// Returns the faults that take one node away, or all of them.
fn outage(rng: &mut SimRng, step: Step) -> Vec<Fault> {
    let target = if rng.chance(500) { Target::FirstAt(step) } else { Target::Node(rng.between(1, NODES)) };
    let down_ms = rng.between(100, 2_500);
    let for_ms = rng.between(500, 2_500);
    match rng.below(8) {
        0 => vec![Fault::Crash { target, down_ms }],
        // An absence before the check would only put the upgrade off until the clients are done.
        1 if step >= Step::Submitted => vec![Fault::Crash { target, down_ms: LONG_ABSENCE_MS }],
        1..=3 => vec![Fault::CrashMidWrite { target, operations: rng.between(1, 24), down_ms }],
        4 => (1..=NODES).map(|node| Fault::Crash { target: Target::Node(node), down_ms }).collect(),
        5 => vec![Fault::Partition { target, for_ms }],
        6 => vec![Fault::DropIncoming { target, for_ms }],
        _ => vec![Fault::DropOutgoing { target, for_ms }],
    }
}

impl FaultInjector {
    /// Upgrades the cluster during the plan's other faults, and returns when all nodes run the next format.
    pub(crate) async fn run_upgrade(&self, plan: &Plan, upgrade: &Upgrade) -> Result<(), String> {
        let mut last_obstacle = String::new();
        let usual_faults = async {
            self.run(plan).await;
            // With only hub faults there is nothing to heal, and healing would cut the upgrade's own faults short.
            if !plan.has_only_hub_faults {
                self.heal().await;
            }
        };
        let step_faults = join_all(upgrade.faults.iter().map(|fault| self.inject_at_step(*fault)));
        let operator = async {
            sleep(Duration::from_millis(upgrade.at_ms)).await;
            let target = upgrade.is_immutable.then(|| as_target(Version::with_format(NEXT_FORMAT)));
            if target.is_none() {
                (1..=NODES).for_each(|node| self.cluster.install(node, NEXT_FORMAT));
            }
            while self.oracle.steps().first_at(Step::Barrier).is_none() {
                sleep(RETRY_PAUSE).await;
                if let Ok(Err(obstacle)) = timeout(COMMAND_TIMEOUT, self.submit_barrier(target.as_ref())).await {
                    last_obstacle = obstacle;
                }
            }
            if let Some(target) = &target {
                while timeout(COMMAND_TIMEOUT, self.is_prepared(target)).await != Ok(true) {
                    sleep(RETRY_PAUSE).await;
                }
                join_all((1..=NODES).map(|node| self.cluster.replace_container(node, NEXT_FORMAT))).await;
            }
        };
        let upgraded = async {
            futures::join!(usual_faults, step_faults, operator);
            self.heal().await;
            while self.running_formats().iter().any(|format| *format != Some(NEXT_FORMAT)) {
                sleep(RETRY_PAUSE).await;
            }
        };
        let outcome = timeout(Duration::from_millis(plan.faults_ms) + UPGRADE_TIMEOUT, upgraded).await;
        outcome.map_err(|_| {
            let step = Step::ALL.into_iter().rfind(|step| self.oracle.steps().first_at(*step).is_some());
            let formats = self.running_formats();
            format!("the upgrade stalled after {step:?}, with formats {formats:?}; last obstacle: {last_obstacle}")
        })
    }

    fn running_formats(&self) -> Vec<Option<u8>> {
        (1..=NODES).map(|node| self.cluster.hub(node).map(|(hub, _)| hub.format())).collect()
    }

    /// Does what `forge cluster upgrade` does: checks first, and then submits the barrier.
    async fn submit_barrier(&self, target: Option<&UpgradeTarget>) -> Result<(), String> {
        let node = self.cluster.leader().ok_or("there is no leader")?;
        let peers = self.cluster.peers(node).ok_or("the leader has stopped")?;
        let report = check(&peers, target).await.map_err(|error| format!("{error:?}"))?;
        if report.state != UpgradeState::Ready {
            return Err(format!("{:?}: {:?}", report.state, report.obstacles));
        }
        self.oracle.steps().reach(Step::Submitted, node);
        setup::admin(&self.cluster, "upgrade", barrier(&report).into()).await.map(drop)
    }

    /// Returns whether `forge cluster upgrade --prepare` would tell the operator to replace the nodes.
    async fn is_prepared(&self, target: &UpgradeTarget) -> bool {
        let Some(peers) = self.cluster.leader().and_then(|node| self.cluster.peers(node)) else { return false };
        let report = check(&peers, Some(target)).await;
        report.is_ok_and(|report| report.state == UpgradeState::Switching && report.obstacles.is_empty())
    }

    async fn inject_at_step(&self, StepFault { step, delay_ms, fault }: StepFault) {
        self.oracle.steps().wait_for(step).await;
        if delay_ms > 0 {
            sleep(Duration::from_millis(delay_ms)).await;
        }
        self.trace.note_text(Kind::Fault, || format!("{fault:?} at {step:?}"));
        let (crash, partition) = step.fault_names();
        match fault {
            _ if delay_ms > STEP_DELAY_MS_MAX => {}
            Fault::Crash { .. } | Fault::CrashMidWrite { .. } => self.trace.count_fault(crash),
            _ => self.trace.count_fault(partition),
        }
        self.clone().inject(fault).await;
    }
}
