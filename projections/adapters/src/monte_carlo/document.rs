//! Computes the result document from the summary of all samples.

use super::quantiles::{kurtosis, quantiles};
use super::result::{Histogram, MonteCarloResult, count_stderr};
use super::spec::{Output, Spec};
use super::summary::Summary;
use super::warnings;
use crate::exact_sum::{SQUARE_UNIT, rounded_quotient};
use alloc::format;
use dashu_int::UBig;
use forge_spec::results::Float;

/// Builds the document, which depends only on the spec and the samples.
pub fn document(spec: &Spec, summary: &Summary) -> MonteCarloResult {
    let mean = mean(summary);
    let variance = variance(summary);
    let stderr = variance.map(|variance| standard_error(variance, summary.count));
    let reported_variance = if spec.wants(Output::Variance) { variance } else { None };
    let of_spec = warnings::of_spec(spec).into_iter().map(|warning| format!("{}; {}", warning.detail, warning.fix));
    let of_samples = warnings::of_samples(spec, summary, mean, variance).into_iter().map(|problem| problem.detail);
    MonteCarloResult {
        samples: summary.count,
        nan: summary.nan,
        inf: summary.positive_infinite + summary.negative_infinite,
        mean: Float(mean),
        variance: reported_variance.map(Float),
        variance_stderr: reported_variance.map(|variance| Float(variance_stderr(summary, variance))),
        stderr: stderr.map(Float),
        min: Float(summary.min.value()),
        max: Float(summary.max.value()),
        hist: spec.edges().zip(summary.hist.as_ref()).map(|(edges, hist)| Histogram {
            edges: edges.iter().copied().map(Float).collect(),
            counts: hist.counts.clone(),
            counts_stderr: hist.counts.iter().map(|count| Float(count_stderr(*count, summary.count))).collect(),
            under: hist.under,
            over: hist.over,
            nan: summary.nan,
        }),
        quantiles: if spec.wants(Output::Quantiles) { Some(quantiles(spec, summary)) } else { None },
        warnings: of_spec.chain(of_samples).collect(),
    }
}

/// The mean of all samples, rounded once. NaN and infinite samples propagate.
pub fn mean(summary: &Summary) -> f64 {
    let has_positive_infinity = summary.positive_infinite > 0;
    let has_negative_infinity = summary.negative_infinite > 0;
    if summary.nan > 0 || (has_positive_infinity && has_negative_infinity) {
        return f64::NAN;
    }
    if has_positive_infinity || has_negative_infinity {
        return if has_positive_infinity { f64::INFINITY } else { f64::NEG_INFINITY };
    }
    summary.sum.rounded_mean(summary.count)
}

/// The unbiased variance `(n·Σx² − (Σx)²) / (n·(n−1))`, rounded once; `None` for one sample.
pub fn variance(summary: &Summary) -> Option<f64> {
    let count = summary.count;
    if count < 2 {
        return None;
    }
    if summary.nan + summary.positive_infinite + summary.negative_infinite > 0 {
        return Some(f64::NAN);
    }
    let spread = summary.squares.integer() * count - summary.sum.integer().sqr();
    Some(rounded_quotient(spread, &(UBig::from(count) * (count - 1)), SQUARE_UNIT))
}

/// The standard error of the variance, `s²·√((κ − (n−3)/(n−1)) / n)` for the kurtosis κ.
fn variance_stderr(summary: &Summary, variance: f64) -> f64 {
    let count = summary.count as f64;
    variance * libm::sqrt((kurtosis(summary) - (count - 3.0) / (count - 1.0)) / count)
}

/// The standard error `sqrt(variance / n)`. It uses the rounded variance so that readers can reproduce it.
pub fn standard_error(variance: f64, count: u64) -> f64 {
    libm::sqrt(variance / count as f64)
}
