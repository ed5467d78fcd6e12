//! A stack machine that evaluates an expression for a whole batch of samples at once.

use super::evaluator::{LANES, Lanes};
use super::functions;
use crate::math::{Simd, exp, ln, sqrt, vectorized};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::monte_carlo::expr::{Op, Program};

/// A placeholder for the second operand when a function takes only one.
const UNUSED: Lanes = [0.0; LANES];

/// A stack machine that evaluates a compiled expression for a batch of samples.
#[derive(Debug)]
pub struct Evaluator {
    program: Program,
    stack: Vec<Lanes>,
}

impl Evaluator {
    /// Returns a machine whose stack is deep enough for `program`.
    pub fn new(program: Program) -> Evaluator {
        Evaluator { stack: vec![[0.0; LANES]; program.stack()], program }
    }

    /// Evaluates a batch of up to [`LANES`] samples. `inputs` holds the values of each of the program's variables.
    pub fn run(&mut self, simd: Simd, inputs: &[Lanes], values: &mut [f64]) {
        let count = values.len();
        let mut height = 0;
        for op in self.program.ops() {
            // The result replaces the first operand.
            let place = height - op.arity();
            let (up_to_first, other_operands) = self.stack.split_at_mut(place + 1);
            vectorized!(simd, step(*op, &mut up_to_first[place][..count], other_operands, inputs));
            height = place + 1;
        }
        values.copy_from_slice(&self.stack[0][..count]);
    }
}

/// Replaces every `$x` of `$lanes` by `$value`. Unlike a closure, this is certain to be inlined and vectorized.
macro_rules! update {
    ($lanes:expr, |$x:ident| $value:expr) => {
        for lane in $lanes.iter_mut() {
            let $x = *lane;
            *lane = $value;
        }
    };
    ($lanes:expr, $others:expr, |$x:ident, $y:ident| $value:expr) => {
        for (lane, other) in $lanes.iter_mut().zip($others.iter()) {
            let $x = *lane;
            let $y = *other;
            *lane = $value;
        }
    };
}

/// Applies a fast approximation from [`functions`] to every element. Where the approximation returns NaN, which means
/// that it does not cover the argument, the correctly rounded function `$exact` is used instead.
macro_rules! approximate {
    ($lanes:expr, $others:expr, |$x:ident, $y:ident| $fast:expr, $exact:expr) => {{
        let mut arguments = [0.0; LANES];
        arguments[..$lanes.len()].copy_from_slice($lanes);
        update!($lanes, $others, |$x, $y| $fast);
        if $lanes.iter().fold(false, |any, lane| any | lane.is_nan()) {
            for ((lane, $x), &$y) in $lanes.iter_mut().zip(arguments).zip($others.iter()) {
                if lane.is_nan() {
                    *lane = $exact;
                }
            }
        }
    }};
}

/// Applies the operation `op` to all samples of a batch. The result overwrites `first`, the first operand. Any other
/// operands are at the start of `more`.
#[inline(always)]
fn step(op: Op, first: &mut [f64], more: &[Lanes], inputs: &[Lanes]) {
    match op {
        Op::Constant(number) => first.fill(number),
        Op::Variable(place) => first.copy_from_slice(&inputs[usize::from(place)][..first.len()]),
        Op::Negate => update!(first, |x| -x),
        Op::Abs => update!(first, |x| x.abs()),
        Op::Exp => update!(first, |x| exp(x)),
        Op::Ln => update!(first, |x| ln(x)),
        Op::Sqrt => update!(first, |x| sqrt(x)),
        Op::Sin => approximate!(first, UNUSED, |x, _y| functions::sin(x), core_math::sin(x)),
        Op::Cos => approximate!(first, UNUSED, |x, _y| functions::cos(x), core_math::cos(x)),
        Op::Tanh => update!(first, |x| functions::tanh(x)),
        Op::Power(exponent) => raise(first, exponent),
        Op::Add => update!(first, more[0], |a, b| a + b),
        Op::Subtract => update!(first, more[0], |a, b| a - b),
        Op::Multiply => update!(first, more[0], |a, b| a * b),
        Op::Divide => update!(first, more[0], |a, b| a / b),
        Op::Pow => approximate!(first, more[0], |x, y| functions::pow(x, y), core_math::pow(x, y)),
        Op::Min => update!(first, more[0], |a, b| minimum(a, b)),
        Op::Max => update!(first, more[0], |a, b| -minimum(-a, -b)),
        Op::Less => update!(first, more[0], |a, b| indicator(a < b)),
        Op::LessOrEqual => update!(first, more[0], |a, b| indicator(a <= b)),
        Op::Greater => update!(first, more[0], |a, b| indicator(a > b)),
        Op::GreaterOrEqual => update!(first, more[0], |a, b| indicator(a >= b)),
        Op::Equal => update!(first, more[0], |a, b| indicator(a == b)),
        Op::NotEqual => update!(first, more[0], |a, b| indicator(a != b)),
        Op::And => update!(first, more[0], |a, b| a * b),
        Op::Or => update!(first, more[0], |a, b| if a != 0.0 { a } else { b }),
        Op::If => {
            for ((c, a), b) in first.iter_mut().zip(&more[0]).zip(&more[1]) {
                *c = if *c != 0.0 { *a } else { *b };
            }
        }
    }
}

#[inline(always)]
fn indicator(holds: bool) -> f64 {
    if holds { 1.0 } else { 0.0 }
}

/// The IEEE 754 `minimum`: propagates NaN and orders -0 below +0.
#[inline(always)]
fn minimum(a: f64, b: f64) -> f64 {
    let least = if (a < b) | ((a == b) & a.is_sign_negative()) { a } else { b };
    if a.is_nan() { a } else { least }
}

/// Computes integer powers by right-to-left binary exponentiation, taking the reciprocal at the end if the exponent is
/// negative. `x^0` is 1 for every x.
#[inline(always)]
fn raise(lanes: &mut [f64], exponent: i32) {
    let squares = &mut [0.0; LANES][..lanes.len()];
    squares.copy_from_slice(lanes);
    lanes.fill(1.0);
    let mut remaining_bits = exponent.unsigned_abs();
    while remaining_bits > 0 {
        if remaining_bits & 1 == 1 {
            update!(lanes, squares, |power, square| power * square);
        }
        remaining_bits >>= 1;
        if remaining_bits > 0 {
            update!(squares, |x| x * x);
        }
    }
    if exponent < 0 {
        update!(lanes, |power| 1.0 / power);
    }
}
