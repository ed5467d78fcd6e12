//! The `pi`, `european`, `asian` and `barrier` models.
//!
//! Prices follow geometric Brownian motion, simulated exactly. The state of a path is its log return `ln(price/spot)`,
//! and step i uses normal i.

use super::walk::{Draw, Walk};
use crate::math::{exp, ln, sqrt};
use crate::real::Real;
use forge_adapters::monte_carlo::model::{self, Gbm, Right};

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
    pub(super) fn at<R: Real>(self, growth: R) -> R {
        let gain = R::parameter(self.sign) * (R::parameter(self.spot) * growth - R::parameter(self.strike));
        // This is `gain.max(0.0)` written as a comparison, because `max` would turn a NaN into 0 and could return -0.
        R::parameter(self.discount) * R::select(gain.at_most(0.0), 0.0, gain)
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
    fn log_return<R: Real>(self, z: R) -> R {
        R::parameter(self.drift) + R::parameter(self.deviation) * z
    }
}

/// Estimates π from random points in the unit square. A sample's value is 4 inside the unit circle and 0 outside, which
/// averages to π.
#[derive(Clone, Copy, Debug)]
pub struct Pi;

impl Walk<2> for Pi {
    const DRAWS: [Draw; 2] = [Draw::UNIFORM, Draw { first: 1, ..Draw::UNIFORM }];

    #[inline(always)]
    fn step<R: Real>(&self, _: [R; 2], point: [R; 2]) -> [R; 2] {
        point
    }

    #[inline(always)]
    fn value<R: Real>(&self, [x, y]: [R; 2]) -> R {
        R::select((x * x + y * y).at_most(1.0), 4.0, 0.0)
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

impl Walk<1> for European {
    const DRAWS: [Draw; 1] = [Draw::NORMAL];

    #[inline(always)]
    fn step<R: Real>(&self, [_, unused]: [R; 2], [z]: [R; 1]) -> [R; 2] {
        [self.step.log_return(z), unused]
    }

    #[inline(always)]
    fn value<R: Real>(&self, [log_price, _]: [R; 2]) -> R {
        self.payoff.at(exp(log_price))
    }
}

/// Prices an Asian option, whose payoff depends on the geometric or arithmetic average price along the path.
#[derive(Clone, Copy, Debug)]
pub struct Asian<const GEOMETRIC: bool> {
    payoff: Payoff,
    step: Step,
    steps: u32,
}

impl<const GEOMETRIC: bool> Asian<GEOMETRIC> {
    /// Prepares to price an Asian option whose average is taken over `steps` time steps.
    pub fn new(gbm: &Gbm, steps: u32) -> Self {
        Asian { payoff: Payoff::new(gbm), step: Step::new(gbm, steps), steps }
    }
}

/// The state is the log return, and the sum of the path's prices relative to the start. For a geometric average, it is
/// the sum of their logarithms.
impl<const GEOMETRIC: bool> Walk<1> for Asian<GEOMETRIC> {
    const DRAWS: [Draw; 1] = [Draw::NORMAL];

    fn steps(&self) -> u32 {
        self.steps
    }

    #[inline(always)]
    fn step<R: Real>(&self, [log_price, sum]: [R; 2], [z]: [R; 1]) -> [R; 2] {
        let log_price = log_price + self.step.log_return(z);
        [log_price, sum + if GEOMETRIC { log_price } else { exp(log_price) }]
    }

    #[inline(always)]
    fn value<R: Real>(&self, [_, sum]: [R; 2]) -> R {
        let mean = sum / R::parameter(self.steps.into());
        self.payoff.at(if GEOMETRIC { exp(mean) } else { mean })
    }
}

/// Prices a barrier option. Each path's payoff is weighted with the probability that the path has hit the barrier (for
/// a knock-in option) or has not hit it (for a knock-out option).
///
/// With discrete monitoring, that probability is 0 or 1. With continuous monitoring, a single step is exact: a Brownian
/// bridge whose ends are at distances a and b from the barrier hits it with probability `exp(−2ab/(σ²T))`.
/// Source: P. Glasserman, "Monte Carlo Methods in Financial Engineering" (2004), §6.4.
#[derive(Clone, Copy, Debug)]
pub struct Barrier<const CONTINUOUS: bool> {
    payoff: Payoff,
    step: Step,
    terms: model::Barrier,
    /// The log return at which the barrier is hit.
    level: f64,
    /// 1 for a barrier above the price, −1 for one below it.
    side: f64,
    is_breached: bool,
}

impl<const CONTINUOUS: bool> Barrier<CONTINUOUS> {
    pub fn new(gbm: &Gbm, terms: model::Barrier) -> Self {
        Barrier {
            payoff: Payoff::new(gbm),
            step: Step::new(gbm, terms.steps()),
            terms,
            level: ln(terms.level / gbm.spot),
            side: if terms.up { 1.0 } else { -1.0 },
            is_breached: terms.is_hit_at(gbm.spot),
        }
    }
}

/// The state is the log return, and the probability that the path has not touched the barrier.
impl<const CONTINUOUS: bool> Walk<1> for Barrier<CONTINUOUS> {
    const DRAWS: [Draw; 1] = [Draw::NORMAL];

    fn steps(&self) -> u32 {
        self.terms.steps()
    }

    fn start(&self) -> [f64; 2] {
        [0.0, if self.is_breached { 0.0 } else { 1.0 }]
    }

    #[inline(always)]
    fn step<R: Real>(&self, [log_price, survival]: [R; 2], [z]: [R; 1]) -> [R; 2] {
        let log_price = log_price + self.step.log_return(z);
        let distance = R::parameter(self.side) * (R::parameter(self.level) - log_price);
        [log_price, R::select(distance.at_most(0.0), 0.0, survival)]
    }

    #[inline(always)]
    fn value<R: Real>(&self, [log_price, mut survival]: [R; 2]) -> R {
        if CONTINUOUS {
            // Weight the path by the probability that a Brownian bridge to its end stays clear of the barrier.
            let slope = R::parameter(-2.0 * self.level / (self.step.deviation * self.step.deviation));
            let stays_clear = R::from(1.0) - exp(slope * (R::parameter(self.level) - log_price));
            survival = R::select(survival.equals(0.0), 0.0, stays_clear);
        }
        let weight = if self.terms.knock_in { R::from(1.0) - survival } else { survival };
        R::select(weight.equals(0.0), 0.0, weight * self.payoff.at(exp(log_price)))
    }
}
