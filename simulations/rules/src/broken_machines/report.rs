//! Prints the fleet matrix as a Markdown table.

use super::{Case, Run, fleet};
use crate::run_on_threads;

/// Prints the cases whose names start with `only` as they finish, and returns whether their bounds hold. If `only` is
/// the full name of a case, it also prints that case's events.
pub fn print_report(seeds: u64, threads: usize, only: &str) -> bool {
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
    failed_count == 0 && !cases.is_empty()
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
