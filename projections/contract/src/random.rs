//! Seeded pseudorandom numbers, which are the same in every replay: SplitMix64 (Steele, Lea and Flood 2014).

const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Returns the number at `index` in the stream of `seed`.
pub fn split_mix(seed: u64, index: u64) -> u64 {
    let mix = |bits: u64, shift: u32, factor: u64| (bits ^ (bits >> shift)).wrapping_mul(factor);
    let state = seed.wrapping_add(index.wrapping_add(1).wrapping_mul(GAMMA));
    mix(mix(mix(state, 30, 0xbf58_476d_1ce4_e5b9), 27, 0x94d0_49bb_1331_11eb), 31, 1)
}

/// A deterministic random number generator. It is created from a seed, and the field holds its current state.
pub struct Random(pub u64);

impl Random {
    /// Returns a number in `0..end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u32) -> u32 {
        let bits = split_mix(self.0, 0);
        self.0 = self.0.wrapping_add(GAMMA);
        ((u64::from(end) * (bits >> 32)) >> 32) as u32
    }
}
