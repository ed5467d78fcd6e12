//! Vectorizable forms of the expression language's `sin`, `cos`, `tanh` and `pow`.
//!
//! Each has a relative error below 10⁻¹⁴ for common arguments. For all others it returns NaN, and the caller uses the
//! correctly rounded function instead.

use crate::math::{exp, ln, sin_cos_turns};
use core::f64::consts::FRAC_1_PI;

/// Adding 1.5·2⁵² rounds a small number to an integer, and leaves that integer in the low bits of the sum.
const ROUND: f64 = 6_755_399_441_055_744.0;
/// π/2 in three parts. The first two have 33 significant bits, so their products with an integer below 2²⁰ are exact.
const HALF_PI: [f64; 3] = [1.570_796_326_734_125_6, 6.077_100_506_303_966e-11, 2.022_266_248_795_950_6e-21];

/// Returns sin(x + π·`shift`) for |x| < 10⁶, by Cody–Waite reduction. `shift` is 0 or ½. Returns NaN for any other x.
#[inline(always)]
fn shifted_sine(x: f64, shift: f64) -> f64 {
    let rounded = (x * FRAC_1_PI + shift) + ROUND;
    let k = 2.0 * ((rounded - ROUND) - shift);
    let reduced = ((x - k * HALF_PI[0]) - k * HALF_PI[1]) - k * HALF_PI[2];
    let (sine, _) = sin_cos_turns(reduced * (0.5 * FRAC_1_PI));
    // The lowest bit of `rounded` is set for an odd number of half turns, which flips the sign.
    if x.abs() < 1e6 { f64::from_bits(sine.to_bits() ^ (rounded.to_bits() << 63)) } else { f64::NAN }
}

/// Returns the sine of `x` radians, or NaN unless |x| < 10⁶.
#[inline(always)]
pub fn sin(x: f64) -> f64 {
    shifted_sine(x, 0.0)
}

/// Returns the cosine of `x` radians, or NaN unless |x| < 10⁶.
#[inline(always)]
pub fn cos(x: f64) -> f64 {
    shifted_sine(x, 0.5)
}

/// Returns the hyperbolic tangent of `x`.
#[inline(always)]
pub fn tanh(x: f64) -> f64 {
    let magnitude = x.abs();
    let square = x * x;
    let e = exp(-2.0 * magnitude);
    // Near zero, 1 − e cancels, and a convergent of Lambert's continued fraction is used instead.
    let numerator = magnitude * (135_135.0 + square * (17_325.0 + square * (378.0 + square)));
    let denominator = 135_135.0 + square * (62_370.0 + square * (3150.0 + square * 28.0));
    let (numerator, denominator) = if magnitude < 0.4 { (numerator, denominator) } else { (1.0 - e, 1.0 + e) };
    (numerator / denominator).copysign(x)
}

/// Approximates xʸ if |y·ln x| < 32 and y is not an integer. Otherwise it returns NaN, and the caller uses the
/// correctly rounded function. Integer exponents are excluded because powers such as 2⁹ should be exact.
#[inline(always)]
pub fn pow(x: f64, y: f64) -> f64 {
    let exponent = y * ln(x);
    let power = exp(exponent);
    let is_fractional = (y + ROUND) - ROUND != y;
    if (exponent.abs() < 32.0) & is_fractional { power } else { f64::NAN }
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
    fn other_arguments_are_left_to_the_caller() {
        let declined = [sin(1e22), cos(f64::INFINITY), pow(2.0, 9.0), pow(-8.0, 0.5), pow(0.0, 0.5), pow(1e300, 0.9)];
        assert!(declined.iter().all(|value| value.is_nan()), "{declined:?}");
    }
}
