//! Vectorizable forms of the expression language's `sin`, `cos`, `tanh` and `pow`.
//!
//! Each has a relative error below 10⁻¹⁴ for common arguments. For all others it returns NaN, and the caller uses the
//! correctly rounded function instead.

use crate::math::{exp, ln, sin_cos_turns};
use crate::real::{Real, SIGN};
use core::f64::consts::FRAC_1_PI;

/// Adding 1.5·2⁵² rounds a small number to an integer, and leaves that integer in the low bits of the sum.
const ROUND: f64 = 6_755_399_441_055_744.0;
/// π/2 in three parts. The first two have 33 significant bits, so their products with an integer below 2²⁰ are exact.
const HALF_PI: [f64; 3] = [1.570_796_326_734_125_6, 6.077_100_506_303_966e-11, 2.022_266_248_795_950_6e-21];

/// Returns sin(x + π·`shift`) for |x| < 10⁶, by Cody–Waite reduction. `shift` is 0 or ½. Returns NaN for any other x.
#[inline(always)]
fn shifted_sine<R: Real>(x: R, shift: f64) -> R {
    let rounded = (x * FRAC_1_PI + shift) + ROUND;
    let k = ((rounded - ROUND) - shift) * 2.0;
    let reduced = ((x - k * HALF_PI[0]) - k * HALF_PI[1]) - k * HALF_PI[2];
    let (sine, _) = sin_cos_turns(reduced * (0.5 * FRAC_1_PI));
    // The lowest bit of `rounded` is set for an odd number of half turns, which flips the sign.
    R::select(x.abs().less(1e6), R::from_bits(sine.to_bits() ^ (rounded.to_bits() << 63)), f64::NAN)
}

/// Returns the sine of `x` radians, or NaN unless |x| < 10⁶.
#[inline(always)]
pub fn sin<R: Real>(x: R) -> R {
    shifted_sine(x, 0.0)
}

/// Returns the cosine of `x` radians, or NaN unless |x| < 10⁶.
#[inline(always)]
pub fn cos<R: Real>(x: R) -> R {
    shifted_sine(x, 0.5)
}

/// Returns the hyperbolic tangent of `x`.
#[inline(always)]
pub fn tanh<R: Real>(x: R) -> R {
    let magnitude = x.abs();
    let square = x * x;
    let e = exp(magnitude * -2.0);
    // Near zero, 1 − e cancels, and a convergent of Lambert's continued fraction is used instead.
    let numerator = magnitude * (square * (square * (square + 378.0) + 17_325.0) + 135_135.0);
    let denominator = square * (square * (square * 28.0 + 3150.0) + 62_370.0) + 135_135.0;
    let is_small = magnitude.less(0.4);
    let quotient = R::select(is_small, numerator, R::from(1.0) - e) / R::select(is_small, denominator, e + 1.0);
    R::from_bits(quotient.abs().to_bits() | (x.to_bits() & SIGN))
}

/// Approximates xʸ if |y·ln x| < 32 and y is not an integer. Otherwise it returns NaN, and the caller uses the
/// correctly rounded function. Integer exponents are excluded because powers such as 2⁹ should be exact.
#[inline(always)]
pub fn pow<R: Real>(x: R, y: R) -> R {
    let exponent = y * ln(x);
    R::select(exponent.abs().less(32.0) & is_fractional(y), exp(exponent), f64::NAN)
}

/// Tests whether `y` is not an integer. The answer is reliable only for |y| < 2⁵¹.
#[inline(always)]
fn is_fractional<R: Real>(y: R) -> R::Mask {
    !((y + ROUND) - ROUND).equals(y)
}

/// Returns the correctly rounded xʸ for the arguments that [`pow`] declines although they are common, and whether the
/// arguments are among those. They have a fractional y, and an x that is negative, NaN, or zero with y above 0.
///
/// `max(z0, 0)^1.5` has such arguments in half of its samples, which a GPU would otherwise hand back to the CPU.
pub(super) fn trivial_pow<R: Real>(x: R, y: R) -> (R, R::Mask) {
    let is_zero = x.equals(0.0) & y.greater(0.0);
    let is_undefined = x.is_nan() | (x.less(0.0) & x.greater(f64::NEG_INFINITY));
    (R::select(is_zero, 0.0, f64::NAN), (is_zero | is_undefined) & is_fractional(y) & y.abs().less(1e15))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_arguments_are_handled_accurately() {
        let check = |found: f64, exact: f64, x: f64| {
            assert!((found - exact).abs() <= 1e-14 * exact.abs(), "{found:e} for {exact:e} at {x:e}");
        };
        for i in 1..5000 {
            let step = f64::from(i);
            for x in [step * 1e-3, step * -1e-12, step * 199.9, step * core::f64::consts::FRAC_PI_2] {
                check(sin(x), core_math::sin(x), x);
                check(cos(x), core_math::cos(x), x);
                check(tanh(x), core_math::tanh(x), x);
                check(pow(x.abs(), -1.1), core_math::pow(x.abs(), -1.1), x);
            }
        }
    }

    #[test]
    fn trivial_powers_are_the_correctly_rounded_ones() {
        let magnitudes = [0.0, 5e-324, 0.5, 1.0, 1.5, 3.0, 4_503_599_627_370_497.0, 1e300, f64::INFINITY, f64::NAN];
        let arguments = || magnitudes.into_iter().flat_map(|magnitude| [magnitude, -magnitude]);
        for (x, y) in arguments().flat_map(|x| arguments().map(move |y| (x, y))) {
            let (power, is_trivial) = trivial_pow(x, y);
            let exact = core_math::pow(x, y);
            let is_same = power.to_bits() == exact.to_bits() || power.is_nan() && exact.is_nan();
            assert!(is_same || !is_trivial, "{x:e}^{y:e} is {exact:e}, not {power:e}");
        }
        assert_eq!(trivial_pow(0.0, 1.5), (0.0, true));
    }

    #[test]
    fn other_arguments_are_left_to_the_caller() {
        let declined: [f64; 6] =
            [sin(1e22), cos(f64::INFINITY), pow(2.0, 9.0), pow(-8.0, 0.5), pow(0.0, 0.5), pow(1e300, 0.9)];
        assert!(declined.iter().all(|value| value.is_nan()), "{declined:?}");
    }
}
