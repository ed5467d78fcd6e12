//! The result document of a `monte_carlo` job.

use super::model::{Gbm, Right};
use super::params::Params;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::Metadata;
use forge_spec::fields::{Field, Type, optional, required};
use forge_spec::results::format::{counted, estimate, grouped, interval, round_step, rounded, rounded_to};
use forge_spec::results::report::{Chart, Content, FollowUp, Report, Summary, Table, Z_95};
use forge_spec::results::{Document, Float, Numbers, list_of, unsigned, warnings_field};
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
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variance_stderr: Option<Float>,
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
    #[serde(default)]
    pub counts_stderr: Vec<Float>,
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
    /// The ends of the 95% confidence interval.
    pub low: Option<Float>,
    pub high: Option<Float>,
    pub expected_shortfall: Float,
    pub expected_shortfall_stderr: Option<Float>,
    pub rule: String,
    pub exact: bool,
    pub relative_error: Float,
}

/// Returns the standard error of a bin's count. Agresti and Coull's adjustment keeps that of an empty bin above zero.
pub(super) fn count_stderr(count: u64, samples: u64) -> f64 {
    let share = (count as f64 + 2.0) / (samples as f64 + 4.0);
    libm::sqrt(samples as f64 * share * (1.0 - share))
}

impl Quantile {
    /// Formats the quantile times `sign`, with its interval.
    fn value_text(&self, sign: f64) -> String {
        let value = sign * self.value.0;
        let Some((low, high)) = self.low.zip(self.high) else { return self.without_error(value) };
        let (low, high) = if sign < 0.0 { (-high.0, -low.0) } else { (low.0, high.0) };
        let [value, low, high] = interval(value, low, high);
        format!("{value} (95% CI {low} to {high})")
    }

    /// Formats the expected shortfall times `sign`, with its standard error.
    fn shortfall_text(&self, sign: f64) -> String {
        let shortfall = sign * self.expected_shortfall.0;
        match self.expected_shortfall_stderr.and_then(Float::finite) {
            Some(error) => estimate(shortfall, error).to_string(),
            None => self.without_error(shortfall),
        }
    }

    /// Formats a value with the digits that the sketch supports.
    fn without_error(&self, value: f64) -> String {
        rounded_to(value, if self.exact { 6 } else { 3 })
    }
}

impl Document for MonteCarloResult {
    const KIND: &'static str = "monte_carlo";
    const HAS_RUNNING_ESTIMATE: bool = true;

    fn fields() -> Vec<Field> {
        let float = Float::describe;
        let histogram = vec![
            required("edges", list_of(float()), "Bin edges, ascending."),
            required("counts", list_of(unsigned()), "Number of samples in each bin."),
            optional("counts_stderr", list_of(float()), "Standard error of each count."),
            required("under", unsigned(), "Number of samples below the first bin."),
            required("over", unsigned(), "Number of samples above the last bin."),
            required("nan", unsigned(), "Number of NaN samples."),
        ];
        let quantile = vec![
            required("q", float(), "The probability."),
            required("value", float(), "The quantile."),
            optional(
                "low",
                float(),
                "Lower end of the quantile's 95% confidence interval; −∞ if there are too few samples.",
            ),
            optional("high", float(), "Upper end of that interval, which covers both sampling and `relative_error`."),
            required(
                "expected_shortfall",
                float(),
                "Mean of the tail beyond the quantile (CVaR): the lowest fraction `q` of the samples if `q` is at most \
                 0.5, and the highest fraction 1 − `q` otherwise. Like `value`, it is negative for a portfolio's loss.",
            ),
            optional("expected_shortfall_stderr", float(), "Its standard error, from sampling and `relative_error`."),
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
            optional("variance_stderr", float(), "Standard error of `variance`."),
            optional("stderr", float(), "Standard error of the mean; `null` for a single sample."),
            required("min", float(), "Smallest sample."),
            required("max", float(), "Largest sample."),
            optional("hist", Type::Object(histogram), "Histogram; `null` if not requested."),
            optional("quantiles", list_of(Type::Object(quantile)), "Quantiles; `null` if not requested."),
            warnings_field(),
        ]
    }

    fn numbers(&self) -> Numbers {
        let mut numbers = Numbers::new();
        let mut add = |name: String, value: Option<Float>| numbers.extend(value.map(|value| (name, value.0)));
        add("mean".into(), Some(self.mean));
        add("stderr".into(), self.stderr);
        add("variance".into(), self.variance);
        add("variance_stderr".into(), self.variance_stderr);
        for quantile in self.quantiles.iter().flatten() {
            let q = quantile.q.0;
            add(format!("quantile_{q}"), Some(quantile.value));
            add(format!("quantile_{q}_low"), quantile.low);
            add(format!("quantile_{q}_high"), quantile.high);
            add(format!("expected_shortfall_{q}"), Some(quantile.expected_shortfall));
            add(format!("expected_shortfall_{q}_stderr"), quantile.expected_shortfall_stderr);
        }
        add("min".into(), Some(self.min));
        add("max".into(), Some(self.max));
        numbers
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
                    let spread = error * libm::sqrt(self.samples as f64);
                    let spread_error = self.variance_stderr.map(|error| error.0 / (2.0 * spread));
                    report.statistic("Bootstrap standard error", Summary::estimate(spread, spread_error).to_string());
                }
                _ => report.statistic("95% CI", format!("{}{} to {}{}", low.value, low.unit, high.value, high.unit)),
            }
        }
        if let Some(variance) = self.variance {
            let error = self.variance_stderr.and_then(Float::finite);
            report.statistic("Variance", Summary::estimate(variance.0, error).to_string());
        }
        report.statistic("Min", rounded(self.min.0));
        report.statistic("Max", rounded(self.max.0));
        for quantile in self.quantiles.iter().flatten() {
            let q = quantile.q.0;
            let label = if q == 0.5 { "Median".into() } else { format!("p{}", rounded(q * 100.0)) };
            report.statistic(&label, quantile.value_text(1.0));
            if matches!(params, Some(Params::PortfolioVar { .. })) && q <= 0.1 {
                let level = rounded(100.0 - q * 100.0);
                report.statistic(format!("{level}% VaR"), quantile.value_text(-1.0));
                report.statistic(format!("{level}% ES"), quantile.shortfall_text(-1.0));
            } else if q <= 0.1 || q >= 0.9 {
                report.statistic(format!("ES at {label}"), quantile.shortfall_text(1.0));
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
            let error = count_stderr(count, self.samples) / self.samples as f64;
            rows.push(vec![bin, grouped(count), format!("{}%", estimate(100.0 * share(count), 100.0 * error))]);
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
