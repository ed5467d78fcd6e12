//! The extreme order statistics, for exact quantiles and expected shortfalls.
//!
//! A tail holds the largest values. The lower tail is that of the negated samples.

use super::order;
use alloc::collections::BTreeSet;
use core::cmp::Reverse;
use serde::{Deserialize, Serialize};

/// Maximum tail length. Quantiles that would need a longer tail are estimated from the sketch.
pub const TAIL_LENGTH_MAX: u64 = 1_000_000;

/// What the samples are multiplied by in the lower and the upper tail. Every pair of tails is in this order.
pub const SIGNS: [f64; 2] = [-1.0, 1.0];

/// A tail value, tagged with its sample index so that the tails of different shards are disjoint.
///
/// Sorts by descending value, then by ascending sample index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TailValue {
    value: Reverse<i64>,
    sample: u64,
}

impl TailValue {
    /// Pairs a value with the index of its sample.
    pub fn new(value: f64, sample: u64) -> Self {
        TailValue { value: Reverse(order::key(value.to_bits())), sample }
    }

    pub fn value(self) -> f64 {
        f64::from_bits(order::bits(self.value.0))
    }

    /// Returns the index of the sample.
    pub fn sample(self) -> u64 {
        self.sample
    }
}

impl Serialize for TailValue {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (order::bits(self.value.0).to_le_bytes(), self.sample).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for TailValue {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (bits, sample) = <([u8; 8], u64)>::deserialize(deserializer)?;
        Ok(TailValue::new(f64::from_bits(u64::from_le_bytes(bits)), sample))
    }
}

/// Merges a sorted `tail` into `merged`, retaining the `keep` largest values.
pub fn merge(merged: &mut BTreeSet<TailValue>, keep: usize, tail: &[TailValue]) {
    // Tail values sort largest first, so the last is the smallest, and `worst < value` means that this value and all
    // after it rank behind everything kept.
    for value in tail {
        if merged.len() >= keep && merged.last().is_some_and(|worst| worst < value) {
            break;
        }
        merged.insert(*value);
        if merged.len() > keep {
            merged.pop_last();
        }
    }
}
