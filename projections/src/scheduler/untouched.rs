//! The shards of a job that are waiting for their first attempt, as ranges that can be searched by size.
//!
//! Such shards are *untouched*, and a *run* is an inclusive range of them. A run's *size* is the resources that its
//! first shard needs, and its `origin` is the event that queued it. Runs are stored under their last shard.

use super::queue::{FreeCapacity, Smallest};
use crate::collections::{Bound, CowMap};
use crate::jobs::Job;
use forge_event::{EventIndex, Resources, Run, ShardIndex};
use serde::{Deserialize, Serialize};

/// Ranges of waiting tasks are split wherever the tasks' resource needs change, until a job has this many ranges.
/// Splitting lets a small task start ahead of larger ones that do not fit yet.
const CUT_RUNS_MAX: u64 = 1024;

/// Consecutive shards of one stage that are waiting for their first attempt. They start in order.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub(crate) struct UntouchedRun {
    pub shards: Run,
    /// The event that queued the shards.
    pub origin: EventIndex,
    /// What the first shard needs.
    size: Resources,
}

impl Bound<UntouchedRun> for Smallest {
    fn of(run: &UntouchedRun) -> Smallest {
        Smallest(run.size)
    }

    fn merge(self, other: Smallest) -> Smallest {
        Smallest(self.0.at_most(other.0))
    }
}

/// The shards of a job that are waiting for their first attempt.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Untouched {
    /// The runs, by their last shard.
    runs: CowMap<ShardIndex, UntouchedRun, Smallest>,
    shard_count: u64,
}

impl Untouched {
    /// Returns the number of shards that are waiting for their first attempt.
    pub fn shard_count(&self) -> u64 {
        self.shard_count
    }

    pub(crate) fn run_count(&self) -> usize {
        self.runs.len() as usize
    }

    /// Returns the runs in ascending order.
    pub fn runs(&self) -> impl Iterator<Item = Run> {
        self.runs.iter().map(|(_, run)| run.shards)
    }

    pub(crate) fn first(&self) -> Option<ShardIndex> {
        self.runs().next().map(|run| run.first)
    }

    /// Returns whether a shard is waiting for its first attempt.
    pub fn contains(&self, shard: ShardIndex) -> bool {
        self.run_of(shard).is_some()
    }

    pub(crate) fn run_of(&self, shard: ShardIndex) -> Option<UntouchedRun> {
        self.runs.range_from(&shard).next().map(|(_, run)| *run).filter(|run| run.shards.first <= shard)
    }

    /// Returns the first range of waiting shards that ends at or after `from`, and whose first shard fits into
    /// `free_capacity`.
    pub(crate) fn first_fitting(&self, from: ShardIndex, free_capacity: &FreeCapacity) -> Option<Run> {
        self.runs
            .search(from..=ShardIndex::MAX, |Smallest(size)| free_capacity.fits(*size))
            .next()
            .map(|(_, run)| run.shards)
    }

    /// Returns, for each resource, the least that the first shard of any waiting range needs.
    pub(super) fn smallest(&self) -> Resources {
        Smallest::within(&self.runs, 0..=ShardIndex::MAX)
    }

    /// Adds shards of one stage.
    pub(super) fn add(&mut self, job: &Job, shards: Run, origin: EventIndex) {
        self.shard_count += shards.count();
        self.insert(job, shards, origin);
    }

    /// Removes shards, and returns the event that queued the last of them.
    ///
    /// # Panics
    /// If one of the shards is not untouched.
    pub(super) fn take(&mut self, job: &Job, mut shards: Run) -> EventIndex {
        self.shard_count -= shards.count();
        // `shards` may span several stored runs. Each round cuts its front out of one, and keeps the rest of that run.
        loop {
            let UntouchedRun { shards: run, origin, .. } = self.run_of(shards.first).expect("the shards are untouched");
            if run.first < shards.first {
                self.insert(job, Run { first: run.first, last: shards.first - 1 }, origin);
            }
            // Runs are keyed by their last shard, so inserting the tail replaces the old run.
            if shards.last < run.last {
                self.insert(job, Run { first: shards.last + 1, last: run.last }, origin);
                return origin;
            }
            self.runs.remove(&run.last);
            // Runs are split where the tasks' resource needs change, but only up to `CUT_RUNS_MAX` runs. One has just
            // been removed, so insert the last run again, which splits it further if necessary.
            if let Some((_, &last)) = self.runs.last() {
                self.insert(job, last.shards, last.origin);
            }
            if shards.last == run.last {
                return origin;
            }
            shards.first = run.last + 1;
        }
    }

    /// Stores a range of waiting shards, split wherever their resource needs change. It replaces any stored range that
    /// ends with the same shard.
    fn insert(&mut self, job: &Job, mut rest: Run, origin: EventIndex) {
        let stage = job.stage_of(rest.first).expect("untouched shards are planned");
        loop {
            // The number of consecutive shards, from the first of `rest` on, that need the same resources.
            let alike_count = stage.needs.alike_count(stage.local(rest.first));
            let is_cut = alike_count < rest.count() && self.runs.len() < CUT_RUNS_MAX;
            let last = if is_cut { rest.first + (alike_count - 1) as ShardIndex } else { rest.last };
            let size = stage.demand_of(rest.first).resources();
            self.runs.insert(last, UntouchedRun { shards: Run { first: rest.first, last }, origin, size });
            if !is_cut {
                return;
            }
            rest.first = last + 1;
        }
    }
}
