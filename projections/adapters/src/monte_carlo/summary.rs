//! Summary statistics of a set of samples, and the result of a shard.
//!
//! Merging is exact because every component is an integer, a count or a set.

use super::fine_sketch::FineSketch;
use super::hist::Histogram;
use super::order;
use super::sketch::Sketch;
use crate::exact_sum::CanonicalSum;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_spec::json::CANONICAL_NAN;
use serde::{Deserialize, Serialize};

/// The result of a shard. It is written to the log, so it must be small. Anything whose size depends on the number of
/// bins or samples is in a blob.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardResult {
    /// The counts, sums, minimum and maximum of the shard's samples; see [`Summary::moments`].
    pub moments: Summary,
    /// The blob with the samples' full [`Summary`], including histogram and quantile data. `None` if the job needs
    /// neither.
    pub distribution: Option<Digest>,
}

/// The little-endian bit pattern of a double.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FloatBits([u8; 8]);

impl Default for FloatBits {
    fn default() -> FloatBits {
        FloatBits::new(f64::NAN)
    }
}

impl FloatBits {
    /// Stores a double, giving every NaN the same bits.
    pub fn new(value: f64) -> Self {
        FloatBits(if value.is_nan() { CANONICAL_NAN } else { value.to_bits() }.to_le_bytes())
    }

    /// Returns the double with this bit pattern.
    pub fn value(self) -> f64 {
        f64::from_bits(u64::from_le_bytes(self.0))
    }
}

/// Statistics of a set of samples, encoded with postcard in field order. `min` and `max` include infinities and ignore
/// NaN, unless all values are NaN.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// Number of samples, including NaN and infinities.
    pub count: u64,
    /// Number of samples that are NaN.
    pub nan: u64,
    pub positive_infinite: u64,
    pub negative_infinite: u64,
    /// Exact sum of the finite values.
    pub sum: CanonicalSum,
    /// Exact sum of the squares of the finite values.
    pub squares: CanonicalSum,
    pub min: FloatBits,
    pub max: FloatBits,
    pub hist: Option<Histogram>,
    /// Quantile sketch of the finite values.
    pub sketch: Option<Sketch>,
    /// The smallest and the largest values other than NaN, kept for exact quantiles; see [`tail`](super::tail). The
    /// smallest are negated, and each list is in descending order.
    pub tails: [Vec<FloatBits>; 2],
    /// A quantile sketch with narrower buckets. Present only if the values are so tightly clustered that `sketch`
    /// cannot resolve them, but do not all fall into one of the narrow buckets.
    pub fine_sketch: Option<FineSketch>,
}

impl Summary {
    /// Merges another summary, except for its sums and tails.
    pub(super) fn merge(&mut self, more: &Summary) {
        // Whether each side has any non-NaN values.
        let had_values = self.count > self.nan;
        let adds_values = more.count > more.nan;
        self.count += more.count;
        self.nan += more.nan;
        self.positive_infinite += more.positive_infinite;
        self.negative_infinite += more.negative_infinite;
        let mut range = MinMax::default();
        range.add(&[self.min, self.max, more.min, more.max].map(FloatBits::value));
        self.min = range.min();
        self.max = range.max();
        if let (Some(hist), Some(more)) = (&mut self.hist, &more.hist) {
            hist.merge(more);
        }
        if let (Some(sketch), Some(more_sketch)) = (&mut self.sketch, &more.sketch) {
            // If both sides have values, the result has a fine sketch only if both provide one.
            self.fine_sketch = match (self.fine_sketch.take(), FineSketch::of(more)) {
                (fine, _) if !adds_values => fine,
                (_, fine) if !had_values => fine,
                (Some(fine), Some(more)) => fine.merged(&more),
                _ => None,
            };
            sketch.merge(more_sketch);
        }
    }

    /// Returns the counts, the sums and the extremes, without the histogram, the sketches and the tails.
    pub fn moments(&self) -> Summary {
        let sum = self.sum.clone();
        let squares = self.squares.clone();
        Summary { sum, squares, hist: None, sketch: None, tails: Default::default(), fine_sketch: None, ..*self }
    }
}

/// A running minimum and maximum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MinMax {
    min: i64,
    max: i64,
}

impl Default for MinMax {
    fn default() -> Self {
        MinMax { min: i64::MAX, max: i64::MIN }
    }
}

impl MinMax {
    /// Adds values, ignoring NaN.
    #[inline(always)]
    pub fn add(&mut self, values: &[f64]) {
        let MinMax { mut min, mut max } = *self;
        for value in values {
            let key = order::key(value.to_bits());
            min = min.min(if value.is_nan() { i64::MAX } else { key });
            max = max.max(if value.is_nan() { i64::MIN } else { key });
        }
        *self = MinMax { min, max };
    }

    /// Returns the minimum, or NaN if no value was added.
    pub fn min(self) -> FloatBits {
        if self.min > self.max {
            FloatBits::new(f64::NAN)
        } else {
            FloatBits::new(f64::from_bits(order::bits(self.min)))
        }
    }

    /// Returns the maximum, or NaN if no value was added.
    pub fn max(self) -> FloatBits {
        if self.min > self.max {
            FloatBits::new(f64::NAN)
        } else {
            FloatBits::new(f64::from_bits(order::bits(self.max)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_ignores_nan_and_includes_infinities() {
        let mut range = MinMax::default();
        assert!(range.min().value().is_nan() && range.max().value().is_nan());
        range.add(&[f64::NAN, -f64::NAN, 2.0, -1.0]);
        assert_eq!((range.min().value(), range.max().value()), (-1.0, 2.0));
        range.add(&[f64::INFINITY, f64::NEG_INFINITY]);
        assert_eq!((range.min().value(), range.max().value()), (f64::NEG_INFINITY, f64::INFINITY));
    }
}
