//! The model `bootstrap`: the mean or median of a column that is resampled with replacement.
//!
//! Each sample draws n indices from its own random words of purpose 1. Lemire's method skips some words to keep the indices uniform.
//! The mean is a plain sum in the order drawn: the same bits everywhere, with a rounding error far below the spread of the samples.
//! The median of an even number of values is the mean of the two midpoint ones.

use super::draws::Draws;
use super::evaluator::Engine;
use super::philox::{PURPOSE_RESAMPLE, Words};
use alloc::vec::Vec;

/// The model with its column.
#[derive(Debug)]
pub struct Resample {
    column: Vec<f64>,
    median: bool,
    drawn: Vec<f64>,
}

impl Resample {
    /// `column` must not be empty.
    pub fn new(column: Vec<f64>, median: bool) -> Resample {
        assert!(!column.is_empty(), "a column that was read has a value");
        Resample { drawn: Vec::with_capacity(column.len()), column, median }
    }
}

impl Engine for Resample {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        let count = self.column.len() as u64;
        for (i, value) in values.iter_mut().enumerate() {
            let mut words = Words::new(&draws.key, [draws.first.wrapping_add(i as u64), 0, PURPOSE_RESAMPLE]);
            let drawn = (0..count).map(|_| self.column[words.below(count) as usize]);
            *value = if self.median {
                self.drawn.clear();
                self.drawn.extend(drawn);
                median(&mut self.drawn)
            } else {
                drawn.fold(0.0, |sum, value| sum + value) / count as f64
            };
        }
    }
}

/// The median of at least one value. Changes their order.
fn median(values: &mut [f64]) -> f64 {
    let midpoint = values.len() / 2;
    let even = values.len().is_multiple_of(2);
    let (below, upper, _) = values.select_nth_unstable_by(midpoint, f64::total_cmp);
    let upper = *upper;
    match below.iter().copied().max_by(f64::total_cmp).filter(|_| even) {
        Some(lower) => (lower + upper) / 2.0,
        None => upper,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_median_is_the_middle_of_what_is_sorted() {
        assert_eq!(median(&mut [3.0]), 3.0);
        assert_eq!(median(&mut [3.0, 1.0]), 2.0);
        assert_eq!(median(&mut [9.0, 1.0, 4.0]), 4.0);
        assert_eq!(median(&mut [9.0, 1.0, 4.0, 2.0]), 3.0);
        assert_eq!(median(&mut [-0.0, 0.0, -0.0]).to_bits(), (-0.0f64).to_bits());
        assert_eq!(median(&mut [1.0, f64::INFINITY, f64::NEG_INFINITY]), 1.0);
    }
}
