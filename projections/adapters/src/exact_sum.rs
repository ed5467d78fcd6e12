//! Exact sums of doubles and of their products, rounded once at the end.
//!
//! Because addition is exact, a sum does not depend on the order or grouping of its terms, and shards can be merged in
//! any order. Source: R. M. Neal, "Fast exact summation using small and large superaccumulators", arXiv 1505.05571.
//!
//! # Examples
//!
//! ```
//! let terms = [1e300, 1.0, -1e300];
//! assert_eq!(terms.iter().sum::<f64>(), 0.0);
//! assert_eq!(forge_adapters::exact_sum::total(terms.into_iter()), 1.0);
//! ```

use alloc::vec::Vec;
use dashu_int::ops::{BitTest, DivRem};
use dashu_int::{IBig, Sign, UBig};
use serde::{Deserialize, Serialize};

/// Number of 32-bit digits (limbs) in an exact sum of doubles: enough for 2046 exponents, a 53-bit significand, 2⁴⁰
/// terms and a sign.
pub const SUM_LIMBS: usize = 68;
/// Number of 32-bit digits (limbs) in an exact sum of squares or products of doubles.
pub const SQUARE_LIMBS: usize = 136;
/// An exact sum of doubles is stored as an integer multiple of 2 to this power, which is the smallest subnormal double.
pub const SUM_UNIT: i32 = -1074;
/// An exact sum of squares or products is stored as an integer multiple of 2 to this power.
pub const SQUARE_UNIT: i32 = -2148;

/// A sum of doubles.
pub type Sum = Superaccumulator<SUM_LIMBS>;
/// A sum of products of two doubles.
pub type SquareSum = Superaccumulator<SQUARE_LIMBS>;

/// Carries are propagated after this many additions, before a limb can overflow. A limb has room for 2³¹ additions.
const ADDITIONS_MAX: u32 = 1 << 30;

/// A fixed-point number, `Σ limbs[i] · 2^(32·i)` units. Limbs may exceed 32 bits or be negative until carries are
/// propagated.
#[derive(Clone, Debug)]
pub struct Superaccumulator<const LIMBS: usize> {
    limbs: [i64; LIMBS],
    additions: u32,
}

impl<const LIMBS: usize> Default for Superaccumulator<LIMBS> {
    fn default() -> Self {
        Superaccumulator { limbs: [0; LIMBS], additions: 0 }
    }
}

impl<const LIMBS: usize> Superaccumulator<LIMBS> {
    /// Adds `± magnitude · 2^bit` units.
    pub fn add_scaled(&mut self, negative: bool, magnitude: u128, bit: u32) {
        let limb = (bit / 32) as usize;
        let shift = bit % 32;
        // The shifted magnitude spans up to five 32-bit limbs. `high` has the bits that the shift pushes out of `low`.
        let low = magnitude << shift;
        let high = if shift == 0 { 0 } else { (magnitude >> (128 - shift)) as u32 };
        let pieces = [low as u32, (low >> 32) as u32, (low >> 64) as u32, (low >> 96) as u32, high];
        for (i, piece) in pieces.into_iter().enumerate().filter(|(_, piece)| *piece != 0) {
            self.add_to_limb(limb + i, negative, piece);
        }
        self.count_addition();
    }

    /// Adds another sum.
    ///
    /// # Panics
    /// If it overflows the limbs, which [`CanonicalSum::is_canonical`] rules out.
    pub fn add_sum(&mut self, other: &CanonicalSum) {
        for (i, limb) in other.limbs.iter().enumerate() {
            self.add_to_limb(usize::from(other.lowest) + i, other.negative, u32::from_le_bytes(*limb));
        }
        self.count_addition();
    }

    /// Returns the canonical form: a sign and a magnitude, without the zero limbs at either end.
    pub fn canonical(&self) -> CanonicalSum {
        let mut limbs = self.limbs;
        carry(&mut limbs);
        let negative = limbs[LIMBS - 1] < 0;
        if negative {
            for limb in limbs.iter_mut() {
                *limb = -*limb;
            }
            carry(&mut limbs);
        }
        let end = limbs.iter().rposition(|limb| *limb != 0).map_or(0, |top| top + 1);
        let lowest = limbs.iter().position(|limb| *limb != 0).unwrap_or(0);
        let limbs = limbs[lowest..end].iter().map(|limb| (*limb as u32).to_le_bytes()).collect();
        CanonicalSum { negative, lowest: lowest as u16, limbs }
    }

    fn add_to_limb(&mut self, limb: usize, negative: bool, piece: u32) {
        let piece = i64::from(piece);
        self.limbs[limb] += if negative { -piece } else { piece };
    }

    /// Counts an addition, and propagates the carries before a limb can overflow.
    fn count_addition(&mut self) {
        self.additions += 1;
        if self.additions == ADDITIONS_MAX {
            carry(&mut self.limbs);
            self.additions = 0;
        }
    }
}

