//! The operations from which portable mathematics is written.
//!
//! A function that is generic over [`Real`] is written once and runs in two ways. With `f64` it computes, and a loop
//! around it vectorizes. With [`Traced`](crate::gpu::trace::Traced) it prints itself as OpenCL C for a GPU. Every
//! operation here is exact or correctly rounded on both, so both give the same bits, apart from those of a NaN.
//!
//! Such a function cannot branch on a number. It computes both alternatives and calls [`Real::select`].

use core::ops::{Add, BitAnd, BitOr, BitXor, Div, Mul, Neg, Not, Shl, Shr, Sub};

/// The four arithmetic operations, with a right operand of type `T`.
pub trait Arithmetic<T>:
    Sized + Add<T, Output = Self> + Sub<T, Output = Self> + Mul<T, Output = Self> + Div<T, Output = Self>
{
}

impl<T, S> Arithmetic<T> for S where S: Add<T, Output = S> + Sub<T, Output = S> + Mul<T, Output = S> + Div<T, Output = S>
{}

/// The bitwise operations, with a right operand of type `T`.
pub trait Bitwise<T>: Sized + BitAnd<T, Output = Self> + BitOr<T, Output = Self> + BitXor<T, Output = Self> {}

impl<T, S> Bitwise<T> for S where S: BitAnd<T, Output = S> + BitOr<T, Output = S> + BitXor<T, Output = S> {}

/// An IEEE 754 double.
///
/// # Examples
/// ```
/// use forge_kernels::real::Real;
///
/// fn call_payoff<R: Real>(price: R, strike: f64) -> R {
///     let gain = price - R::parameter(strike);
///     R::select(gain.at_most(0.0), 0.0, gain)
/// }
/// assert_eq!(call_payoff(104.0, 100.0), 4.0);
/// ```
pub trait Real: Copy + From<f64> + Neg<Output = Self> + Arithmetic<Self> + Arithmetic<f64> {
    type Bits: Word;
    /// The outcome of a comparison.
    type Mask: Copy + Bitwise<Self::Mask> + Not<Output = Self::Mask>;

    /// Converts a number that depends on the job. Unlike a constant, it does not become part of a GPU's program, so
    /// jobs that differ only in such numbers share one compiled program.
    fn parameter(value: f64) -> Self;
    fn sqrt(self) -> Self;
    fn abs(self) -> Self;
    fn to_bits(self) -> Self::Bits;
    fn from_bits(bits: Self::Bits) -> Self;
    /// Tests whether any of the bits of `mask` is set in `bits`.
    fn has_any(bits: Self::Bits, mask: u64) -> Self::Mask;
    fn less(self, other: impl Into<Self>) -> Self::Mask;
    fn at_most(self, other: impl Into<Self>) -> Self::Mask;
    fn equals(self, other: impl Into<Self>) -> Self::Mask;
    /// Returns `yes` if `condition` holds, and otherwise `no`.
    fn select(condition: Self::Mask, yes: impl Into<Self>, no: impl Into<Self>) -> Self;

    #[inline(always)]
    fn greater(self, other: impl Into<Self>) -> Self::Mask {
        other.into().less(self)
    }

    #[inline(always)]
    fn is_nan(self) -> Self::Mask {
        !self.equals(self)
    }
}

/// An unsigned integer of 64 bits.
pub trait Word:
    Copy + From<u64> + Bitwise<Self> + Bitwise<u64> + Shl<u32, Output = Self> + Shr<u32, Output = Self>
{
    /// Like [`Real::parameter`].
    fn parameter(value: u64) -> Self;
    fn wrapping_add(self, other: u64) -> Self;
    fn wrapping_sub(self, other: Self) -> Self;
    /// Returns the full product of the low 32 bits and `factor`.
    fn low_half_times(self, factor: u32) -> Self;
}

/// The sign bit of a double.
pub const SIGN: u64 = 1 << 63;

impl Real for f64 {
    type Bits = u64;
    type Mask = bool;

    #[inline(always)]
    fn parameter(value: f64) -> f64 {
        value
    }

    #[inline(always)]
    fn sqrt(self) -> f64 {
        // `core` has no stable square root, and `libm`'s is inline assembly, which does not vectorize. This is the
        // standard library's method, which is visible because `pulp` links it to detect the CPU.
        f64::sqrt(self)
    }

    #[inline(always)]
    fn abs(self) -> f64 {
        f64::abs(self)
    }

    #[inline(always)]
    fn to_bits(self) -> u64 {
        f64::to_bits(self)
    }

    #[inline(always)]
    fn from_bits(bits: u64) -> f64 {
        f64::from_bits(bits)
    }

    #[inline(always)]
    fn has_any(bits: u64, mask: u64) -> bool {
        bits & mask != 0
    }

    #[inline(always)]
    fn less(self, other: impl Into<f64>) -> bool {
        self < other.into()
    }

    #[inline(always)]
    fn at_most(self, other: impl Into<f64>) -> bool {
        self <= other.into()
    }

    #[inline(always)]
    fn equals(self, other: impl Into<f64>) -> bool {
        self == other.into()
    }

    #[inline(always)]
    fn select(condition: bool, yes: impl Into<f64>, no: impl Into<f64>) -> f64 {
        if condition { yes.into() } else { no.into() }
    }
}

impl Word for u64 {
    #[inline(always)]
    fn parameter(value: u64) -> u64 {
        value
    }

    #[inline(always)]
    fn wrapping_add(self, other: u64) -> u64 {
        u64::wrapping_add(self, other)
    }

    #[inline(always)]
    fn wrapping_sub(self, other: u64) -> u64 {
        u64::wrapping_sub(self, other)
    }

    #[inline(always)]
    fn low_half_times(self, factor: u32) -> u64 {
        (self & 0xffff_ffff).wrapping_mul(factor.into())
    }
}
