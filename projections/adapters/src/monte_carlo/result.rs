//! The result document of a `monte_carlo` job.

use super::model::{Gbm, Right};
use super::params::Params;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::Metadata;
use forge_spec::fields::{Field, Type, optional, required};
use forge_spec::results::format::{counted, estimate, grouped, interval, large, round_step, rounded, rounded_to};
use forge_spec::results::report::{Chart, Content, FollowUp, Report, Summary, Table, Z_95};
use forge_spec::results::{Document, Float, Numbers, list_of, unsigned, warnings_field};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Approximate number of bins in a suggested histogram.
const SUGGESTED_BINS: u32 = 20;
/// The names of the two models whose main result is not just the mean of their samples. A portfolio reports its value
/// at risk, and a bootstrap reports the spread of its resamples as the error.
const PORTFOLIO_VAR: &str = "portfolio_var";
const BOOTSTRAP: &str = "bootstrap";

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
    /// Returns whether this is in the lower tail, where a portfolio's returns are losses.
    fn is_loss(&self) -> bool {
        self.q.0 < 0.5
    }

    /// Formats the level of the value at risk in percent: 99 for the 0.01 quantile.
    fn confidence_level(&self) -> String {
        rounded(100.0 - self.q.0 * 100.0)
    }

    /// Formats the quantile times `sign`, and the ends of its interval, which are empty if it has none.
    fn rounded_with_interval(&self, sign: f64) -> [String; 3] {
        let value = sign * self.value.0;
        match self.low.zip(self.high) {
            Some((low, high)) if !value.is_nan() && sign < 0.0 => rounded_interval(value, -high.0, -low.0),
            Some((low, high)) if !value.is_nan() => rounded_interval(value, low.0, high.0),
            _ => [self.without_error(value), String::new(), String::new()],
        }
    }

    /// Formats the quantile times `sign`, with its interval.
    fn value_text(&self, sign: f64) -> String {
        let [value, low, high] = self.rounded_with_interval(sign);
        if low.is_empty() { value } else { format!("{value} (95% CI {low} to {high})") }
    }

    /// Formats the expected shortfall times `sign`, with its standard error.
    fn shortfall_text(&self, sign: f64) -> String {
        let shortfall = sign * self.expected_shortfall.0;
        match self.expected_shortfall_stderr.map(Float::finite) {
            Some(Some(error)) => estimate(shortfall, error).to_string(),
            Some(None) => roughly(shortfall),
            None => self.without_error(shortfall),
        }
    }

    /// Formats a value that has no error estimate: with 6 significant digits if the quantile is exact, and with 3 if it
    /// is estimated from a sketch.
    fn without_error(&self, value: f64) -> String {
        rounded_to(value, if self.exact { 6 } else { 3 })
    }
}

/// Formats an estimate and the ends of its interval. If one end is open, the other decides which digits are significant.
fn rounded_interval(value: f64, low: f64, high: f64) -> [String; 3] {
    if low.is_finite() && high.is_finite() {
        interval(value, low, high)
    } else if low.is_finite() && low < value {
        let [value, low, _] = interval(value, low, value + (value - low));
        [value, low, large(high)]
    } else if high.is_finite() && value < high {
        let [value, _, high] = interval(value, value - (high - value), high);
        [value, large(low), high]
    } else {
        [value, low, high].map(roughly)
    }
}

