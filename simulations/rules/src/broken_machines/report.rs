//! Prints the fleet matrix as a Markdown table.

use super::{Case, Comparison, fleet};
use crate::run_on_threads;

/// Prints the cases whose names start with `only`, and returns whether their bounds hold. If `only` is the full name of
/// a case, it also prints that case's events.
pub fn print_report(seeds: u64, threads: usize, only: &str) -> bool {
    let mut cases: Vec<Case> = (1..=seeds).flat_map(Case::matrix).collect();
    cases.retain(|case| case.to_string().starts_with(only));
    cases.sort_by_key(Case::to_string);
    if let Some(case) = cases.iter().find(|case| case.to_string() == only) {
        fleet::run(*case, |time, event| println!("{} ms: {event:?}", time.0));
    }
    let numbers: Vec<u64> = (0..cases.len() as u64).collect();
    let comparisons = run_on_threads(&numbers, threads, |number| cases[number as usize].compare());

    println!(
        "| Broken/onset/bad inputs/seed | Breakage | CPUs | Task (ms) | Bad inputs fail | Onset | Lost (bound) \
         | Attempts while broken | Attempts (sound fleet) | Seconds (sound fleet) | Result |"
    );
    println!("|{}", "---|".repeat(11));
    comparisons.iter().for_each(print_row);
    let failed_count = comparisons.iter().filter(|comparison| comparison.violation().is_some()).count();
    println!("\n{failed_count} of {} cases exceed a bound.", cases.len());
    failed_count == 0 && !cases.is_empty()
}

fn print_row(comparison: &Comparison) {
    let Comparison { case, broken, sound } = comparison;
    println!(
        "| {case} | {:?} | {} | {} | {} | {} | {} ({}) | {} | {} ({}) | {:.1} ({:.1}) | {} |",
        case.breakage,
        case.cpus,
        case.task_ms,
        if case.fails_early { "early" } else { "late" },
        if case.is_staggered { "staggered" } else { "together" },
        comparison.lost_count(),
        comparison.lost_count_max(),
        broken.broken_attempt_count,
        broken.attempt_count,
        sound.attempt_count,
        broken.duration.0 as f64 / 1000.0,
        sound.duration.0 as f64 / 1000.0,
        comparison.violation().unwrap_or("ok"),
    );
}
