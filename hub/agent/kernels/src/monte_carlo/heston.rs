//! The `heston` model, discretized with the full truncation Euler scheme.
//!
//! Step i uses word 2i for the variance's normal `a`, and word 2i + 1 for the price's independent normal `b`. With
//! `dt = T/steps`, `root = sqrt(dt)` and `free = sqrt(1 − rho·rho)`, and starting from `x = 0` and `v = v0`, each step is:
//! `p = v` if positive, else 0; `s = sqrt(p)·root`; `x += (r − q − 0.5·p)·dt + s·(rho·a + free·b)`;
//! `v += kappa·(theta − p)·dt + xi·s·a`. The value is `exp(−r·T)·payoff(spot·exp(x))`.
//!
//! Source: R. Lord, R. Koekkoek, D. van Dijk, "A comparison of biased simulation schemes for stochastic volatility
//! models", Quantitative Finance 10 (2010) 177-194.

use super::draws::Draws;
use super::evaluator::{Engine, LANES, Lanes, averaged};
use super::paths::{discount, payoff};
use forge_adapters::monte_carlo::model::{Gbm, Heston};

/// The state of a batch of paths, or of their antithetic counterparts.
#[derive(Debug)]
struct Paths {
    x: Lanes,
    v: Lanes,
}

#[derive(Debug)]
pub struct HestonPaths {
    heston: Heston,
    option: Gbm,
    discount: f64,
    normals: [Lanes; 2],
    paths: [Paths; 2],
}

impl HestonPaths {
    pub fn new(heston: Heston) -> HestonPaths {
        let paths = || Paths { x: [0.0; LANES], v: [0.0; LANES] };
        let option = heston.option();
        HestonPaths {
            heston,
            option,
            discount: discount(&option),
            normals: [[0.0; LANES]; 2],
            paths: [paths(), paths()],
        }
    }
}

impl Engine for HestonPaths {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        let Heston { rate, dividend_yield, steps, kappa, theta, xi, rho, .. } = self.heston;
        let count = values.len();
        let dt = self.heston.maturity / f64::from(steps);
        let (root, free) = (libm::sqrt(dt), libm::sqrt(1.0 - rho * rho));
        let signs: &[f64] = if draws.antithetic { &[1.0, -1.0] } else { &[1.0] };
        for paths in &mut self.paths {
            paths.x[..count].fill(0.0);
            paths.v[..count].fill(self.heston.v0);
        }
        let [a, b] = &mut self.normals;
        for step in 0..u64::from(steps) {
            draws.normals(2 * step, a);
            draws.normals(2 * step + 1, b);
            for (paths, sign) in self.paths.iter_mut().zip(signs) {
                let lanes = paths.x[..count].iter_mut().zip(&mut paths.v);
                for ((x, v), (a, b)) in lanes.zip(a.iter().zip(b.iter())) {
                    let (a, b) = (sign * a, sign * b);
                    // `max` would swallow NaN.
                    let p = if *v <= 0.0 { 0.0 } else { *v };
                    let s = libm::sqrt(p) * root;
                    *x += (rate - dividend_yield - 0.5 * p) * dt + s * (rho * a + free * b);
                    *v += kappa * (theta - p) * dt + xi * s * a;
                }
            }
        }
        let value = |x: &f64| self.discount * payoff(&self.option, self.option.spot * core_math::exp(*x));
        averaged(draws.antithetic, values, |mirrored, values| {
            let paths = &self.paths[usize::from(mirrored)];
            values.iter_mut().zip(&paths.x).for_each(|(out, x)| *out = value(x));
        });
    }
}
