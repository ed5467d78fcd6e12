//! The `params` of each model, as written in a spec.

use super::covariance::{self, ASSETS_MAX};
use super::expr::{self, Names, Program};
use super::model::{Barrier, Gbm, Heston, Model, Monitoring, volume};
use super::spec::STEPS_MAX;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::{Digest, FailureCode};
use forge_spec::faults::{Faults, excerpt, lengths_agree};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A model and its parameters as written in a spec. [`Params::model`] converts them to the form sent to agents.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "model", content = "params", rename_all = "snake_case")]
pub enum Params {
    Pi {},
    European(Gbm),
    Asian {
        #[serde(flatten)]
        gbm: Gbm,
        steps: u32,
        averaging: String,
    },
    Barrier {
        #[serde(flatten)]
        gbm: Gbm,
        /// The number of dates on which the barrier is monitored, or `None` for continuous monitoring.
        steps: Option<u32>,
        barrier: f64,
        /// `up` if the barrier is hit from below, or `down` if from above. Validation fills it in if the spec omits it.
        #[serde(default)]
        direction: String,
        knock: String,
        /// `continuous` or `discrete`. It stays `None` after validation if discrete monitoring was only implied by
        /// `steps`, which produces a warning.
        monitoring: Option<String>,
    },
    Integral {
        expression: String,
        lower: Vec<f64>,
        upper: Vec<f64>,
    },
    Expr {
        expression: String,
        constants: BTreeMap<String, f64>,
    },
    Heston(Heston),
    PortfolioVar {
        weights: Vec<f64>,
        /// The expected return of each asset. Validation fills in zeros if the spec omits it.
        mean: Option<Vec<f64>>,
        covariance: Covariance,
    },
    Bootstrap {
        column: Digest,
        statistic: String,
    },
}

/// A covariance matrix, given inline or as a `.npy` blob.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Covariance {
    Blob(Digest),
    /// The rows of the full matrix or of its lower triangle.
    Rows(Vec<Vec<f64>>),
}

impl Params {
    /// The model's name.
    pub fn name(&self) -> Value {
        serde_json::to_value(self).expect("parameters serialize to JSON")["model"].take()
    }

    /// Returns the model in the form that is sent to agents.
    pub fn model(&self) -> Model {
        match self.clone() {
            Params::Pi {} => Model::Pi,
            Params::European(gbm) => Model::European(gbm),
            Params::Asian { gbm, steps, averaging } => Model::Asian { gbm, steps, geometric: averaging == "geometric" },
            Params::Barrier { gbm, steps, barrier, direction, knock, .. } => {
                let monitoring = steps.map_or(Monitoring::Continuous, Monitoring::Discrete);
                let barrier = Barrier { level: barrier, up: direction == "up", knock_in: knock == "in", monitoring };
                Model::Barrier { gbm, barrier }
            }
            Params::Integral { expression, lower, upper } => Model::Integral { expression, lower, upper },
            Params::Expr { expression, constants } => {
                Model::Expr { expression, constants: constants.into_iter().collect() }
            }
            Params::Heston(heston) => Model::Heston(heston),
            Params::PortfolioVar { weights, mean, covariance } => {
                let mean = mean.unwrap_or_default();
                match covariance {
                    Covariance::Blob(covariance) => Model::PortfolioVarBlob { weights, mean, covariance },
                    Covariance::Rows(rows) => {
                        // Keep only the lower triangle, packed row by row.
                        let covariance = rows.iter().enumerate().flat_map(|(i, row)| &row[..=i]).copied().collect();
                        Model::PortfolioVar { weights, mean, covariance }
                    }
                }
            }
            Params::Bootstrap { column, statistic } => Model::Bootstrap { column, median: statistic == "median" },
        }
    }

    /// Reduces an inline covariance to its lower triangle. Returns `false` if there is no inline covariance.
    pub fn keep_triangle(&mut self) -> bool {
        let Params::PortfolioVar { covariance: Covariance::Rows(rows), .. } = self else { return false };
        for (i, row) in rows.iter_mut().enumerate() {
            row.truncate(i + 1);
        }
        true
    }

