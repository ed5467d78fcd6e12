//! The models and their parameters, in the form sent to agents.
//!
//! The order in which a kernel evaluates a model is part of the model's definition, since it determines the rounding.

use super::covariance::{self, triangle_index};
use super::expr::{self, Names, Program};
use super::spec::STEPS_MAX;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// Whether an option is a put or a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    Put,
    Call,
}

/// An option on an asset that follows geometric Brownian motion.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Gbm {
    pub spot: f64,
    pub strike: f64,
    /// Continuously compounded risk-free rate, as a fraction per year.
    pub rate: f64,
    /// Continuous dividend yield, as a fraction per year.
    pub dividend_yield: f64,
    /// Annualized volatility, as a fraction.
    pub volatility: f64,
    /// Time to maturity, in years.
    pub maturity: f64,
    pub option: Right,
}

/// An option on an asset with Heston stochastic volatility.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Heston {
    pub spot: f64,
    pub strike: f64,
    /// Continuously compounded risk-free rate, as a fraction per year.
    pub rate: f64,
    /// Continuous dividend yield, as a fraction per year.
    pub dividend_yield: f64,
    /// Time to maturity, in years.
    pub maturity: f64,
    pub option: Right,
    /// The number of time steps. Never 0 after validation.
    #[serde(default)]
    pub steps: u32,
    /// Initial variance. All variances are annualized.
    pub v0: f64,
    /// Mean-reversion speed, per year.
    pub kappa: f64,
    /// Long-run variance.
    pub theta: f64,
    /// Volatility of the variance.
    pub xi: f64,
    /// Correlation of the two Brownian motions.
    pub rho: f64,
}

impl Heston {
    /// Returns the option's contract terms, with the volatility set to zero.
    pub fn option(&self) -> Gbm {
        let Heston { spot, strike, rate, dividend_yield, maturity, option, .. } = *self;
        Gbm { spot, strike, rate, dividend_yield, volatility: 0.0, maturity, option }
    }

    /// Returns whether the variance gets close enough to zero that Andersen's quadratic-exponential (QE) scheme needs
    /// its exponential branch, which is slower.
    pub fn can_reach_zero(&self) -> bool {
        self.xi * self.xi >= 3.0 * self.kappa * self.theta
    }

    /// Returns the number of time steps below which the simulation's discretization bias can exceed about 0.5% of an
    /// at-the-money price.
    ///
    /// A step must be short compared with the time in which the variance reverts to its mean or diffuses to zero.
    pub fn accurate_steps_min(&self) -> u32 {
        let variance = (self.v0 + self.theta * (self.kappa * self.maturity).min(1.0)) / 2.0;
        let diffusion = if variance > 0.0 { self.xi / libm::sqrt(variance) } else { 0.0 };
        libm::ceil(2.0 * self.maturity * (2.0 * self.kappa).max(diffusion).max(self.xi)).max(8.0) as u32
    }

    /// Returns the number of steps for a spec that does not set it.
    pub fn default_steps(&self) -> u32 {
        self.accurate_steps_min().saturating_mul(4).min(STEPS_MAX as u32)
    }
}

/// When a barrier is compared with the price.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Monitoring {
    Continuous,
    /// The barrier is checked on this many equally spaced dates, the last of which is the maturity.
    Discrete(u32),
}

/// The barrier of a knock-in or knock-out option.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Barrier {
    pub level: f64,
    /// Whether the barrier is hit from below.
    pub up: bool,
    pub knock_in: bool,
    pub monitoring: Monitoring,
}

impl Barrier {
    /// Returns whether a price touches or crosses the barrier.
    pub fn is_hit_at(&self, price: f64) -> bool {
        if self.up { price >= self.level } else { price <= self.level }
    }

    /// Returns the number of time steps to simulate.
    pub fn steps(&self) -> u32 {
        match self.monitoring {
            Monitoring::Continuous => 1,
            Monitoring::Discrete(dates) => dates,
        }
    }
}

