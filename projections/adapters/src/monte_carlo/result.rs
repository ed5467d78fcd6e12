//! The result document of a `monte_carlo` job.

use super::model::{Gbm, Right};
use super::params::Params;
use crate::fields::{Field, Type, optional, required};
use crate::results::format::{counted, estimate, grouped, percent, round_step, rounded, rounded_to};
use crate::results::report::{Chart, Content, FollowUp, Report, Summary, Table, Z_95};
use crate::results::{Document, Float, Numbers, list_of, unsigned, warnings_field};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::Metadata;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Approximate number of bins in a suggested histogram.
const SUGGESTED_BINS: u32 = 20;

/// The result document of a `monte_carlo` job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct MonteCarloResult {
    pub samples: u64,
    /// Number of samples that are NaN.
    pub nan: u64,
    /// Number of infinite samples of either sign.
    pub inf: u64,
    pub mean: Float,
    pub variance: Option<Float>,
    pub stderr: Option<Float>,
    pub min: Float,
    pub max: Float,
    pub hist: Option<Histogram>,
    pub quantiles: Option<Vec<Quantile>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The histogram in a result document.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Histogram {
    pub edges: Vec<Float>,
    pub counts: Vec<u64>,
    /// Number of samples below the first bin.
    pub under: u64,
    /// Number of samples above the last bin.
    pub over: u64,
    /// Number of samples that are NaN.
    pub nan: u64,
}

/// A quantile in a result document, with its expected shortfall.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Quantile {
    pub q: Float,
    pub value: Float,
    pub expected_shortfall: Float,
    pub rule: String,
    pub exact: bool,
    pub relative_error: Float,
}

impl Document for MonteCarloResult {
    const KIND: &'static str = "monte_carlo";
    const HAS_RUNNING_ESTIMATE: bool = true;

    fn fields() -> Vec<Field> {
        let float = Float::describe;
        let histogram = vec![
            required("edges", list_of(float()), "Bin edges, ascending."),
            required("counts", list_of(unsigned()), "Number of samples in each bin."),
            required("under", unsigned(), "Number of samples below the first bin."),
            required("over", unsigned(), "Number of samples above the last bin."),
            required("nan", unsigned(), "Number of NaN samples."),
        ];
        let quantile = vec![
            required("q", float(), "The probability."),
            required("value", float(), "The quantile."),
            required(
                "expected_shortfall",
                float(),
                "Mean of the tail beyond the quantile (CVaR): the lowest fraction `q` of the samples if `q` is at most \
                 0.5, and the highest fraction 1 − `q` otherwise. Like `value`, it is negative for a portfolio's loss.",
            ),
            required("rule", Type::Enum(&["lower"]), "The quantile definition, as in NumPy's `method`."),
            required(
                "exact",
                Type::Boolean,
                "Whether `value` and `expected_shortfall` come from exact order statistics rather than a sketch.",
            ),
            required(
                "relative_error",
                float(),
                "Bound on the relative error of `value`, and of each sample in `expected_shortfall`. \
                 It does not include the sampling error.",
            ),
        ];
        vec![
            required("samples", unsigned(), "Number of samples."),
            required("nan", unsigned(), "Number of NaN samples."),
            required("inf", unsigned(), "Number of infinite samples."),
            required("mean", float(), "Sample mean."),
            optional("variance", float(), "Unbiased sample variance; `null` if not requested or for a single sample."),
            optional("stderr", float(), "Standard error of the mean; `null` if not requested or for a single sample."),
            required("min", float(), "Smallest sample."),
            required("max", float(), "Largest sample."),
            optional("hist", Type::Object(histogram), "Histogram; `null` if not requested."),
            optional("quantiles", list_of(Type::Object(quantile)), "Quantiles; `null` if not requested."),
            warnings_field(),
        ]
    }

