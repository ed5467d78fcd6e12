//! Long shards on a whole cluster, where real sessions have to renew their leases.

use forge_simulations::long_shards::LongShards;
use forge_simulations::{Options, run_seed};

#[test]
#[ignore = "simulates six minutes of Raft heartbeats"]
fn long_shards_survive_leader_kills_and_disconnects() {
    let report = run_seed(1, Options { long_shards: Some(LongShards::SHORTEST), ..Options::default() });
    assert_eq!(report.failures, vec![], "an invariant failed");
    let count = |fault| report.faults.get(fault).copied().unwrap_or(0);
    assert!(report.leader_changes >= 2 && count("agent offline") == 4, "too few faults: {report:?}");
    // Two agents keep rejoining to change their offers, which extends their leases without a renewal.
    assert!((2..=24).contains(&count("leases renewed")), "the others should renew a few times: {report:?}");
    assert!(report.succeeded > report.jobs / 2, "too few jobs succeeded: {report:?}");
}
