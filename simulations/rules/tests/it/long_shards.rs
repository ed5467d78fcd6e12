//! Long and large shards among short and small ones, in simulated time.

use forge_event::Verify;
use forge_rule_simulations::long_shards::{SPOT_CHECKS, Stall, run_mixed, run_staller, run_whole_machine};

/// Shard duration in seconds. The bounds scale with it, so it can be shorter than in the full report.
const SHARD_S: u64 = 120;

#[test]
fn shards_of_six_hours_survive_leader_kills_and_disconnects() {
    let run = run_mixed(1, SPOT_CHECKS);
    assert!(run.leader_kill_count >= 5 && run.disconnect_count >= 20, "too few faults: {run:?}");
    assert!(run.is_within_bounds(), "{run:?}");
}

#[test]
fn agent_that_claims_progress_for_ever_delays_a_job_by_a_bounded_time() {
    for stall in [Stall::OneCpu, Stall::WholeMachine, Stall::Evasive] {
        for verify in [Verify::None, SPOT_CHECKS] {
            let wait = run_staller(1, verify, stall, SHARD_S);
            assert!(wait.is_within_bounds(), "{stall:?} with {verify:?}: {wait:?}");
        }
    }
}

#[test]
fn shard_that_needs_a_whole_machine_starts_although_small_ones_keep_arriving() {
    for (small_s, verify) in [(1, SPOT_CHECKS), (SHARD_S, Verify::None), (SHARD_S, SPOT_CHECKS)] {
        for is_same_project in [false, true] {
            let wait = run_whole_machine(1, verify, small_s, is_same_project);
            assert!(wait.is_within_bounds(), "{small_s} s, same project: {is_same_project}, {verify:?}: {wait:?}");
        }
    }
}
