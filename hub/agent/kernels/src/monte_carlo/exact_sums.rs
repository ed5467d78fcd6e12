//! A fast front end to the superaccumulators, for summing many doubles exactly.
//!
//! Doubles with the same exponent are integer multiples of the same unit, so each exponent gets a slot that sums values
//! and squares in 128 bits, at about 3 ns per value. The slots are periodically flushed to the superaccumulators.

use alloc::boxed::Box;
use alloc::vec;
use forge_adapters::exact_sum::{SquareSum, Sum, decompose};

/// Maximum number of values between flushes. Squares are below 2¹⁰⁶, and 2¹⁰⁶ · 2²⁰ < 2¹²⁸.
const VALUES_MAX: u32 = 1 << 20;
const SLOTS: usize = 2046;

#[derive(Clone, Copy, Default, Debug)]
struct Slot {
    sum: i128,
    squares: u128,
}

/// The exact sum and sum of squares of the finite values, and counts of the non-finite ones.
#[derive(Debug)]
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
    /// Adds up to 2²⁰ values.
    #[inline]
    pub fn add(&mut self, values: &[f64]) {
        let count = values.len() as u32;
        assert!(count <= VALUES_MAX, "batch is too large");
        if self.pending + count > VALUES_MAX {
            self.flush();
        }
        self.pending += count;
        for value in values {
            let (negative, size, slot) = decompose(*value);
            match self.slots.get_mut(slot as usize) {
                Some(slot) => {
                    let signed = if negative { -(size as i64) } else { size as i64 };
                    slot.sum = slot.sum.wrapping_add(i128::from(signed));
                    slot.squares = slot.squares.wrapping_add(u128::from(size).wrapping_mul(u128::from(size)));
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

    fn flush(&mut self) {
        for (bit, slot) in self.slots.iter_mut().enumerate() {
            // Values in this slot are multiples of 2^bit units, and their squares multiples of 2^(2·bit).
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
        let values: [f64; 8] = [1.5, -2.25, 5e-324, -1e308, 0.0, -0.0, 3.7e-310, 1e308];
        let mut sums = ExactSums::default();
        let (mut sum, mut squares) = (Sum::default(), SquareSum::default());
        for value in values {
            sum.add(value);
            squares.add_product(value, value);
        }
        sums.add(&values[..3]);
        sums.flush();
        sums.add(&values[3..]);
        let (s, q) = sums.sums();
        assert_eq!((s.canonical(), q.canonical()), (sum.canonical(), squares.canonical()));
    }

    #[test]
    fn nan_and_infinities_are_counted() {
        let mut sums = ExactSums::default();
        sums.add(&[f64::NAN, -f64::NAN, f64::INFINITY, f64::NEG_INFINITY, f64::INFINITY, 1.0]);
        assert_eq!((sums.nan, sums.positive_infinite, sums.negative_infinite), (2, 2, 1));
    }
}
