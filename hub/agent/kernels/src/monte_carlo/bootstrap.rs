//! The `bootstrap` model: the mean or median of a column resampled with replacement.
//!
//! Sample i draws n indices from the Philox blocks from position 2²⁴·i on. Each block yields four, lowest bits
//! first, by Lemire's unbiased method ("Fast random integer generation in an interval", ACM TOMACS 29, 2019).
//!
//! The mean is summed in draw order, with a rounding error far below the sampling error. For the median, the indices
//! refer to the sorted column, so counting them is enough. The median of an even number of values is the mean of the
//! middle two.

use super::draws::Draws;
use super::evaluator::Engine;
use crate::math::vectorized;
use alloc::vec;
use alloc::vec::Vec;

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
    /// How often each value of the column was drawn in the current resample. `None` if the statistic is the mean,
    /// because only the median needs the counts.
    counts: Option<Vec<u32>>,
}

impl Resample {
    /// Prepares to resample `column`, which must not be empty. Each resample yields its median if `median` is set, and
    /// otherwise its mean.
    pub fn new(mut column: Vec<f64>, median: bool) -> Resample {
        assert!(!column.is_empty(), "the column is not empty");
        if !median {
            return Resample { counts: None, column };
        }
        column.sort_unstable_by(f64::total_cmp);
        Resample { counts: Some(vec![0; column.len()]), column }
    }
}

impl Engine for Resample {
    /// Sets each value to the median of one resample if there are `counts`, and otherwise to its mean.
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        let count = u32::try_from(self.column.len()).expect("a column's length is limited");
        for (i, value) in values.iter_mut().enumerate() {
            let sample = draws.first + i as u64;
            *value = if let Some(counts) = &mut self.counts {
                counts.fill(0);
                draw_indices(draws, sample, count, |indices| {
                    indices.iter().for_each(|index| counts[*index as usize] += 1);
                });
                median(&self.column, counts)
            } else {
                let mut sum = 0.0;
                draw_indices(draws, sample, count, |indices| {
                    sum = indices.iter().fold(sum, |sum, index| sum + self.column[*index as usize]);
                });
                sum / f64::from(count)
            };
        }
    }
}

/// Draws `count` indices below `count`, and passes them to `visit` in chunks so that their cache misses overlap.
fn draw_indices(draws: &Draws, sample: u64, count: u32, mut visit: impl FnMut(&[u32])) {
    // Lemire's method: the high half of 32 random bits times `count` is an index. It is unbiased if products whose low
    // half is below 2³² mod `count` are rejected.
    let rejected_below = count.wrapping_neg() % count;
    let mut low = [0; BLOCKS_MAX];
    let mut high = [0; BLOCKS_MAX];
    let mut indices = [[0; 4]; BLOCKS_MAX];
    let mut remaining = count as usize;
    let mut position = sample.wrapping_mul(POSITIONS_PER_SAMPLE);
    while remaining > 0 {
        let blocks = remaining.div_ceil(4).next_multiple_of(8).min(BLOCKS_MAX);
        draws.generator.fill(draws.simd, position, &mut low[..blocks], &mut high);
        position = position.wrapping_add(blocks as u64);
        let product = |half: u64| (half & 0xffff_ffff).wrapping_mul(count.into());
        let products =
            |(low, high): (&u64, &u64)| [product(*low), product(low >> 32), product(*high), product(high >> 32)];
        let words = || low[..blocks].iter().zip(&high);
        let mut lowest_low_half = u32::MAX;
        vectorized!(draws.simd, {
            for (indices, words) in indices.iter_mut().zip(words()) {
                let [a, b, c, d] = products(words);
                *indices = [(a >> 32) as u32, (b >> 32) as u32, (c >> 32) as u32, (d >> 32) as u32];
                lowest_low_half = lowest_low_half.min((a as u32).min(b as u32).min(c as u32).min(d as u32));
            }
        });
        let indices = indices.as_flattened_mut();
        let mut accepted = 4 * blocks;
        // Rejections are rare, so they are handled by a second, scalar pass.
        if lowest_low_half < rejected_below {
            accepted = 0;
            for product in words().flat_map(products).filter(|product| *product as u32 >= rejected_below) {
                indices[accepted] = (product >> 32) as u32;
                accepted += 1;
            }
        }
        let used = accepted.min(remaining);
        visit(&indices[..used]);
        remaining -= used;
    }
}

/// Returns the median of a resample that contains `sorted[i]` `counts[i]` times.
fn median(sorted: &[f64], counts: &[u32]) -> f64 {
    let mut next = 0;
    let mut cumulative_count = 0;

    // Find the two middle values. The search for the second continues where the first one stopped.
    let [lower, upper] = [(sorted.len() - 1) / 2, sorted.len() / 2].map(|rank| {
        while cumulative_count <= rank {
            cumulative_count += counts[next] as usize;
            next += 1;
        }
        sorted[next - 1]
    });
    lower.midpoint(upper)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_and_even_lengths() {
        assert_eq!(median(&[3.0], &[1]), 3.0);
        assert_eq!(median(&[1.0, 3.0], &[1, 1]), 2.0);
        assert_eq!(median(&[1.0, 4.0, 9.0], &[1, 0, 2]), 9.0);
        assert_eq!(median(&[1.0, 2.0, 4.0, 9.0], &[2, 0, 0, 2]), 5.0);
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