impl Sum {
    /// Adds a finite double.
    #[inline]
    pub fn add(&mut self, value: f64) {
        let (negative, size, bit) = decompose(value);
        self.add_scaled(negative, u128::from(size), bit);
    }

    /// Rounds to the nearest double, overflowing to infinity.
    pub fn rounded(&self) -> f64 {
        self.canonical().rounded_mean(1)
    }
}

impl SquareSum {
    /// Adds the product of two finite doubles.
    pub fn add_product(&mut self, a: f64, b: f64) {
        let (a_negative, a, a_bit) = decompose(a);
        let (b_negative, b, b_bit) = decompose(b);
        // A 53-bit by 53-bit product fits in a u128.
        self.add_scaled(a_negative != b_negative, u128::from(a) * u128::from(b), a_bit + b_bit);
    }
}

/// Propagates carries so that every limb but the highest is in 0..2³².
fn carry(limbs: &mut [i64]) {
    let mut carried = 0;
    let top = limbs.len() - 1;
    for limb in &mut limbs[..top] {
        let sum = *limb + carried;
        *limb = sum & 0xffff_ffff;
        carried = sum >> 32;
    }
    limbs[top] += carried;
}

/// The canonical form of a sum: equal sums have equal representations.
///
/// Neither the first nor the last limb is zero. Zero is non-negative, has no limbs, and has `lowest == 0`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CanonicalSum {
    negative: bool,
    /// Index of the first stored limb.
    lowest: u16,
    /// Little-endian bytes of each limb, lowest limb first.
    limbs: Vec<[u8; 4]>,
}

impl CanonicalSum {
    /// Returns whether the form is canonical and leaves headroom in `limbs_max` limbs for further additions.
    pub fn is_canonical(&self, limbs_max: usize) -> bool {
        match (self.limbs.first(), self.limbs.last()) {
            (Some(first), Some(last)) => {
                *first != [0; 4] && *last != [0; 4] && usize::from(self.lowest) + self.limbs.len() < limbs_max
            }
            // Zero has no limbs, and only one representation.
            _ => !self.negative && self.lowest == 0,
        }
    }

    /// Returns the sum as an integer, in the accumulator's units.
    pub fn integer(&self) -> IBig {
        self.significant() << (32 * usize::from(self.lowest))
    }

    /// Divides a sum of doubles by `count`, rounding once.
    pub fn rounded_mean(&self, count: u64) -> f64 {
        // Skipping the low zero limbs usually avoids a heap allocation.
        rounded_quotient(self.significant(), &UBig::from(count), SUM_UNIT + 32 * i32::from(self.lowest))
    }

    fn significant(&self) -> IBig {
        IBig::from_parts(Sign::from(self.negative), UBig::from_le_bytes(self.limbs.as_flattened()))
    }
}

/// Decomposes a double into `(negative, significand, bit)`, so that its magnitude is `significand · 2^bit` units of a
/// [`Sum`].
///
/// For infinities and NaN, `bit` is 2046, one more than for any finite double.
#[inline]
pub fn decompose(value: f64) -> (bool, u64, u32) {
    let bits = value.to_bits();
    let exponent = (bits >> 52) as u32 & 0x7ff;
    let fraction = bits & ((1 << 52) - 1);
    let hidden = u64::from(exponent != 0) << 52;
    (bits >> 63 == 1, fraction | hidden, exponent.saturating_sub(1))
}

/// Converts a finite double to units of a [`Sum`].
pub fn integer_of(value: f64) -> IBig {
    let (negative, size, bit) = decompose(value);
    IBig::from_parts(Sign::from(negative), UBig::from(size)) << bit as usize
}

/// Returns the correctly rounded sum of finite doubles.
pub fn total(values: impl Iterator<Item = f64>) -> f64 {
    let mut total = Sum::default();
    for value in values {
        total.add(value);
    }
    total.rounded()
}

/// Returns the correctly rounded dot product of finite doubles.
pub fn total_of_products(pairs: impl Iterator<Item = (f64, f64)>) -> f64 {
    let mut total = SquareSum::default();
    for (a, b) in pairs {
        total.add_product(a, b);
    }
    rounded_quotient(total.canonical().integer(), &UBig::ONE, SQUARE_UNIT)
}

/// Returns `numerator / denominator · 2^exponent`, rounded to the nearest double, ties to even.
///
/// # Panics
/// If the denominator is zero.
pub fn rounded_quotient(numerator: IBig, denominator: &UBig, exponent: i32) -> f64 {
    let (sign, magnitude) = numerator.into_parts();
    if magnitude.is_zero() {
        return 0.0;
    }
    // Scale so that the quotient has 62 or 63 bits, more than a double keeps. The remainder then matters only for
    // breaking ties.
    let shift = 62 + denominator.bit_len() as i32 - magnitude.bit_len() as i32;
    let (quotient, remainder) = if shift >= 0 {
        (magnitude << shift as usize).div_rem(denominator)
    } else {
        magnitude.div_rem(denominator << -shift as usize)
    };
    let quotient = u64::try_from(quotient).expect("the quotient has at most 63 bits");
    let value = round(quotient, !remainder.is_zero(), exponent - shift);
    if sign == Sign::Negative { -value } else { value }
}

