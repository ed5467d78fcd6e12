//! Elementary functions that vectorize and give the same bits on every CPU and GPU.
//!
//! They use only + − × ÷, square root, comparisons and integer operations, in a fixed order and without fused
//! multiply-add. They have no branches or table lookups, so the compiler vectorizes a loop that calls them inside
//! [`Simd::run`]. Only the sign and payload of a NaN depend on the CPU, so never serialize one.

use crate::real::{Real, Word};
use core::f64::consts::{FRAC_1_SQRT_2, LOG2_E};

/// The instruction set that a loop runs on. It affects speed, never results.
#[derive(Clone, Copy, Debug)]
pub struct Simd(pulp::Arch);

impl Simd {
    /// Only the instructions that every CPU of the target has. Tests compare it with [`Simd::detect`].
    pub const BASELINE: Simd = Simd(pulp::Arch::Scalar);

    /// Returns the widest instruction set of this CPU: AVX-512, AVX2 or NEON.
    pub fn detect() -> Simd {
        Simd(pulp::Arch::new())
    }

    /// Runs `work`, compiled for this instruction set.
    ///
    /// Only inlined code is affected, so mark the closure and the functions it calls `#[inline(always)]`. A loop
    /// vectorizes if it cannot panic: zip slices instead of indexing them, and use wrapping integer arithmetic.
    ///
    /// # Examples
    /// ```
    /// use forge_kernels::math::{Simd, exp};
    ///
    /// let mut values = [0.0; 64];
    /// Simd::detect().run(
    ///     #[inline(always)]
    ///     || {
    ///         for value in &mut values {
    ///             *value = exp(*value);
    ///         }
    ///     },
    /// );
    /// assert_eq!(values, [1.0; 64]);
    /// ```
    #[inline(always)]
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        self.0.dispatch(work)
    }

    /// Asks the CPU to start loading `values` into its cache. Only x86-64 has a way to do that in stable Rust.
    #[inline(always)]
    pub fn prefetch<T>(self, values: &[T]) {
        #[cfg(target_arch = "x86_64")]
        if let pulp::Arch::V3(pulp::x86::V3 { sse, .. }) | pulp::Arch::V4(pulp::x86::V4 { sse, .. }) = self.0 {
            for line in values.chunks(64 / size_of::<T>()) {
                sse._mm_prefetch::<{ core::arch::x86_64::_MM_HINT_T0 }>(line.as_ptr().cast());
            }
        }
        #[cfg(not(target_arch = "x86_64"))]
        let _ = (self, values);
    }
}

/// Evaluates an expression inside [`Simd::run`].
macro_rules! vectorized {
    ($simd:expr, $work:expr) => {
        $simd.run(
            #[inline(always)]
            || $work,
        )
    };
}
pub(crate) use vectorized;

/// Adding 1.5·2⁵² rounds a number below 2⁵¹ to an integer, and leaves that integer in the low bits of the sum.
const ROUND: f64 = 6_755_399_441_055_744.0;
/// ln 2 in two parts. The first has 32 significant bits, so its product with an exponent is exact.
const LN_2_HIGH: f64 = 0.693_147_180_369_123_8;
const LN_2_LOW: f64 = 1.908_214_929_270_587_7e-10;

// Chebyshev approximations, lowest power first, computed with `mpmath.chebyfit`.
/// The coefficients of a polynomial that approximates (eʳ − 1 − r)/r² for |r| ≤ ln(2)/2.
const EXP: [f64; 10] = [
    0.5000000000000001,
    0.16666666666666669,
    0.041666666666624136,
    0.008333333333330063,
    0.001388888891720967,
    0.00019841269863050506,
    2.4801521302241082e-5,
    2.7557268464831627e-6,
    2.7620085455018414e-7,
    2.510038319586702e-8,
];
/// (2·atanh(s)/s − 2)/s² as a polynomial in s², for |s| ≤ 0.1716.
const LN: [f64; 7] = [
    0.666666666666667,
    0.3999999999989931,
    0.2857142862606338,
    0.22222211120449298,
    0.1818289017031397,
    0.15331686868638428,
    0.14616878919029822,
];
/// sin(πq/2)/q as a polynomial in q², for |q| ≤ 1/2.
const SIN: [f64; 7] = [
    core::f64::consts::FRAC_PI_2,
    -0.6459640975062443,
    0.07969262624604301,
    -0.004681754132340976,
    0.0001604411507421909,
    -3.59864335298231e-6,
    5.633933781537854e-8,
];
/// (cos(πq/2) − 1)/q² as a polynomial in q², for |q| ≤ 1/2.
const COS: [f64; 7] = [
    -1.2337005501361697,
    0.2536695079010478,
    -0.020863480763340773,
    0.0009192602745468447,
    -2.5202039028029178e-5,
    4.710678405505227e-7,
    -6.329396344967424e-9,
];

