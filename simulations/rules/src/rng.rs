//! Seeded random numbers with one stream per purpose, so that adding a draw in one place does not affect the others.

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::time::Duration;

/// A stream of random numbers.
#[derive(Debug)]
pub struct SimRng(StdRng);

impl SimRng {
    /// Creates the stream for `purpose`.
    pub fn of(seed: u64, purpose: &str) -> SimRng {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&seed.to_le_bytes()).update(purpose.as_bytes());
        SimRng(StdRng::from_seed(*hasher.finalize().as_bytes()))
    }

    /// Creates an independent stream seeded from this one.
    pub fn fork(&mut self) -> SimRng {
        SimRng(StdRng::from_seed(self.bytes()))
    }

    /// Returns a number in `0..end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        if end == 0 { 0 } else { self.0.random_range(0..end) }
    }

    /// Returns a number in `first..=last`.
    pub fn between(&mut self, first: u64, last: u64) -> u64 {
        self.0.random_range(first..=last.max(first))
    }

    /// Returns true with probability `permille / 1000`.
    pub fn chance(&mut self, permille: u32) -> bool {
        self.0.random_range(0..1000) < permille
    }

    /// Returns a duration of `first..=last` milliseconds.
    pub fn ms(&mut self, first: u64, last: u64) -> Duration {
        Duration::from_millis(self.between(first, last))
    }

    /// Returns a random element.
    ///
    /// # Panics
    /// Panics if `from` is empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len() as u64) as usize]
    }

    pub fn bytes(&mut self) -> [u8; 32] {
        let mut bytes = [0; 32];
        self.fill(&mut bytes);
        bytes
    }

    pub fn fill(&mut self, bytes: &mut [u8]) {
        self.0.fill_bytes(bytes);
    }
}
