//! Tests that a task moves only when its agent hands it back.

use crate::harness::cluster::Cluster;
use forge_event::{AgentId, AttemptStatus, AttemptsObserved, DurationMs, FailureCode, LeaseId, Phase};
use forge_projections::adapter::TaskVerdict;

fn report_phase(cluster: &mut Cluster, agent: AgentId, lease: LeaseId, phase: Phase) {
    let status = AttemptStatus { lease, phase, ran: DurationMs(0), batch_size: None, transferred_bytes: 0 };
    cluster.commit(AttemptsObserved { agent, epoch: cluster.hub.epoch(agent), attempts: vec![status] });
}

/// Returns the leases that an agent is being asked to hand back.
fn requested(cluster: &Cluster, agent: AgentId) -> Vec<LeaseId> {
    let mut leases = cluster.hub.leases(agent);
    leases.retain(|lease| cluster.hub.follower.scheduler.attempts().move_target(*lease).is_some());
    leases
}

/// Returns a cluster with an agent that is fetching two tasks, and an agent with one idle CPU.
fn slow_and_idle() -> (Cluster, AgentId, AgentId) {
    let mut cluster = Cluster::new();
    let slow = cluster.agent(2, 4);
    cluster.job(3, 1);
    let idle = cluster.agent(1, 4);
    cluster.finish(idle, TaskVerdict::Succeeded);
    for lease in cluster.hub.leases(slow) {
        report_phase(&mut cluster, slow, lease, Phase::Fetching);
    }
    (cluster, slow, idle)
}

#[test]
fn one_task_moves_to_each_idle_cpu_once_it_is_handed_back() {
    let (mut cluster, slow, idle) = slow_and_idle();
    let first = cluster.hub.leases(slow)[0];
    assert_eq!(requested(&cluster, slow), [first]);
    assert_eq!(cluster.hub.leases(idle).len(), 0);
    cluster.report(slow, FailureCode::NotStartedInTime);
    assert_eq!(cluster.hub.leases(idle), [LeaseId { attempt: 2, ..first }]);
}

#[test]
fn task_that_has_started_since_its_last_report_stays() {
    let (mut cluster, slow, idle) = slow_and_idle();
    let leases = cluster.hub.leases(slow);
    report_phase(&mut cluster, slow, leases[0], Phase::Running);
    assert_eq!(requested(&cluster, slow), [leases[1]]);
    assert_eq!(cluster.hub.leases(slow), leases);
    assert_eq!(cluster.hub.leases(idle).len(), 0);
}

#[test]
fn unanswered_request_neither_ends_a_lease_nor_blocks_other_moves() {
    let (mut cluster, slow, idle) = slow_and_idle();
    let leases = cluster.hub.leases(slow);
    cluster.hub.advance(20_000, |_| ());
    assert_eq!(requested(&cluster, slow), leases);
    assert_eq!(cluster.hub.leases(idle).len(), 0);
}
