//! Charges for jobs.

use crate::rig::Hub;
use crate::rig::fake;
use forge_event::*;
use forge_projections::price::PriceUnit;

/// The family's shards here take longer than a usual shard.
#[test]
fn each_shard_is_charged_by_its_own_cost() {
    for shards in [1, 4] {
        let (mut hub, project, agent) = Hub::staffed();
        let old = hub.leader.cluster.prices().unwrap().clone();
        let prices = vec![(PriceUnit::CoreSecond.entry("fake"), Rate { num: 1_000_000, den: 1 })];
        let fact = hub.asked(PricesChanged { version: old.version + 1, prices, ..old });
        hub.batch(vec![fact]).unwrap();
        let fact = hub.asked(Hub::submission(project, shards));
        let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
        hub.run_effect(job).unwrap();
        let joined = hub.joined(agent, NodeId(1), 4, Hub::capabilities());
        hub.batch(vec![joined]).unwrap();
        let delivered = hub.received(agent, job, 1, Runs::span(0, shards as ShardIndex - 1), fake::good(1));
        hub.batch(vec![delivered]).unwrap();
        assert_eq!(hub.leader.jobs.jobs.get(&job).unwrap().charged, u128::from(shards) * 1_500_000, "{shards} shards");
    }
}
