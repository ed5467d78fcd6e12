//! The extreme order statistics, for exact quantiles and expected shortfalls.
//!
//! A tail holds the largest values, in descending order. The lower tail is that of the negated samples.

use super::order;
use super::summary::FloatBits;
use alloc::vec::Vec;
use core::cmp::Reverse;

/// A quantile is exact if fewer samples than this lie beyond it. Other quantiles are estimated from the sketch.
pub const TAIL_SAMPLES_MAX: u64 = 1_000_000;

/// The factors by which samples are multiplied for the lower and the upper tail, so that both tails can be handled as
/// "the largest values". Every pair of tails is in this order.
pub const SIGNS: [f64; 2] = [-1.0, 1.0];

/// Returns how many of its largest values a shard of `count` samples must keep, so that the job can find the `length`
/// largest of all its `samples`.
///
/// Samples are independent and identically distributed, so the number of the job's `length` largest that fall into the
/// shard is hypergeometric. By Bernstein's inequality, that number exceeds its mean μ by 14√μ + 64 with a probability
/// below e⁻⁹⁶, or 2⁻¹³⁸. When the hub computes the job's result, it checks that this did not happen.
pub fn share(length: u64, count: u64, samples: u64) -> u64 {
    let mean = (u128::from(length) * u128::from(count)).div_ceil(u128::from(samples)) as u64;
    (mean + 14 * (mean.isqrt() + 1) + 64).min(length).min(count)
}

/// Selects the largest values of a stream.
#[derive(Clone, Debug)]
pub struct Largest {
    length: usize,
    /// The [`order::key`] of up to twice `length` candidates.
    kept: Vec<Reverse<i64>>,
    /// The key that a value must exceed to be a candidate.
    threshold: i64,
}

impl Largest {
    /// Prepares to select `length` values.
    pub fn new(length: u64) -> Largest {
        let length = length as usize;
        let threshold = if length == 0 { i64::MAX } else { i64::MIN };
        Largest { length, kept: Vec::with_capacity(2 * length), threshold }
    }

    /// Adds a value, unless it is NaN.
    #[inline]
    pub fn add(&mut self, value: f64) {
        let key = order::key(value.to_bits());
        if key <= self.threshold || value.is_nan() {
            return;
        }
        self.kept.push(Reverse(key));
        if self.kept.len() == 2 * self.length {
            self.threshold = self.kept.select_nth_unstable(self.length - 1).1.0;
            self.kept.truncate(self.length);
        }
    }

    /// Returns the [`order::key`] that a value must exceed to be selected.
    pub fn threshold(&self) -> i64 {
        self.threshold
    }

    /// Returns the selected values in descending order.
    pub fn tail(&mut self) -> Vec<FloatBits> {
        self.kept.sort_unstable();
        self.kept.truncate(self.length);
        self.kept.iter().map(|key| FloatBits::new(f64::from_bits(order::bits(key.0)))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_values_are_selected_with_their_ties() {
        let mut largest = Largest::new(3);
        for value in [1.0, 5.0, -0.0, f64::NAN, 5.0, 0.0, 2.0, 7.0, 5.0, 1.0] {
            largest.add(value);
        }
        assert_eq!(largest.tail(), [7.0, 5.0, 5.0].map(FloatBits::new));
    }

    #[test]
    fn shards_keep_little_more_than_the_tail_in_total() {
        assert_eq!(share(1_000_000, 100_000_000, 100_000_000), 1_000_000);
        assert_eq!(share(1_000_000, 100_000_000, 10_000_000_000), 11_478);
        assert_eq!([share(0, 50, 100), share(90, 7, 100)], [0, 7]);
    }
}
