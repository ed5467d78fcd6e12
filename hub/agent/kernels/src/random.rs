//! The random numbers of all kernels: Philox4x32-10, and uniform and normal variates from its words.
//!
//! Philox is a counter-based generator that passes BigCrush, and whose 32-bit multiplications vectorize across counters.
//! The key is the seed. The counter's high half is the stream, and its low half a position that the caller assigns.
//! Source: Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", SC11, §3.3 and the Random123 known-answer tests.

use crate::math::{Simd, ln_positive, sin_cos_turns, vectorized};
use crate::real::{Real, Word};

const MULTIPLIERS: [u32; 2] = [0xD251_1F53, 0xCD9E_8D57];
const WEYL: [u32; 2] = [0x9E37_79B9, 0xBB67_AE85];
const ROUNDS: usize = 10;
const LOW: u64 = 0xffff_ffff;

/// A Philox random number generator for one seed and stream. It is counter-based, so the random bits at any position
/// can be computed directly.
#[derive(Clone, Copy, Debug)]
pub struct Generator {
    round_keys: [[u64; 2]; ROUNDS],
    stream: u64,
}

impl Generator {
    /// Returns the generator for one seed and stream.
    pub fn new(seed: u64, stream: u64) -> Generator {
        let key = |half: usize, round: usize| {
            WEYL[half].wrapping_mul(round as u32).wrapping_add((seed >> (32 * half)) as u32)
        };
        Generator { round_keys: core::array::from_fn(|round| [key(0, round).into(), key(1, round).into()]), stream }
    }

    /// Returns the 128 bits at `position`, low word first.
    #[inline(always)]
    pub(crate) fn block<W: Word>(&self, position: W) -> [W; 2] {
        // Each 32-bit value is the low half of a 64-bit lane, whose high half is ignored.
        let mut c = [position, position >> 32, W::parameter(self.stream), W::parameter(self.stream >> 32)];
        for [k0, k1] in &self.round_keys {
            let p0 = c[0].low_half_times(MULTIPLIERS[0]);
            let p1 = c[2].low_half_times(MULTIPLIERS[1]);
            c = [(p1 >> 32) ^ c[1] ^ W::parameter(*k0), p1, (p0 >> 32) ^ c[3] ^ W::parameter(*k1), p0];
        }
        [c[0] & LOW | c[1] << 32, c[2] & LOW | c[3] << 32]
    }

    /// Returns the two independent uniform variates at `position`.
    #[inline]
    pub fn uniforms(&self, position: u64) -> [f64; 2] {
        self.block(position).map(uniform)
    }

    /// Generates the 128 random bits of each consecutive position from `first` on. Their low 64 bits are written to
    /// `low`, and their high 64 bits to `high`.
    pub fn fill(&self, simd: Simd, first: u64, low: &mut [u64], high: &mut [u64]) {
        vectorized!(simd, {
            let generator = *self;
            let mut position = first;
            for (low, high) in low.iter_mut().zip(high) {
                [*low, *high] = generator.block(position);
                position = position.wrapping_add(1);
            }
        });
    }
}

/// Converts 64 random bits to a uniform variate u in (0, 1), the midpoint of one of 2⁵² equal subintervals. `1 − u` is
/// then also such a midpoint, which antithetic sampling relies on.
#[inline(always)]
pub fn uniform<R: Real>(word: R::Bits) -> R {
    R::from_bits(word >> 12 | 1f64.to_bits()) - (1.0 - f64::EPSILON / 2.0)
}

/// Turns two uniform variates into the independent standard normals `sqrt(−2 ln u)·cos 2πv` and `sqrt(−2 ln u)·sin 2πv`.
///
/// This is the Box–Muller transform. Unlike an inverse CDF or a ziggurat, it has no branches.
#[inline(always)]
pub fn normals<R: Real>([u, v]: [R; 2]) -> [R; 2] {
    let radius = (ln_positive(u) * -2.0).sqrt();
    let (sin, cos) = sin_cos_turns(v);
    [radius * cos, radius * sin]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uniform_is_symmetric_and_never_zero_or_one() {
        assert_eq!([0, u64::MAX].map(uniform::<f64>), [f64::EPSILON / 2.0, 1.0 - f64::EPSILON / 2.0]);
        assert_eq!(1.0 - uniform::<f64>(0x1234_5678_9abc_def0), uniform::<f64>(!0x1234_5678_9abc_def0));
    }

    #[test]
    fn output_matches_random123_known_answers() {
        let pi = [0x299f31d0_a4093822, 0x03707344_13198a2e, 0x85a308d3_243f6a88];
        for ([seed, stream, position], answer) in [
            ([0; 3], [0xe169c58d_6627e8d5, 0x9b00dbd8_bc57ac4c]),
            ([u64::MAX; 3], [0x41c83b0e_408f276d, 0x6d5451fd_a20bc7c6]),
            (pi, [0x94fdcceb_d16cfe09, 0x24126ea1_5001e420]),
        ] {
            let mut low = [0; 64];
            let mut high = [0; 64];
            Generator::new(seed, stream).fill(Simd::detect(), position.wrapping_sub(5), &mut low, &mut high);
            assert_eq!([low[5], high[5]], answer, "seed {seed:x}");
        }
    }
}
