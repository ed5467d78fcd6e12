//! The `pi`, `european`, `asian` and `barrier` models.
//!
//! Prices follow geometric Brownian motion, simulated exactly. The state of a path is its log return `ln(price/spot)`,
//! and step i uses normal i.

use super::draws::Draws;
use super::evaluator::{Engine, LANES};
use crate::math::{exp, ln, sqrt, vectorized};
use forge_adapters::monte_carlo::model::{self, Gbm, Monitoring, Right};

/// The discounted payoff of a vanilla option.
#[derive(Clone, Copy, Debug)]
pub(super) struct Payoff {
    spot: f64,
    strike: f64,
    /// 1 for a call, −1 for a put.
    sign: f64,
    discount: f64,
}

impl Payoff {
    pub(super) fn new(gbm: &Gbm) -> Payoff {
        let sign = if gbm.option == Right::Call { 1.0 } else { -1.0 };
        Payoff { spot: gbm.spot, strike: gbm.strike, sign, discount: exp(-gbm.rate * gbm.maturity) }
    }

    /// Returns the option's discounted payoff if the underlying's final price is `growth` times its spot price.
    #[inline(always)]
    pub(super) fn at(self, growth: f64) -> f64 {
        let gain = self.sign * (self.spot * growth - self.strike);
        // This is `gain.max(0.0)` written as a comparison, because `max` would turn a NaN into 0 and could return -0.
        self.discount * if gain <= 0.0 { 0.0 } else { gain }
    }
}

/// The mean and standard deviation of the log return over one step.
#[derive(Clone, Copy, Debug)]
struct Step {
    drift: f64,
    deviation: f64,
}

impl Step {
    fn new(gbm: &Gbm, steps: u32) -> Step {
        let r = gbm.rate;
        let q = gbm.dividend_yield;
        let v = gbm.volatility;
        let dt = gbm.maturity / f64::from(steps);
        Step { drift: (r - q - 0.5 * v * v) * dt, deviation: v * sqrt(dt) }
    }

    #[inline(always)]
    fn log_return(self, z: f64) -> f64 {
        self.drift + self.deviation * z
    }
}

/// Estimates π from random points in the unit square.
#[derive(Debug)]
pub struct Pi;

impl Engine for Pi {
    /// Draws a point in the unit square for each sample. Its value is 4 inside the unit circle and 0 outside, which
    /// averages to π. `values` holds the x coordinates at first.
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        let ys = &mut [0.0; LANES][..values.len()];
        draws.uniforms(0, values);
        draws.uniforms(1, ys);
        vectorized!(draws.simd, {
            for (x, y) in values.iter_mut().zip(ys) {
                *x = if *x * *x + *y * *y <= 1.0 { 4.0 } else { 0.0 };
            }
        });
    }
}

/// Prices a European option, with a single time step to maturity.
#[derive(Clone, Copy, Debug)]
pub struct European {
    payoff: Payoff,
    step: Step,
}

impl European {
    pub fn new(gbm: &Gbm) -> European {
        European { payoff: Payoff::new(gbm), step: Step::new(gbm, 1) }
    }
}

impl Engine for European {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        draws.normals(0, values);
        vectorized!(draws.simd, {
            let European { payoff, step } = *self;
            for value in values {
                *value = payoff.at(exp(step.log_return(*value)));
            }
        });
    }
}

/// Prices an Asian option, whose payoff depends on the average price along the path.
#[derive(Clone, Copy, Debug)]
pub struct Asian {
    payoff: Payoff,
    step: Step,
    steps: u32,
    geometric: bool,
}

impl Asian {
    /// Prepares to price an Asian option whose average is taken over `steps` time steps. The average is geometric if
    /// `geometric` is set, and otherwise arithmetic.
    pub fn new(gbm: &Gbm, steps: u32, geometric: bool) -> Asian {
        Asian { payoff: Payoff::new(gbm), step: Step::new(gbm, steps), steps, geometric }
    }
}