    fn numbers(&self) -> Numbers {
        let moments = [("mean", Some(self.mean)), ("stderr", self.stderr), ("variance", self.variance)];
        let quantiles =
            self.quantiles.iter().flatten().flat_map(|Quantile { q, value, expected_shortfall, .. }| {
                [(format!("quantile_{}", q.0), value.0), (format!("expected_shortfall_{}", q.0), expected_shortfall.0)]
            });
        let moments = moments.into_iter().filter_map(|(name, value)| Some((name.into(), value?.0)));
        moments.chain(quantiles).chain([("min".into(), self.min.0), ("max".into(), self.max.0)]).collect()
    }

    fn summary(&self) -> Summary {
        Summary::estimate(self.mean.0, self.stderr.and_then(Float::finite))
    }

    fn report(&self, spec: &Value, _metadata: &Metadata) -> Report {
        let params = Params::deserialize(spec).ok();
        let summary = self.summary();
        let quantity = params.as_ref().map_or_else(|| "Mean".into(), quantity);
        let caption = format!("{quantity}, from {}", counted(self.samples, "sample"));
        let mut report = Report { caption, ..Report::default() };
        report.statistic("Mean", summary.to_string());
        if let Some(error) = summary.standard_error {
            report.caption += " (± one standard error)";
            let [low, high] = [-Z_95, Z_95].map(|z| estimate(self.mean.0 + z * error, error));
            match params {
                // The uncertainty of the statistic is the spread of the resamples, not the error of their mean.
                Some(Params::Bootstrap { .. }) => {
                    report
                        .statistic("Bootstrap standard error", rounded_to(error * libm::sqrt(self.samples as f64), 3));
                }
                _ => report.statistic("95% CI", format!("{}{} to {}{}", low.value, low.unit, high.value, high.unit)),
            }
        }
        for (label, value) in [("Variance", self.variance), ("Min", Some(self.min)), ("Max", Some(self.max))] {
            report.statistics.extend(value.map(|value| (label.into(), rounded(value.0))));
        }
        for Quantile { q, value, expected_shortfall, relative_error, .. } in self.quantiles.iter().flatten() {
            // Show only the digits that the quantile's error bound justifies: three at the sketch's usual 0.4%, and up
            // to six if the bound is tighter.
            let digits = 3 + [1e-3, 1e-4, 1e-5].iter().filter(|bound| relative_error.0 < **bound).count() as i32;
            let label = if q.0 == 0.5 { "Median".into() } else { format!("p{}", rounded(q.0 * 100.0)) };
            report.statistic(label, rounded_to(value.0, digits));
            if matches!(params, Some(Params::PortfolioVar { .. })) && q.0 <= 0.1 {
                let level = rounded(100.0 - q.0 * 100.0);
                report.statistic(format!("{level}% VaR"), rounded_to(-value.0, digits));
                report.statistic(format!("{level}% ES"), rounded_to(-expected_shortfall.0, digits));
            } else if q.0 <= 0.1 || q.0 >= 0.9 {
                report.statistic(format!("ES at p{}", rounded(q.0 * 100.0)), rounded_to(expected_shortfall.0, digits));
            }
        }
        report.statistic("Samples", grouped(self.samples));
        report.warnings.clone_from(&self.warnings);
        report.plot_hint = Some("submit the job with `hist.edges=[…]` to get a histogram");
        match &self.hist {
            Some(hist) => report.section("Histogram", self.histogram(hist)),
            None => report.follow_up = self.with_histogram(spec),
        }
        report
    }
}

