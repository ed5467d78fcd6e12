//! A stack machine that evaluates an expression for a whole batch of samples at once.

use super::evaluator::{LANES, Lanes};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::monte_carlo::expr::{Op, Program};

/// A program and its stack.
#[derive(Debug)]
pub struct Machine {
    program: Program,
    stack: Vec<Lanes>,
}

impl Machine {
    pub fn new(program: Program) -> Machine {
        Machine { stack: vec![[0.0; LANES]; program.stack()], program }
    }

    /// Evaluates a batch of up to [`LANES`] samples. `inputs` holds the values of each of the program's variables.
    pub fn run(&mut self, inputs: &[Lanes], values: &mut [f64]) {
        let count = values.len();
        let mut height = 0;
        for op in self.program.ops() {
            // The result replaces the first operand.
            let place = height - op.arity();
            let (low, high) = self.stack.split_at_mut(place + 1);
            step(*op, &mut low[place][..count], high, inputs);
            height = place + 1;
        }
        values.copy_from_slice(&self.stack[0][..count]);
    }
}

fn step(op: Op, first: &mut [f64], more: &[Lanes], inputs: &[Lanes]) {
    match op {
        Op::Constant(number) => first.fill(number),
        Op::Variable(place) => first.copy_from_slice(&inputs[usize::from(place)][..first.len()]),
        Op::Negate => unary(first, |x| -x),
        Op::Abs => unary(first, f64::abs),
        Op::Exp => unary(first, core_math::exp),
        Op::Ln => unary(first, core_math::log),
        Op::Sqrt => unary(first, libm::sqrt),
        Op::Sin => unary(first, core_math::sin),
        Op::Cos => unary(first, core_math::cos),
        Op::Tanh => unary(first, core_math::tanh),
        Op::Power(exponent) => unary(first, |x| power(x, exponent)),
        Op::Add => binary(first, more, |a, b| a + b),
        Op::Subtract => binary(first, more, |a, b| a - b),
        Op::Multiply => binary(first, more, |a, b| a * b),
        Op::Divide => binary(first, more, |a, b| a / b),
        Op::Pow => binary(first, more, core_math::pow),
        Op::Min => binary(first, more, minimum),
        Op::Max => binary(first, more, |a, b| -minimum(-a, -b)),
        Op::Less => binary(first, more, |a, b| indicator(a < b)),
        Op::LessOrEqual => binary(first, more, |a, b| indicator(a <= b)),
        Op::Greater => binary(first, more, |a, b| indicator(a > b)),
        Op::GreaterOrEqual => binary(first, more, |a, b| indicator(a >= b)),
        Op::Equal => binary(first, more, |a, b| indicator(a == b)),
        Op::NotEqual => binary(first, more, |a, b| indicator(a != b)),
        Op::And => binary(first, more, |a, b| a * b),
        Op::Or => binary(first, more, or),
        Op::If => {
            for ((c, a), b) in first.iter_mut().zip(&more[0]).zip(&more[1]) {
                *c = if *c != 0.0 { *a } else { *b };
            }
        }
    }
}

#[inline]
fn unary(lanes: &mut [f64], f: impl Fn(f64) -> f64) {
    for x in lanes {
        *x = f(*x);
    }
}

#[inline]
fn binary(first: &mut [f64], more: &[Lanes], f: impl Fn(f64, f64) -> f64) {
    for (a, b) in first.iter_mut().zip(&more[0]) {
        *a = f(*a, *b);
    }
}

#[inline]
fn indicator(holds: bool) -> f64 {
    if holds { 1.0 } else { 0.0 }
}

/// Logical OR of two booleans represented as 0 and 1.
#[inline]
fn or(a: f64, b: f64) -> f64 {
    if a != 0.0 { a } else { b }
}

/// The IEEE 754 `minimum`: propagates NaN and orders -0 below +0.
#[inline]
fn minimum(a: f64, b: f64) -> f64 {
    if a.is_nan() || b.is_nan() {
        return f64::NAN;
    }
    if a < b || (a == b && a.is_sign_negative()) { a } else { b }
}

/// Computes an integer power by right-to-left binary exponentiation, taking the reciprocal at the end if the exponent is
/// negative. `x^0` is 1 for every x.
#[inline]
pub fn power(base: f64, exponent: i32) -> f64 {
    let mut left = exponent.unsigned_abs();
    let (mut result, mut square) = (1.0, base);
    while left > 0 {
        if left & 1 == 1 {
            result *= square;
        }
        left >>= 1;
        if left > 0 {
            square *= square;
        }
    }
    if exponent < 0 { 1.0 / result } else { result }
}
