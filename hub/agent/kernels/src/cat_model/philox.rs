//! Philox4x64-10, a counter-based random number generator keyed by seed and stream.
//!
//! Source: Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", SC11, §3.3 and the Random123 known-answer tests.

const MULTIPLIERS: [u64; 2] = [0xD2E7_470E_E14C_6C93, 0xCA5A_8263_9512_1157];
const WEYL: [u64; 2] = [0x9E37_79B9_7F4A_7C15, 0xBB67_AE85_84CA_A73B];
const ROUNDS: usize = 10;

/// The round keys.
#[derive(Clone, Copy, Debug)]
pub struct Key([[u64; 2]; ROUNDS]);

impl Key {
    pub fn new(seed: u64, stream: u64) -> Self {
        let mut rounds = [[seed, stream]; ROUNDS];
        for i in 1..ROUNDS {
            rounds[i] = [rounds[i - 1][0].wrapping_add(WEYL[0]), rounds[i - 1][1].wrapping_add(WEYL[1])];
        }
        Key(rounds)
    }
}

/// Returns the four random words for a counter.
///
/// Never inlined: inside a loop the compiler vectorizes it poorly, making it 50% slower.
#[inline(never)]
pub fn block(key: &Key, counter: [u64; 4]) -> [u64; 4] {
    let mut c = counter;
    for [k0, k1] in key.0 {
        let (high0, low0) = wide_product(MULTIPLIERS[0], c[0]);
        let (high1, low1) = wide_product(MULTIPLIERS[1], c[2]);
        c = [high1 ^ c[1] ^ k0, low1, high0 ^ c[3] ^ k1, low0];
    }
    c
}

#[inline(always)]
fn wide_product(a: u64, b: u64) -> (u64, u64) {
    let product = u128::from(a).wrapping_mul(u128::from(b));
    ((product >> 64) as u64, product as u64)
}

/// Maps a word to the open interval (0, 1), as the midpoint of one of 2⁵³ equal subintervals.
#[inline]
pub fn uniform(word: u64) -> f64 {
    // Converting from i64 takes one instruction, from u64 several.
    let midpoint = ((word >> 11) as i64 as f64 + 0.5) * (1.0 / 9_007_199_254_740_992.0);
    // Only the last midpoint rounds up to 1.
    if midpoint < 1.0 { midpoint } else { 1.0 - f64::EPSILON / 2.0 }
}

/// A stream of random words, from the counters `[1, …]`, `[2, …]` and so on.
#[derive(Debug)]
pub struct Words<'a> {
    key: &'a Key,
    counter: [u64; 4],
    block: [u64; 4],
    next: usize,
}

impl<'a> Words<'a> {
    /// Starts the stream identified by the last three words of the counter.
    pub fn new(key: &'a Key, [second, third, purpose]: [u64; 3]) -> Words<'a> {
        Words { key, counter: [0, second, third, purpose], block: [0; 4], next: 4 }
    }

    /// Returns the next word.
    #[inline]
    pub fn word(&mut self) -> u64 {
        if self.next == 4 {
            self.counter[0] = self.counter[0].wrapping_add(1);
            self.block = block(self.key, self.counter);
            self.next = 0;
        }
        self.next += 1;
        self.block[self.next - 1]
    }

    /// Returns a uniform variate in (0, 1).
    pub fn uniform(&mut self) -> f64 {
        uniform(self.word())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_matches_random123_known_answers() {
        let ones = u64::MAX;
        let pi = [0x243f6a8885a308d3, 0x13198a2e03707344, 0xa4093822299f31d0, 0x082efa98ec4e6c89];
        let answers = [
            ([0, 0], [0; 4], [0x16554d9eca36314c, 0xdb20fe9d672d0fdc, 0xd7e772cee186176b, 0x7e68b68aec7ba23b]),
            ([ones; 2], [ones; 4], [0x87b092c3013fe90b, 0x438c3c67be8d0224, 0x9cc7d7c69cd777b6, 0xa09caebf594f0ba0]),
            (
                [0x452821e638d01377, 0xbe5466cf34e90c6c],
                pi,
                [0xa528f45403e61d95, 0x38c72dbd566e9788, 0xa5a1610e72fd18b5, 0x57bd43b5e52b7fe6],
            ),
        ];
        for ([seed, stream], counter, answer) in answers {
            assert_eq!(block(&Key::new(seed, stream), counter), answer, "key {seed:x} {stream:x}");
        }
    }

    #[test]
    fn uniform_is_never_zero_or_one() {
        assert_eq!(uniform(0), 0.5 / 9007199254740992.0);
        assert_eq!(uniform(u64::MAX), 1.0 - f64::EPSILON / 2.0);
        assert_eq!(uniform(1 << 63), 0.5 + 0.5 / 9007199254740992.0);
    }
}
