//! Detects jobs whose result is probably not what the user wants, or less accurate than its standard error suggests.
//!
//! [`of_spec`] needs only the spec, so a job is refused for its problems before any credit is spent.
//! [`of_samples`] judges the finished job. [`Spec::tolerance`] says which problems are errors.

use super::model::{Gbm, Heston, Model, Right};
use super::params::{Covariance, Params};
use super::plan;
use super::spec::{Output, Spec};
use super::summary::Summary;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Fault, SpecFault};
use forge_event::FailureCode;
use forge_spec::results::format::{counted, grouped, percent, rounded, rounded_to};
use forge_spec::results::report::non_finite_warnings;

/// A parameter above its limit here is refused, because it was probably given in percent instead of as a fraction.
const VOLATILITY_PLAUSIBLE_MAX: f64 = 2.0;
const RATE_PLAUSIBLE_MAX: f64 = 0.25;
const VARIANCE_PLAUSIBLE_MAX: f64 = 1.0;
const XI_PLAUSIBLE_MAX: f64 = 10.0;
/// A maturity of at least this many years is refused, because it was probably given in days or months.
const MATURITY_IMPLAUSIBLE_MIN: f64 = 30.0;
/// A job with fewer samples gets a warning, because its standard error is itself too uncertain.
const SAMPLES_RELIABLE_MIN: u64 = 100;
/// A job gets a warning if fewer samples than this lie beyond a requested quantile. The tail probability then has a
/// relative error of more than 20%.
const TAIL_SAMPLES_RELIABLE_MIN: f64 = 25.0;
/// A job gets a warning if a single sample accounts for more than this fraction of the variance. The central limit
/// theorem then does not apply yet, so the standard error is unreliable.
const VARIANCE_SHARE_MAX: f64 = 0.05;
/// A job fails if a single sample accounts for more than this fraction of the variance, and also for more than this many
/// average samples do. The second limit keeps a small job with an ordinary payoff from failing by chance.
const HEAVY_TAIL_SHARE_MIN: f64 = 0.2;
const HEAVY_TAIL_SAMPLES_MIN: f64 = 2000.0;

/// A problem with a spec.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Warning {
    /// JSON pointer to the field, relative to the spec.
    pub field: String,
    /// The error code with which the job is rejected, unless it tolerates the problem.
    pub code: FailureCode,
    pub detail: String,
    pub fix: String,
}

impl From<Warning> for SpecFault {
    fn from(warning: Warning) -> SpecFault {
        let pointer = format!("/spec{}", warning.field);
        SpecFault { pointer, code: warning.code, detail: warning.detail, fix: Some(warning.fix) }
    }
}

#[derive(Default)]
struct Found(Vec<Warning>);

/// Returns the warnings that follow from a valid spec.
pub fn of_spec(spec: &Spec) -> Vec<Warning> {
    let mut found = Found::default();
    let model = spec.model();
    if let Some(gbm) = model.gbm() {
        found.check_market(gbm);
    }
    match &spec.params {
        Params::Heston(heston) => found.check_heston(heston),
        Params::Barrier { monitoring, .. } => found.check_barrier(&model, monitoring.is_some()),
        Params::PortfolioVar { covariance, .. } => found.check_portfolio(covariance, spec.quantiles()),
        _ => {}
    }
    found.check_outputs(spec);
    found.0
}

/// Returns a warning if the diagonal of a portfolio's covariance is that of a correlation matrix.
pub fn of_variances(mut variances: impl ExactSizeIterator<Item = f64>) -> Option<Warning> {
    if variances.len() < 2 || !variances.all(|variance| (variance - 1.0).abs() < 1e-6) {
        return None;
    }
    Some(Warning {
        field: "/params/covariance".into(),
        code: FailureCode::CorrelationMatrix,
        detail: "every variance is 1, so `covariance` looks like a correlation matrix".into(),
        fix: "multiply entry (i, j) by the volatilities of assets i and j".into(),
    })
}

impl Found {
    fn add(&mut self, field: &str, code: FailureCode, detail: impl Into<String>, fix: impl Into<String>) {
        self.0.push(Warning { field: field.into(), code, detail: detail.into(), fix: fix.into() });
    }

    /// Warns if a parameter that is a fraction seems to have been given in percent.
    fn check_fraction(&mut self, name: &str, value: f64, plausible_max: f64) {
        if value.abs() > plausible_max {
            let detail = format!("`{name}` is a fraction, so {} means {}%", rounded(value), rounded(100.0 * value));
            let fix = format!("for {}%, use `params.{name}={}`", rounded(value), argument(value / 100.0));
            self.add(&format!("/params/{name}"), FailureCode::ImplausibleUnit, detail, fix);
        }
    }