    /// Checks the rules that span several parameters and fills in dependent defaults.
    pub fn check(&mut self, faults: &mut Faults) {
        match self {
            Params::Barrier { gbm, steps, barrier, direction, monitoring, .. } => {
                if direction.is_empty() {
                    *direction = if *barrier >= gbm.spot { "up" } else { "down" }.into();
                }
                // Without steps, monitoring defaults to continuous. Continuous monitoring drops any given steps.
                match (monitoring.as_deref(), *steps) {
                    (Some("continuous"), _) | (None, None) => (*monitoring, *steps) = (Some("continuous".into()), None),
                    (Some(_), None) => {
                        let detail = "discrete monitoring requires the number of monitoring dates";
                        faults.add("/spec/params/steps", FailureCode::MissingField, detail, "add `params.steps=252`");
                    }
                    (_, Some(_)) => {}
                }
            }
            Params::Heston(heston) => check_heston(heston, faults),
            Params::Integral { expression, lower, upper } => check_integral(expression, lower, upper, faults),
            Params::Expr { expression, constants } => check_expression(expression, constants, faults),
            Params::PortfolioVar { weights, mean, covariance } => {
                let count = weights.len();
                if !(1..=ASSETS_MAX).contains(&count) {
                    let detail = format!("a portfolio must have 1 to {ASSETS_MAX} assets, got {count}");
                    faults.add("/spec/params/weights", FailureCode::OutOfRange, detail, "provide one weight per asset");
                    return;
                }
                let mean = mean.get_or_insert_with(|| vec![0.0; count]);
                lengths_agree(faults, "/spec/params/mean", "assets", count, mean.len());
                if let Covariance::Rows(rows) = covariance {
                    covariance::check_rows(rows, count, "/spec/params/covariance", faults);
                }
            }
            _ => {}
        }
    }
}

/// Fills in the default number of steps, and rejects too few for Andersen's quadratic-exponential (QE) scheme.
fn check_heston(heston: &mut Heston, faults: &mut Faults) {
    if heston.steps == 0 {
        heston.steps = heston.default_steps();
    }
    // With longer steps, the expectation in the martingale correction can be infinite.
    if f64::from(heston.steps) < heston.rho * heston.xi * heston.maturity {
        let detail = format!(
            "the Heston model's QE scheme requires at least `rho` × `xi` × `maturity` steps, got {}",
            heston.steps
        );
        let fix = if heston.accurate_steps_min() <= STEPS_MAX as u32 {
            format!("use `params.steps={}`", heston.default_steps())
        } else {
            "check `xi`, which is a fraction, and `maturity`, which is in years".into()
        };
        faults.add("/spec/params/steps", FailureCode::TooFewSteps, detail, &fix);
    }
}

/// Checks the bounds of the domain and then the integrand, and reports the first problem.
fn check_integral(expression: &str, lower: &[f64], upper: &[f64], faults: &mut Faults) {
    const UPPER: &str = "/spec/params/upper";
    if !(1..=expr::VARIABLES_MAX as usize).contains(&lower.len()) {
        let detail =
            format!("the integration domain must have 1 to {} dimensions, got {}", expr::VARIABLES_MAX, lower.len());
        faults.add(
            "/spec/params/lower",
            FailureCode::OutOfRange,
            detail,
            "provide a bound for each variable in the expression",
        );
    } else if !lengths_agree(faults, UPPER, "bounds", lower.len(), upper.len()) {
        // `lengths_agree` has added the fault.
    } else if let Some(i) = lower.iter().zip(upper).position(|(lower, upper)| lower >= upper) {
        let detail =
            format!("the upper bound of x{i} must exceed the lower bound, got [{:?}, {:?}]", lower[i], upper[i]);
        faults.add(format!("{UPPER}/{i}"), FailureCode::OutOfRange, detail, "swap the bounds and negate the result");
    } else if !volume(lower, upper).is_normal() {
        let detail =
            format!("the integration domain's volume overflows or underflows a double: {:?}", volume(lower, upper));
        faults.add(UPPER, FailureCode::OutOfRange, detail, "rescale some of the coordinates");
    } else {
        compile(expression, Names::Box(lower.len() as u32), faults);
    }
}

/// Checks the names of the constants, and then the expression.
fn check_expression(expression: &str, constants: &BTreeMap<String, f64>, faults: &mut Faults) {
    const CONSTANTS: &str = "/spec/params/constants";
    let bad_name = constants.keys().find_map(|name| Some((name, expr::check_name(name).err()?)));
    if let Some((name, rule)) = bad_name {
        let detail = format!("invalid constant name `{}`: {rule}", excerpt(name));
        faults.add(CONSTANTS, FailureCode::BadName, detail, "rename the constant");
    } else {
        let constants: Vec<(String, f64)> = constants.clone().into_iter().collect();
        compile(expression, Names::Draws(&constants), faults);
    }
}

/// Adds a fault if the expression does not compile.
fn compile(expression: &str, names: Names<'_>, faults: &mut Faults) {
    if let Err(fault) = Program::compile(expression, names) {
        let detail = format!("at character {}: {}", fault.position, fault.detail);
        let default_fix = "use an arithmetic expression such as max(exp(0.2*z0) - 1, 0)";
        let fix = if fault.fix.is_empty() { default_fix } else { &fault.fix };
        faults.add("/spec/params/expression", fault.code, detail, fix);
    }
}
