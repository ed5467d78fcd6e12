//! The `heston` model, discretized with Andersen's quadratic-exponential (QE) scheme with martingale correction.
//!
//! The next variance matches the mean m and the variance s² of its exact distribution. It is a scaled noncentral
//! chi-square variate if ψ = s²/m² is at most 1.5, and otherwise either zero or an exponential variate. Unlike an Euler
//! scheme, this stays accurate if the Feller condition 2κθ ≥ ξ² is violated. Step i uses normal 2i or uniform i for the
//! variance, and normal 2i + 1 for the price.
//!
//! Source: L. Andersen, "Simple and efficient simulation of the Heston stochastic volatility model", Journal of
//! Computational Finance 11 (2008) 1-42, with γ₁ = γ₂ = ½.

use super::draws::Draws;
use super::evaluator::{Engine, LANES};
use super::paths::Payoff;
use crate::math::{exp, ln, sqrt, vectorized};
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

    /// Advances one path by a time step from the variance `v`, given two normal variates and a uniform one. Returns the
    /// next variance and the step's log return. For speed, the scheme's quadratic and exponential cases share their
    /// divisions and one logarithm.
    #[inline(always)]
    fn advance<const EXPONENTIAL: bool>(&self, v: f64, [z_variance, z_price, u]: [f64; 3]) -> (f64, f64) {
        let m = self.mean[0] + self.mean[1] * v;
        let s2 = self.variance[0] + self.variance[1] * v;
        let is_quadratic = !EXPONENTIAL || s2 <= PSI_CRITICAL * m * m;
        let select = |quadratic: f64, exponential: f64| if is_quadratic { quadratic } else { exponential };
        // In Andersen's notation, `centre` is ab² or m, and `scale` is a or 1/β.
        let centre = select(sqrt((m * m - 0.5 * s2).abs()), m);
        let scale = select(0.5 * s2, s2 + m * m) / (m + centre + f64::MIN_POSITIVE);
        let root = sqrt(centre) + sqrt(scale) * z_variance;
        let mut next = root * root;
        if EXPONENTIAL {
            let excess = ln(m / (scale * u));
            next = select(next, if excess > 0.0 { scale * excess } else { 0.0 });
        }
        // Compute the martingale correction, which keeps the expected price exact despite the discrete steps. It needs
        // ln E[exp(a·next)], which is finite because spec validation requires ρξΔt ≤ 1.
        let a = self.k2 + 0.5 * self.k3;
        let rest = 1.0 - select(2.0 * a, a) * scale;
        let ratio = a * centre / rest;
        let log = ln(select(rest, 1.0 + ratio));
        let correction = select(ratio - 0.5 * log, log) + 0.5 * self.k3 * v;
        (next, self.drift + (self.k2 * next - correction) + sqrt(self.k3 * (v + next)) * z_price)
    }
}

/// Prices a European option by simulating paths of the Heston model.
#[derive(Clone, Copy, Debug)]
pub struct HestonPaths {
    payoff: Payoff,
    step: Step,
    steps: u32,
    v0: f64,
    /// Whether any time step can need the exponential case of Andersen's scheme. That case applies when the ratio ψ,
    /// which is at most ξ²/(2κθ), exceeds [`PSI_CRITICAL`].
    needs_exponential: bool,
}

impl HestonPaths {
    /// Precomputes the payoff and the coefficients of a time step.
    pub fn new(heston: &Heston) -> HestonPaths {
        let payoff = Payoff::new(&heston.option());
        let step = Step::new(heston);
        HestonPaths { payoff, step, steps: heston.steps, v0: heston.v0, needs_exponential: heston.can_reach_zero() }
    }

    /// Simulates one price path for each element of `returns`. The element accumulates the path's log return, and is
    /// finally replaced by the option's payoff.
    fn walk<const EXPONENTIAL: bool>(&self, draws: &mut Draws, returns: &mut [f64]) {
        let count = returns.len();
        returns.fill(0.0);
        vectorized!(draws.simd, {
            let HestonPaths { payoff, step, steps, v0, .. } = *self;
            let mut variances = [v0; LANES];
            let [mut z_variance, mut z_price, mut u] = [[0.0; LANES]; 3];
            for i in 0..u64::from(steps) {
                draws.normals(2 * i, &mut z_variance[..count]);
                draws.normals(2 * i + 1, &mut z_price[..count]);
                if EXPONENTIAL {
                    draws.uniforms(i, &mut u[..count]);
                }
                let drawn = z_variance.iter().zip(&z_price).zip(&u);
                for ((x, v), ((z_variance, z_price), u)) in returns.iter_mut().zip(&mut variances).zip(drawn) {
                    let (next, log_return) = step.advance::<EXPONENTIAL>(*v, [*z_variance, *z_price, *u]);
                    *v = next;
                    *x += log_return;
                }
            }
            for x in returns {
                *x = payoff.at(exp(*x));
            }
        });
    }
}

impl Engine for HestonPaths {
    fn evaluate(&mut self, draws: &mut Draws, values: &mut [f64]) {
        if self.needs_exponential { self.walk::<true>(draws, values) } else { self.walk::<false>(draws, values) }
    }
}
