//! A run-length encoded set of shards.
//!
//! A *run* is a range of consecutive shards that includes both its `first` and its `last`. The set maps the first shard
//! of each run to its last, and no two stored runs overlap or are adjacent. `floor(shard)` finds the last stored run
//! that starts at or before `shard`.

use super::CowMap;
use forge_event::{Run, Runs, ShardIndex};
use serde::{Deserialize, Serialize};

/// A set of shards, stored as runs (ranges of consecutive shards). Invariant: no two runs overlap or are adjacent.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct ShardSet(CowMap<ShardIndex, ShardIndex>);

impl ShardSet {
    /// Returns whether the set has no shards.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, shard: ShardIndex) -> bool {
        self.0.floor(&shard).is_some_and(|(_, last)| shard <= *last)
    }

    /// Adds a run, and returns how many of its shards were new.
    pub fn insert(&mut self, run: Run) -> u64 {
        let mut merged = run;
        let mut already_present_count = 0;
        // Absorb the runs that touch the new one, from right to left.
        while let Some(old) =
            self.floor(run.last.saturating_add(1)).filter(|old| old.last.saturating_add(1) >= run.first)
        {
            already_present_count += overlap(old, run);
            merged = Run { first: merged.first.min(old.first), last: merged.last.max(old.last) };
            // This run starts where the merged one does, so the insertion below overwrites it.
            if old.first <= run.first {
                break;
            }
            self.0.remove(&old.first);
        }
        self.0.insert(merged.first, merged.last);
        run.count() - already_present_count
    }

    /// Removes a run, and returns how many of its shards were in the set.
    pub fn remove(&mut self, run: Run) -> u64 {
        let mut removed_count = 0;
        // Cut the run out of each stored run that overlaps it, from right to left, and keep what sticks out.
        while let Some(old) = self.floor(run.last)
            && old.last >= run.first
        {
            removed_count += overlap(old, run);
            if old.last > run.last {
                self.0.insert(run.last + 1, old.last);
            }
            if old.first < run.first {
                self.0.insert(old.first, run.first - 1);
            } else {
                self.0.remove(&old.first);
            }
        }
        removed_count
    }

    /// Adds all of `shards`, and returns how many were new.
    pub fn insert_all(&mut self, shards: &Runs) -> u64 {
        shards.0.iter().map(|run| self.insert(*run)).sum()
    }

    /// Removes all of `shards`, and returns how many were in the set.
    pub fn remove_all(&mut self, shards: &Runs) -> u64 {
        shards.0.iter().map(|run| self.remove(*run)).sum()
    }

    /// Returns the runs in ascending order.
    pub fn runs(&self) -> impl Iterator<Item = Run> {
        self.0.iter().map(|(first, last)| Run { first: *first, last: *last })
    }

    /// Returns the part of the set that lies within `range`.
    pub fn within(&self, range: Run) -> ShardSet {
        let clipped = self.runs().map(|run| Run { first: run.first.max(range.first), last: run.last.min(range.last) });
        clipped.filter(|run| run.first <= run.last).collect()
    }

    /// Returns the last run that starts at or before `shard`.
    fn floor(&self, shard: ShardIndex) -> Option<Run> {
        self.0.floor(&shard).map(|(first, last)| Run { first: *first, last: *last })
    }
}

impl FromIterator<Run> for ShardSet {
    fn from_iter<I: IntoIterator<Item = Run>>(runs: I) -> Self {
        let mut set = ShardSet::default();
        for run in runs {
            set.insert(run);
        }
        set
    }
}

/// Returns the number of shards that are in both runs.
fn overlap(a: Run, b: Run) -> u64 {
    Run { first: a.first.max(b.first), last: a.last.min(b.last) }.count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;
    use alloc::collections::BTreeSet;

    #[test]
    fn matches_a_btree_set_at_both_ends_of_the_range() {
        for base in [0, u32::MAX - 299] {
            let mut set = ShardSet::default();
            let mut model = BTreeSet::new();
            let mut random = Random(7);
            for _ in 0..3000 {
                let first = base + random.below(300);
                let run = Run { first, last: first.saturating_add(random.below(12)) };
                let shards = run.first..=run.last;
                match random.below(2) {
                    0 => assert_eq!(set.insert(run), shards.filter(|shard| model.insert(*shard)).count() as u64),
                    _ => assert_eq!(set.remove(run), shards.filter(|shard| model.remove(shard)).count() as u64),
                }
                assert_eq!(Runs(set.runs().collect()), Runs::ascending(model.iter().copied()), "after {run:?}");
                let probe = base + random.below(300);
                assert_eq!(set.contains(probe), model.contains(&probe));
                let range = Run { first: base + 100, last: base + 200 };
                let expected = Runs::ascending(model.range(range.first..=range.last).copied());
                assert_eq!(Runs(set.within(range).runs().collect()), expected);
            }
        }
    }
}
