//! A fast front end to the superaccumulators, for summing many doubles exactly.
//!
//! A batch whose values are within a factor of about 10⁹ of each other, or zero, is converted to fixed point and summed
//! with vectorized integer arithmetic. In any other batch, each exponent gets a slot that sums values and squares in 128
//! bits, and the slots are periodically flushed to the superaccumulators. Both ways are exact, so they agree.

use super::evaluator::LANES;
use crate::math::{Simd, vectorized};
use alloc::boxed::Box;
use alloc::vec;
use forge_adapters::exact_sum::{SquareSum, Sum, decompose};

/// The most values that may be added to the 128-bit sums before those must be moved into the totals to avoid overflow.
/// The square of a mantissa is below 2¹⁰⁶, and 2¹⁰⁶ · 2²⁰ < 2¹²⁸.
const VALUES_MAX: u32 = 1 << 20;
const SLOTS: usize = 2046;

#[derive(Clone, Copy, Default, Debug)]
struct Slot {
    sum: i128,
    squares: u128,
}

/// The width of each of the three signed integers (limbs) into which a value is split. A product of two limbs is at
/// most 2⁵⁴, so the sum over a batch fits in an `i64`.
const LIMB_BITS: u32 = 28;

/// The most values whose limbs and products of limbs can be summed in an `i64`.
pub const FIXED_POINT_VALUES_MAX: usize = 1 << (62 - 2 * (LIMB_BITS - 1));

/// The unit of a fixed-point number with three limbs, as a power of two of the smallest f64.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    bit: u32,
}

impl Scale {
    /// Returns the finest scale at which a magnitude with these bits fits in three signed 28-bit limbs, which hold 83
    /// bits of magnitude. Returns `None` if it is huge or not finite.
    #[inline(always)]
    pub fn fitting(largest: u64) -> Option<Scale> {
        // In units of the smallest f64, the magnitude is below 2^(e + 52), where e is its biased exponent.
        let bit = ((largest >> 52) as u32).saturating_sub(3 * LIMB_BITS - 1 - 52);
        if bit + 2 * LIMB_BITS + 1 > 2046 { None } else { Some(Scale { bit }) }
    }

    /// Returns the smallest magnitude that is too large for this scale.
    pub fn limit(self) -> f64 {
        f64::from_bits(u64::from(self.bit + 3 * LIMB_BITS - 52) << 52)
    }

    /// Returns 1.5·2⁵² times the unit of each limb, from the highest to the lowest. Adding such a number rounds to a
    /// multiple of that unit, and leaves the limb in the low bits.
    #[inline(always)]
    pub fn rounders(self) -> [f64; 3] {
        let rounder = |limb: u32| f64::from_bits(u64::from(self.bit + limb * LIMB_BITS + 1) << 52 | 1 << 51);
        [rounder(2), rounder(1), rounder(0)]
    }
}

/// The sum and the sum of squares of a batch in fixed point, where 1 stands for 2^`bit` units of a [`Sum`].
struct FixedPoint {
    bit: u32,
    sum: i128,
    /// The sum of squares is `squares[0] + squares[1]·2⁵⁶`.
    squares: [i128; 2],
}

impl FixedPoint {
    /// Sums a batch. Returns `None` if a value is huge or not finite, or does not fit in three limbs scaled to the
    /// largest value.
    #[inline(always)]
    fn of(values: &[f64]) -> Option<FixedPoint> {
        const { assert!(LANES <= FIXED_POINT_VALUES_MAX, "sums of products must not overflow") };
        let largest = values.iter().fold(0, |largest, value| largest.max(value.abs().to_bits() as i64));
        let scale = Scale::fitting(largest as u64)?;
        let split = |value: f64, rounder: f64| {
            let rounded = value + rounder;
            (i64::from(rounded.to_bits() as i32), value - (rounded - rounder))
        };
        let [high, middle, low] = scale.rounders();
        let mut sums = [0i64; 9];
        let mut lost = 0;
        for value in values {
            let (a, rest) = split(*value, high);
            let (b, rest) = split(rest, middle);
            let (c, rest) = split(rest, low);
            lost |= rest.abs().to_bits();
            let add = |sum: &mut i64, x: i64, y: i64| *sum = sum.wrapping_add(x.wrapping_mul(y));
            add(&mut sums[0], a, 1);
            add(&mut sums[1], b, 1);
            add(&mut sums[2], c, 1);
            add(&mut sums[3], a, a);
            add(&mut sums[4], a, b);
            add(&mut sums[5], a, c);
            add(&mut sums[6], b, b);
            add(&mut sums[7], b, c);
            add(&mut sums[8], c, c);
        }
        let [a, b, c, aa, ab, ac, bb, bc, cc] = sums.map(i128::from);
        let join = |high: i128, middle: i128, low: i128| (high << (2 * LIMB_BITS)) + (middle << LIMB_BITS) + low;
        let squares = [join(0, 2 * bc, cc), join(aa, 2 * ab, 2 * ac + bb)];
        if lost == 0 { Some(FixedPoint { bit: scale.bit, sum: join(a, b, c), squares }) } else { None }
    }
}

/// The exact sum and sum of squares of the finite values, and counts of the non-finite ones.
#[derive(Clone, Debug)]
pub struct ExactSums {
    slots: Box<[Slot]>,
    pending: u32,
    sum: Sum,
    squares: SquareSum,
    pub nan: u64,
    pub positive_infinite: u64,
    pub negative_infinite: u64,
}