/// Evaluates a polynomial of degree 6 by Estrin's scheme, whose dependency chain is half as long as Horner's.
#[inline(always)]
fn polynomial<R: Real>(c: &[f64; 7], x: R) -> R {
    let square = x * x;
    let high = (x * c[4] + c[3]) + (x * c[6] + c[5]) * square;
    x * ((x * c[2] + c[1]) + high * square) + c[0]
}

/// Returns the correctly rounded square root.
#[inline(always)]
pub fn sqrt(x: f64) -> f64 {
    Real::sqrt(x)
}

/// Returns eˣ, within 1 ulp of the correctly rounded value. Underflows gradually to 0 and overflows to infinity.
#[inline(always)]
pub fn exp<R: Real>(x: R) -> R {
    // Multiplications that underflow are slow, so a result of 0 is selected instead of computed.
    let vanishes = x.less(-745.2);
    let x = R::select(vanishes, 0.0, x);
    let x = R::select(x.greater(710.0), 710.0, x);

    // Write x as k·ln 2 + r. Adding `ROUND` rounds to the integer k, and leaves it in the low bits.
    let rounded = x * LOG2_E + ROUND;
    let k = rounded - ROUND;
    let r = (x - k * LN_2_HIGH) - k * LN_2_LOW;
    let [c0, c1, c2, high @ ..] = EXP;
    let square = r * r;
    let series = (r * c1 + c0) + square * (r * polynomial(&high, r) + c2);
    let mantissa = (r + square * series) + 1.0;
    // The result is `mantissa`·2ᵏ, but 2ᵏ alone may not fit in an f64, so multiply by two powers of about 2^(k/2). The
    // low bits of `biased` are k plus twice the exponent bias of 1023, once for each power.
    let biased = rounded.to_bits().wrapping_add(2046);
    let half = biased >> 1;
    let result = mantissa * R::from_bits(half << 52) * R::from_bits(biased.wrapping_sub(half) << 52);
    R::select(vanishes, 0.0, result)
}

/// Returns the natural logarithm, within 1 ulp of the correctly rounded value: −∞ for 0, and NaN below 0.
#[inline(always)]
pub fn ln<R: Real>(x: R) -> R {
    // A subnormal number is multiplied by 2⁵⁴ to make it normal, and `ln_scaled` corrects for that.
    let subnormal = x.less(f64::MIN_POSITIVE);
    let result = ln_scaled(x * R::select(subnormal, (1u64 << 54) as f64, 1.0), R::select(subnormal, 54.0, 0.0));

    // +∞ and NaN are their own logarithms.
    let result = R::select(x.less(f64::INFINITY), result, x);
    let result = R::select(x.equals(0.0), f64::NEG_INFINITY, result);
    R::select(x.less(0.0), f64::NAN, result)
}

/// A faster [`ln`] with the same bits, for `x` known to be positive, finite and not subnormal.
#[inline(always)]
pub fn ln_positive<R: Real>(x: R) -> R {
    ln_scaled(x, R::from(0.0))
}

/// Returns ln(x/2^`scale`), by writing x as 2ᵏ·(1 + f) with 1 + f in [√½, √2) and ln(1 + f) as 2·atanh(f/(2 + f)).
#[inline(always)]
fn ln_scaled<R: Real>(x: R, scale: R) -> R {
    const LOWEST: u64 = FRAC_1_SQRT_2.to_bits();
    const FRACTION: u64 = (1 << 52) - 1;

    // Offset the bits so that the exponent steps up at √2 instead of 2. It then gives k, and the mantissa gives f.
    let shifted = x.to_bits().wrapping_add(1f64.to_bits() - LOWEST);
    let k = R::from_bits((shifted >> 52) | ROUND.to_bits()) - (scale + (ROUND + 1023.0));
    let f = R::from_bits((shifted & FRACTION).wrapping_add(LOWEST)) - 1.0;
    let s = f / (f + 2.0);
    let square = s * s;
    let half_f_squared = f * 0.5 * f;
    let correction = s * (half_f_squared + square * polynomial(&LN, square)) + k * LN_2_LOW;
    k * LN_2_HIGH + (f - (half_f_squared - correction))
}

