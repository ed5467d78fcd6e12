//! Uniform and normal variates for a batch of samples, addressed by position in each sample's random stream.

use super::as241;
use super::evaluator::{LANES, Lanes};
use super::philox::{Key, fill, uniform};

/// The random words of a batch, generated one four-word block at a time.
#[derive(Debug)]
pub struct Draws {
    pub key: Key,
    /// Whether the antithetic variates are evaluated as well.
    pub antithetic: bool,
    /// The first sample of the batch.
    pub first: u64,
    count: usize,
    /// Index of the block cached in `words`.
    block: Option<u64>,
    words: [[u64; LANES]; 4],
}

impl Draws {
    pub fn new(seed: u64, stream: u64, antithetic: bool) -> Draws {
        Draws { key: Key::new(seed, stream), antithetic, first: 0, count: 0, block: None, words: [[0; LANES]; 4] }
    }

    /// Starts a batch of `count` samples beginning at `first`. `count` is at most [`LANES`].
    pub fn start_batch(&mut self, first: u64, count: usize) {
        (self.first, self.count, self.block) = (first, count, None);
    }

    /// Writes each sample's word `word` as a uniform variate. Fastest when words are requested in ascending order.
    pub fn uniforms(&mut self, word: u64, out: &mut Lanes) {
        let block = word / 4;
        if self.block != Some(block) {
            fill(&self.key, self.first, block, self.count, &mut self.words);
            self.block = Some(block);
        }
        for (out, word) in out[..self.count].iter_mut().zip(&self.words[(word % 4) as usize]) {
            *out = uniform(*word);
        }
    }

    /// Writes each sample's word `word` as a standard normal variate.
    pub fn normals(&mut self, word: u64, out: &mut Lanes) {
        self.uniforms(word, out);
        as241::normals(&mut out[..self.count]);
    }
}
