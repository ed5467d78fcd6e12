//! Collects an exact tail of a shard.

use alloc::vec::Vec;
use forge_adapters::monte_carlo::tail::TailValue;

/// Selects the largest values of a shard, after multiplying them by a sign.
#[derive(Clone, Debug)]
pub struct TailBuilder {
    keep: usize,
    sign: f64,
    kept: Vec<TailValue>,
    /// The smallest value retained, once the tail is full.
    worst: Option<TailValue>,
}

impl TailBuilder {
    /// Keeps the `keep` largest values, at least one.
    pub fn new(keep: usize, sign: f64) -> Self {
        TailBuilder { keep, sign, kept: Vec::with_capacity(2 * keep), worst: None }
    }

    /// Adds consecutive samples starting at `first`, ignoring NaN.
    pub fn add(&mut self, first: u64, values: &[f64]) {
        for (i, value) in values.iter().enumerate() {
            let candidate = TailValue::new(self.sign * value, first + i as u64);
            // A `TailValue` sorts larger values first, so a greater one is worse.
            if self.worst.is_some_and(|worst| candidate > worst) || value.is_nan() {
                continue;
            }
            self.kept.push(candidate);
            if self.kept.len() >= 2 * self.keep {
                self.prune();
            }
        }
    }

    /// Returns the tail in descending order.
    pub fn finish(mut self) -> Vec<TailValue> {
        self.kept.sort_unstable();
        self.kept.truncate(self.keep);
        self.kept
    }

    /// Drops all but the `keep` largest values, and remembers the smallest of those.
    fn prune(&mut self) {
        let (_, worst, _) = self.kept.select_nth_unstable(self.keep - 1);
        self.worst = Some(*worst);
        self.kept.truncate(self.keep);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeSet;
    use alloc::vec;
    use forge_adapters::monte_carlo::tail::merge;

    fn samples(kept: &[TailValue]) -> Vec<u64> {
        kept.iter().map(|k| k.sample()).collect()
    }

    #[test]
    fn ties_keep_the_lower_sample() {
        let mut tail = TailBuilder::new(3, 1.0);
        tail.add(10, &[1.0, 5.0, 5.0, f64::NAN, 5.0, 5.0, 2.0, 5.0]);
        assert_eq!(samples(&tail.finish()), vec![11, 12, 14]);
    }

    #[test]
    fn merged_tails_equal_the_tail_of_the_union() {
        let values: Vec<f64> = (0..200).map(|i| f64::from((i * 7919) % 31)).collect();
        let tail = |first: usize, values: &[f64]| {
            let mut tail = TailBuilder::new(20, -1.0);
            tail.add(first as u64, values);
            tail.finish()
        };
        let mut merged = BTreeSet::new();
        for (i, part) in values.chunks(13).enumerate().collect::<Vec<_>>().into_iter().rev() {
            merge(&mut merged, 20, &tail(13 * i, part));
        }
        assert_eq!(merged.into_iter().collect::<Vec<_>>(), tail(0, &values));
    }
}
