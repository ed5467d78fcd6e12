//! The `expr` and `integral` models: an expression in random variables, or in a random point of a box.
//!
//! `u_i` is uniform i and `z_i` is normal i, so adding a variable to an expression changes no other. `x_i` is
//! `lower_i + (upper_i − lower_i)·u_i`, and an integral's value is the integrand times the box's volume.

use super::draws::Draws;
use super::evaluator::{Engine, LANES, Lanes};
use super::expression::Evaluator;
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::monte_carlo::expr::Variable;
use forge_adapters::monte_carlo::model::{Model, volume};

/// Evaluates the Monte Carlo models `expr` and `integral`, which are both defined by an expression that the user wrote.
#[derive(Debug)]
pub struct Formula {
    variables: Vec<Variable>,
    /// For each variable of the expression, its values in the current batch of samples.
    inputs: Vec<Lanes>,
    /// The lower and upper bounds of each dimension of the integration domain. Empty for the `expr` model.
    lower: Vec<f64>,
    upper: Vec<f64>,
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
        let variables = program.variables().to_vec();
        let inputs = vec![[0.0; LANES]; variables.len()];
        let volume = volume(&lower, &upper);
        Some(Formula { variables, inputs, lower, upper, volume, evaluator: Evaluator::new(program) })
    }
}

impl Engine for Formula {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        for (variable, input) in self.variables.iter().zip(&mut self.inputs) {
            let input = &mut input[..values.len()];
            match *variable {
                Variable::Uniform(i) => draws.uniforms(i.into(), input),
                Variable::Normal(i) => draws.normals(i.into(), input),
                Variable::Coordinate(i) => {
                    draws.uniforms(i.into(), input);
                    let lower = self.lower[i as usize];
                    let upper = self.upper[i as usize];
                    input.iter_mut().for_each(|x| *x = lower + (upper - lower) * *x);
                }
            }
        }
        self.evaluator.run(draws.simd, &self.inputs, values);

        // Scale an integrand by the volume of its domain. A plain expression has no bounds, and a volume of 1.
        for value in values {
            *value *= self.volume;
        }
    }
}