/// Returns the sine and cosine of 2π·`turns`, with an absolute error below 3·10⁻¹⁶, for |`turns`| < 2⁴⁹.
///
/// Divide degrees by 360 to get turns. Infinities and NaN give NaN.
#[inline(always)]
pub fn sin_cos_turns<R: Real>(turns: R) -> (R, R) {
    // Adding `ROUND` rounds to a whole number of quarter turns. `q` is the remainder, also in quarter turns.
    let rounded = turns * 4.0 + ROUND;
    let q = turns * 4.0 - (rounded - ROUND);
    let square = q * q;
    let sin = q * polynomial(&SIN, square);
    let cos = square * polynomial(&COS, square) + 1.0;
    // The low bits count quarter turns. Bit 0 rotates the result by a quarter, and bit 1 negates it.
    let quadrant = rounded.to_bits();
    let is_rotated = R::has_any(quadrant, 1);
    let rotated_sin = R::select(is_rotated, cos, sin);
    let rotated_cos = R::select(is_rotated, -sin, cos);
    let sign = (quadrant & 2) << 62;
    (R::from_bits(rotated_sin.to_bits() ^ sign), R::from_bits(rotated_cos.to_bits() ^ sign))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    const SPECIAL: [f64; 12] =
        [0.0, -0.0, 1.0, -1.0, 5e-324, 709.78, 709.79, -745.13, -745.14, f64::MAX, f64::INFINITY, f64::NEG_INFINITY];

    /// Arbitrary bit patterns, values across the range of `exp`, values near 1, and special cases.
    fn arguments() -> Vec<f64> {
        let spread = (0..20_000u64).flat_map(|i| {
            let word = i.wrapping_mul(0x9E37_79B9_7F4A_7C15);
            let unit = word as f64 / u64::MAX as f64;
            [f64::from_bits(word), 1500.0 * unit - 750.0, 0.5 + unit]
        });
        spread.chain(SPECIAL).chain([f64::NAN]).collect()
    }

    fn ulps(a: f64, b: f64) -> u64 {
        if a.is_nan() && b.is_nan() { 0 } else { a.to_bits().abs_diff(b.to_bits()) }
    }

    #[test]
    fn exp_and_ln_are_within_one_ulp_of_correct_rounding() {
        for x in arguments() {
            assert!(ulps(exp(x), core_math::exp(x)) <= 1, "exp({x:e}) = {:e}", exp(x));
            assert!(ulps(ln(x), core_math::log(x)) <= 1, "ln({x:e}) = {:e}", ln(x));
            assert!(!(x.is_normal() && x > 0.0) || ln_positive(x) == ln(x), "{x:e}");
        }
        assert_eq!((exp(0.0), exp(-746.0), exp(710.0), ln(1.0)), (1.0, 0.0, f64::INFINITY, 0.0));
    }

    #[test]
    fn sine_and_cosine_are_accurate_in_every_quadrant() {
        for x in arguments().into_iter().filter(|x| x.abs() < 1e14) {
            let (sin, cos) = sin_cos_turns(x);
            let errors = (sin - core_math::sinpi(2.0 * x), cos - core_math::cospi(2.0 * x));
            assert!(errors.0.abs() < 3e-16 && errors.1.abs() < 3e-16, "{x:e}: {errors:?}");
        }
    }

    #[test]
    fn simd_and_baseline_give_the_same_bits() {
        let arguments = arguments();
        let [baseline, simd] = [Simd::BASELINE, Simd::detect()].map(|simd| {
            let mut results = alloc::vec![[0.0; 5]; arguments.len()];
            simd.run(
                #[inline(always)]
                || {
                    for (out, &x) in results.iter_mut().zip(&arguments) {
                        let (sin, cos) = sin_cos_turns(x);
                        *out = [exp(x), ln(x), sqrt(x), sin, cos];
                    }
                },
            );
            results
        });
        for ((x, a), b) in arguments.iter().zip(baseline).zip(simd) {
            assert!(a.iter().zip(b).all(|(a, b)| ulps(*a, b) == 0), "{x:e}: {a:?} and {b:?}");
        }
    }
}
