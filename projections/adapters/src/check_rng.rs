//! Pseudorandom numbers for result checks, seeded from the result so that every node draws the same ones.
//!
//! An agent can predict the numbers from its own result, and could search for a wrong result that passes the checks.
//! Only spot checks defend against such an agent.

use alloc::vec::Vec;
use forge_event::Digest;

/// A deterministic random number generator that chooses which parts of a result the hub checks. It is BLAKE3 in counter
/// mode, seeded with the digest of the result's blob and two indexes.
#[derive(Clone, Debug)]
pub struct CheckRng {
    seed: Vec<u8>,
    block: u64,
    words: [u8; 32],
    used: usize,
}

impl CheckRng {
    /// Returns the generator for checking the result in `blob`. Different values of `tile` and `product` select
    /// independent streams.
    pub fn new(blob: &Digest, tile: u64, product: u64) -> CheckRng {
        let seed = [&blob.0[..], &tile.to_le_bytes(), &product.to_le_bytes()].concat();
        CheckRng { seed, block: 0, words: [0; 32], used: 32 }
    }

    /// Returns the next 32 pseudorandom bits.
    pub fn next_u32(&mut self) -> u32 {
        if self.used == 32 {
            self.words = Digest::of(&[&self.seed[..], &self.block.to_le_bytes()].concat()).0;
            self.block += 1;
            self.used = 0;
        }
        let word: [u8; 4] = self.words[self.used..self.used + 4].try_into().expect("four bytes of a digest");
        self.used += 4;
        u32::from_le_bytes(word)
    }

    /// Returns a nearly uniform number in `0..end`. `end` must not be 0.
    pub fn next_below(&mut self, end: usize) -> usize {
        let word = (u64::from(self.next_u32()) << 32) | u64::from(self.next_u32());
        ((u128::from(word) * end as u128) >> 64) as usize
    }
}
