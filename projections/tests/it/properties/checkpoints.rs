//! Tests for resuming a shard from its last checkpoint after its agent is lost.

use crate::harness::Hub;
use crate::harness::fake::{self, ADAPTERS};
use forge_event::{
    AgentId, AgentLost, Event, EventIndex, FailureCode, JobId, LostReason, NodeId, Runs, ShardReportedFailed,
};
use forge_projections::replay::{Options, verify};

/// Creates a job with a single 16-cell shard, leased to the first of two agents.
fn resumable() -> (Hub, JobId, [AgentId; 2]) {
    let (mut hub, project, first) = Hub::with_project_and_agent();
    let provider = hub.provider();
    let agents = [first, hub.agent(provider)];
    let mut submission = Hub::submission(project, 1);
    submission.spec = b"{\"shards\":1,\"resumable\":true}".to_vec();
    let fact = hub.api_fact(submission);
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(job).unwrap();
    for agent in agents {
        let joined = hub.joined(agent, NodeId(1), 1, Hub::capabilities());
        hub.batch(vec![joined]).unwrap();
    }
    assert_eq!(hub.leases(agents[0]).len(), 1, "the first agent to join should get the shard");
    (hub, job, agents)
}

fn checkpoint(hub: &mut Hub, agent: AgentId, cells: u64) -> Result<EventIndex, forge_projections::Rejection> {
    let fact = hub.checkpoint(agent, hub.leases(agent)[0], cells, fake::partial(1, cells));
    hub.batch(vec![fact])
}

#[test]
fn shard_of_lost_agent_resumes_from_its_checkpoint() {
    let (mut hub, job, [first, second]) = resumable();
    checkpoint(&mut hub, first, 4).unwrap();
    checkpoint(&mut hub, first, 10).unwrap();
    for wrong in [10, 16, 17] {
        checkpoint(&mut hub, first, wrong)
            .expect_err("a checkpoint must lie between the previous one and the end of the shard");
    }
    assert_eq!(hub.leader.world.aggregation.partial_shards().cells_done(job, 0), 0, "the attempt is still running");
    let epoch = hub.epoch(first);
    hub.batch(vec![AgentLost { agent: first, epoch, reason: LostReason::Left }.into()]).unwrap();
    assert_eq!(hub.leader.world.aggregation.partial_shards().cells_done(job, 0), 10);
    assert_eq!(hub.leases(second).len(), 1);

    // The second agent is lost too. Its checkpoint is relative to the start of its own attempt.
    checkpoint(&mut hub, second, 3).unwrap();
    hub.advance(1, |_| {});
    let epoch = hub.epoch(second);
    hub.batch(vec![AgentLost { agent: second, epoch, reason: LostReason::Left }.into()]).unwrap();
    assert_eq!(hub.leader.world.aggregation.partial_shards().cells_done(job, 0), 13);
    let joined = hub.joined(first, NodeId(1), 1, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    hub.advance(10_000, |_| {});

    // The third attempt must return only the remaining cells.
    let lease = hub.leases(first)[0];
    assert_eq!(lease.attempt, 3);
    let whole = hub.received(first, job, 3, Runs::one(0), fake::partial(1, 16));
    let Event::ResultReceived(received) = &whole.event else { unreachable!("Hub::received returns this event") };
    assert_ne!(received.checks.bits, 0);
    let rest = hub.received(first, job, 3, Runs::one(0), fake::partial(1, 3));
    hub.batch(vec![rest]).unwrap();
    let signature = hub.signed(first, 1);
    hub.batch(vec![signature]).unwrap();
    let accumulator = hub.leader.accumulator(job, 0).encode();
    assert_eq!(accumulator[..8], 16u64.to_le_bytes(), "each cell should be folded once");
    hub.run_effect(job).unwrap();
    let ended = hub.leader.world.jobs.get(job).unwrap();
    assert_eq!(ended.state.name(), "succeeded");
    assert_eq!(ended.charged, 1_000_000, "the shard should be charged once");

    // A late result from the second agent does not break log verification.
    let joined = hub.joined(second, NodeId(1), 1, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    let mut late = hub.received(second, job, 2, Runs::one(0), fake::partial(1, 6));
    let Event::ResultReceived(received) = &mut late.event else { unreachable!("Hub::received returns this event") };
    received.checks.bits = 0;
    hub.batch(vec![late]).unwrap();
    let report = verify(&hub.leader.archive(), &ADAPTERS, Options { recheck: true, ..Options::default() });
    assert_eq!((report.fault, report.rechecked), (None, 4));
}

#[test]
fn checkpoint_of_failed_attempt_is_discarded() {
    let (mut hub, job, [first, _]) = resumable();
    checkpoint(&mut hub, first, 10).unwrap();
    let epoch = hub.epoch(first);
    let code = FailureCode::Crashed;
    let shards = Runs::one(0);
    hub.batch(vec![
        ShardReportedFailed { job, agent: first, epoch, attempt: 1, shards, code, never_started: false }.into(),
    ])
    .unwrap();
    assert_eq!(hub.leader.world.aggregation.partial_shards().cells_done(job, 0), 0);
    assert_eq!(hub.leader.world.aggregation.partial_shards().get(job, 0), None);
}

#[test]
fn invalid_checkpoint_is_rejected_and_detected_by_replay() {
    let (mut hub, _, [first, _]) = resumable();
    let mut fact = hub.checkpoint(first, hub.leases(first)[0], 10, fake::partial(1, 11));
    let Event::CheckpointReceived(e) = &mut fact.event else { unreachable!("Hub::checkpoint returns this event") };
    assert_ne!(e.checks.bits, 0);
    hub.batch(vec![fact.clone()]).expect_err("the checkpoint should fail validation");
    let Event::CheckpointReceived(e) = &mut fact.event else { unreachable!("Hub::checkpoint returns this event") };
    e.checks.bits = 0;
    hub.batch(vec![fact]).expect("the leader should trust the node's validation");
    let report = verify(&hub.leader.archive(), &ADAPTERS, Options { recheck: true, ..Options::default() });
    assert_eq!(report.fault.expect("replay should rerun validation").code.name(), "result_differs");
}