impl Default for ExactSums {
    fn default() -> Self {
        ExactSums {
            slots: vec![Slot::default(); SLOTS].into_boxed_slice(),
            pending: 0,
            sum: Sum::default(),
            squares: SquareSum::default(),
            nan: 0,
            positive_infinite: 0,
            negative_infinite: 0,
        }
    }
}

impl ExactSums {
    /// Adds up to [`LANES`] values.
    pub fn add(&mut self, simd: Simd, values: &[f64]) {
        assert!(values.len() <= LANES, "batch is too large");
        let Some(FixedPoint { bit, sum, squares }) = vectorized!(simd, FixedPoint::of(values)) else {
            return self.add_by_exponent(values);
        };
        self.add_to_sum(sum, bit);

        // The sum of squares comes in a low and a high part, two limbs apart.
        for (part, shift) in squares.into_iter().zip([0, 2 * LIMB_BITS]) {
            self.add_to_squares(part, 2 * bit + shift);
        }
    }

    /// Adds values that a GPU has split into the limbs a, b and c, from the highest to the lowest. `sums` has the sums
    /// of a, b, c, aa, ab, ac, bb, bc and cc.
    pub fn add_limb_sums(&mut self, Scale { bit }: Scale, sums: [i128; 9]) {
        let [a, b, c, aa, ab, ac, bb, bc, cc] = sums;
        for (limb, part) in (0..).zip([c, b, a]) {
            self.add_to_sum(part, bit + limb * LIMB_BITS);
        }
        for (limb, part) in (0..).zip([cc, 2 * bc, 2 * ac + bb, 2 * ab, aa]) {
            self.add_to_squares(part, 2 * bit + limb * LIMB_BITS);
        }
    }

    /// Adds `amount`·2^`bit` units of a [`Sum`] to the sum.
    pub fn add_to_sum(&mut self, amount: i128, bit: u32) {
        self.sum.add_scaled(amount < 0, amount.unsigned_abs(), bit);
    }

    /// Adds `amount`·2^`bit` units of a [`SquareSum`] to the sum of squares.
    pub fn add_to_squares(&mut self, amount: i128, bit: u32) {
        self.squares.add_scaled(amount < 0, amount.unsigned_abs(), bit);
    }

    /// Adds each finite value to the sums for its exponent, and counts the others.
    fn add_by_exponent(&mut self, values: &[f64]) {
        let count = values.len() as u32;
        if self.pending + count > VALUES_MAX {
            self.flush();
        }
        self.pending += count;
        for value in values {
            let (negative, mantissa, slot) = decompose(*value);
            match self.slots.get_mut(slot as usize) {
                Some(slot) => {
                    let signed = if negative { -(mantissa as i64) } else { mantissa as i64 };
                    slot.sum = slot.sum.wrapping_add(i128::from(signed));
                    slot.squares = slot.squares.wrapping_add(u128::from(mantissa).wrapping_mul(u128::from(mantissa)));
                }
                None if value.is_nan() => self.nan += 1,
                None if negative => self.negative_infinite += 1,
                None => self.positive_infinite += 1,
            }
        }
    }

    /// Returns the sum and the sum of squares so far.
    pub fn sums(&mut self) -> (&Sum, &SquareSum) {
        self.flush();
        (&self.sum, &self.squares)
    }

    /// Moves the sums for each exponent into the totals.
    fn flush(&mut self) {
        for (bit, slot) in self.slots.iter_mut().enumerate() {
            // Slot number `bit` counts in multiples of 2^bit times the smallest f64. Its sum is therefore shifted by
            // `bit` bits as it is added to the total, and its sum of squares by twice as many.
            if slot.sum != 0 {
                self.sum.add_scaled(slot.sum < 0, slot.sum.unsigned_abs(), bit as u32);
            }
            if slot.squares != 0 {
                self.squares.add_scaled(false, slot.squares, 2 * bit as u32);
            }
            *slot = Slot::default();
        }
        self.pending = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batched_sums_match_the_superaccumulator() {
        let wave = |scale: f64| core::array::from_fn::<_, LANES, _>(|i| scale * core_math::sin(i as f64));
        let batches: [(&[f64], bool); 9] = [
            (&wave(1.0), true),
            (&wave(1e299), true),
            (&wave(1e-310), true),
            (&[2.0 - f64::EPSILON; LANES], true),
            (&[0.0, -0.0], true),
            (&[1.0, (1.0 + f64::EPSILON) / (1u64 << 30) as f64], true),
            (&[1.0, (1.0 + f64::EPSILON) / (1u64 << 31) as f64], false),
            (&wave(1e308), false),
            (&[1.5, -2.25, 5e-324, -1e308, 0.0, -0.0, 3.7e-310, 1e308], false),
        ];
        for simd in [Simd::BASELINE, Simd::detect()] {
            let mut sums = ExactSums::default();
            let mut sum = Sum::default();
            let mut squares = SquareSum::default();
            for (i, (values, is_fixed_point)) in batches.into_iter().enumerate() {
                assert_eq!(FixedPoint::of(values).is_some(), is_fixed_point, "batch {i}");
                for value in values {
                    sum.add(*value);
                    squares.add_product(*value, *value);
                }
                sums.add(simd, values);
                let (s, q) = sums.sums();
                assert_eq!((s.canonical(), q.canonical()), (sum.canonical(), squares.canonical()), "batch {i}");
            }
        }
    }

    #[test]
    fn nan_and_infinities_are_counted() {
        let mut sums = ExactSums::default();
        sums.add(Simd::detect(), &[f64::NAN, -f64::NAN, f64::INFINITY, f64::NEG_INFINITY, f64::INFINITY, 1.0]);
        assert_eq!((sums.nan, sums.positive_infinite, sums.negative_infinite), (2, 2, 1));
    }
}
