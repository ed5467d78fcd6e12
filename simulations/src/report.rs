//! Reports for a single run and for a set of runs.

use std::collections::BTreeMap;
use std::fmt;

/// An invariant violation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// Name of the invariant.
    pub invariant: &'static str,
    /// Simulated time of the violation.
    pub at_ms: u64,
    pub detail: String,
}

/// The result of one run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub seed: u64,
    /// Digest of all steps.
    pub trace: String,
    pub steps: u64,
    pub virtual_ms: u64,
    pub leader_changes: u64,
    pub jobs: u64,
    pub succeeded: u64,
    pub batches: u64,
    pub events: u64,
    pub shards: u64,
    pub acknowledged: u64,
    /// The longest that a write took during lasting faults, or 0 if none was timed.
    pub write_ms_max: u64,
    pub workloads: BTreeMap<&'static str, u64>,
    pub faults: BTreeMap<&'static str, u64>,
    /// The first failures of each invariant.
    pub failures: Vec<Failure>,
    /// The steps as text, if requested.
    pub lines: Vec<String>,
}

impl Report {
    pub fn has_failed(&self, invariant: &str) -> bool {
        self.failures.iter().any(|f| f.invariant == invariant)
    }
}

/// Aggregated results of many runs.
#[derive(Clone, Debug, Default)]
pub struct Corpus {
    pub seeds: u64,
    pub repeated: u64,
    pub virtual_ms_min: u64,
    pub virtual_ms: u64,
    pub leader_changes_min: u64,
    pub leader_changes: u64,
    pub jobs_min: u64,
    pub jobs: u64,
    pub succeeded: u64,
    pub shards: u64,
    pub events: u64,
    pub acknowledged: u64,
    /// The longest that a write took during lasting faults, or 0 if none was timed.
    pub write_ms_max: u64,
    pub workloads: BTreeMap<&'static str, u64>,
    pub faults: BTreeMap<&'static str, u64>,
    /// Failures with their seeds.
    pub failures: Vec<(u64, Failure)>,
}

impl Corpus {
    pub fn add(&mut self, report: &Report) {
        let least = |so_far: u64, now: u64, first: bool| if first { now } else { so_far.min(now) };
        let first = self.seeds == 0;
        self.seeds += 1;
        self.virtual_ms_min = least(self.virtual_ms_min, report.virtual_ms, first);
        self.leader_changes_min = least(self.leader_changes_min, report.leader_changes, first);
        self.jobs_min = least(self.jobs_min, report.jobs, first);
        self.virtual_ms += report.virtual_ms;
        self.leader_changes += report.leader_changes;
        self.jobs += report.jobs;
        self.succeeded += report.succeeded;
        self.shards += report.shards;
        self.events += report.events;
        self.acknowledged += report.acknowledged;
        self.write_ms_max = self.write_ms_max.max(report.write_ms_max);
        for (workload, count) in &report.workloads {
            *self.workloads.entry(workload).or_default() += count;
        }
        for (fault, count) in &report.faults {
            *self.faults.entry(fault).or_default() += count;
        }
        self.failures.extend(report.failures.iter().map(|f| (report.seed, f.clone())));
    }

    /// Compares two runs of the same seed.
    pub fn compare(&mut self, first: &Report, again: &Report) {
        self.repeated += 1;
        if (&first.trace, first.steps) != (&again.trace, again.steps) {
            let detail = format!("{} steps ({}) vs. {} steps ({})", first.steps, first.trace, again.steps, again.trace);
            self.failures.push((first.seed, Failure { invariant: "same_seed_same_trace", at_ms: 0, detail }));
        }
    }

    /// Returns the workloads and fault types that were never triggered, and thus not tested.
    pub fn never_triggered(&self, known: &[&'static str]) -> Vec<&'static str> {
        known
            .iter()
            .copied()
            .filter(|name| !self.faults.contains_key(name) && !self.workloads.contains_key(name))
            .collect()
    }
}

impl fmt::Display for Corpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |ms: u64| ms as f64 / 1000.0;
        writeln!(f, "seeds              {} ({} run twice)", self.seeds, self.repeated)?;
        writeln!(
            f,
            "virtual seconds    {:.0}, at least {:.1} per seed",
            seconds(self.virtual_ms),
            seconds(self.virtual_ms_min)
        )?;
        writeln!(f, "leader changes     {}, at least {} per seed", self.leader_changes, self.leader_changes_min)?;
        writeln!(
            f,
            "jobs               {} ({} succeeded), at least {} per seed",
            self.jobs, self.succeeded, self.jobs_min
        )?;
        writeln!(f, "shards accepted    {}", self.shards)?;
        writeln!(f, "events             {}", self.events)?;
        writeln!(f, "acknowledgements   {}", self.acknowledged)?;
        if self.write_ms_max > 0 {
            writeln!(f, "slowest write      {:.1} s", seconds(self.write_ms_max))?;
        }
        writeln!(f, "workloads")?;
        for (workload, count) in &self.workloads {
            writeln!(f, "  {workload:<32} {count}")?;
        }
        writeln!(f, "faults injected")?;
        for (fault, count) in &self.faults {
            writeln!(f, "  {fault:<32} {count}")?;
        }
        writeln!(f, "failures           {}", self.failures.len())?;
        for (seed, failure) in self.failures.iter().take(20) {
            let Failure { invariant, at_ms, detail } = failure;
            writeln!(f, "  {invariant} at {at_ms} ms: {detail}")?;
            writeln!(f, "  REPRODUCE seed={seed}")?;
        }
        Ok(())
    }
}
