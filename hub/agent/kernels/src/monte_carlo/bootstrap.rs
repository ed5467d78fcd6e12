//! The `bootstrap` model: the mean or median of a column resampled with replacement.
//!
//! Sample i draws n indices from the Philox blocks from position 2²⁴·i on. Each block yields four, lowest bits
//! first, by Lemire's unbiased method ("Fast random integer generation in an interval", ACM TOMACS 29, 2019).
//!
//! The mean is summed in a fixed order, with a rounding error far below the sampling error. For the median, the indices
//! refer to the sorted column, so it is enough to count those near its middle, and the total of those below. The median
//! of an even number of values is the mean of the middle two.

use super::draws::Draws;
use super::evaluator::Engine;
use crate::math::vectorized;
use crate::real::Word;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

/// Number of Philox blocks generated at a time.
const BLOCKS_MAX: usize = 64;
/// The number of counter values of the Philox random generator that are reserved for each resample. This is sixteen
/// times as many as the longest allowed column needs.
const POSITIONS_PER_SAMPLE: u64 = 1 << 24;

/// The `bootstrap` model: resamples a column of data with replacement, and computes the mean or median of each
/// resample.
#[derive(Debug)]
pub struct Resample {
    column: Vec<f64>,
    is_median: bool,
}

impl Resample {
    /// Prepares to resample `column`, which must not be empty. Each resample yields its median if `median` is set, and
    /// otherwise its mean.
    pub fn new(mut column: Vec<f64>, median: bool) -> Resample {
        assert!(!column.is_empty(), "the column is not empty");
        if median {
            column.sort_unstable_by(f64::total_cmp);
        }
        Resample { column, is_median: median }
    }
}

impl Engine for Resample {
    /// Sets each value to the median of one resample or to its mean.
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        let count = u32::try_from(self.column.len()).expect("a column's length is limited");
        // The rank of a resample's median has a standard deviation of √n / 2, so it rarely lies outside this range.
        let margin = 2 * count.isqrt() + 1;
        let likely = (count / 2).saturating_sub(margin)..(count / 2 + margin).min(count);
        for (i, value) in values.iter_mut().enumerate() {
            let sample = draws.first + i as u64;
            *value = if self.is_median {
                let middle = |range| middle_indices(draws, sample, count, range);
                let [lower, upper] = middle(likely.clone()).or_else(|| middle(0..count)).expect("indices are in range");
                self.column[lower].midpoint(self.column[upper])
            } else {
                mean(&self.column, draws, sample, count)
            };
        }
    }
}

/// Returns the mean of a resample of a column of `count` values.
fn mean(column: &[f64], draws: &Draws, sample: u64, count: u32) -> f64 {
    // Several sums keep each addition from waiting for the one before.
    let mut sums = [0.0; 8];
    draw_indices(draws, sample, count, |indices| {
        let (groups, rest) = indices.as_chunks::<8>();
        let mut own = sums;
        let mut add = |group: &[u32]| own.iter_mut().zip(group).for_each(|(sum, at)| *sum += column[*at as usize]);
        groups.iter().for_each(|group| add(group));
        add(rest);
        sums = own;
    });
    sums.iter().sum::<f64>() / f64::from(count)
}

