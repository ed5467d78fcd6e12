//! What only an imported state can contain.

use crate::harness::cluster::Cluster;
use crate::harness::fake::ADAPTERS;
use forge_event::{AgentLost, CLUSTER_FORMAT, ClockRead, Clocks, DurationMs, LostReason, NodeId};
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

#[test]
fn upgrade_cancels_a_running_recheck_and_no_job_can_use_it() {
    let mut cluster = Cluster::new();
    cluster.agent(1, 8);
    let recheck = cluster.job(3, 1);
    let ordinary = cluster.job(3, 1);

    let mut world = with_recheck(&cluster.hub.follower);
    world.import(CLUSTER_FORMAT + 1).unwrap();
    let facts = vec![leader_started(NodeId(1), 9).into()];
    world.derive_batch(world.clocks(), [0; 32], facts, &ADAPTERS).unwrap();

    assert_eq!(world.jobs[recheck].state, JobState::Cancelled);
    assert_eq!(world.scheduler.leases().of_job(recheck).count(), 0);
    assert!(world.jobs[ordinary].ended.is_none(), "{:?}", world.jobs[ordinary].state);
    require_ordinary(recheck, &world.jobs[recheck], "retry").expect_err("a recheck lacks most of its results");
}

#[test]
fn upgrade_ends_a_pause_through_which_an_agent_has_stayed_connected() {
    const FIELD: &[u8] = b"first_return";
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 8);
    cluster.job(1, 1);
    cluster.commit(AgentLost { agent, epoch: 1, reason: LostReason::Disconnected });
    cluster.agent(1, 8);

    // Renaming the field makes the state forget that the second agent connected during the pause.
    let mut encoded = Vec::new();
    ciborium::into_writer(&cluster.hub.follower, &mut encoded).unwrap();
    let field = encoded.windows(FIELD.len()).position(|bytes| bytes == FIELD).unwrap();
    encoded[field] = b'_';
    let mut world: World = ciborium::from_reader(encoded.as_slice()).unwrap();
    world.import(CLUSTER_FORMAT + 1).unwrap();
    world.derive_batch(world.clocks(), [0; 32], vec![leader_started(NodeId(1), 9).into()], &ADAPTERS).unwrap();

    let wait = DurationMs(15_000);
    let later = Clocks { at: world.at.after(wait), elapsed: world.elapsed().after(wait) };
    world.derive_batch(later, [0; 32], vec![ClockRead { node: NodeId(1) }.into()], &ADAPTERS).unwrap();
    assert_eq!(world.agents.losses().paused_by(), None);
}
