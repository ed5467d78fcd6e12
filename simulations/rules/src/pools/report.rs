//! The table of workloads against the ideal allocator.

use super::{Figures, Workload, run_with_time_limit};
use crate::run_on_threads;

/// The bound on the duration and on the machine time, as a multiple of the ideal.
const RATIO_MAX: f64 = 1.25;
/// The number of runs with faults for each seed of the table.
const FAULTY_RUNS_PER_SEED: u64 = 20;

/// Each workload has a name, and says whether [`RATIO_MAX`] applies to it.
const WORKLOADS: [(&str, Workload, bool); 4] = [
    ("burst of 2,000 tasks of 2 min", Workload { job_count: 1, interval_s: 0, task_count: 2000, task_s: 120 }, true),
    (
        "stream of 20 tasks of 2 min every 30 s",
        Workload { job_count: 240, interval_s: 30, task_count: 20, task_s: 120 },
        true,
    ),
    ("short burst of 200 tasks of 1 min", Workload { job_count: 1, interval_s: 0, task_count: 200, task_s: 60 }, false),
    (
        "trickle of 5 tasks of 1 min every 2 min",
        Workload { job_count: 60, interval_s: 120, task_count: 5, task_s: 60 },
        false,
    ),
];

/// Prints a Markdown table, and returns whether its figures are within their bounds.
///
/// # Panics
/// If an invariant is violated.
pub fn print_report(seed_count: u64, threads: usize) -> bool {
    println!("| Workload | Duration | Machine time | Job turnaround |\n|---|---|---|---|");
    let mut is_within_bounds = true;
    for (name, workload, is_bounded) in WORKLOADS {
        let seeds = Vec::from_iter(1..=seed_count);
        let runs = run_on_threads(&seeds, threads, |seed| (workload.run(seed), workload.ideal(seed)));
        let cell = |figure: fn(&Figures) -> f64| {
            let actual: f64 = runs.iter().map(|(actual, _)| figure(actual)).sum();
            let ratio = actual / runs.iter().map(|(_, ideal)| figure(ideal)).sum::<f64>();
            (format!("{:.1} min ({ratio:.2}×)", actual / 60.0 / runs.len() as f64), ratio)
        };
        let (duration, duration_ratio) = cell(|figures| figures.duration_s);
        let (machine_time, machine_ratio) = cell(|figures| figures.machine_s);
        let (turnaround, _) = cell(|figures| figures.turnaround_s);
        println!("| {name} | {duration} | {machine_time} | {turnaround} |");
        is_within_bounds &= !is_bounded || duration_ratio.max(machine_ratio) <= RATIO_MAX;
    }
    let seeds = Vec::from_iter(1..=seed_count * FAULTY_RUNS_PER_SEED);
    run_on_threads(&seeds, threads, |seed| {
        let task_count = [3, 30, 200][seed as usize % 3];
        Workload { job_count: 6, interval_s: 300, task_count, task_s: 60 }.run_with_faults(seed)
    });
    run_on_threads(&seeds, threads, run_with_time_limit);
    println!("\nThe invariants also held in {} runs with faults, and in as many with time limits.", seeds.len());
    is_within_bounds
}