/// Formats an estimate whose error the samples cannot bound, with two significant digits.
fn roughly(value: f64) -> String {
    large(format!("{value:.1e}").parse().unwrap_or(value))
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
            required("q", float(), "The quantile's probability, such as 0.99 for p99."),
            required("value", float(), "The quantile; NaN if any sample is NaN."),
            optional(
                "low",
                float(),
                "Lower end of the quantile's 95% confidence interval; −∞ if there are too few samples.",
            ),
            optional(
                "high",
                float(),
                "Upper end of the quantile's 95% confidence interval, which covers both sampling and `relative_error`.",
            ),
            required(
                "expected_shortfall",
                float(),
                "Mean of the tail beyond the quantile (CVaR): the lowest fraction `q` of the samples if `q` is at most \
                 0.5, and the highest fraction 1 − `q` otherwise. Like `value`, it is negative for a portfolio's loss.",
            ),
            optional(
                "expected_shortfall_stderr",
                float(),
                "Standard error of `expected_shortfall`, from sampling and `relative_error`; NaN if there are too few samples.",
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
            optional("variance_stderr", float(), "Standard error of `variance`."),
            optional("stderr", float(), "Standard error of the mean; `null` for a single sample."),
            required("min", float(), "Smallest sample."),
            required("max", float(), "Largest sample."),
            optional("hist", Type::Object(histogram), "Histogram; `null` if not requested."),
            optional("quantiles", list_of(Type::Object(quantile)), "Quantiles; `null` if not requested."),
            warnings_field(),
        ]
    }

    fn numbers(&self, spec_json: &[u8]) -> Numbers {
        let mut numbers = Numbers::new();
        let mut add = |name: String, value: Option<Float>| numbers.extend(value.map(|value| (name, value.0)));
        match self.headline(&model_in(spec_json)) {
            Headline::Mean => {}
            Headline::ValueAtRisk(quantile) => {
                let negated = |value: Float| Float(-value.0);
                add("value_at_risk".into(), Some(negated(quantile.value)));
                add("value_at_risk_low".into(), quantile.high.map(negated));
                add("value_at_risk_high".into(), quantile.low.map(negated));
            }
            Headline::Bootstrap => {
                add("statistic".into(), Some(self.mean));
                add("statistic_stderr".into(), self.standard_deviation().map(Float));
            }
        }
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

    fn summary(&self, spec_json: &[u8]) -> Summary {
        match self.headline(&model_in(spec_json)) {
            Headline::Mean => self.mean_with_error(),
            Headline::ValueAtRisk(quantile) => {
                let [loss, ..] = quantile.rounded_with_interval(-1.0);
                let unit = format!(" VaR at {}%", quantile.confidence_level());
                Summary { value: Float(-quantile.value.0).finite(), ..Summary::text(loss, unit) }
            }
            Headline::Bootstrap => Summary::estimate(self.mean.0, self.standard_deviation()),
        }
    }

    fn report(&self, spec: &Value, _metadata: &Metadata) -> Report {
        let params = Params::deserialize(spec).ok();
        let model = spec["model"].as_str().unwrap_or_default();
        let mut report = Report::default();
        match self.headline(model) {
            Headline::Mean => self.lead_with_mean(params.as_ref(), &mut report),
            Headline::ValueAtRisk(quantile) => self.lead_with_value_at_risk(quantile, &mut report),
            Headline::Bootstrap => self.lead_with_bootstrap(spec, &mut report),
        }
        if let Some(variance) = self.variance {
            let error = self.variance_stderr.and_then(Float::finite);
            report.statistic("Variance", Summary::estimate(variance.0, error).to_string());
        }
        report.statistic("Min", rounded(self.min.0));
        report.statistic("Max", rounded(self.max.0));
        for quantile in self.quantiles.iter().flatten() {
            let q = quantile.q.0;
            if model == PORTFOLIO_VAR && quantile.is_loss() {
                continue; // The report has led with it, as a value at risk.
            }
            let label = if q == 0.5 { "Median".into() } else { format!("p{}", rounded(q * 100.0)) };
            report.statistic(&label, quantile.value_text(1.0));
            if model != BOOTSTRAP && (q <= 0.1 || q >= 0.9) {
                report.statistic(format!("ES at {label}"), quantile.shortfall_text(1.0));
            }
        }
        if self.stderr.is_some() {
            let exception = if model == BOOTSTRAP { ", except in the first line" } else { "" };
            report.explain_errors(&format!("of the simulation, which more samples reduce{exception}"));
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

/// The quantity that the summary and the report of a result show first.
enum Headline<'a> {
    /// The mean of the samples, which is a price, an integral or an expected value.
    Mean,
    /// A portfolio's loss at this quantile of its returns.
    ValueAtRisk(&'a Quantile),
    /// A statistic of some data. Its standard error is the spread of the resamples, and not the error of their mean.
    Bootstrap,
}

/// Returns the `model` of a spec, or an empty string if that cannot be read.
fn model_in(spec_json: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Spec {
        model: String,
    }
    serde_json::from_slice(spec_json).map(|spec: Spec| spec.model).unwrap_or_default()
}

impl MonteCarloResult {
    fn headline(&self, model: &str) -> Headline<'_> {
        match model {
            BOOTSTRAP => Headline::Bootstrap,
            PORTFOLIO_VAR => {
                let rarest = self.loss_quantiles().min_by(|a, b| a.q.0.total_cmp(&b.q.0));
                rarest.map_or(Headline::Mean, Headline::ValueAtRisk)
            }
            _ => Headline::Mean,
        }
    }

    fn loss_quantiles(&self) -> impl Iterator<Item = &Quantile> {
        self.quantiles.iter().flatten().filter(|quantile| quantile.is_loss())
    }

    fn mean_with_error(&self) -> Summary {
        Summary::estimate(self.mean.0, self.stderr.and_then(Float::finite))
    }

    /// Returns the standard deviation of the samples. It is derived from `stderr`, so that it is available even if the
    /// job did not request `variance`.
    fn standard_deviation(&self) -> Option<f64> {
        Some(self.stderr?.finite()? * libm::sqrt(self.samples as f64))
    }

    fn lead_with_mean(&self, params: Option<&Params>, report: &mut Report) {
        let (label, quantity) = params.map_or_else(|| ("Mean", "Mean".into()), quantity);
        let mean = self.mean_with_error();
        report.caption = format!("{quantity}, from {}", counted(self.samples, "sample"));
        report.statistic(label, mean.to_string());
        if mean.standard_error.is_some() {
            report.caption += " (± one standard error)";
        }
        // Samples that are all equal say nothing about the width of the interval.
        if let Some(error) = mean.standard_error.filter(|error| *error > 0.0) {
            let [low, high] = [-Z_95, Z_95].map(|z| estimate(self.mean.0 + z * error, error));
            report.statistic("95% CI", format!("{}{} to {}{}", low.value, low.unit, high.value, high.unit));
        }
    }

    fn lead_with_value_at_risk(&self, rarest: &Quantile, report: &mut Report) {
        report.caption = format!(
            "The loss that is exceeded with a probability of {}% is {}, from {}",
            rounded(100.0 * rarest.q.0),
            rarest.value_text(-1.0),
            counted(self.samples, "sample")
        );
        let mut quantiles = Vec::from_iter(self.loss_quantiles());
        quantiles.sort_by(|a, b| a.q.0.total_cmp(&b.q.0));
        for quantile in quantiles {
            let level = quantile.confidence_level();
            report.statistic(format!("{level}% VaR"), quantile.value_text(-1.0));
            report.statistic(format!("{level}% ES"), quantile.shortfall_text(-1.0));
        }
        report.statistic("Mean return", self.mean_with_error().to_string());
    }

    fn lead_with_bootstrap(&self, spec: &Value, report: &mut Report) {
        let statistic = spec["params"]["statistic"].as_str().unwrap_or("mean");
        let resamples = counted(self.samples, "resample");
        report.caption = format!("The {statistic} of the data ± its standard error, estimated from {resamples}");
        let estimate = Summary::estimate(self.mean.0, self.standard_deviation());
        let note = if estimate.error.is_some() { " (bootstrap standard error)" } else { "" };
        report.statistic(format!("Estimated {statistic}"), format!("{estimate}{note}"));
        let quantile = |q: f64| self.quantiles.iter().flatten().find(|quantile| quantile.q.0 == q);
        // With too few resamples, the ends of the interval are themselves unbounded.
        let is_bounded = |end: Option<Float>| end.is_none_or(|end| end.0.is_finite());
        if let Some((low, high)) = quantile(0.025).zip(quantile(0.975))
            && is_bounded(low.low)
            && is_bounded(high.high)
        {
            let [_, low, high] = interval(self.mean.0, low.value.0, high.value.0);
            report.statistic("95% CI", format!("{low} to {high} (percentile interval)"));
        }
    }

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
            marker: self.mean.finite().map(|mean| (mean, format!("Mean {}", self.mean_with_error().labelled()))),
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
        let deviation = self.standard_deviation().unwrap_or(f64::INFINITY);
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

/// Names the quantity that the mean estimates: as a short label, and as a phrase.
fn quantity(params: &Params) -> (&'static str, String) {
    let option = |style: &str, Gbm { option, strike, spot, .. }: Gbm| {
        let right = if option == Right::Call { "call" } else { "put" };
        format!("Price of {style} {right} with strike {} and spot {}", rounded(strike), rounded(spot))
    };
    match params {
        Params::Pi {} => ("Estimate of π", "Estimate of π".into()),
        Params::European(gbm) => ("Price", option("a European", *gbm)),
        Params::Heston(heston) => ("Price", option("a European", heston.option()) + " under the Heston model"),
        Params::Asian { gbm, .. } => ("Price", option("an Asian", *gbm)),
        Params::Barrier { gbm, barrier, direction, knock, .. } => {
            let article = if direction == "up" { "an" } else { "a" };
            let style = format!("{article} {direction}-and-{knock}");
            ("Price", option(&style, *gbm) + ", barrier at " + &rounded(*barrier))
        }
        Params::Integral { expression, .. } => ("Integral", format!("Integral of {expression}")),
        Params::Expr { expression, .. } => ("Expected value", format!("Expected value of {expression}")),
        Params::PortfolioVar { .. } => ("Mean return", "Mean portfolio return".into()),
        Params::Bootstrap { statistic, .. } => ("Mean", format!("Average of the resampled {statistic}s")),
    }
}
