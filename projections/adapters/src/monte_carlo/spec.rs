//! The spec of a Monte Carlo job.

use super::fields::describe;
use super::model::Model;
use super::params::Params;
use crate::canonical::canonical;
use crate::faults::Faults;
use crate::warnings::Warnings;
use alloc::format;
use alloc::vec::Vec;
use forge_event::limits::INLINE_BYTES_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Most samples of a job.
pub const SAMPLES_MAX: u64 = 1 << 40;
/// Most monitoring steps of a path.
pub const STEPS_MAX: u64 = 65_536;

/// What a result contains.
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
    /// Ascending.
    pub edges: Vec<f64>,
}

/// A spec without faults, in the order of its canonical JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Spec {
    #[serde(flatten)]
    pub params: Params,
    /// Number of samples; with `antithetic`, of pairs.
    pub samples: u64,
    pub seed: u64,
    pub stream: u64,
    pub antithetic: bool,
    /// Ascending. `None` only while a client's spec is read.
    outputs: Option<Vec<Output>>,
    /// `None` if no histogram was requested.
    hist: Option<Bins>,
    /// In the given order; empty if quantiles were not requested.
    quantiles: Option<Vec<f64>>,
    pub exact_tail: bool,
    /// Turn warnings into errors.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub strict: bool,
}

impl Spec {
    pub fn wants(&self, output: Output) -> bool {
        self.outputs.iter().flatten().any(|wanted| *wanted == output)
    }

    /// Edges of the histogram, if there is one.
    pub fn edges(&self) -> Option<&Vec<f64>> {
        self.hist.as_ref().map(|hist| &hist.edges)
    }

    pub fn quantiles(&self) -> &[f64] {
        self.quantiles.as_deref().unwrap_or_default()
    }

    pub fn model(&self) -> Model {
        self.params.model()
    }

    /// Reads a spec sent by a client.
    pub fn read(value: &Value, faults: &mut Faults) -> Option<Spec> {
        let read = describe().read(value, faults);
        for fault in faults.iter_mut() {
            fault.code = match (&*fault.pointer, fault.code) {
                ("/spec/model", "unknown-value") => "unknown-model",
                ("/spec/params/weights" | "/spec/params/lower", "too-large-inline") => "out-of-range",
                ("/spec/params/mean" | "/spec/params/upper", "too-large-inline") => "length-mismatch",
                (_, code) => code,
            };
        }
        let mut spec: Spec = read?;
        spec.params.check(faults);
        if spec.antithetic && matches!(spec.params, Params::Bootstrap { .. }) {
            let (detail, fix) = ("a resample has no mirror image", "set it to false, or leave it out");
            faults.add("/spec/antithetic", "out-of-range", detail, fix);
        }
        spec.fill_outputs(faults);
        spec.check_edges(faults);
        spec.check_quantiles(faults);
        Some(spec)
    }

    /// Without `outputs`, a histogram or quantiles are computed if the spec describes them.
    fn fill_outputs(&mut self, faults: &mut Faults) {
        let described =
            [(Output::Hist, self.hist.is_some()), (Output::Quantiles, !self.quantiles().is_empty())].into_iter();
        let usual = || {
            let described = described.filter(|(_, is_described)| *is_described).map(|(output, _)| output);
            [Output::Mean, Output::Stderr].into_iter().chain(described).collect()
        };
        let outputs = self.outputs.get_or_insert_with(usual);
        for (i, output) in outputs.iter().enumerate() {
            if outputs[..i].contains(output) {
                faults.add(format!("/spec/outputs/{i}"), "duplicate", "this output stands twice", "leave one out");
            }
        }
        outputs.sort_unstable();
    }

    fn check_edges(&mut self, faults: &mut Faults) {
        match self.edges() {
            None if self.wants(Output::Hist) => {
                let detail = "`outputs` asks for `hist`, so `hist` must give its edges";
                faults.add("/spec/hist", "missing-field", detail, "add \"hist\": {\"edges\": [0.0, 10.0, 20.0]}");
            }
            Some(edges) if edges.len() < 2 => {
                let detail = format!("a histogram needs at least 2 edges, there are {}", edges.len());
                faults.add("/spec/hist/edges", "out-of-range", detail, "n edges make n - 1 bins");
            }
            Some(edges) => faults.check_ascending("/spec/hist/edges", edges),
            None => {}
        }
        if !self.wants(Output::Hist) {
            self.hist = None;
        }
    }

    fn check_quantiles(&mut self, faults: &mut Faults) {
        let is_wanted = self.wants(Output::Quantiles);
        if is_wanted && self.quantiles().is_empty() {
            let detail = "`outputs` asks for `quantiles`, so `quantiles` must name at least one";
            faults.add("/spec/quantiles", "missing-field", detail, "add \"quantiles\": [0.01, 0.99]");
        }
        let quantiles = self.quantiles.take().filter(|_| is_wanted).unwrap_or_default();
        // `+ 0.0` turns -0 into 0.
        self.quantiles = Some(quantiles.into_iter().map(|quantile| quantile + 0.0).collect());
        self.exact_tail &= is_wanted;
    }

    /// Warnings for the result.
    pub fn warnings(&self) -> Warnings {
        let mut warnings = Warnings::default();
        let model = self.model();
        if let Model::Barrier { gbm, barrier, knock_in, .. } = &model
            && model.is_breached()
        {
            let worth = if *knock_in {
                "it is knocked in, and worth what it is without a barrier"
            } else {
                "it is knocked out, and worth 0"
            };
            let text = format!("the spot {:?} has breached the barrier {barrier:?} from the start: {worth}", gbm.spot);
            warnings.add("barrier-breached", text);
        }
        warnings
    }

    /// Canonical JSON. The lower triangle of a large covariance is enough.
    pub fn canonical(&self) -> Vec<u8> {
        let whole = canonical(self);
        let mut small = self.clone();
        if whole.len() > INLINE_BYTES_MAX && small.params.keep_triangle() { canonical(&small) } else { whole }
    }
}
