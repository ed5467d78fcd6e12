//! Tests for job pricing.

use crate::harness::Hub;
use crate::harness::fake;
use forge_event::{Credits, JobId, JobSubmitted, NodeId, PricesChanged, Rate, Runs, ShardIndex};

/// In a three-stage job, the fake adapter makes the last shard of each stage cost half as much as the others.
#[test]
fn each_shard_is_charged_by_its_own_cost() {
    for shards in [1, 4] {
        let (mut hub, project, agent) = Hub::with_project_and_agent();
        let spec = format!("{{\"shards\":{shards},\"stages\":3}}").into_bytes();
        let fact = hub.api_fact(JobSubmitted { spec, ..Hub::submission(project, shards) });
        let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
        hub.run_effect(job).unwrap();
        let joined = hub.joined(agent, NodeId(1), 4, Hub::capabilities());
        hub.batch(vec![joined]).unwrap();
        let delivered = hub.received(agent, job, 1, Runs::span(0, shards as ShardIndex - 1), fake::good(1));
        hub.batch(vec![delivered]).unwrap();
        assert_eq!(
            hub.leader.world.jobs.get(job).unwrap().charged,
            u128::from(shards) * 1_000_000 - 500_000,
            "{shards} shards"
        );
    }
}

#[test]
fn waiting_job_keeps_the_price_at_its_submission() {
    let (mut hub, _, _) = Hub::with_project_and_agent();
    let project = hub.project(1, None);
    let fact = hub.api_fact(JobSubmitted { allow_wait: true, ..Hub::submission(project, 3) });
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(job).unwrap();
    let old = hub.leader.world.ledger.prices().unwrap().clone();
    let prices = vec![("fake".into(), Rate { num: 5_000_000, den: 1 })];
    hub.batch(vec![hub.api_fact(PricesChanged { version: 2, prices, ..old })]).unwrap();
    hub.issue(project, 100_000_000);
    assert_eq!(hub.leader.world.ledger.escrow(project), Credits(3_000_000));
}
