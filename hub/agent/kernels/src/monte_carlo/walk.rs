//! The form that all models with a fixed formula share, and its evaluation on a CPU.
//!
//! A model says what happens to *one* sample. The loops over samples and steps are here for a CPU, and in
//! [`gpu::program`](super::gpu) for a GPU.

use super::draws::{Distribution, Draws};
use super::evaluator::{Engine, LANES, Lanes};
use super::gpu::ProgramWriter;
use crate::math::vectorized;
use crate::real::Real;
use core::fmt::Debug;

/// One of the random variables that each step of a [`Walk`] draws. At step i, its index is `first + stride·i`.
#[derive(Clone, Copy, Debug)]
pub struct Draw {
    pub distribution: Distribution,
    pub first: u64,
    pub stride: u64,
}

impl Draw {
    /// Normal i at step i.
    pub const NORMAL: Draw = Draw { distribution: Distribution::Normal, first: 0, stride: 1 };
    /// Uniform i at step i.
    pub const UNIFORM: Draw = Draw { distribution: Distribution::Uniform, first: 0, stride: 1 };

    /// Returns the variable's index at a step.
    pub fn variable(self, step: u64) -> u64 {
        self.first + self.stride * step
    }
}

/// A model whose sample is a state of two numbers, which takes one or more random steps and then gives a value. Each
/// step draws `D` random variables.
///
/// Mark the generic methods `#[inline(always)]`, so that the loops around them vectorize.
pub trait Walk<const D: usize>: Copy + Debug {
    const DRAWS: [Draw; D];

    fn steps(&self) -> u32 {
        1
    }

    /// Returns the state before the first step.
    fn start(&self) -> [f64; 2] {
        [0.0; 2]
    }

    fn step<R: Real>(&self, state: [R; 2], draws: [R; D]) -> [R; 2];

    /// Returns the sample's value, given its state after the last step.
    fn value<R: Real>(&self, state: [R; 2]) -> R;
}

/// Evaluates a [`Walk`] for batches of samples.
#[derive(Debug)]
pub struct Walker<W, const D: usize> {
    walk: W,
    /// The current step's random variables.
    drawn: [Lanes; D],
    states: [Lanes; 2],
}

impl<W: Walk<D>, const D: usize> Walker<W, D> {
    pub fn new(walk: W) -> Self {
        Walker { walk, drawn: [[0.0; LANES]; D], states: [[0.0; LANES]; 2] }
    }

    fn draw(&mut self, draws: &mut Draws, step: u64, count: usize) {
        for (draw, lanes) in W::DRAWS.iter().zip(&mut self.drawn) {
            draws.fill(draw.distribution, draw.variable(step), &mut lanes[..count]);
        }
    }
}

/// Returns one sample's random variables.
#[inline(always)]
fn lane<const D: usize>(drawn: &[Lanes; D], i: usize) -> [f64; D] {
    let mut values = [0.0; D];
    for (value, lanes) in values.iter_mut().zip(drawn) {
        *value = lanes[i];
    }
    values
}

impl<W: Walk<D>, const D: usize> Engine for Walker<W, D> {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        let walk = self.walk;
        let start = walk.start();
        // With this bound, the compiler knows that the loops below cannot panic.
        let count = values.len().min(LANES);
        let values = &mut values[..count];
        // A single step needs no state in memory.
        if walk.steps() == 1 {
            self.draw(draws, 0, count);
            let drawn = &self.drawn;
            return vectorized!(draws.simd, {
                let walk = { walk };
                for (value, i) in values.iter_mut().zip(0..LANES) {
                    *value = walk.value(walk.step(start, lane(drawn, i)));
                }
            });
        }
        for (lanes, start) in self.states.iter_mut().zip(start) {
            lanes[..count].fill(start);
        }
        vectorized!(draws.simd, {
            // A local copy stays in registers, because nothing that the loops write can alias it.
            let walk = { walk };
            for step in 0..u64::from(walk.steps()) {
                self.draw(draws, step, count);
                let [first, second] = &mut self.states;
                for i in 0..count.min(LANES) {
                    [first[i], second[i]] = walk.step([first[i], second[i]], lane(&self.drawn, i));
                }
            }
            for ((value, first), second) in values.iter_mut().zip(&self.states[0]).zip(&self.states[1]) {
                *value = walk.value([*first, *second]);
            }
        });
    }

    fn write_program(&self, writer: &ProgramWriter) -> Option<()> {
        writer.walk(&self.walk);
        Some(())
    }
}
