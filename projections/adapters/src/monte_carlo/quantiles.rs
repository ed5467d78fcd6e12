//! Computes quantiles and expected shortfalls from the sketches and the exact tails.

use super::plan;
use super::result::Quantile;
use super::spec::Spec;
use super::summary::Summary;
use super::tail::SIGNS;
use crate::results::Float;
use alloc::vec::Vec;
use core::cmp::{max_by, min_by};

/// Returns the requested quantiles of the samples that are not NaN.
pub fn quantiles(spec: &Spec, summary: &Summary) -> Vec<Quantile> {
    let count = summary.count - summary.nan;
    let (buckets, sketch_error) = sketched(summary);
    let ascending = Side::new(buckets.iter().copied());
    let descending = Side::new(buckets.iter().rev().copied());
    // The lower tail stores its values negated, which `SIGNS` undoes.
    let exact = [0, 1].map(|tail| Side::new(summary.tails[tail].iter().map(|kept| (SIGNS[tail] * kept.value(), 1))));
    // Returns the tail that holds a quantile, 0 for the lower or 1 for the upper, and the quantile's exact value.
    let in_tail = |q: f64| plan::place_in_tail(q, count).and_then(|(tail, rank)| Some((tail, exact[tail].at(rank)?)));
    // A quantile estimated from the sketch must lie between the exact quantiles of the lower and the upper tail.
    let exact_quantiles_in =
        |tail| spec.quantiles().iter().filter_map(|q| in_tail(*q)).filter(move |found| found.0 == tail);
    let floor = exact_quantiles_in(0).map(|(_, value)| value).max_by(f64::total_cmp).unwrap_or(f64::NEG_INFINITY);
    let ceiling = exact_quantiles_in(1).map(|(_, value)| value).min_by(f64::total_cmp).unwrap_or(f64::INFINITY);
    let quantile = |&q: &f64| {
        let samples_beyond = q.min(1.0 - q) * count as f64;
        let (value, error, shortfall) = match in_tail(q) {
            Some((tail, value)) => (value, 0.0, exact[tail].mean(samples_beyond)),
            None => {
                let value = ascending
                    .at(plan::rank(q, count))
                    .map_or(f64::NAN, |value| max_by(min_by(value, ceiling, f64::total_cmp), floor, f64::total_cmp));
                let side = if q > 0.5 { &descending } else { &ascending };
                (value, sketch_error, side.mean(samples_beyond))
            }
        };
        Quantile {
            q: Float(q),
            value: Float(value),
            expected_shortfall: Float(shortfall),
            rule: "lower".into(),
            exact: error == 0.0,
            relative_error: Float(error),
        }
    };
    spec.quantiles().iter().map(quantile).collect()
}

/// Returns the approximate value and count of all samples in ascending order, and a bound on their relative error.
fn sketched(summary: &Summary) -> (Vec<(f64, u64)>, f64) {
    let sketch = summary.sketch.as_ref().expect("a job with quantiles has a sketch");
    let (mut buckets, error): (Vec<_>, _) = match &summary.fine_sketch {
        Some(fine) => (fine.buckets(), fine.relative_error()),
        None => (sketch.buckets().collect(), sketch.relative_error()),
    };
    // Clamp the values to the observed range, because the midpoint of an outermost bucket can lie outside it.
    for (value, _) in buckets.iter_mut() {
        *value = value.max(summary.min.value()).min(summary.max.value());
    }
    buckets.insert(0, (f64::NEG_INFINITY, summary.negative_infinite));
    buckets.push((f64::INFINITY, summary.positive_infinite));
    (buckets, error)
}

/// Samples in order from one extreme inwards.
struct Side(Vec<Run>);

/// Samples of equal value.
struct Run {
    value: f64,
    /// The count and the sum of all samples before this run.
    start: u64,
    sum_before: f64,
    end: u64,
}

impl Side {
    /// Builds the runs from pairs of a value and its number of samples.
    fn new(values: impl Iterator<Item = (f64, u64)>) -> Side {
        let mut runs = Vec::new();
        let mut start = 0;
        let mut sum_before = 0.0;
        for (value, count) in values.filter(|(_, count)| *count > 0) {
            runs.push(Run { value, start, sum_before, end: start + count });
            start += count;
            sum_before += value * count as f64;
        }
        Side(runs)
    }

    /// Returns the value of zero-based `rank`.
    fn at(&self, rank: u64) -> Option<f64> {
        self.0.get(self.0.partition_point(|run| run.end <= rank)).map(|run| run.value)
    }

    /// Returns the mean of the first `count` samples, of which the last may count in part, or NaN if there are none.
    ///
    /// This is the expected shortfall of the empirical distribution, which is coherent even if values are tied. Source:
    /// C. Acerbi and D. Tasche, "On the coherence of expected shortfall", Journal of Banking & Finance 26 (2002).
    fn mean(&self, count: f64) -> f64 {
        match self.0.get(self.0.partition_point(|run| (run.end as f64) < count)).or(self.0.last()) {
            None => f64::NAN,
            Some(run) if run.start == 0 => run.value,
            Some(run) => (run.sum_before + run.value * (count - run.start as f64)) / count,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortfall_counts_tied_and_partial_samples() {
        let side = Side::new([(f64::INFINITY, 0), (10.0, 1), (4.0, 3), (0.0, 96)].into_iter());
        assert_eq!([0.0, 1.0, 1.5, 4.0, 10.0].map(|count| side.mean(count)), [10.0, 10.0, 8.0, 5.5, 2.2]);
        assert_eq!([0, 1, 3, 4, 100].map(|rank| side.at(rank)), [Some(10.0), Some(4.0), Some(4.0), Some(0.0), None]);
    }
}
