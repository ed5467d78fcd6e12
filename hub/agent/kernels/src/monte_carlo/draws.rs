//! Uniform and normal variates for a batch of samples.
//!
//! Samples 2j and 2j + 1 share one Philox block per random variable, so no word is wasted. Its position is
//! `2⁴⁰·2k + j` for uniform k, and `2⁴⁰·(2k + 1) + j` for normal k. The block's two words give uniforms u and v, which
//! are the two samples' values. For normals, the two values are [`normals`] of u and v.

use super::evaluator::LANES;
use crate::math::{Simd, vectorized};
use crate::random::{Generator, normals, uniform};
use crate::real::Real;
use forge_adapters::monte_carlo::spec::SAMPLES_MAX;

/// The most outputs (blocks) of the Philox random generator that one variable needs for a batch of samples. A block
/// serves two samples, and there is one extra because a batch may start and end in the middle of a block.
const BLOCKS_MAX: usize = LANES / 2 + 1;

/// The distribution of a random variable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Distribution {
    Uniform,
    Normal,
}

impl Distribution {
    /// Returns the position of the block that has the values of samples 0 and 1 for the variable with this index. Each
    /// index has two ranges of the generator's positions, one for each distribution.
    pub fn position(self, variable: u64) -> u64 {
        SAMPLES_MAX * (2 * variable + u64::from(self == Distribution::Normal))
    }

    /// Turns a block into the values of two consecutive samples.
    #[inline(always)]
    pub fn values<R: Real>(self, [low, high]: [R::Bits; 2]) -> [R; 2] {
        let uniforms = [uniform(low), uniform(high)];
        if self == Distribution::Normal { normals(uniforms) } else { uniforms }
    }

    /// Returns the antithetic counterpart of a value.
    #[inline(always)]
    pub fn mirror<R: Real>(self, value: R) -> R {
        if self == Distribution::Normal { -value } else { R::from(1.0) - value }
    }
}

/// Generates the random numbers for a batch of consecutive Monte Carlo samples, which are evaluated together.
///
/// Each sample has one lane, which is its position in the batch's arrays. With antithetic sampling, each sample has two
/// lanes, and the second half of the batch holds the mirror images of the random numbers in the first half.
#[derive(Debug)]
pub struct Draws {
    pub generator: Generator,
    pub simd: Simd,
    /// The first sample of the batch.
    pub first: u64,
    /// Number of samples in the batch.
    pub count: usize,
    words: [[u64; BLOCKS_MAX]; 2],
    pairs: [[f64; 2]; BLOCKS_MAX],
}

impl Draws {
    /// Returns the source of random variates for one seed and stream.
    pub fn new(seed: u64, stream: u64, simd: Simd) -> Draws {
        let words = [[0; BLOCKS_MAX]; 2];
        let pairs = [[0.0; 2]; BLOCKS_MAX];
        Draws { generator: Generator::new(seed, stream), simd, first: 0, count: 0, words, pairs }
    }

    /// Fills the first `self.count` lanes with each sample's value of the random variable with index `variable`, and
    /// any other lanes with their antithetic values.
    pub fn fill(&mut self, distribution: Distribution, variable: u64, lanes: &mut [f64]) {
        match distribution {
            Distribution::Uniform => self.draw::<false>(variable, lanes),
            Distribution::Normal => self.draw::<true>(variable, lanes),
        }
    }

    fn draw<const NORMAL: bool>(&mut self, variable: u64, lanes: &mut [f64]) {
        let distribution = || if NORMAL { Distribution::Normal } else { Distribution::Uniform };
        // Each block of the generator serves two consecutive samples.
        let offset = (self.first % 2) as usize;
        let blocks = (offset + self.count).div_ceil(2);
        let [low, high] = &mut self.words;

        let position = distribution().position(variable) + self.first / 2;
        self.generator.fill(self.simd, position, &mut low[..blocks], high);
        let (plain, mirrored) = lanes.split_at_mut(self.count);
        vectorized!(self.simd, {
            for ((pair, low), high) in self.pairs[..blocks].iter_mut().zip(low.iter()).zip(high.iter()) {
                *pair = distribution().values([*low, *high]);
            }
            plain.copy_from_slice(&self.pairs.as_flattened()[offset..][..plain.len()]);
            for (mirrored, value) in mirrored.iter_mut().zip(plain) {
                *mirrored = distribution().mirror(*value);
            }
        });
    }
}
