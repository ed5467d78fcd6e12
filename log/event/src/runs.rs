//! Sets of shards, stored as ranges.

use crate::id::ShardIndex;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The shards `first..=last`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Run {
    pub first: ShardIndex,
    pub last: ShardIndex,
}

impl Run {
    /// Number of shards.
    pub fn count(&self) -> u64 {
        (u64::from(self.last) + 1).saturating_sub(u64::from(self.first))
    }
}

/// A set of shards.
///
/// In canonical form the set has at least one range, and the ranges are ascending and non-adjacent, so equal sets
/// have equal encodings. Decoding a batch enforces this.
///
/// # Examples
///
/// ```
/// use forge_event::Runs;
///
/// let mut shards = Runs::span(0, 4);
/// shards.subtract(&Runs::one(2));
/// assert_eq!(shards, Runs::ascending([0, 1, 3, 4]));
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug, Default)]
pub struct Runs(pub Vec<Run>);

impl Runs {
    /// A set containing a single shard.
    pub fn one(shard: ShardIndex) -> Self {
        Runs(alloc::vec![Run { first: shard, last: shard }])
    }

    /// The shards `first..=last`.
    pub fn span(first: ShardIndex, last: ShardIndex) -> Self {
        Runs(alloc::vec![Run { first, last }])
    }

    /// Builds a set from shards in ascending order.
    ///
    /// # Panics
    /// If `shards` are not in strictly ascending order.
    pub fn ascending(shards: impl IntoIterator<Item = ShardIndex>) -> Self {
        let mut runs = Runs::default();
        for shard in shards {
            runs.push(shard);
        }
        runs
    }

    /// Builds a set from shards in any order.
    ///
    /// # Panics
    /// If `shards` contains duplicates.
    pub fn unsorted(mut shards: Vec<ShardIndex>) -> Self {
        shards.sort_unstable();
        Runs::ascending(shards)
    }

    /// Appends a shard.
    ///
    /// # Panics
    /// If `shard` is not greater than every shard in the set.
    pub fn push(&mut self, shard: ShardIndex) {
        match self.0.last_mut() {
            Some(run) => {
                assert!(run.last < shard, "shards must ascend: {shard} after {}", run.last);
                if run.last + 1 == shard {
                    run.last = shard;
                } else {
                    self.0.push(Run { first: shard, last: shard });
                }
            }
            None => self.0.push(Run { first: shard, last: shard }),
        }
    }

    /// Returns the shards of `all` that are not in this set. `all` must contain the whole set.
    pub fn complement(&self, all: Run) -> Runs {
        let mut gaps = Vec::new();
        // The first shard after the runs seen so far, where the next gap would start.
        let mut first = all.first;
        for run in &self.0 {
            if first < run.first {
                gaps.push(Run { first, last: run.first - 1 });
            }
            first = run.last + 1;
        }
        if first <= all.last {
            gaps.push(Run { first, last: all.last });
        }
        Runs(gaps)
    }

    /// Appends a range of shards.
    ///
    /// # Panics
    /// As for [`Runs::push`] with the run's first shard.
    pub fn push_run(&mut self, run: Run) {
        self.push(run.first);
        self.0.last_mut().expect("a shard has just been pushed").last = run.last;
    }

    /// Returns whether the set has no shards.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Number of shards.
    pub fn count(&self) -> u64 {
        self.0.iter().map(Run::count).sum()
    }

    /// Whether the set contains `shard`. The set must be canonical.
    pub fn contains(&self, shard: ShardIndex) -> bool {
        let index = self.0.partition_point(|run| run.last < shard);
        self.0.get(index).is_some_and(|run| run.first <= shard)
    }

    /// Iterates over the shards in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = ShardIndex> + '_ {
        self.0.iter().flat_map(|run| run.first..=run.last)
    }

    /// Removes the shards in `other` and returns how many were removed.
    pub fn subtract(&mut self, other: &Runs) -> u64 {
        let count_before = self.count();
        if self == other {
            self.0.clear();
            return count_before;
        }
        let mut kept = Vec::new();
        let mut cuts = other.0.as_slice();
        for run in &self.0 {
            // Both sets ascend, so the cuts that end before this run can be dropped for good.
            cuts = &cuts[cuts.partition_point(|cut| cut.last < run.first)..];
            // The start of what is left of the run. It is a `u64` because it can pass the highest shard index.
            let mut first = u64::from(run.first);
            for cut in cuts.iter().take_while(|cut| cut.first <= run.last) {
                if first < u64::from(cut.first) {
                    kept.push(Run { first: first as ShardIndex, last: cut.first - 1 });
                }
                first = u64::from(cut.last) + 1;
            }
            if first <= u64::from(run.last) {
                kept.push(Run { first: first as ShardIndex, last: run.last });
            }
        }
        self.0 = kept;
        count_before - self.count()
    }

    /// Returns whether the set is non-empty and its ranges are ascending and non-adjacent.
    pub fn is_canonical(&self) -> bool {
        let are_ordered = self.0.iter().all(|run| run.first <= run.last);
        let are_apart = self.0.windows(2).all(|pair| u64::from(pair[0].last) + 1 < u64::from(pair[1].first));
        !self.0.is_empty() && are_ordered && are_apart
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_shards_share_a_run() {
        let runs = Runs::ascending([1, 2, 3, 7, 9, 10]);
        assert_eq!(runs.0.len(), 3);
        assert_eq!(runs.count(), 6);
        assert!(runs.is_canonical());
        assert!(runs.iter().eq([1, 2, 3, 7, 9, 10]));
        assert!((0..12).all(|shard| runs.contains(shard) == [1, 2, 3, 7, 9, 10].contains(&shard)));
    }

    #[test]
    fn subtract_computes_the_set_difference() {
        // Every pair of subsets of the seven highest shard indices.
        let set = |bits: u32| Runs::ascending((0..7).filter(move |n| bits >> n & 1 == 1).map(|n| u32::MAX - 6 + n));
        for (ours, theirs) in (0..128).flat_map(|a| (0..128).map(move |b| (a, b))) {
            let mut left = set(ours);
            assert_eq!(left.subtract(&set(theirs)), u64::from((ours & theirs).count_ones()));
            assert_eq!(left, set(ours & !theirs), "{ours:b} minus {theirs:b}");
        }
    }

    #[test]
    fn non_canonical_sets_are_detected() {
        let bad = [
            alloc::vec![],
            alloc::vec![Run { first: 2, last: 1 }],
            alloc::vec![Run { first: 1, last: 2 }, Run { first: 3, last: 4 }],
        ];
        assert!(bad.into_iter().all(|runs| !Runs(runs).is_canonical()));
    }
}
