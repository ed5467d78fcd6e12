//! What only an imported state can contain.

use crate::harness::cluster::Cluster;
use crate::harness::fake::ADAPTERS;
use forge_event::{AgentLost, CLUSTER_FORMAT, ClockRead, Clocks, DurationMs, LostReason, NodeId, Verify};
use forge_projections::adapter::TaskVerdict;
use forge_projections::jobs::JobState;
use forge_projections::rules::require_ordinary;
use forge_projections::{World, leader_started};
use serde_json::json;

/// Returns the state with its first job turned into a recheck, in the encoding of cluster format 2.
fn with_recheck(world: &World) -> World {
    const NULL_FIELD: &[u8] = b"recheck\xf6";
    let mut original = Vec::new();
    ciborium::into_writer(world, &mut original).unwrap();
    let field = original.windows(NULL_FIELD.len()).position(|bytes| bytes == NULL_FIELD).unwrap();
    let null = field + NULL_FIELD.len() - 1;

    let mut changed = original[..null].to_vec();
    ciborium::into_writer(&json!({"job": 1, "tasks": [[0, 2]], "results": []}), &mut changed).unwrap();
    changed.extend(&original[null + 1..]);
    ciborium::from_reader(changed.as_slice()).unwrap()
}

/// Returns the state as it is decoded from a snapshot that has no fields with these names.
fn without(world: &World, fields: &[&str]) -> World {
    let mut encoded = Vec::new();
    ciborium::into_writer(world, &mut encoded).unwrap();
    for field in fields {
        let mut key = Vec::new();
        ciborium::into_writer(field, &mut key).unwrap();
        while let Some(start) = encoded.windows(key.len()).position(|bytes| bytes == key) {
            encoded[start + 1] = b'_';
        }
    }
    ciborium::from_reader(encoded.as_slice()).unwrap()
}

fn upgraded(mut world: World) -> World {
    world.import(CLUSTER_FORMAT + 1).unwrap();
    world.derive_batch(world.clocks(), [0; 32], vec![leader_started(NodeId(1), 9).into()], &ADAPTERS).unwrap();
    world
}

#[test]
fn upgrade_reruns_held_failures_and_the_rows_of_verified_jobs() {
    for (verify, verdict) in
        [(None, TaskVerdict::Failed), (Some(Verify::Redundant { percent: 1 }), TaskVerdict::Succeeded)]
    {
        let mut cluster = Cluster { verify, ..Cluster::new() };
        let agent = cluster.agent(3, 8);
        let job = cluster.job(3, 1);
        cluster.agent(1, 8);
        for _ in 0..3 {
            cluster.finish(agent, verdict);
        }
        assert!(cluster.hub.follower.scheduler.work(job).unwrap().is_accepted(2), "{verify:?}");

        let world = upgraded(without(&cluster.hub.follower, &["program", "claims", "unsettled"]));
        assert!(!world.scheduler.work(job).unwrap().is_accepted(2), "{verify:?}");
        assert_eq!((world.jobs[job].accepted_count, world.jobs[job].folded_count), (0, 0), "{verify:?}");
    }
}

#[test]
fn upgrade_cancels_a_running_recheck_and_no_job_can_use_it() {
    let mut cluster = Cluster::new();
    cluster.agent(1, 8);
    let recheck = cluster.job(3, 1);
    let ordinary = cluster.job(3, 1);

    let world = upgraded(with_recheck(&cluster.hub.follower));
    assert_eq!(world.jobs[recheck].state, JobState::Cancelled);
    assert_eq!(world.scheduler.leases().of_job(recheck).count(), 0);
    assert!(world.jobs[ordinary].ended.is_none(), "{:?}", world.jobs[ordinary].state);
    require_ordinary(recheck, &world.jobs[recheck], "retry").expect_err("a recheck lacks most of its results");
}

#[test]
fn upgrade_ends_a_pause_through_which_an_agent_has_stayed_connected() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 8);
    cluster.job(1, 1);
    cluster.commit(AgentLost { agent, epoch: 1, reason: LostReason::Disconnected });
    cluster.agent(1, 8);

    // The state forgets that the second agent connected during the pause.
    let mut world = upgraded(without(&cluster.hub.follower, &["first_return"]));

    let wait = DurationMs(15_000);
    let later = Clocks { at: world.at.after(wait), elapsed: world.elapsed().after(wait) };
    world.derive_batch(later, [0; 32], vec![ClockRead { node: NodeId(1) }.into()], &ADAPTERS).unwrap();
    assert_eq!(world.agents.losses().paused_by(), None);
}
