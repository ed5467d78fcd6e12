//! The `pi`, `european`, `asian` and `barrier` models.
//!
//! Prices follow geometric Brownian motion, simulated exactly with one normal variate per step.

use super::draws::Draws;
use super::evaluator::{Engine, LANES, Lanes, averaged};
use forge_adapters::monte_carlo::model::{Gbm, Model, Right};

/// Returns the discount factor to maturity.
pub(super) fn discount(gbm: &Gbm) -> f64 {
    core_math::exp(-gbm.rate * gbm.maturity)
}

/// Returns the vanilla payoff at maturity.
#[inline]
pub(super) fn payoff(gbm: &Gbm, price: f64) -> f64 {
    let gain = if gbm.option == Right::Call { price - gbm.strike } else { gbm.strike - price };
    // `max` would swallow NaN and could return -0.
    if gain <= 0.0 { 0.0 } else { gain }
}

/// Drift and volatility per step.
#[derive(Clone, Copy, Debug)]
struct Step {
    drift: f64,
    vol: f64,
}

impl Step {
    fn new(gbm: &Gbm, steps: u32) -> Step {
        let (r, q, v) = (gbm.rate, gbm.dividend_yield, gbm.volatility);
        let dt = gbm.maturity / f64::from(steps);
        Step { drift: (r - q - 0.5 * v * v) * dt, vol: v * libm::sqrt(dt) }
    }
}

/// The state of a batch of paths, or of their antithetic counterparts.
#[derive(Debug)]
struct Batch {
    price: Lanes,
    /// Sum of the prices, or of their logarithms.
    sum: Lanes,
    hit: [bool; LANES],
}

#[derive(Debug)]
pub struct Paths {
    model: Model,
    step: Step,
    discount: f64,
    /// Variates for the current step.
    drawn: [Lanes; 2],
    paths: [Batch; 2],
}

impl Paths {
    /// `model` must be one of the models of this module.
    pub fn new(model: Model) -> Self {
        let (step, discount) = match model.gbm() {
            Some(gbm) => (Step::new(gbm, model.steps()), discount(gbm)),
            None => (Step { drift: 0.0, vol: 0.0 }, 1.0),
        };
        let paths = || Batch { price: [0.0; LANES], sum: [0.0; LANES], hit: [false; LANES] };
        Paths { model, step, discount, drawn: [[0.0; LANES]; 2], paths: [paths(), paths()] }
    }

    fn pi(&mut self, draws: &mut Draws, values: &mut [f64]) {
        let [xs, ys] = &mut self.drawn;
        draws.uniforms(0, xs);
        draws.uniforms(1, ys);
        averaged(draws.antithetic, values, |mirrored, values| {
            for ((out, x), y) in values.iter_mut().zip(xs.iter()).zip(ys.iter()) {
                let (x, y) = if mirrored { (1.0 - x, 1.0 - y) } else { (*x, *y) };
                *out = if x * x + y * y <= 1.0 { 4.0 } else { 0.0 };
            }
        });
    }

    fn european(&mut self, gbm: Gbm, draws: &mut Draws, values: &mut [f64]) {
        let Step { drift, vol } = self.step;
        let normals = &mut self.drawn[0];
        draws.normals(0, normals);
        averaged(draws.antithetic, values, |mirrored, values| {
            let sign = if mirrored { -1.0 } else { 1.0 };
            for (out, z) in values.iter_mut().zip(normals.iter()) {
                *out = self.discount * payoff(&gbm, gbm.spot * core_math::exp(drift + vol * (sign * z)));
            }
        });
    }

    fn asian(&mut self, gbm: Gbm, steps: u32, geometric: bool, draws: &mut Draws, values: &mut [f64]) {
        let count = values.len();
        for paths in &mut self.paths {
            paths.price[..count].fill(gbm.spot);
            paths.sum[..count].fill(0.0);
        }
        self.walk(steps, draws, count, |paths| {
            for (sum, price) in paths.sum[..count].iter_mut().zip(&paths.price) {
                *sum += if geometric { core_math::log(*price) } else { *price };
            }
            true
        });
        self.settle(draws.antithetic, values, |paths, i| {
            let mean = paths.sum[i] / f64::from(steps);
            payoff(&gbm, if geometric { core_math::exp(mean) } else { mean })
        });
    }

    fn barrier(
        &mut self,
        gbm: Gbm,
        steps: u32,
        knock_in: bool,
        is_hit: impl Fn(f64) -> bool,
        draws: &mut Draws,
        values: &mut [f64],
    ) {
        let count = values.len();
        for paths in &mut self.paths {
            paths.price[..count].fill(gbm.spot);
            paths.hit[..count].fill(false);
        }
        self.walk(steps, draws, count, |paths| {
            let mut all_hit = true;
            for (hit, price) in paths.hit[..count].iter_mut().zip(&paths.price) {
                *hit |= is_hit(*price);
                all_hit &= *hit;
            }
            // Once every path has knocked out, all payoffs are 0.
            knock_in || !all_hit
        });
        self.settle(draws.antithetic, values, |paths, i| {
            if paths.hit[i] == knock_in { payoff(&gbm, paths.price[i]) } else { 0.0 }
        });
    }

    /// Advances all paths, calling `visit` after each step. `visit` returns `false` if the remaining steps are irrelevant.
    fn walk(&mut self, steps: u32, draws: &mut Draws, count: usize, mut visit: impl FnMut(&mut Batch) -> bool) {
        let Step { drift, vol } = self.step;
        let signs: &[f64] = if draws.antithetic { &[1.0, -1.0] } else { &[1.0] };
        let normals = &mut self.drawn[0];
        for step in 0..u64::from(steps) {
            draws.normals(step, normals);
            let mut is_live = false;
            for (paths, sign) in self.paths.iter_mut().zip(signs) {
                for (price, z) in paths.price[..count].iter_mut().zip(normals.iter()) {
                    *price *= core_math::exp(drift + vol * (sign * z));
                }
                is_live |= visit(paths);
            }
            if !is_live {
                return;
            }
        }
    }

    /// Writes the discounted payoffs.
    fn settle(&self, antithetic: bool, values: &mut [f64], payoff: impl Fn(&Batch, usize) -> f64) {
        averaged(antithetic, values, |mirrored, values| {
            let paths = &self.paths[usize::from(mirrored)];
            values.iter_mut().enumerate().for_each(|(i, out)| *out = self.discount * payoff(paths, i));
        });
    }
}

impl Engine for Paths {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        match self.model {
            Model::European(gbm) => self.european(gbm, draws, values),
            Model::Asian { gbm, steps, geometric } => self.asian(gbm, steps, geometric, draws, values),
            Model::Barrier { gbm, steps, barrier, up, knock_in } => {
                let hit = move |price: f64| if up { price >= barrier } else { price <= barrier };
                self.barrier(gbm, steps, knock_in, hit, draws, values);
            }
            _ => self.pi(draws, values),
        }
    }
}
