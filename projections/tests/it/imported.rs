//! What only an imported state can contain.

use crate::harness::cluster::Cluster;
use crate::harness::fake::ADAPTERS;
use forge_event::{CLUSTER_FORMAT, NodeId};
use forge_projections::rules::require_ordinary;
use forge_projections::{World, leader_started};
use serde_json::json;

/// Returns the state with its first job turned into a recheck. Only formats 1 and 2 have run such jobs, but a
/// state can still have the record of one.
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

fn upgraded(mut world: World) -> World {
    world.import(CLUSTER_FORMAT + 1).unwrap();
    world.derive_batch(world.clocks(), [0; 32], vec![leader_started(NodeId(1), 9).into()], &ADAPTERS).unwrap();
    world
}

#[test]
fn no_job_can_use_a_recheck() {
    let mut cluster = Cluster::new();
    let recheck = cluster.job(3, 1);
    let ordinary = cluster.job(3, 1);

    let world = upgraded(with_recheck(&cluster.hub.follower));
    require_ordinary(ordinary, &world.jobs[ordinary], "retry").unwrap();
    require_ordinary(recheck, &world.jobs[recheck], "retry").expect_err("a recheck lacks most of its results");
}
