//! An abstraction over `f32` and `f64`, and the `alpha`/`beta` scaling of an entry.

use super::gemm::Gemm;
use crate::json::CANONICAL_NAN;
use crate::npy::Dtype;
use alloc::vec::Vec;
use core::fmt::Debug;
use core::ops::{Add, Div, Mul, Neg};

/// `f32` or `f64`. Every operation rounds to nearest, ties to even, in the type's own precision.
pub trait Real:
    Copy + PartialEq + Debug + Add<Output = Self> + Mul<Output = Self> + Div<Output = Self> + Neg<Output = Self>
{
    const ZERO: Self;
    const DTYPE: Dtype;
    const BYTES: usize;
    /// Half the machine epsilon.
    const UNIT_ROUNDOFF: f64;
    /// The smallest positive subnormal.
    const SMALLEST: f64;

    fn from_f64(value: f64) -> Self;
    fn to_f64(self) -> f64;
    fn square_root(self) -> Self;
    /// `bytes` must have length [`Real::BYTES`].
    fn from_le(bytes: &[u8]) -> Self;
    /// Appends the little-endian encoding, canonicalizing NaN.
    fn to_le(self, out: &mut Vec<u8>);
    /// `acc += a·b`, see [`Gemm`].
    fn multiply(gemm: &dyn Gemm, shape: [usize; 3], a: &[Self], b: &[Self], acc: &mut [Self]);

    fn is_finite(self) -> bool {
        self.to_f64().is_finite()
    }

    /// Returns whether both values have the same encoding.
    fn same_bits(self, other: Self) -> bool {
        let (x, y) = (self.to_f64(), other.to_f64());
        x.to_bits() == y.to_bits() || (x.is_nan() && y.is_nan())
    }
}

macro_rules! real {
    ($number:ident, $dtype:expr, $sqrt:ident, $nan:expr) => {
        impl Real for $number {
            const ZERO: $number = 0.0;
            const DTYPE: Dtype = $dtype;
            const BYTES: usize = size_of::<$number>();
            const UNIT_ROUNDOFF: f64 = $number::EPSILON as f64 / 2.0;
            const SMALLEST: f64 = $number::from_bits(1) as f64;

            fn from_f64(value: f64) -> $number {
                value as $number
            }

            fn to_f64(self) -> f64 {
                self.into()
            }

            fn square_root(self) -> $number {
                libm::$sqrt(self)
            }

            fn from_le(bytes: &[u8]) -> $number {
                $number::from_le_bytes(bytes.try_into().expect("the slice has the size of the type"))
            }

            fn to_le(self, out: &mut Vec<u8>) {
                let bits = if self.is_nan() { $nan } else { self.to_bits() };
                out.extend_from_slice(&bits.to_le_bytes());
            }

            fn multiply(gemm: &dyn Gemm, shape: [usize; 3], a: &[$number], b: &[$number], acc: &mut [$number]) {
                gemm.$number(shape, a, b, acc);
            }
        }
    };
}

real!(f64, Dtype::F64, sqrt, CANONICAL_NAN);
real!(f32, Dtype::F32, sqrtf, 0x7fc0_0000);

/// The final scaling of an entry: `RN(RN(alpha·acc) + RN(beta·c))`.
///
/// If `beta` is 0, C is not read. If `alpha` is 0 and `beta` is not, A and B are not read. NaNs in unread operands do
/// not propagate.
#[derive(Clone, Copy, Debug)]
pub struct Scaling<T> {
    pub alpha: T,
    pub beta: T,
}

impl<T: Real> Scaling<T> {
    /// Whether A and B are read.
    pub fn uses_product(self) -> bool {
        self.alpha != T::ZERO || !self.uses_c()
    }

    /// Whether C is read.
    pub fn uses_c(self) -> bool {
        self.beta != T::ZERO
    }

    /// Returns the scaled entry.
    pub fn finish(self, acc: T, c: T) -> T {
        match (self.uses_product(), self.uses_c()) {
            (_, false) => self.alpha * acc,
            (false, true) => self.beta * c,
            (true, true) => self.alpha * acc + self.beta * c,
        }
    }
}

/// Decodes little-endian numbers. The length of `bytes` must be a multiple of [`Real::BYTES`].
pub fn numbers<T: Real>(bytes: &[u8]) -> Vec<T> {
    bytes.chunks_exact(T::BYTES).map(T::from_le).collect()
}

/// Encodes little-endian numbers.
pub fn bytes<T: Real>(numbers: &[T]) -> Vec<u8> {
    let mut out = Vec::with_capacity(numbers.len() * T::BYTES);
    numbers.iter().for_each(|x| x.to_le(&mut out));
    out
}
