//! The spec of a Monte Carlo job.

use super::fields::describe;
use super::model::Model;
use super::params::Params;
use crate::waivers::{Doubts, Tolerance};
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::FailureCode;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_spec::canonical::canonical;
use forge_spec::faults::{Faults, OWN_MODEL_FIX};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum number of samples per job.
pub const SAMPLES_MAX: u64 = 1 << 40;
/// Number of samples if a spec does not set it. A bootstrap sample resamples a whole column, so fewer are usual.
const SAMPLES_DEFAULT: u64 = 1_000_000;
const RESAMPLES_DEFAULT: u64 = 10_000;
/// Maximum number of time steps per path.
pub const STEPS_MAX: u64 = 65_536;
/// The problems that fail a job unless it waives them.
pub const DOUBTS: Doubts = &[
    "antithetic_distribution",
    "barrier_breached",
    "correlation_matrix",
    "heavy_tail",
    "implausible_unit",
    "infinite_variance",
    "variance_out_of_range",
];

/// A statistic that a job can request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Output {
    Mean,
    Variance,
    Stderr,
    Hist,
    Quantiles,
}

/// The bins of a histogram.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Bins {
    /// The edges of the bins, in strictly increasing order.
    pub edges: Vec<f64>,
}

/// A validated spec. The field order is that of the canonical JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Spec {
    #[serde(flatten)]
    pub params: Params,
    /// Number of samples, or of pairs if `antithetic` is set. Never 0 after validation.
    #[serde(default)]
    pub samples: u64,
    pub seed: u64,
    pub stream: u64,
    pub antithetic: bool,
    /// The statistics to compute, sorted. Validation fills in the defaults, so this is always `Some` afterwards.
    outputs: Option<Vec<Output>>,
    /// The histogram's bins, or `None` if no histogram was requested.
    hist: Option<Bins>,
    /// The quantiles to compute, in the order in which the client listed them. Empty if none were requested.
    quantiles: Option<Vec<f64>>,
    pub exact_tail: bool,
    /// Whether warnings are treated as errors.
    pub strict: bool,
    /// The doubts about the input that the job accepts as warnings, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waive: Vec<FailureCode>,
}

