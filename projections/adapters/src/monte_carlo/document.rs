//! Computes the result document from the summary of all samples.

use super::plan;
use super::result::{Histogram, MonteCarloResult, Quantile};
use super::sketch::RELATIVE_ERROR;
use super::spec::{Output, Spec};
use super::summary::Summary;
use crate::exact_sum::{SQUARE_UNIT, rounded_quotient};
use crate::results::Float;
use alloc::vec::Vec;
use dashu_int::UBig;

/// Builds the document, which depends only on the spec and the samples.
pub fn document(spec: &Spec, summary: &Summary) -> MonteCarloResult {
    let variance = variance(summary);
    MonteCarloResult {
        samples: summary.count,
        nan: summary.nan,
        inf: summary.positive_infinite + summary.negative_infinite,
        mean: Float(mean(summary)),
        variance: variance.filter(|_| spec.wants(Output::Variance)).map(Float),
        stderr: variance.filter(|_| spec.wants(Output::Stderr)).map(|v| Float(standard_error(v, summary.count))),
        min: Float(summary.min.value()),
        max: Float(summary.max.value()),
        hist: spec.edges().zip(summary.hist.as_ref()).map(|(edges, hist)| Histogram {
            edges: edges.iter().copied().map(Float).collect(),
            counts: hist.counts.clone(),
            under: hist.under,
            over: hist.over,
            nan: summary.nan,
        }),
        quantiles: spec.wants(Output::Quantiles).then(|| quantiles(spec, summary)),
        warnings: spec.warnings().texts(),
    }
}

fn quantiles(spec: &Spec, summary: &Summary) -> Vec<Quantile> {
    // A sketched quantile must not exceed the lowest exact one, which has a higher rank.
    let ceiling = spec.quantiles().iter().filter_map(|q| in_tail(spec, summary, *q)).fold(f64::INFINITY, f64::min);
    let quantile = |&q: &f64| {
        let (value, error) = in_tail(spec, summary, q).map(|value| (value, 0.0)).unwrap_or_else(|| {
            let (value, error) = sketched(summary, q);
            (if value > ceiling { ceiling } else { value }, error)
        });
        let (rule, exact) = ("lower".into(), error == 0.0);
        Quantile { q: Float(q), value: Float(value), rule, exact, relative_error: Float(error) }
    };
    spec.quantiles().iter().map(quantile).collect()
}

/// The mean of all samples, rounded once. NaN and infinite samples propagate.
pub fn mean(summary: &Summary) -> f64 {
    let (up, down) = (summary.positive_infinite > 0, summary.negative_infinite > 0);
    if summary.nan > 0 || (up && down) {
        return f64::NAN;
    }
    if up || down {
        return if up { f64::INFINITY } else { f64::NEG_INFINITY };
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

/// The standard error `sqrt(variance / n)`. It uses the rounded variance so that readers can reproduce it.
pub fn standard_error(variance: f64, count: u64) -> f64 {
    libm::sqrt(variance / count as f64)
}

/// The zero-based rank of quantile `q` and the number of non-NaN samples; `None` if there are none.
fn rank(summary: &Summary, q: f64) -> Option<(u64, u64)> {
    let count = summary.count - summary.nan;
    (count > 0).then(|| (plan::rank(q, count), count))
}

/// The exact order statistic at `q`, if it is in the tail.
fn in_tail(spec: &Spec, summary: &Summary, q: f64) -> Option<f64> {
    let tail = summary.tail.as_ref().filter(|_| spec.exact_tail && q > 0.5)?;
    let (rank, count) = rank(summary, q)?;
    let from_top = usize::try_from(count - 1 - rank).ok()?;
    tail.get(from_top).map(|kept| kept.value())
}

/// The approximate order statistic at `q`, and a bound on its relative error.
fn sketched(summary: &Summary, q: f64) -> (f64, f64) {
    let Some((rank, _)) = rank(summary, q) else { return (f64::NAN, RELATIVE_ERROR) };
    if rank < summary.negative_infinite {
        return (f64::NEG_INFINITY, RELATIVE_ERROR);
    }
    let rank = rank - summary.negative_infinite;
    let (min, max) = (summary.min.value(), summary.max.value());
    let sketch = summary.sketch.as_ref().expect("a job with quantiles has a sketch");
    let (found, error) = match &summary.fine_sketch {
        Some(fine) => (fine.at_rank(rank), fine.relative_error()),
        None => (sketch.at_rank(rank), RELATIVE_ERROR),
    };
    match found {
        // A bucket's midpoint can lie outside the range of the samples.
        Some(value) => (value.max(min).min(max), error),
        None => (f64::INFINITY, RELATIVE_ERROR),
    }
}
