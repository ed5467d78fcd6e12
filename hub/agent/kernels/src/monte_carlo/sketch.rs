//! Builds a shard's quantile sketch.

use alloc::boxed::Box;
use alloc::vec::Vec;
use forge_adapters::monte_carlo::sketch::{BUCKETS_PER_OCTAVE, Sketch, key};

/// Number of combinations of a double's sign and exponent.
const PLACES: usize = 1 << 12;
/// The number of low bits of an `f64` that do not affect which bucket of the quantile sketch it is counted in.
pub const IGNORED_BITS: u32 = 52 - BUCKETS_PER_OCTAVE.ilog2();
/// The power of two by which subnormal numbers are multiplied to make them normal. They are then counted separately,
/// with the same relative precision as other numbers.
pub const SUBNORMAL_SCALE: f64 = (1u64 << 52) as f64;

/// Counts values by their leading bits, with one lazily allocated page of counters per sign and exponent.
#[derive(Clone, Debug)]
struct Counters {
    /// For each combination of sign and exponent, the index of its counters in `pages` plus one, or 0 if no such value
    /// has been counted yet.
    places: Box<[u16; PLACES]>,
    pages: Vec<[u64; BUCKETS_PER_OCTAVE]>,
}

impl Default for Counters {
    fn default() -> Self {
        Counters { places: Box::new([0; PLACES]), pages: Vec::new() }
    }
}

impl Counters {
    #[inline(always)]
    fn add(&mut self, value: f64, count: u64) {
        // Each sign and exponent gets a page of buckets on first use. Pages are numbered from 1, and 0 means none yet.
        let page_number = &mut self.places[(value.to_bits() >> 52) as usize];
        if *page_number == 0 {
            self.pages.push([0; BUCKETS_PER_OCTAVE]);
            *page_number = self.pages.len() as u16;
        }
        let bucket = (value.to_bits() >> IGNORED_BITS) as usize % BUCKETS_PER_OCTAVE;
        self.pages[usize::from(*page_number) - 1][bucket] += count;
    }

    /// Returns (value, count) for each nonempty bucket, where the value is the one closest to zero that falls into the
    /// bucket. The buckets are ordered by the bit patterns of those values.
    fn buckets(&self) -> impl Iterator<Item = (f64, u64)> {
        // `leading` is a value's sign and exponent. Its place is the number of its page, from 1, or 0 if it has none.
        (0u64..).zip(self.places.iter()).filter(|(_, place)| **place != 0).flat_map(|(leading, place)| {
            let counts = (0u64..).zip(self.pages[usize::from(*place) - 1]).filter(|(_, count)| *count > 0);
            counts.map(move |(bucket, count)| (f64::from_bits(leading << 52 | bucket << IGNORED_BITS), count))
        })
    }
}

/// Builds a quantile sketch by counting values in buckets. Adding a value does not branch on its sign or on whether it
/// is zero: about half of an option's payoffs are zero, so the CPU would often mispredict such a branch.
#[derive(Clone, Debug, Default)]
pub struct SketchBuilder {
    subnormal: Counters,
    other: Counters,
}

impl SketchBuilder {
    /// Adds values. NaN and infinities are left out of the sketch.
    pub fn add(&mut self, values: &[f64]) {
        for value in values {
            // Zero wraps around to the largest integer, so one comparison excludes it too.
            let is_subnormal = value.abs().to_bits().wrapping_sub(1) < f64::MIN_POSITIVE.to_bits() - 1;
            if is_subnormal {
                self.subnormal.add(value * SUBNORMAL_SCALE, 1);
            } else {
                self.other.add(*value, 1);
            }
        }
    }

    /// Adds `count` values that a GPU has counted. `leading` is their bits without the [`IGNORED_BITS`], after
    /// subnormal values were multiplied by [`SUBNORMAL_SCALE`].
    pub fn add_counted(&mut self, leading: u64, were_subnormal: bool, count: u64) {
        let counters = if were_subnormal { &mut self.subnormal } else { &mut self.other };
        counters.add(f64::from_bits(leading << IGNORED_BITS), count);
    }

    /// Returns the sketch of the values added so far.
    pub fn sketch(&self) -> Sketch {
        let mut sketch = Sketch::default();
        let subnormal = self.subnormal.buckets().map(|(value, count)| (value / SUBNORMAL_SCALE, count));
        for (value, count) in subnormal.chain(self.other.buckets()).filter(|(value, _)| value.is_finite()) {
            if value == 0.0 {
                sketch.zero += count;
            } else {
                let side = if value < 0.0 { &mut sketch.negative } else { &mut sketch.positive };
                side.push((key(value), count));
            }
        }
        sketch.shrink_to_limit();
        sketch
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::monte_carlo::sketch::BUCKETS_MAX;

    fn of(values: &[f64]) -> Sketch {
        let mut builder = SketchBuilder::default();
        builder.add(values);
        builder.sketch()
    }

    fn assert_accurate(sketch: &Sketch, sorted: &[f64]) {
        let found: Vec<f64> = sketch.buckets().flat_map(|(value, count)| (0..count).map(move |_| value)).collect();
        assert_eq!(found.len(), sorted.len());
        for (found, value) in found.iter().zip(sorted) {
            assert!((found - value).abs() <= value.abs() * sketch.relative_error(), "{found:e} for {value:e}");
        }
    }

    #[test]
    fn buckets_ascend_and_leave_out_non_finite_values() {
        let finite = [-8.0, -1.0, -3e-320, 0.0, -0.0, 5e-324, 1e-310, 1.0, 8.0, f64::MAX];
        let sketch = of(&[&finite[..], &[f64::NAN, f64::INFINITY]].concat());
        assert_eq!(sketch.relative_error(), 1.0 / 256.0);
        assert_accurate(&sketch, &finite);
    }

    #[test]
    fn merged_sketches_equal_the_sketch_of_the_union_even_if_it_is_coarser() {
        let values: Vec<f64> = (0..30_000).map(|i| core_math::exp(f64::from(i - 15_000) / 100.0)).collect();
        let whole = of(&values);
        assert!(whole.len() <= BUCKETS_MAX && whole.shift == 3, "{} {}", whole.len(), whole.shift);
        assert_accurate(&whole, &values);
        for size in [5_000, 14_000] {
            let mut merged = Sketch::default();
            values.chunks(size).rev().for_each(|part| merged.merge(&of(part)));
            assert!(merged == whole, "{size}");
        }
    }
}
