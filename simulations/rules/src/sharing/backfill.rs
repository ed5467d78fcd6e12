//! One user saturates a fleet with a mix of sizes and durations, and the hub is compared with EASY backfilling.
//!
//! The mix follows the outline of Lublin and Feitelson's model of supercomputer logs (2003). A quarter of the jobs are
//! serial, most others use a power of two of CPUs, run times spread over several orders of magnitude and grow with the
//! size, and users overestimate them.

use super::Task;
use super::easy::{self, Occupant};
use super::fleet::{self, Fleet, GRACE_S};
use crate::rng::SimRng;
use crate::{START_MS, run_on_threads};
use forge_event::{Event, JobId, Timestamp};
use forge_projections::genesis::PROJECT;
use std::collections::BTreeMap;

const MACHINES: [u32; 16] = [64; 16];
/// The work that arrives, as a percentage of what the fleet could do.
const LOAD_PERCENT: u64 = 110;
/// The time limits that users choose from, in minutes.
const LIMITS_MINUTES: [u64; 9] = [5, 15, 30, 60, 120, 240, 480, 720, 1440];
/// The number of jobs in each run of the report.
const REPORTED_JOB_COUNT: usize = 4000;
/// By how many percentage points the hub's utilisation may fall short of the model's.
const SHORTFALL_MAX: f64 = 3.0;

/// What one run has measured.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    /// The percentage of the CPUs' time that was used while jobs kept arriving.
    pub utilisation: f64,
    /// The same for the model.
    pub easy_utilisation: f64,
    /// The number of jobs that had to wait at the head of the queue.
    pub reserved_count: u64,
    /// The number of those that started later than had been reserved for them.
    pub late_count: u64,
}

/// Draws the jobs, each with its time of arrival in seconds.
fn workload(seed: u64, job_count: usize) -> Vec<(u64, Task)> {
    let mut rng = SimRng::of(seed, "workload");
    let tasks = Vec::from_iter((0..job_count).map(|_| {
        let size_log = if rng.chance(240) { 0 } else { rng.between(1, 6) };
        let cpus = if rng.chance(750) { 1 << size_log } else { rng.between((1 << size_log) / 2 + 1, 1 << size_log) };
        // Short jobs take 15 seconds to 16 minutes, and long ones up to 17 hours.
        let is_long = rng.chance(300 + 60 * size_log as u32);
        let scale_s = 15 << if is_long { rng.between(6, 11) } else { rng.between(0, 5) };
        let run_s = rng.between(scale_s, 2 * scale_s);
        let estimate_s = run_s * rng.between(10, 40) / 10;
        let mut limits_s = LIMITS_MINUTES.iter().map(|minutes| minutes * 60);
        let limit_s = limits_s.find(|limit_s| *limit_s >= estimate_s).unwrap_or(86_400);
        Task { cpus: cpus as u32, limit_s, run_s }
    }));
    let work_s: u64 = tasks.iter().map(|task| u64::from(task.cpus) * task.run_s).sum();
    let span_s = work_s * 100 / (LOAD_PERCENT * cpu_count());
    let mut arrivals = Vec::from_iter(tasks.into_iter().map(|task| (rng.below(span_s), task)));
    arrivals.sort_by_key(|(at, _)| *at);
    arrivals
}

fn cpu_count() -> u64 {
    MACHINES.iter().sum::<u32>().into()
}

/// Returns the percentage of the CPUs' time that is used until the last job arrives. The first tenth of that period is
/// left out, because the fleet is still filling up.
fn utilisation(arrivals: &[(u64, Task)], starts: &[u64]) -> f64 {
    let until = arrivals.last().map_or(0, |(at, _)| *at);
    let from = until / 10;
    let used_s = arrivals.iter().zip(starts).map(|((_, task), &start)| {
        u64::from(task.cpus) * (start + task.run_s).min(until).saturating_sub(start.max(from))
    });
    100.0 * used_s.sum::<u64>() as f64 / (cpu_count() * (until - from)) as f64
}

fn seconds(at: Timestamp) -> u64 {
    (at.0 - START_MS) / 1000
}

/// Returns the start that EASY would reserve now for a job that is first in the hub's queue.
fn reserved_start(fleet: &Fleet, job: JobId) -> u64 {
    let occupants = fleet.running.values().map(|running| Occupant {
        machine: fleet.machines.keys().position(|agent| *agent == running.agent).expect("a machine of the fleet"),
        cpus: running.task.cpus,
        ends_by: seconds(running.started) + running.task.limit_s + GRACE_S,
    });
    easy::reserve(&MACHINES, &Vec::from_iter(occupants), fleet.tasks[&job].cpus).start
}

/// Runs `job_count` jobs through the hub and through the model.
pub fn run(seed: u64, job_count: usize) -> Run {
    let arrivals = workload(seed, job_count);
    let mut fleet = Fleet::new(fleet::hub(seed), vec![PROJECT]);
    for cpus in MACHINES {
        fleet.add_machine(cpus, true);
    }
    let mut jobs = Vec::new();
    let mut starts = BTreeMap::new();
    // The earliest start that each job has been promised while it was first in line.
    let mut reserved: BTreeMap<JobId, u64> = BTreeMap::new();
    while starts.len() < job_count {
        let arrival = arrivals.get(jobs.len()).map(|&(at, task)| (Timestamp(START_MS + at * 1000), task));
        let now = fleet.next_time().into_iter().chain(arrival.map(|(at, _)| at)).min().expect("a job has stalled");
        fleet.step(now);
        if let Some((_, task)) = arrival.filter(|(at, _)| *at <= now) {
            jobs.push(fleet.submit_as((PROJECT, "ada"), task, 1));
        }
        fleet.receive(|_, event| {
            if let Event::ShardAssigned(e) = event {
                starts.insert(e.job, seconds(now));
            }
        });
        if let Some(first) = fleet.hub.world.scheduler.first_in_line() {
            let start = reserved_start(&fleet, first);
            reserved.entry(first).and_modify(|earlier| *earlier = start.min(*earlier)).or_insert(start);
        }
    }
    Run {
        utilisation: utilisation(&arrivals, &Vec::from_iter(jobs.iter().map(|job| starts[job]))),
        easy_utilisation: utilisation(&arrivals, &easy::start_times(&MACHINES, &arrivals)),
        reserved_count: reserved.len() as u64,
        late_count: reserved.iter().filter(|(job, start)| starts[job] > **start).count() as u64,
    }
}

/// Prints a Markdown table with a row for each seed. Returns whether the bounds hold.
pub fn print_report(seed_count: u64, threads: usize) -> bool {
    let seeds = Vec::from_iter(1..=seed_count);
    let runs = run_on_threads(&seeds, threads, |seed| run(seed, REPORTED_JOB_COUNT));
    println!("| Seed | Utilisation | With EASY | Jobs with a reserved start | Started late |\n|---|---|---|---|---|");
    for (seed, Run { utilisation, easy_utilisation, reserved_count, late_count }) in seeds.iter().zip(&runs) {
        println!("| {seed} | {utilisation:.1}% | {easy_utilisation:.1}% | {reserved_count} | {late_count} |");
    }
    runs.iter().all(|run| run.late_count == 0 && run.utilisation >= run.easy_utilisation - SHORTFALL_MAX)
}