    /// Warns about market parameters that seem to be in the wrong unit.
    fn check_market(&mut self, gbm: &Gbm) {
        self.check_fraction("volatility", gbm.volatility, VOLATILITY_PLAUSIBLE_MAX);
        self.check_fraction("rate", gbm.rate, RATE_PLAUSIBLE_MAX);
        self.check_fraction("dividend_yield", gbm.dividend_yield, RATE_PLAUSIBLE_MAX);
        if gbm.maturity >= MATURITY_IMPLAUSIBLE_MIN {
            let given = rounded(gbm.maturity);
            let years = argument(gbm.maturity / 365.0);
            let detail = format!("`maturity` is in years, so the option expires in {given} years");
            let fix = format!("for {given} days, use `params.maturity={years}`");
            self.add("/params/maturity", FailureCode::ImplausibleUnit, detail, fix);
        }
    }

    /// Warns about implausible units, too few time steps, and a payoff with infinite variance.
    fn check_heston(&mut self, heston: &Heston) {
        self.check_market(&heston.option());
        self.check_fraction("xi", heston.xi, XI_PLAUSIBLE_MAX);
        for (name, variance) in [("v0", heston.v0), ("theta", heston.theta)] {
            if variance > VARIANCE_PLAUSIBLE_MAX {
                let given = rounded(variance);
                let volatility = percent(libm::sqrt(variance));
                let detail = format!("`{name}` is a variance, so {given} means a volatility of {volatility}");
                let fix = format!("for a volatility of 20%, use `params.{name}=0.04`");
                self.add(&format!("/params/{name}"), FailureCode::ImplausibleUnit, detail, fix);
            }
        }
        let default_steps = heston.default_steps();
        if heston.steps < heston.accurate_steps_min() {
            let detail = format!(
                "with {}, the discretization bias may be significant, and the standard error does not include it",
                counted(heston.steps.into(), "time step")
            );
            let fix = if heston.steps < default_steps {
                format!("use `params.steps={default_steps}`")
            } else {
                "check `kappa`, `xi` and `maturity`".into()
            };
            self.add("/params/steps", FailureCode::TooFewSteps, detail, fix);
        }
        let explosion = second_moment_explosion(heston);
        if heston.option == Right::Call && heston.maturity >= explosion {
            let detail = format!(
                "the call's payoff has infinite variance beyond {} years (moment explosion), so the price converges \
                 slowly and its standard error is unreliable",
                rounded_to(explosion, 3)
            );
            let fix = "use `params.option=put` and put-call parity";
            self.add("/params/option", FailureCode::InfiniteVariance, detail, fix);
        }
    }

    /// Warns if the barrier is already breached, or if discrete monitoring was only implied.
    fn check_barrier(&mut self, model: &Model, is_monitoring_explicit: bool) {
        let Model::Barrier { gbm, barrier } = model else { return };
        if barrier.is_hit_at(gbm.spot) {
            let worth = if barrier.knock_in {
                "the option is knocked in and priced as a vanilla option"
            } else {
                "the option is knocked out and worthless"
            };
            let detail = format!("the spot {:?} already breaches the barrier {:?}: {worth}", gbm.spot, barrier.level);
            self.add("/params/barrier", FailureCode::BarrierBreached, detail, "check `barrier` and `direction`");
        } else if !is_monitoring_explicit {
            let detail = format!(
                "the barrier is monitored on only {}, so the price differs from that of a continuously monitored barrier",
                counted(barrier.steps().into(), "date")
            );
            let fix = "use `params.monitoring=continuous`, or confirm with `params.monitoring=discrete`";
            self.add("/params/monitoring", FailureCode::DiscreteMonitoring, detail, fix);
        }
    }

    /// Warns if the covariance looks like a correlation matrix, or if all quantiles describe gains.
    fn check_portfolio(&mut self, covariance: &Covariance, quantiles: &[f64]) {
        if let Covariance::Rows(rows) = covariance {
            self.0.extend(of_variances(rows.iter().enumerate().map(|(i, row)| row[i])));
        }
        if let Some(q) = quantiles.first()
            && quantiles.iter().all(|q| *q > 0.5)
        {
            let detail = "the samples are returns, so quantiles above 0.5 describe gains rather than losses";
            let fix = format!("for the {}% VaR, use `quantiles={}`", rounded(100.0 * q), argument(1.0 - q));
            self.add("/quantiles", FailureCode::UpperTail, detail, fix);
        }
    }