impl Engine for Asian {
    /// Simulates one price path for each element of `sums`. The element accumulates the path's prices relative to the
    /// start (their logarithms, for a geometric average), and is finally replaced by the option's payoff.
    fn evaluate(&mut self, draws: &mut Draws, sums: &mut [f64]) {
        let normals = &mut [0.0; LANES][..sums.len()];
        let returns = &mut [0.0; LANES];
        sums.fill(0.0);
        vectorized!(draws.simd, {
            let Asian { payoff, step, steps, geometric } = *self;
            for i in 0..u64::from(steps) {
                draws.normals(i, normals);
                let paths = sums.iter_mut().zip(returns.iter_mut()).zip(normals.iter());
                if geometric {
                    for ((sum, log_price), z) in paths {
                        *log_price += step.log_return(*z);
                        *sum += *log_price;
                    }
                } else {
                    for ((sum, log_price), z) in paths {
                        *log_price += step.log_return(*z);
                        *sum += exp(*log_price);
                    }
                }
            }
            for sum in sums {
                let mean = *sum / f64::from(steps);
                *sum = payoff.at(if geometric { exp(mean) } else { mean });
            }
        });
    }
}

/// Prices a barrier option. Each path's payoff is weighted with the probability that the path has hit the barrier (for
/// a knock-in option) or has not hit it (for a knock-out option).
///
/// With discrete monitoring, that probability is 0 or 1. With continuous monitoring, a single step is exact: a Brownian
/// bridge whose ends are at distances a and b from the barrier hits it with probability `exp(−2ab/(σ²T))`.
/// Source: P. Glasserman, "Monte Carlo Methods in Financial Engineering" (2004), §6.4.
#[derive(Clone, Copy, Debug)]
pub struct Barrier {
    payoff: Payoff,
    step: Step,
    terms: model::Barrier,
    /// The log return at which the barrier is hit.
    level: f64,
    is_breached: bool,
}

impl Barrier {
    pub fn new(gbm: &Gbm, terms: model::Barrier) -> Barrier {
        let payoff = Payoff::new(gbm);
        let step = Step::new(gbm, terms.steps());
        Barrier { payoff, step, terms, level: ln(terms.level / gbm.spot), is_breached: terms.is_hit_at(gbm.spot) }
    }
}

impl Engine for Barrier {
    /// Simulates one price path for each element of `survivals`. The element holds the probability that the path has
    /// not touched the barrier, and is finally replaced by the option's payoff.
    fn evaluate(&mut self, draws: &mut Draws, survivals: &mut [f64]) {
        let normals = &mut [0.0; LANES][..survivals.len()];
        let returns = &mut [0.0; LANES];
        survivals.fill(if self.is_breached { 0.0 } else { 1.0 });
        vectorized!(draws.simd, {
            let Barrier { payoff, step, terms, level, .. } = *self;
            let side = if terms.up { 1.0 } else { -1.0 };
            for i in 0..u64::from(terms.steps()) {
                draws.normals(i, normals);
                for ((survival, log_price), z) in survivals.iter_mut().zip(returns.iter_mut()).zip(normals.iter()) {
                    *log_price += step.log_return(*z);
                    *survival = if side * (level - *log_price) <= 0.0 { 0.0 } else { *survival };
                }
            }
            if terms.monitoring == Monitoring::Continuous {
                // Weight each path by the probability that a Brownian bridge to its end stays clear of the barrier.
                let slope = -2.0 * level / (step.deviation * step.deviation);
                for (survival, log_price) in survivals.iter_mut().zip(returns.iter()) {
                    let stays_clear = 1.0 - exp(slope * (level - log_price));
                    *survival = if *survival == 0.0 { 0.0 } else { stays_clear };
                }
            }
            for (value, log_price) in survivals.iter_mut().zip(returns.iter()) {
                let weight = if terms.knock_in { 1.0 - *value } else { *value };
                let weighted = weight * payoff.at(exp(*log_price));
                *value = if weight == 0.0 { 0.0 } else { weighted };
            }
        });
    }
}
