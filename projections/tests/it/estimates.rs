//! Tests that a job's ETA does not depend on how its calls are batched.

use crate::harness::cluster::Cluster;
use crate::harness::fake;
use forge_api::running::last_end_ms;
use forge_event::{LeaseId, Runs};

#[test]
fn eta_of_batched_calls_is_close_to_their_total_time() {
    // One CPU works through calls of 1 ms each.
    let mut calls_left: u64 = 3000;
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 4);
    let id = cluster.submit(fake::task_spec(calls_left, |name| if name == "batch" { Some(20) } else { None }), 1);
    for _ in 0..40 {
        let LeaseId { shard, attempt, .. } = cluster.hub.leases(agent)[0];
        let count = cluster.hub.follower.scheduler.work(id).unwrap().batch_of(shard).count();
        cluster.hub.advance(count, |_| ());
        let result = fake::batch_result(count as u8, count as u32);
        cluster.commit(cluster.hub.received(agent, id, attempt, Runs::one(shard), result));
        cluster.commit(cluster.hub.signed(agent, cluster.hub.leader.position(agent)));
        calls_left -= count;
    }

    let world = &cluster.hub.follower;
    let job = &world.jobs[id];
    let (leases_left, turnaround_ms) = world.remaining_leases(id, job);
    assert_eq!(leases_left, calls_left.div_ceil(20));
    let eta_ms = last_end_ms(Vec::new(), job.running_count(), leases_left, turnaround_ms.into()).unwrap();
    assert!((calls_left / 2..calls_left * 2).contains(&eta_ms), "{eta_ms} ms for {calls_left} calls");
}
