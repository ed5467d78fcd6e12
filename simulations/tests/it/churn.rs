//! Writes continue while a cluster grows and shrinks.

use forge_simulations::{churn, cpu_count, run_on_threads};

/// Number of runs; 50 with `FORGE_FULL=1`.
const RUNS: u64 = 2;
/// Maximum write downtime in 95% of runs.
const STOP_MS: u64 = 3_000;
/// Maximum write downtime in any run, while a majority of voters is running.
const STOP_MS_MAX: u64 = 10_000;

#[test]
#[ignore = "simulates whole clusters"]
fn write_downtime_is_short_under_membership_churn() {
    let full = forge_test_support::is_full();
    let run_count = if full { 50 } else { RUNS };
    let seeds: Vec<u64> = (1..=run_count).collect();
    let mut runs = run_on_threads(&seeds, cpu_count(), churn::run);
    runs.sort_by_key(|run| run.stopped_ms);
    for run in &runs {
        assert!(run.failures.is_empty(), "an invariant failed: {run:#?}");
        assert_eq!(run.unsettled, None, "the cluster did not reach its final state: {run:#?}");
        assert!(run.writes > 100, "there were too few writes to measure pauses: {run:#?}");
    }
    let median = &runs[runs.len() / 2];
    let p95 = &runs[runs.len() * 95 / 100];
    let longest = &runs[runs.len() - 1];
    println!(
        "{run_count} runs: writes stopped for {} ms (median), {} ms (p95), {} ms (max)",
        median.stopped_ms, p95.stopped_ms, longest.stopped_ms
    );
    assert!(longest.stopped_ms <= STOP_MS_MAX, "writes stopped for too long: {longest:#?}");
    let slow = runs.iter().filter(|run| run.stopped_ms > STOP_MS).count();
    assert!(slow * 20 <= runs.len(), "downtime exceeded {STOP_MS} ms in {slow} of {run_count} runs: {longest:#?}");
}
