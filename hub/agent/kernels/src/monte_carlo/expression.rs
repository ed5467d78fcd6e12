//! A stack machine that evaluates an expression for a whole batch of samples at once.

use super::evaluator::{LANES, Lanes};
use super::functions;
use crate::math::{Simd, exp, ln, vectorized};
use crate::real::{Real, SIGN};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::monte_carlo::expr::{Op, Program};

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

    /// Returns the compiled expression.
    pub fn program(&self) -> &Program {
        &self.program
    }

    /// Evaluates a batch of up to [`LANES`] samples. `inputs` holds the values of each of the program's variables.
    pub fn run(&mut self, simd: Simd, inputs: &[Lanes], values: &mut [f64]) {
        let count = values.len();
        let mut height = 0;
        for op in self.program.ops() {
            // The result replaces the first operand.
            let place = height - op.arity();
            let (up_to_first, other_operands) = self.stack.split_at_mut(place + 1);
            let first = &mut up_to_first[place][..count];
            match exact_function(*op) {
                None => vectorized!(simd, step(*op, first, other_operands, inputs)),
                Some(exact) => vectorized!(simd, step_exactly(*op, exact, first, other_operands)),
            }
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

/// If [`step`] only approximates `op` for common arguments, returns the correctly rounded function for all others.
fn exact_function(op: Op) -> Option<fn(f64, f64) -> f64> {
    match op {
        Op::Sin => Some(|x, _| core_math::sin(x)),
        Op::Cos => Some(|x, _| core_math::cos(x)),
        Op::Pow => Some(core_math::pow),
        _ => None,
    }
}

/// Like [`step`], but where an approximation has declined its arguments by returning NaN, `exact` is used instead.
#[inline(always)]
fn step_exactly(op: Op, exact: fn(f64, f64) -> f64, first: &mut [f64], more: &[Lanes]) {
    let mut arguments = [0.0; LANES];
    arguments[..first.len()].copy_from_slice(first);
    step(op, first, more, &[]);
    if first.iter().fold(false, |any, lane| any | lane.is_nan()) {
        for (i, lane) in first.iter_mut().enumerate().filter(|(_, lane)| lane.is_nan()) {
            *lane = exact(arguments[i], more.first().map_or(0.0, |second| second[i]));
        }
    }
}

/// Applies an operation with up to three operands to one sample, without the correctly rounded functions, which a GPU
/// lacks. If the operation may need one of those, this also returns whether it does. The value is then meaningless.
pub(super) fn step_or_decline<R: Real>(op: Op, [x, y, z]: [R; 3]) -> (R, Option<R::Mask>) {
    let mut result = [x];
    step(op, &mut result, &[[y], [z]], &[]);
    let [value] = result;
    if op == Op::Pow {
        let (trivial, is_trivial) = functions::trivial_pow(x, y);
        return (R::select(is_trivial, trivial, value), Some(value.is_nan() & !is_trivial));
    }
    // The sine and cosine of NaN are NaN anyway.
    (value, exact_function(op).map(|_| value.is_nan() & !x.is_nan()))
}

/// Applies the operation `op` to all samples of a batch. The result overwrites `first`, the first operand. Any other
/// operands are at the start of `more`.
#[inline(always)]
fn step<R: Real, const N: usize>(op: Op, first: &mut [R], more: &[[R; N]], inputs: &[[R; N]]) {
    match op {
        Op::Constant(number) => first.fill(R::parameter(number)),
        Op::Variable(place) => first.copy_from_slice(&inputs[usize::from(place)][..first.len()]),
        Op::Negate => update!(first, |x| -x),
        Op::Abs => update!(first, |x| x.abs()),
        Op::Exp => update!(first, |x| exp(x)),
        Op::Ln => update!(first, |x| ln(x)),
        Op::Sqrt => update!(first, |x| x.sqrt()),
        Op::Sin => update!(first, |x| functions::sin(x)),
        Op::Cos => update!(first, |x| functions::cos(x)),
        Op::Tanh => update!(first, |x| functions::tanh(x)),
        Op::Power(exponent) => raise::<R, N>(first, exponent),
        Op::Add => update!(first, more[0], |a, b| a + b),
        Op::Subtract => update!(first, more[0], |a, b| a - b),
        Op::Multiply => update!(first, more[0], |a, b| a * b),
        Op::Divide => update!(first, more[0], |a, b| a / b),
        Op::Pow => update!(first, more[0], |x, y| functions::pow(x, y)),
        Op::Min => update!(first, more[0], |a, b| minimum(a, b)),
        Op::Max => update!(first, more[0], |a, b| -minimum(-a, -b)),
        Op::Less => update!(first, more[0], |a, b| indicator(a.less(b))),
        Op::LessOrEqual => update!(first, more[0], |a, b| indicator(a.at_most(b))),
        Op::Greater => update!(first, more[0], |a, b| indicator(b.less(a))),
        Op::GreaterOrEqual => update!(first, more[0], |a, b| indicator(b.at_most(a))),
        Op::Equal => update!(first, more[0], |a, b| indicator(a.equals(b))),
        Op::NotEqual => update!(first, more[0], |a, b| indicator(!a.equals(b))),
        Op::And => update!(first, more[0], |a, b| a * b),
        Op::Or => update!(first, more[0], |a, b| R::select(a.equals(0.0), b, a)),
        Op::If => {
            for ((c, a), b) in first.iter_mut().zip(&more[0]).zip(&more[1]) {
                *c = R::select(c.equals(0.0), *b, *a);
            }
        }
    }
}

#[inline(always)]
fn indicator<R: Real>(holds: R::Mask) -> R {
    R::select(holds, 1.0, 0.0)
}

/// The IEEE 754 `minimum`: propagates NaN and orders -0 below +0.
#[inline(always)]
fn minimum<R: Real>(a: R, b: R) -> R {
    let least = R::select(a.less(b) | (a.equals(b) & R::has_any(a.to_bits(), SIGN)), a, b);
    R::select(a.is_nan(), a, least)
}

/// Computes integer powers by right-to-left binary exponentiation, taking the reciprocal at the end if the exponent is
/// negative. `x^0` is 1 for every x.
#[inline(always)]
fn raise<R: Real, const N: usize>(lanes: &mut [R], exponent: i32) {
    let squares = &mut [R::from(0.0); N][..lanes.len()];
    squares.copy_from_slice(lanes);
    lanes.fill(R::from(1.0));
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
        update!(lanes, |power| R::from(1.0) / power);
    }
}