impl Spec {
    /// Returns which problems with the input this job accepts.
    pub fn tolerance(&self) -> Tolerance<'_> {
        Tolerance { doubts: DOUBTS, is_strict: self.strict, waived: &self.waive }
    }

    /// Returns whether the job requests this output.
    pub fn wants(&self, output: Output) -> bool {
        self.outputs.iter().flatten().any(|wanted| *wanted == output)
    }

    /// Returns whether the job needs a quantile sketch (an approximate distribution of its samples), either for its
    /// quantiles or for the standard error of its variance.
    pub fn needs_sketch(&self) -> bool {
        self.wants(Output::Quantiles) || self.wants(Output::Variance)
    }

    /// Returns whether the job needs a histogram or a quantile sketch, and not only sums and counts. If so, each shard
    /// stores its distribution in a blob.
    pub fn needs_distribution(&self) -> bool {
        self.needs_sketch() || self.wants(Output::Hist)
    }

    /// Returns the bin edges, if a histogram was requested.
    pub fn edges(&self) -> Option<&Vec<f64>> {
        self.hist.as_ref().map(|hist| &hist.edges)
    }

    /// Returns the requested quantiles, in the client's order.
    pub fn quantiles(&self) -> &[f64] {
        self.quantiles.as_deref().unwrap_or_default()
    }

    /// Returns the model in the form that is sent to agents.
    pub fn model(&self) -> Model {
        self.params.model()
    }

    /// Validates a client's spec.
    pub fn read(value: &Value, faults: &mut Faults) -> Option<Spec> {
        let read = describe().read(value, faults);
        // Replace the generic codes with ones that are more precise for these fields.
        for fault in faults.iter_mut() {
            fault.code = match (&*fault.pointer, fault.code) {
                ("/spec/model", FailureCode::UnknownValue) => FailureCode::UnknownModel,
                ("/spec/params/weights" | "/spec/params/lower", FailureCode::TooLargeInline) => FailureCode::OutOfRange,
                ("/spec/params/mean" | "/spec/params/upper", FailureCode::TooLargeInline) => {
                    FailureCode::LengthMismatch
                }
                (_, code) => code,
            };
            let is_typo = fault.fix.as_ref().is_some_and(|fix| fix.starts_with("did you mean"));
            if fault.code == FailureCode::UnknownModel && !is_typo {
                fault.fix = Some(OWN_MODEL_FIX.into());
            }
        }
        let mut spec: Spec = read?;
        spec.params.check(faults);
        // Zero means that the client left `samples` out.
        if spec.samples == 0 {
            spec.samples = if spec.is_bootstrap() { RESAMPLES_DEFAULT } else { SAMPLES_DEFAULT };
        }
        spec.check_antithetic(faults);
        spec.fill_outputs(faults);
        spec.check_edges(faults);
        spec.check_quantiles(faults);
        spec.waive.sort_unstable_by_key(|code| code.name());
        spec.waive.dedup();
        Some(spec)
    }

    fn is_bootstrap(&self) -> bool {
        matches!(self.params, Params::Bootstrap { .. })
    }

    /// Rejects antithetic sampling for the models that it does not apply to.
    fn check_antithetic(&self, faults: &mut Faults) {
        let detail = match self.params {
            Params::Bootstrap { .. } => "antithetic sampling does not apply to the bootstrap",
            Params::PortfolioVar { .. } => {
                "antithetic sampling does not apply to `portfolio_var`: every pair would average to the mean return"
            }
            _ => return,
        };
        if self.antithetic {
            faults.add("/spec/antithetic", FailureCode::OutOfRange, detail, "use `antithetic=false`");
        }
    }

    /// Defaults `outputs` to the mean and standard error, plus the histogram and quantiles if they are configured.
    /// A portfolio also gets its value at risk, and a bootstrap its variance and 95% percentile interval.
    fn fill_outputs(&mut self, faults: &mut Faults) {
        self.quantiles = self.quantiles.take().or_else(|| match self.params {
            Params::PortfolioVar { .. } => Some(vec![0.01, 0.025, 0.05]),
            Params::Bootstrap { .. } => Some(vec![0.025, 0.975]),
            _ => None,
        });
        let mut defaults = vec![Output::Mean, Output::Stderr];
        if self.is_bootstrap() {
            defaults.push(Output::Variance);
        }
        if self.hist.is_some() {
            defaults.push(Output::Hist);
        }
        if !self.quantiles().is_empty() {
            defaults.push(Output::Quantiles);
        }
        let outputs = self.outputs.get_or_insert(defaults);
        for (i, output) in outputs.iter().enumerate() {
            if outputs[..i].contains(output) {
                faults.add(format!("/spec/outputs/{i}"), FailureCode::Duplicate, "duplicate output", "remove it");
            }
        }
        outputs.sort_unstable();
    }

    /// Validates the histogram's edges, and drops them if no histogram was requested.
    fn check_edges(&mut self, faults: &mut Faults) {
        match self.edges() {
            None if self.wants(Output::Hist) => {
                let detail = "`hist` is required when `outputs` includes `hist`";
                faults.add("/spec/hist", FailureCode::MissingField, detail, "add `hist.edges=0,10,20`");
            }
            Some(edges) if edges.len() < 2 => {
                let detail = format!("a histogram needs at least 2 edges, got {}", edges.len());
                faults.add("/spec/hist/edges", FailureCode::OutOfRange, detail, "provide n + 1 edges for n bins");
            }
            Some(edges) => faults.check_ascending("/spec/hist/edges", edges),
            None => {}
        }
        if !self.wants(Output::Hist) {
            self.hist = None;
        }
    }

    /// Requires quantiles if they are among the outputs, and otherwise clears their settings.
    fn check_quantiles(&mut self, faults: &mut Faults) {
        let is_wanted = self.wants(Output::Quantiles);
        if is_wanted && self.quantiles().is_empty() {
            let detail = "`quantiles` must not be empty when `outputs` includes `quantiles`";
            faults.add("/spec/quantiles", FailureCode::MissingField, detail, "add `quantiles=0.01,0.99`");
        }
        let quantiles = if is_wanted { self.quantiles.take().unwrap_or_default() } else { Vec::new() };
        // `+ 0.0` turns -0 into 0.
        self.quantiles = Some(quantiles.into_iter().map(|quantile| quantile + 0.0).collect());
        self.exact_tail &= is_wanted;
    }

    /// Returns the canonical JSON, keeping only the lower triangle of a covariance that would not fit otherwise.
    pub fn canonical(&self) -> Vec<u8> {
        let whole = canonical(self);
        let mut small = self.clone();
        if whole.len() > INLINE_BYTES_MAX && small.params.keep_triangle() { canonical(&small) } else { whole }
    }
}
