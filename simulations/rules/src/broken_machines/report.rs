//! Prints the fleet matrix as a Markdown table.

use super::{Case, Measure, Run, fleet, scenarios};
use crate::run_on_threads;

/// Prints the cases whose names start with `only` as they finish, and returns whether their bounds hold. If `only` is
/// the full name of a case, it also prints that case's events.
pub fn print_report(seeds: u64, threads: usize, only: &str) -> bool {
    if only == "scenarios" {
        return print_scenarios(seeds);
    }
    let mut cases: Vec<Case> = (1..=seeds).flat_map(Case::matrix).collect();
    cases.retain(|case| case.to_string().starts_with(only));
    cases.sort_by_cached_key(Case::to_string);
    if let Some(case) = cases.iter().find(|case| case.to_string() == only) {
        fleet::run(*case, |time, event| println!("{} ms: {event:?}", time.0));
    }

    println!(
        "| Tasks/mode/broken/providers/program fails/fault/seed | CPUs | Task (ms) | Lost (bound) | False successes \
         | Attempts (broken) | Set aside | Seconds | Result |"
    );
    println!("|{}", "---|".repeat(9));
    let numbers: Vec<u64> = (0..cases.len() as u64).collect();
    let violations = run_on_threads(&numbers, threads, |number| {
        let case = cases[number as usize];
        let run = case.run();
        print_row(case, &run);
        case.violation(&run)
    });
    let failed_count = violations.iter().flatten().count();
    println!("\n{failed_count} of {} cases exceed a bound.", cases.len());
    let do_scenarios_hold = !only.is_empty() || print_scenarios(seeds);
    failed_count == 0 && !cases.is_empty() && do_scenarios_hold
}

/// Prints the scenarios that span several jobs, and returns whether their bounds hold.
fn print_scenarios(seeds: u64) -> bool {
    println!("\n| Scenario | Seed | Measure | Value (bound) | Result |");
    println!("|{}", "---|".repeat(5));
    let mut do_all_hold = true;
    for seed in 1..=seeds {
        for Measure { scenario, what, value, max } in scenarios(seed) {
            let result = if value <= max { "ok" } else { "exceeded" };
            println!("| {scenario} | {seed} | {what} | {value} ({max}) | {result} |");
            do_all_hold &= value <= max;
        }
    }
    do_all_hold
}

fn print_row(case: Case, run: &Run) {
    println!(
        "| {case} | {} | {} | {} ({}) | {} | {} ({}) | {} | {:.1} | {} |",
        case.cpus,
        case.task_ms,
        run.lost_count,
        case.lost_count_max(run).map_or("none".into(), |max| max.to_string()),
        run.false_success_count,
        run.attempt_count,
        run.broken_attempt_count,
        run.set_aside_count_max,
        run.duration.0 as f64 / 1000.0,
        case.violation(run).unwrap_or(if run.has_ended { "ok" } else { "ok, waiting" }),
    );
}
