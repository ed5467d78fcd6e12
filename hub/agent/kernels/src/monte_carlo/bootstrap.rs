//! The `bootstrap` model: the mean or median of a column resampled with replacement.
//!
//! Each sample draws n indices from its own Philox stream with purpose 1, using Lemire's rejection method to avoid bias.
//! The mean uses naive summation in draw order, which is deterministic, and whose rounding error is far below the
//! sampling error. The median of an even number of values is the mean of the middle two.

use super::draws::Draws;
use super::evaluator::Engine;
use super::philox::{PURPOSE_RESAMPLE, Words};
use alloc::vec::Vec;

/// Resamples a column.
#[derive(Debug)]
pub struct Resample {
    column: Vec<f64>,
    median: bool,
    drawn: Vec<f64>,
}

impl Resample {
    /// `column` must not be empty.
    pub fn new(column: Vec<f64>, median: bool) -> Resample {
        assert!(!column.is_empty(), "the column is not empty");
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

/// Returns the median of a non-empty slice, reordering it.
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
    fn median_handles_odd_and_even_lengths() {
        assert_eq!(median(&mut [3.0]), 3.0);
        assert_eq!(median(&mut [3.0, 1.0]), 2.0);
        assert_eq!(median(&mut [9.0, 1.0, 4.0]), 4.0);
        assert_eq!(median(&mut [9.0, 1.0, 4.0, 2.0]), 3.0);
        assert_eq!(median(&mut [-0.0, 0.0, -0.0]).to_bits(), (-0.0f64).to_bits());
        assert_eq!(median(&mut [1.0, f64::INFINITY, f64::NEG_INFINITY]), 1.0);
    }
}