/// A model with its parameters.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Model {
    Pi,
    European(Gbm),
    Asian {
        gbm: Gbm,
        steps: u32,
        geometric: bool,
    },
    Barrier {
        gbm: Gbm,
        barrier: Barrier,
    },
    /// The integral of an expression over a box.
    Integral {
        expression: String,
        lower: Vec<f64>,
        upper: Vec<f64>,
    },
    /// An expression in uniform and normal variates and constants. The constants are sorted by name.
    Expr {
        expression: String,
        constants: Vec<(String, f64)>,
    },
    Heston(Heston),
    PortfolioVar {
        weights: Vec<f64>,
        mean: Vec<f64>,
        /// The lower triangle of the covariance matrix, packed row by row.
        covariance: Vec<f64>,
    },
    /// The mean or the median of a random resample of the data in the blob `column`.
    Bootstrap {
        column: Digest,
        median: bool,
    },
    /// Like `PortfolioVar`, but with the covariance in a `.npy` blob.
    PortfolioVarBlob {
        weights: Vec<f64>,
        mean: Vec<f64>,
        covariance: Digest,
    },
}

impl Model {
    /// Returns whether a GPU can compute the model's samples.
    pub fn runs_on_gpus(&self) -> bool {
        !matches!(self, Model::Bootstrap { .. })
    }

    /// Returns the number of time steps per path, or 1 for models without paths.
    pub fn steps(&self) -> u32 {
        match self {
            Model::Asian { steps, .. } => *steps,
            Model::Barrier { barrier, .. } => barrier.steps(),
            Model::Heston(heston) => heston.steps,
            _ => 1,
        }
    }

    /// Returns the option's parameters, if the model has constant volatility.
    pub fn gbm(&self) -> Option<&Gbm> {
        match self {
            Model::European(gbm) | Model::Asian { gbm, .. } | Model::Barrier { gbm, .. } => Some(gbm),
            _ => None,
        }
    }

    /// Compiles the model's expression. Returns `None` if it has none or it does not compile.
    pub fn program(&self) -> Option<Program> {
        let (text, names) = match self {
            Model::Expr { expression, constants } => (expression, Names::Draws(constants)),
            Model::Integral { expression, lower, .. } => (expression, Names::Box(u32::try_from(lower.len()).ok()?)),
            _ => return None,
        };
        Program::compile(text, names).ok()
    }

    /// Returns the model's input blob: a data column or a covariance matrix.
    pub fn blob(&self) -> Option<&Digest> {
        match self {
            Model::Bootstrap { column: blob, .. } | Model::PortfolioVarBlob { covariance: blob, .. } => Some(blob),
            _ => None,
        }
    }

    /// Returns whether the model's values are always non-negative.
    pub fn is_payoff(&self) -> bool {
        self.gbm().is_some() || matches!(self, Model::Pi | Model::Heston(_))
    }

    /// Returns whether a kernel can run the model. Used to validate untrusted payloads.
    pub fn is_valid(&self) -> bool {
        match self {
            Model::Expr { .. } => self.program().is_some(),
            Model::Integral { lower, upper, .. } => {
                (1..=expr::VARIABLES_MAX as usize).contains(&lower.len())
                    && lower.len() == upper.len()
                    && self.program().is_some()
            }
            Model::PortfolioVar { weights, mean, covariance } => {
                // The covariance is a packed lower triangle, whose length is the index at which row `count` would
                // start.
                let count = weights.len();
                (1..=covariance::ASSETS_MAX).contains(&count)
                    && mean.len() == count
                    && covariance.len() == triangle_index(count, 0)
                    && covariance::factor(covariance, count).is_ok()
            }
            Model::PortfolioVarBlob { weights, mean, .. } => {
                (1..=covariance::ASSETS_MAX).contains(&weights.len()) && mean.len() == weights.len()
            }
            _ => (1..=STEPS_MAX).contains(&u64::from(self.steps())),
        }
    }
}

/// Returns the volume of a box, multiplying the side lengths in order.
pub fn volume(lower: &[f64], upper: &[f64]) -> f64 {
    lower.iter().zip(upper).fold(1.0, |volume, (lower, upper)| volume * (upper - lower))
}
