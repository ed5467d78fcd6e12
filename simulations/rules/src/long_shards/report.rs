//! Prints the figures of all scenarios as Markdown tables.

use super::{Mixed, SIX_HOURS_S, SPOT_CHECKS, Stall, Wait, run_mixed, run_staller, run_whole_machine};
use crate::run_on_threads;
use forge_event::Verify;

const MODES: [(Verify, &str); 2] = [(Verify::None, "none"), (SPOT_CHECKS, "50%")];

/// Runs every scenario with `seed_count` seeds, and returns whether all figures are within their bounds.
pub fn print_report(seed_count: u64, threads: usize) -> bool {
    let seeds: Vec<u64> = (1..=seed_count).collect();
    let is_within_bounds = print_mixed(&seeds, threads) & print_waits(&seeds, threads);
    println!("\n{}", if is_within_bounds { "OK" } else { "FAIL: a figure exceeds its bound" });
    is_within_bounds
}

fn print_mixed(seeds: &[u64], threads: usize) -> bool {
    println!(
        "| Spot checks | Jobs succeeded | Leader kills | Disconnects | Long shards restarted | Renewals per agent-hour \
         | Longest wait on an agent | Slowest short job |\n|{}",
        "---|".repeat(8)
    );
    let mut is_within_bounds = true;
    for (verify, checks) in MODES {
        let runs = run_on_threads(seeds, threads, |seed| run_mixed(seed, verify));
        let sum = |of: fn(&Mixed) -> u64| runs.iter().map(of).sum::<u64>();
        let max = |of: fn(&Mixed) -> u64| runs.iter().map(of).max().unwrap_or(0);
        println!(
            "| {checks} | {} of {} | {} | {} | {} | {:.1} | {} s | {} s |",
            sum(|run| run.succeeded_count),
            sum(|run| run.job_count),
            sum(|run| run.leader_kill_count),
            sum(|run| run.disconnect_count),
            sum(|run| run.restart_count),
            runs.iter().map(|run| run.renewals_per_agent_hour).fold(0.0, f64::max),
            max(|run| run.queue_wait_s_max),
            max(|run| run.short_job_s_max),
        );
        is_within_bounds &= runs.iter().all(Mixed::is_within_bounds);
    }
    is_within_bounds
}

fn print_waits(seeds: &[u64], threads: usize) -> bool {
    println!("\n| Scenario | Spot checks | Worst seed | Bound |\n|---|---|---|---|");
    let mut is_within_bounds = true;
    let mut print_row = |scenario: &str, run: &(dyn Fn(u64, Verify) -> Wait + Sync)| {
        for (verify, checks) in MODES {
            let waits = run_on_threads(seeds, threads, |seed| run(seed, verify));
            let worst = waits.iter().max_by_key(|wait| wait.took_s.unwrap_or(u64::MAX)).expect("there are seeds");
            let took = worst.took_s.map_or("gave up".into(), duration);
            println!("| {scenario} | {checks} | {took} | {} |", duration(worst.bound_s));
            is_within_bounds &= worst.is_within_bounds();
        }
    };
    for (stall, scenario) in [
        (Stall::OneCpu, "Job of 6 h on one CPU, stalled"),
        (Stall::WholeMachine, "Job of 6 h on a whole machine, stalled"),
        (Stall::Evasive, "The same, and the staller evades its allowance"),
    ] {
        print_row(scenario, &|seed, verify| run_staller(seed, verify, stall, SIX_HOURS_S));
    }
    for small_s in [1, 600] {
        let scenario = format!("Wait for a whole machine among shards of {}", duration(small_s));
        print_row(&scenario, &|seed, verify| run_whole_machine(seed, verify, small_s, seed.is_multiple_of(2)));
    }
    is_within_bounds
}

fn duration(seconds: u64) -> String {
    if seconds < 3_600 { format!("{seconds} s") } else { format!("{:.1} h", seconds as f64 / 3_600.0) }
}