    /// Warns about outputs that the sampling settings make misleading or unreliable.
    fn check_outputs(&mut self, spec: &Spec) {
        let describes_spread = [Output::Variance, Output::Hist, Output::Quantiles].iter().any(|o| spec.wants(*o));
        if spec.antithetic && describes_spread {
            let detail = "with antithetic sampling, the variance, histogram and quantiles describe the averages of \
                          pairs, which are less spread out than the model's values";
            self.add("/antithetic", FailureCode::AntitheticDistribution, detail, "use `antithetic=false`");
        }
        if spec.exact_tail && plan::tail_lengths(spec) == [0; 2] {
            let detail = "`exact_tail` has no effect: it applies to quantiles other than the median with fewer \
                          than a million samples beyond them";
            self.add("/exact_tail", FailureCode::NoExactTail, detail, "use `exact_tail=false`");
        }
        let tail_probability = |q: &f64| q.min(1.0 - q);
        let most_extreme_quantile = spec
            .quantiles()
            .iter()
            .filter(|q| tail_probability(q) > 0.0)
            .min_by(|a, b| tail_probability(a).total_cmp(&tail_probability(b)));
        let samples_needed =
            most_extreme_quantile.map_or(0, |q| libm::round(TAIL_SAMPLES_RELIABLE_MIN / tail_probability(q)) as u64);
        if spec.samples < samples_needed.max(SAMPLES_RELIABLE_MIN) {
            let subject = match most_extreme_quantile {
                Some(q) if samples_needed > SAMPLES_RELIABLE_MIN => {
                    format!("quantile {q} and its expected shortfall are")
                }
                _ => "the estimate and its standard error are".into(),
            };
            let detail = format!("with only {}, {subject} unreliable", counted(spec.samples, "sample"));
            let fix = format!("use at least `samples={}`", samples_needed.max(SAMPLES_RELIABLE_MIN));
            self.add("/samples", FailureCode::TooFewSamples, detail, fix);
        }
    }
}

/// Formats a number for a command line, with six significant digits.
fn argument(value: f64) -> String {
    format!("{:?}", format!("{value:.5e}").parse().unwrap_or(value))
}

/// Returns the time in years beyond which the squared price in the Heston model has an infinite expectation, or
/// infinity if it never does.
///
/// Source: L. Andersen and V. Piterbarg, "Moment explosions in stochastic volatility models", Finance and Stochastics
/// 11 (2007) 29-50, proposition 3.1.
fn second_moment_explosion(heston: &Heston) -> f64 {
    let b = 2.0 * heston.rho * heston.xi - heston.kappa;
    let discriminant = b * b - 2.0 * heston.xi * heston.xi;
    let root = libm::sqrt(discriminant.abs());
    if discriminant < 0.0 {
        2.0 * core_math::atan2(root, b) / root
    } else if b > 0.0 {
        core_math::log((b + root) / (b - root)) / root
    } else {
        f64::INFINITY
    }
}

/// Returns the problems of a finished job, given the mean and variance of its samples.
pub fn of_samples(spec: &Spec, summary: &Summary, mean: f64, variance: Option<f64>) -> Vec<Fault> {
    let infinite = summary.positive_infinite + summary.negative_infinite;
    if summary.nan + infinite > 0 {
        let texts = non_finite_warnings("samples", summary.nan, infinite);
        return texts.map(|text| Fault::new(FailureCode::NotFinite, text)).collect();
    }
    let Some(variance) = variance else { return Vec::new() };
    let min = summary.min.value();
    let max = summary.max.value();
    let count = summary.count as f64;
    let distance = (max - mean).max(mean - min);
    // `share` is the part of the variance that the most extreme sample accounts for. With few samples it is large even
    // for a well-behaved model, so the threshold rises as the count falls.
    let share = distance / variance * distance / (count - 1.0);
    let share_max = VARIANCE_SHARE_MAX.max(SAMPLES_RELIABLE_MIN as f64 / count);

    let problem = if min == max {
        if !is_random(&spec.model()) {
            return Vec::new();
        }
        let detail = format!(
            "all {} samples equal {}, so the standard error of 0 says nothing about outcomes too rare to have been \
             sampled; check the parameters, or use more samples",
            grouped(summary.count),
            rounded(min)
        );
        Fault::new(FailureCode::TooFewSamples, detail)
    } else if !(variance / count).is_normal() {
        let detail = "the variance of the samples underflows or overflows a double, so the standard error is wrong";
        Fault::new(FailureCode::VarianceOutOfRange, detail)
    } else if share > share_max {
        let detail = format!(
            "a single sample accounts for {} of the variance: the result depends on rare events or a heavy tail, so \
             the mean and its standard error are unreliable; use more samples, and check that the variance is finite",
            percent(share)
        );
        let is_heavy = share > HEAVY_TAIL_SHARE_MIN.max(HEAVY_TAIL_SAMPLES_MIN / count);
        Fault::new(if is_heavy { FailureCode::HeavyTail } else { FailureCode::TooFewSamples }, detail)
    } else {
        return Vec::new();
    };
    alloc::vec![problem]
}

/// Returns `false` if all samples are known to be equal.
fn is_random(model: &Model) -> bool {
    match model {
        Model::Barrier { gbm, barrier } if barrier.is_hit_at(gbm.spot) && !barrier.knock_in => false,
        _ => model.gbm().is_none_or(|gbm| gbm.volatility > 0.0),
    }
}
