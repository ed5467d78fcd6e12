//! The `expr` and `integral` models: an expression in random variables, or in a random point of a box.
//!
//! `u_i` is word i of a sample's stream, as a uniform. `z_i` is word d + i as a normal, where d is one more than the
//! highest `u` index, or 0 if there is no `u`. Adding a `z` to an expression therefore changes no other variable. `x_i` is
//! `lower_i + (upper_i − lower_i)·u` with `u` from word i, and an integral's value is the integrand times the box's volume.

use super::draws::Draws;
use super::evaluator::{Engine, LANES, Lanes, averaged};
use super::expression::Machine;
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::monte_carlo::expr::Variable;
use forge_adapters::monte_carlo::model::{Model, volume};

/// A variable's position in the random stream, and its distribution.
#[derive(Clone, Copy, Debug)]
struct Input {
    word: u64,
    distribution: Distribution,
}

#[derive(Clone, Copy, Debug)]
enum Distribution {
    Uniform,
    Normal,
    Interval { lower: f64, width: f64 },
}

#[derive(Debug)]
pub struct Formula {
    inputs: Vec<Input>,
    /// Multiplier of the result.
    scale: f64,
    machine: Machine,
    /// The raw variates of each variable.
    drawn: Vec<Lanes>,
    /// The variables' values after antithetic reflection and scaling.
    variables: Vec<Lanes>,
}

impl Formula {
    /// Returns `None` if the model has no valid expression.
    pub fn new(model: &Model) -> Option<Formula> {
        let program = model.program()?;
        let uniforms = program.variables().iter().filter_map(|v| match v {
            Variable::Uniform(i) => Some(u64::from(*i) + 1),
            _ => None,
        });
        let uniforms = uniforms.max().unwrap_or(0);
        let input = |variable: &Variable| match (*variable, model) {
            (Variable::Uniform(i), _) => Input { word: u64::from(i), distribution: Distribution::Uniform },
            (Variable::Normal(i), _) => Input { word: uniforms + u64::from(i), distribution: Distribution::Normal },
            (Variable::Coordinate(i), Model::Integral { lower, upper, .. }) => {
                let (lower, upper) = (lower[i as usize], upper[i as usize]);
                Input { word: u64::from(i), distribution: Distribution::Interval { lower, width: upper - lower } }
            }
            (Variable::Coordinate(_), _) => unreachable!("only an integral has coordinates"),
        };
        let inputs: Vec<Input> = program.variables().iter().map(input).collect();
        let scale = match model {
            Model::Integral { lower, upper, .. } => volume(lower, upper),
            _ => 1.0,
        };
        let lanes = vec![[0.0; LANES]; inputs.len()];
        Some(Formula { inputs, scale, machine: Machine::new(program), drawn: lanes.clone(), variables: lanes })
    }

    fn once(&mut self, mirrored: bool, values: &mut [f64]) {
        for ((input, drawn), variables) in self.inputs.iter().zip(&self.drawn).zip(&mut self.variables) {
            let uniform = |u: f64| if mirrored { 1.0 - u } else { u };
            for (out, drawn) in variables[..values.len()].iter_mut().zip(drawn) {
                *out = match input.distribution {
                    Distribution::Uniform => uniform(*drawn),
                    Distribution::Normal => {
                        if mirrored {
                            -*drawn
                        } else {
                            *drawn
                        }
                    }
                    Distribution::Interval { lower, width } => lower + width * uniform(*drawn),
                };
            }
        }
        self.machine.run(&self.variables, values);
        for value in values {
            *value *= self.scale;
        }
    }
}

impl Engine for Formula {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        for (input, drawn) in self.inputs.iter().zip(&mut self.drawn) {
            match input.distribution {
                Distribution::Normal => draws.normals(input.word, drawn),
                _ => draws.uniforms(input.word, drawn),
            }
        }
        averaged(draws.antithetic, values, |mirrored, values| self.once(mirrored, values));
    }
}
