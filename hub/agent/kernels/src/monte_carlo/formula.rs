//! The `expr` and `integral` models: an expression in random variables, or in a random point of a box.
//!
//! `u_i` is uniform i and `z_i` is normal i, so adding a variable to an expression changes no other. `x_i` is
//! `lower_i + (upper_i − lower_i)·u_i`, and an integral's value is the integrand times the box's volume.

use super::draws::{Distribution, Draws};
use super::evaluator::{Engine, LANES, Lanes};
use super::expression::Evaluator;
use super::gpu::ProgramWriter;
use crate::real::Real;
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::monte_carlo::expr::{Program, Variable};
use forge_adapters::monte_carlo::model::{Model, volume};

/// A random variable of an expression.
#[derive(Clone, Copy, Debug)]
pub struct Input {
    pub distribution: Distribution,
    /// The variable's index among those of its distribution.
    pub index: u64,
    /// The bounds of an integration domain, if the variable is one of its coordinates.
    bounds: Option<(f64, f64)>,
}

impl Input {
    /// Returns the variable's value, given the variate that was drawn for it.
    #[inline(always)]
    pub fn value<R: Real>(self, drawn: R) -> R {
        match self.bounds {
            Some((lower, upper)) => R::parameter(lower) + R::parameter(upper - lower) * drawn,
            None => drawn,
        }
    }
}

/// Evaluates the Monte Carlo models `expr` and `integral`, which are both defined by an expression that the user wrote.
#[derive(Debug)]
pub struct Formula {
    pub variables: Vec<Input>,
    /// For each variable of the expression, its values in the current batch of samples.
    inputs: Vec<Lanes>,
    volume: f64,
    evaluator: Evaluator,
}

impl Formula {
    /// Prepares the model's expression for evaluation. Returns `None` if the model has no valid expression.
    pub fn new(model: &Model) -> Option<Formula> {
        let program = model.program()?;
        let (lower, upper) = match model {
            Model::Integral { lower, upper, .. } => (lower.clone(), upper.clone()),
            _ => Default::default(),
        };
        let input = |variable: &Variable| {
            let (distribution, index, bounds) = match *variable {
                Variable::Uniform(i) => (Distribution::Uniform, i, None),
                Variable::Normal(i) => (Distribution::Normal, i, None),
                Variable::Coordinate(i) => (Distribution::Uniform, i, Some((lower[i as usize], upper[i as usize]))),
            };
            Input { distribution, index: index.into(), bounds }
        };
        let variables = Vec::from_iter(program.variables().iter().map(input));
        let inputs = vec![[0.0; LANES]; variables.len()];
        Some(Formula { variables, inputs, volume: volume(&lower, &upper), evaluator: Evaluator::new(program) })
    }

    /// Returns the compiled expression.
    pub fn program(&self) -> &Program {
        self.evaluator.program()
    }

    /// Scales an integrand by the volume of its domain. A plain expression has no bounds, and a volume of 1.
    #[inline(always)]
    pub fn value<R: Real>(&self, integrand: R) -> R {
        integrand * R::parameter(self.volume)
    }
}

impl Engine for Formula {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        for (variable, input) in self.variables.iter().copied().zip(&mut self.inputs) {
            let input = &mut input[..values.len()];
            draws.fill(variable.distribution, variable.index, input);
            if variable.bounds.is_some() {
                input.iter_mut().for_each(|x| *x = variable.value(*x));
            }
        }
        self.evaluator.run(draws.simd, &self.inputs, values);
        for value in values {
            *value = self.value(*value);
        }
    }

    fn write_program(&self, writer: &ProgramWriter) -> Option<()> {
        writer.formula(self);
        Some(())
    }
}