/// Draws `count` indices below `count`, and passes them to `visit` in chunks so that their cache misses overlap. The
/// order within a chunk is fixed, but is not that of the draws.
fn draw_indices(draws: &Draws, sample: u64, count: u32, mut visit: impl FnMut(&[u32])) {
    // Lemire's method: the high half of 32 random bits times `count` is an index. It is unbiased if products whose low
    // half is below 2³² mod `count` are rejected.
    let rejected_below = count.wrapping_neg() % count;
    let mut low = [0; BLOCKS_MAX];
    let mut high = [0; BLOCKS_MAX];
    let mut indices = [[0; BLOCKS_MAX]; 4];
    let mut remaining = count as usize;
    let mut position = sample.wrapping_mul(POSITIONS_PER_SAMPLE);
    while remaining > 0 {
        let blocks = remaining.div_ceil(4).next_multiple_of(8).min(BLOCKS_MAX);
        draws.generator.fill(draws.simd, position, &mut low[..blocks], &mut high);
        position = position.wrapping_add(blocks as u64);
        let product = move |half: u64| half.low_half_times(count);
        let mut accepted = 4 * BLOCKS_MAX;
        let is_whole_chunk = remaining >= accepted
            && vectorized!(draws.simd, {
                let mut lowest_low_half = u32::MAX;
                for (indices, (words, shift)) in
                    indices.iter_mut().zip([(&low, 0), (&low, 32), (&high, 0), (&high, 32)])
                {
                    for (index, word) in indices.iter_mut().zip(words) {
                        let product = product(word >> shift);
                        *index = (product >> 32) as u32;
                        lowest_low_half = lowest_low_half.min(product as u32);
                    }
                }
                lowest_low_half >= rejected_below
            });
        let indices = indices.as_flattened_mut();
        // The last chunk, and the rare one with a rejection, take a scalar pass in the order of the draws.
        if !is_whole_chunk {
            accepted = 0;
            let halves = low[..blocks].iter().zip(&high).flat_map(|(low, high)| [*low, low >> 32, *high, high >> 32]);
            for product in halves.map(product).filter(|product| *product as u32 >= rejected_below) {
                indices[accepted] = (product >> 32) as u32;
                accepted += 1;
            }
        }
        let used = accepted.min(remaining);
        visit(&indices[..used]);
        remaining -= used;
    }
}

/// Returns the two middle indices of a resample, which are the same if `count` is odd, if both lie in `range`.
fn middle_indices(draws: &Draws, sample: u64, count: u32, range: Range<u32>) -> Option<[usize; 2]> {
    let start = range.start;
    let length = range.end - range.start;
    let mut counts = vec![0u32; length as usize];
    let mut below = 0;
    draw_indices(draws, sample, count, |indices| {
        vectorized!(draws.simd, {
            below += indices.iter().fold(0u32, |sum, index| sum.wrapping_add((*index < start).into()));
            for group in indices.chunks(64) {
                // One bit for each index in the range, so that the others cost no branch.
                let bits =
                    group.iter().enumerate().map(|(at, index)| u64::from(index.wrapping_sub(start) < length) << at);
                let mut mask = bits.fold(0, |mask, bit| mask | bit);
                while mask != 0 {
                    counts[(group[mask.trailing_zeros() as usize] - start) as usize] += 1;
                    mask &= mask - 1;
                }
            }
        });
    });
    let index_at = |rank: u32| {
        let mut left = rank.checked_sub(below)?;
        let position = counts.iter().position(|count| left.checked_sub(*count).map(|rest| left = rest).is_none());
        Some(start as usize + position?)
    };
    Some([index_at((count - 1) / 2)?, index_at(count / 2)?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn middle_is_that_of_the_sorted_resample_or_outside_the_range() {
        let draws = Draws::new(1, 2, crate::math::Simd::detect());
        for (count, sample) in [1, 2, 7, 100, 1001].into_iter().flat_map(|count| (0..20).map(move |it| (count, it))) {
            let mut sorted = Vec::new();
            draw_indices(&draws, sample, count, |indices| sorted.extend_from_slice(indices));
            sorted.sort_unstable();
            let middle = [(count - 1) / 2, count / 2].map(|rank| sorted[rank as usize]);
            for range in [0..count, count / 2..count, count / 3..count / 2 + 1] {
                let expected = middle.iter().all(|it| range.contains(it)).then(|| middle.map(|it| it as usize));
                assert_eq!(middle_indices(&draws, sample, count, range), expected, "{count} {sample}");
            }
        }
    }

    #[test]
    fn rejected_indices_are_drawn_again() {
        // To avoid bias, `draw_indices` rejects some random words: about one in 2,200 for a column of 3,000,000 values.
        // The test therefore sees many rejections, each of which shortens a chunk.
        let draws = Draws::new(1, 2, crate::math::Simd::detect());
        let count = 3_000_000;
        let mut drawn = 0;
        let mut short_chunks = 0;
        draw_indices(&draws, 5, count, |indices| {
            assert!(indices.iter().all(|index| *index < count));
            drawn += indices.len();
            short_chunks += usize::from(indices.len() < 4 * BLOCKS_MAX);
        });
        assert!(drawn == count as usize && short_chunks > 100, "{drawn} {short_chunks}");
    }
}
