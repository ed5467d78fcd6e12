//! The `heston` model, discretized with Andersen's quadratic-exponential (QE) scheme with martingale correction.
//!
//! The next variance matches the mean m and the variance s² of its exact distribution. It is a scaled noncentral
//! chi-square variate if ψ = s²/m² is at most 1.5, and otherwise either zero or an exponential variate. Unlike an Euler
//! scheme, this stays accurate if the Feller condition 2κθ ≥ ξ² is violated. Step i uses normal 2i or uniform i for the
//! variance, and normal 2i + 1 for the price.
//!
//! Source: L. Andersen, "Simple and efficient simulation of the Heston stochastic volatility model", Journal of
//! Computational Finance 11 (2008) 1-42, with γ₁ = γ₂ = ½.

use super::paths::Payoff;
use super::walk::{Draw, Walk};
use crate::math::{exp, ln};
use crate::real::Real;
use forge_adapters::monte_carlo::model::Heston;

/// The value of ψ at which the scheme switches from the quadratic to the exponential branch.
const PSI_CRITICAL: f64 = 1.5;
/// The lower bound on ξ, the volatility of the variance, by which the scheme divides. A smaller ξ is raised to this
/// value, with a negligible effect on prices.
const XI_MIN: f64 = 1e-7;

/// The precomputed coefficients of one time step in a simulation of the Heston model.
#[derive(Clone, Copy, Debug)]
struct Step {
    /// `mean` and `variance` give the mean m and the variance s² of the asset's variance after the step. Both are
    /// linear functions of the asset's current variance, stored as (intercept, slope).
    mean: [f64; 2],
    variance: [f64; 2],
    drift: f64,
    /// The constants K₂ and K₃ in Andersen's paper on the quadratic-exponential scheme. His K₄ equals K₃ here.
    k2: f64,
    k3: f64,
}

impl Step {
    /// Precomputes the coefficients of one time step of Andersen's quadratic-exponential scheme.
    fn new(heston: &Heston) -> Step {
        let Heston { kappa, theta, rho, .. } = *heston;
        let dt = heston.maturity / f64::from(heston.steps);
        let xi = heston.xi.max(XI_MIN);
        let decay = exp(-kappa * dt);
        let reverted = -core_math::expm1(-kappa * dt);
        let spread = xi * xi * if reverted > f64::EPSILON { reverted / kappa } else { dt };
        Step {
            mean: [theta * reverted, decay],
            variance: [0.5 * theta * reverted * spread, decay * spread],
            drift: (heston.rate - heston.dividend_yield) * dt,
            k2: 0.5 * dt * (kappa * rho / xi - 0.5) + rho / xi,
            k3: 0.5 * dt * (1.0 - rho * rho),
        }
    }

    /// Advances one path by a time step from the variance `v`, given two normal variates. Returns the next variance and
    /// the step's log return. For speed, the scheme's quadratic and exponential cases share their divisions and one
    /// logarithm. Only the exponential case needs the `uniform` variate, and without one that case is left out.
    #[inline(always)]
    fn advance<R: Real>(&self, v: R, [z_variance, z_price]: [R; 2], uniform: Option<R>) -> (R, R) {
        let m = R::parameter(self.mean[0]) + R::parameter(self.mean[1]) * v;
        let s2 = R::parameter(self.variance[0]) + R::parameter(self.variance[1]) * v;
        let is_quadratic = s2.at_most(m * PSI_CRITICAL * m);
        let select = |quadratic: R, exponential: R| {
            if uniform.is_some() { R::select(is_quadratic, quadratic, exponential) } else { quadratic }
        };
        // In Andersen's notation, `centre` is ab² or m, and `scale` is a or 1/β.
        let centre = select((m * m - s2 * 0.5).abs().sqrt(), m);
        let scale = select(s2 * 0.5, s2 + m * m) / (m + centre + f64::MIN_POSITIVE);
        let root = centre.sqrt() + scale.sqrt() * z_variance;
        let mut next = root * root;
        if let Some(u) = uniform {
            let excess = ln(m / (scale * u));
            next = select(next, R::select(excess.greater(0.0), scale * excess, 0.0));
        }
        // Compute the martingale correction, which keeps the expected price exact despite the discrete steps. It needs
        // ln E[exp(a·next)], which is finite because spec validation requires ρξΔt ≤ 1.
        let k2 = R::parameter(self.k2);
        let k3 = R::parameter(self.k3);
        let a = k2 + k3 * 0.5;
        let rest = R::from(1.0) - select(a * 2.0, a) * scale;
        let ratio = a * centre / rest;
        let log = ln(select(rest, ratio + 1.0));
        let correction = select(ratio - log * 0.5, log) + k3 * 0.5 * v;
        (next, R::parameter(self.drift) + (k2 * next - correction) + (k3 * (v + next)).sqrt() * z_price)
    }
}

/// Prices a European option by simulating paths of the Heston model.
///
/// `D` is the number of random variables per step. It is 3 if any step can need the exponential case of Andersen's
/// scheme, and otherwise 2. That case applies when the ratio ψ, which is at most ξ²/(2κθ), exceeds [`PSI_CRITICAL`].
#[derive(Clone, Copy, Debug)]
pub struct HestonPaths<const D: usize> {
    payoff: Payoff,
    step: Step,
    steps: u32,
    v0: f64,
}

impl<const D: usize> HestonPaths<D> {
    /// Precomputes the payoff and the coefficients of a time step.
    pub fn new(heston: &Heston) -> Self {
        HestonPaths {
            payoff: Payoff::new(&heston.option()),
            step: Step::new(heston),
            steps: heston.steps,
            v0: heston.v0,
        }
    }
}

/// The state is the log return and the variance.
impl<const D: usize> Walk<D> for HestonPaths<D> {
    const DRAWS: [Draw; D] = {
        let all = [Draw { stride: 2, ..Draw::NORMAL }, Draw { first: 1, stride: 2, ..Draw::NORMAL }, Draw::UNIFORM];
        *all.first_chunk().expect("a step has at most three variables")
    };

    fn steps(&self) -> u32 {
        self.steps
    }

    fn start(&self) -> [f64; 2] {
        [0.0, self.v0]
    }

    #[inline(always)]
    fn step<R: Real>(&self, [log_price, v]: [R; 2], draws: [R; D]) -> [R; 2] {
        let (next, log_return) = self.step.advance(v, [draws[0], draws[1]], draws.get(2).copied());
        [log_price + log_return, next]
    }

    #[inline(always)]
    fn value<R: Real>(&self, [log_price, _]: [R; 2]) -> R {
        self.payoff.at(exp(log_price))
    }
}
