//! Runs jobs of a built-in kind on every small fleet that has one faulty machine, or two colluding agents.
//!
//! A small fleet has too few machines to prove a result wrong, and one dispute can quarantine all of them. Each run
//! checks that the hub still never ignores what it has seen, and that jobs finish wherever a dispute can be settled.

mod fleet;
mod oracle;

use crate::run_on_threads;
use std::fmt;

const MACHINES_MAX: usize = 5;

/// A fleet. The agents that return wrong results belong to the first provider.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The number of each provider's machines, not counting an anchor.
    pub machines: [usize; 3],
    pub has_anchor: bool,
    /// 1 for a faulty machine, or 2 for agents that return the same wrong results.
    pub culprit_count: usize,
}

/// What happened in one run, or in several.
#[derive(Clone, Copy, Default, Debug)]
pub struct Tally {
    pub succeeded: u64,
    pub failed: u64,
    /// Jobs that ended the run waiting for a remedy.
    pub waiting: u64,
    pub disputes: u64,
    pub cleared: u64,
}

impl Shape {
    /// Returns every fleet of one to five machines and one to three providers, with and without an anchor.
    pub fn all() -> Vec<Shape> {
        let mut shapes = Vec::new();
        for first in 1..=MACHINES_MAX {
            for second in 0..=MACHINES_MAX - first {
                for third in 0..=second.min(MACHINES_MAX - first - second) {
                    for culprit_count in 1..=first.min(2) {
                        let machines = [first, second, third];
                        shapes.extend([false, true].map(|has_anchor| Shape { machines, has_anchor, culprit_count }));
                    }
                }
            }
        }
        shapes
    }

    /// Returns whether every dispute can be settled against the culprits while all machines are connected.
    fn can_settle(&self) -> bool {
        let [first, second, third] = self.machines;
        let healthy = [first - self.culprit_count, second, third];
        let healthy_provider_count = healthy.iter().filter(|count| **count > 0).count();
        let has_two_against_one = healthy_provider_count >= 2 || second == 0 && healthy[0] >= 2;
        self.has_anchor || self.culprit_count == 1 && has_two_against_one
    }

    /// Runs some jobs on the fleet.
    ///
    /// # Errors
    /// The first violation of an invariant.
    pub fn run(self, seed: u64) -> Result<Tally, String> {
        fleet::run(self, seed).map_err(|violation| format!("{self}, seed {seed}: {violation}"))
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = Vec::from_iter(self.machines.iter().filter(|count| **count > 0).map(usize::to_string));
        let anchor = if self.has_anchor { " and an anchor" } else { "" };
        let culprits = if self.culprit_count == 1 { "one faulty" } else { "two colluding" };
        write!(f, "{} machines{anchor}, {culprits}", counts.join("+"))
    }
}

impl std::ops::AddAssign for Tally {
    fn add_assign(&mut self, other: Tally) {
        self.succeeded += other.succeeded;
        self.failed += other.failed;
        self.waiting += other.waiting;
        self.disputes += other.disputes;
        self.cleared += other.cleared;
    }
}

/// Runs every fleet with `seed_count` seeds and prints a table. Returns whether all invariants held.
pub fn print_report(seed_count: u64, threads: usize) -> bool {
    println!("| Fleet | Jobs succeeded | Failed | Waiting | Disputes | Agents cleared |\n|---|---|---|---|---|---|");
    let seeds = Vec::from_iter(1..=seed_count);
    let mut violations = Vec::new();
    for shape in Shape::all() {
        let mut sum = Tally::default();
        for outcome in run_on_threads(&seeds, threads, |seed| shape.run(seed)) {
            match outcome {
                Ok(tally) => sum += tally,
                Err(violation) => violations.push(violation),
            }
        }
        let Tally { succeeded, failed, waiting, disputes, cleared } = sum;
        println!("| {shape} | {succeeded} | {failed} | {waiting} | {disputes} | {cleared} |");
    }
    println!("\n{} violations", violations.len());
    for violation in violations.iter().take(20) {
        println!("* {violation}");
    }
    violations.is_empty()
}