/// Rounds `quotient · 2^exponent` to the nearest double. `inexact` means that the true value is slightly larger, so
/// that an apparent tie rounds up. `quotient` has at least 54 bits.
fn round(quotient: u64, inexact: bool, exponent: i32) -> f64 {
    let top_exponent = exponent + 63 - quotient.leading_zeros() as i32;
    if top_exponent > 1023 {
        return f64::INFINITY;
    }
    let ulp_exponent = (top_exponent - 52).max(SUM_UNIT);
    let dropped_bits = ulp_exponent - exponent;
    if dropped_bits > 63 {
        return 0.0;
    }
    let kept = quotient >> dropped_bits;
    let remainder = quotient & ((1u64 << dropped_bits) - 1);
    let half = 1u64 << (dropped_bits - 1);
    let rounds_up = remainder > half || (remainder == half && (inexact || kept & 1 == 1));
    // A carry out of the fraction increments the exponent, overflowing to infinity if need be.
    f64::from_bits(kept + u64::from(rounds_up) + (((ulp_exponent - SUM_UNIT) as u64) << 52))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(values: &[f64]) -> Sum {
        let mut sum = Sum::default();
        for value in values.iter() {
            sum.add(*value);
        }
        sum
    }

    fn ratio(a: u64, b: u64, exponent: i32) -> f64 {
        rounded_quotient(IBig::from(a), &UBig::from(b), exponent)
    }

    #[test]
    fn small_term_survives_cancellation() {
        assert_eq!(sum(&[1e300, 1.0, -1e300]).rounded(), 1.0);
        assert_eq!(sum(&[f64::MAX, f64::MAX, -f64::MAX]).rounded(), f64::MAX);
        assert_eq!(sum(&[5e-324, -1.0, 1.0]).rounded(), 5e-324);
        assert_eq!(sum(&[1.5; 5000]).rounded(), 7500.0);
        assert_eq!(total([0.1; 10].into_iter()), 1.0);
        assert!(total([f64::MAX; 2].into_iter()).is_infinite());
    }

    #[test]
    fn products_are_rounded_only_once() {
        let tiny = 2f64.powi(-30);
        let pairs = [(1.0 + tiny, 1.0 + tiny), (-1.0, 1.0), (-2.0, tiny)];
        assert_eq!(total_of_products(pairs.into_iter()), tiny * tiny);
    }

    #[test]
    fn equal_sums_have_equal_forms() {
        assert_eq!(sum(&[0.1, 0.2, -0.2]).canonical(), sum(&[0.1]).canonical());
        assert_eq!(sum(&[3.0, -3.0]).canonical(), CanonicalSum::default());
        let halves = sum(&[0.1, -7.5]).canonical();
        let mut merged = sum(&[1e22]);
        merged.add_sum(&halves);
        assert_eq!(merged.canonical(), sum(&[-7.5, 1e22, 0.1]).canonical());
    }

    #[test]
    fn negative_sum_is_stored_as_sign_and_magnitude() {
        let form = sum(&[-1.0]).canonical();
        assert!(form.negative && form.is_canonical(SUM_LIMBS));
        assert_eq!(form.integer(), integer_of(-1.0));
    }

    #[test]
    fn small_quotients_match_hardware_division() {
        for a in [1u64, 2, 3, 7, 10, 1 << 52, (1 << 53) - 1, 12345678901] {
            for b in [1u64, 3, 7, 10, 49, (1 << 53) - 1, 99999999977] {
                assert_eq!(ratio(a, b, 0), a as f64 / b as f64, "{a}/{b}");
            }
        }
    }

    #[test]
    fn only_exact_ties_round_to_even() {
        let tie = (1u64 << 54) + 2;
        assert_eq!(ratio(tie, 1, 0), (1u64 << 54) as f64);
        assert_eq!(ratio(tie + 4, 1, 0), ((1u64 << 54) + 8) as f64);
        let over = (IBig::from(tie) << 200) + IBig::ONE;
        assert_eq!(rounded_quotient(over, &UBig::ONE, -200), ((1u64 << 54) + 4) as f64);
    }

    #[test]
    fn underflow_and_overflow_follow_ieee_754() {
        assert_eq!(ratio(1, 1, -1074), f64::from_bits(1));
        assert_eq!(ratio(1, 2, -1074), 0.0);
        assert_eq!(ratio(3, 2, -1074), f64::from_bits(2));
        assert_eq!(ratio(3, 4, -1074), f64::from_bits(1));
        assert_eq!(ratio((1 << 53) - 1, 1, 971), f64::MAX);
        assert_eq!(ratio((1 << 54) - 1, 1, 970), f64::INFINITY);
        assert_eq!(ratio(1, 1, 1024), f64::INFINITY);
        assert_eq!(ratio((1 << 53) - 1, 2, -1074), f64::MIN_POSITIVE);
    }
}