impl MonteCarloResult {
    /// Presents a histogram as a chart of densities and a table of counts.
    fn histogram(&self, hist: &Histogram) -> Content {
        let share = |count: u64| count as f64 / self.samples as f64;
        let bins = || hist.edges.windows(2).map(|bin| (bin[0].0, bin[1].0)).zip(hist.counts.iter().copied());
        let outside = hist.under + hist.over;
        let mut chart = Chart {
            x_label: "Sample value".into(),
            y_label: "Density".into(),
            // Density rather than count, so that wide bins do not look more likely than narrow ones.
            bars: bins().map(|((from, to), count)| [from, to, share(count) / (to - from)]).collect(),
            marker: self.mean.finite().map(|mean| (mean, format!("Mean {}", self.summary()))),
            ..Chart::default()
        };
        if outside > 0 {
            chart.notes.push(format!("{} out of range", counted(outside, "sample")));
        }

        let mut rows = Vec::new();
        let mut bars = Vec::new();
        let mut add_row = |bin: String, count: u64| {
            rows.push(vec![bin, grouped(count), percent(share(count))]);
            bars.push(count as f64);
        };
        if hist.under > 0
            && let Some(edge) = hist.edges.first()
        {
            add_row(format!("below {}", rounded(edge.0)), hist.under);
        }
        for ((from, to), count) in bins() {
            add_row(format!("{} to {}", rounded(from), rounded(to)), count);
        }
        if hist.over > 0
            && let Some(edge) = hist.edges.last()
        {
            add_row(format!("above {}", rounded(edge.0)), hist.over);
        }
        Content::Chart(chart, Table { columns: vec!["Bin", "Samples", "Share"], rows, bars })
    }

    /// Suggests the same job with round bins that cover four standard deviations on either side of the mean.
    fn with_histogram(&self, spec: &Value) -> Option<FollowUp> {
        let mean = self.mean.finite()?;
        let min = self.min.finite()?;
        let max = self.max.finite()?;
        let deviation = self.stderr.map_or(f64::INFINITY, |error| error.0 * libm::sqrt(self.samples as f64));
        let low = min.max(mean - 4.0 * deviation);
        let high = max.min(mean + 4.0 * deviation);
        if high <= low {
            return None;
        }
        let width = round_step((high - low) / f64::from(SUGGESTED_BINS));
        let start_in_widths = libm::floor(low / width);
        // Rounded in decimal, so that 0.3 does not become 0.30000000000000004.
        let edge = |bin: u32| format!("{:.9e}", (start_in_widths + f64::from(bin)) * width).parse::<f64>().ok();
        // One extra bin makes up for rounding the start down.
        let edges: Vec<f64> = (0..=SUGGESTED_BINS + 1).filter_map(edge).collect();
        let mut spec = spec.as_object()?.clone();
        spec.insert("hist".into(), json!({"edges": edges}));
        if let Some(Value::Array(outputs)) = spec.get_mut("outputs") {
            outputs.push("hist".into());
        }
        let reason = "This job did not compute a histogram.";
        let action = "Rerun with a histogram";
        Some(FollowUp { reason, action, spec: spec.into() })
    }
}

/// Names the quantity that the mean estimates.
fn quantity(params: &Params) -> String {
    let option = |style: &str, Gbm { option, strike, spot, .. }: Gbm| {
        let right = if option == Right::Call { "call" } else { "put" };
        format!("Price of {style} {right} with strike {} and spot {}", rounded(strike), rounded(spot))
    };
    match params {
        Params::Pi {} => "Estimate of π".into(),
        Params::European(gbm) => option("a European", *gbm),
        Params::Heston(heston) => option("a European", heston.option()) + " under the Heston model",
        Params::Asian { gbm, .. } => option("an Asian", *gbm),
        Params::Barrier { gbm, barrier, direction, knock, .. } => {
            let article = if direction == "up" { "an" } else { "a" };
            option(&format!("{article} {direction}-and-{knock}"), *gbm) + ", barrier at " + &rounded(*barrier)
        }
        Params::Integral { expression, .. } => format!("Integral of {expression}"),
        Params::Expr { expression, .. } => format!("Expected value of {expression}"),
        Params::PortfolioVar { .. } => "Mean portfolio return".into(),
        Params::Bootstrap { statistic, .. } => format!("Average of the resampled {statistic}s"),
    }
}
