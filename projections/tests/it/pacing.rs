//! Tests which agents get tasks while their starts are paced. The test cluster has a window of eight.

use crate::harness::cluster::Cluster;
use crate::harness::fake;
use forge_event::Runs;
use forge_projections::adapter::TaskVerdict;

#[test]
fn no_task_is_prefetched_while_other_agents_are_idle() {
    let mut cluster = Cluster::new();
    let agents = Vec::from_iter((0..8).map(|_| cluster.agent(2, 4)));
    let job = cluster.job(1000, 1);
    for _ in 0..3 {
        cluster.hub.advance(100, |_| ());
        let mut results = Vec::new();
        for &agent in agents.iter().filter(|agent| !cluster.hub.leases(**agent).is_empty()) {
            let tasks = Runs::ascending(cluster.hub.leases(agent).iter().map(|lease| lease.shard));
            let result = fake::task_result(TaskVerdict::Succeeded, 100);
            results.push(cluster.hub.received(agent, job, 1, tasks, result));
        }
        cluster.hub.batch(results).unwrap();

        let lease_counts = Vec::from_iter(agents.iter().map(|agent| cluster.hub.leases(*agent).len()));
        assert_eq!(lease_counts.iter().sum::<usize>(), 8, "{lease_counts:?}");
        assert!(lease_counts.iter().all(|count| *count <= 2), "{lease_counts:?}");
    }
}
