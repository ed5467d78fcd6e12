//! Computes quantiles and expected shortfalls, with their errors, from the sketches and the exact tails.

use super::plan;
use super::result::Quantile;
use super::spec::Spec;
use super::summary::Summary;
use super::tail::SIGNS;
use alloc::vec::Vec;
use core::cmp::{max_by, min_by};
use forge_spec::results::Float;
use forge_spec::results::report::Z_95;

/// Returns the requested quantiles. Like the mean, they are NaN if any sample is.
pub fn quantiles(spec: &Spec, summary: &Summary) -> Vec<Quantile> {
    if summary.nan > 0 {
        return spec.quantiles().iter().copied().map(undefined).collect();
    }
    let count = summary.count;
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
    // Returns a lower (`sign` −1) or an upper (+1) bound on the sample of a zero-based rank, which may be out of range.
    let bound = |rank: i64, sign: f64| {
        let Some(rank) = u64::try_from(rank).ok().filter(|rank| *rank < count) else { return sign * f64::INFINITY };
        if let Some(value) = exact[0].at(rank).or(exact[1].at(count - 1 - rank)) {
            return value;
        }
        let value = ascending.at(rank).expect("the sketch counts every sample");
        let widened = value * (1.0 + sign * value.signum() * sketch_error);
        widened.max(summary.min.value()).min(summary.max.value())
    };
    let quantile = |&q: &f64| {
        let samples_beyond = q.min(1.0 - q) * count as f64;
        let (value, error, side) = match in_tail(q) {
            Some((tail, value)) => (value, 0.0, &exact[tail]),
            None => {
                let value = ascending
                    .at(plan::rank(q, count))
                    .map_or(f64::NAN, |value| max_by(min_by(value, ceiling, f64::total_cmp), floor, f64::total_cmp));
                (value, sketch_error, if q > 0.5 { &descending } else { &ascending })
            }
        };
        let shortfall = side.mean(samples_beyond);
        // The sketch's rounding is taken to be uniform within its bound.
        let rounding_error = error * shortfall / libm::sqrt(3.0);
        let [low_rank, high_rank] = interval_ranks(q, count);
        // If no sample bounds the quantile on the side of its tail, the samples cannot bound the mean of that tail either.
        let is_bounded = if q > 0.5 { high_rank < count as i64 } else { low_rank >= 0 };
        let shortfall_error =
            if is_bounded { libm::hypot(side.mean_error(samples_beyond, count), rounding_error) } else { f64::NAN };
        Quantile {
            q: Float(q),
            value: Float(value),
            low: Some(Float(bound(low_rank, -1.0))),
            high: Some(Float(bound(high_rank, 1.0))),
            expected_shortfall: Float(shortfall),
            expected_shortfall_stderr: Some(Float(shortfall_error)),
            rule: "lower".into(),
            exact: error == 0.0,
            relative_error: Float(error),
        }
    };
    spec.quantiles().iter().map(quantile).collect()
}

/// Returns quantile `q` of samples that include NaN.
fn undefined(q: f64) -> Quantile {
    let nan = Float(f64::NAN);
    Quantile {
        q: Float(q),
        value: nan,
        low: Some(nan),
        high: Some(nan),
        expected_shortfall: nan,
        expected_shortfall_stderr: Some(nan),
        rule: "lower".into(),
        exact: false,
        relative_error: nan,
    }
}

/// Returns the zero-based ranks of the samples that enclose quantile `q` of the model with a probability of 95%.
///
/// The number of samples below that quantile is binomial, whatever the distribution. A rank is out of range if there
/// are too few samples for a bound on that side. Source: W. J. Conover, *Practical Nonparametric Statistics*, 3.2.
pub(super) fn interval_ranks(q: f64, count: u64) -> [i64; 2] {
    let expected = q * count as f64;
    let margin = Z_95 * libm::sqrt(expected * (1.0 - q));
    [libm::floor(expected - margin) as i64 - 1, libm::ceil(expected + margin) as i64]
}

/// Returns the kurtosis of finite samples, according to their sketch, or 1 if the sketch cannot tell them apart.
pub(super) fn kurtosis(summary: &Summary) -> f64 {
    let (mut buckets, _) = sketched(summary);
    buckets.retain(|(_, count)| *count > 0);
    // Dividing by the largest magnitude keeps the fourth powers in range.
    let scale = summary.min.value().abs().max(summary.max.value().abs());
    let average = |term: &dyn Fn(f64) -> f64| {
        buckets.iter().map(|(value, count)| term(value / scale) * *count as f64).sum::<f64>() / summary.count as f64
    };
    let mean = average(&|value| value);
    let square = |value: f64| (value - mean) * (value - mean);
    let variance = average(&square);
    if variance > 0.0 { average(&|value| square(value) * square(value)) / (variance * variance) } else { 1.0 }
}

/// Returns the approximate value and count of all samples in ascending order, and a bound on their relative error.
fn sketched(summary: &Summary) -> (Vec<(f64, u64)>, f64) {
    let sketch = summary.sketch.as_ref().expect("the job needs a sketch");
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

/// The samples in sorted order, starting from either the smallest or the largest, for computing the statistics of that
/// tail.
struct Side(Vec<Run>);

/// Samples of equal value.
struct Run {
    value: f64,
    /// The number of samples before this run of equal values. `sum_before` is their sum.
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

    /// Returns the standard error of [`Side::mean`], if the first `count` samples are the tail of `total`.
    ///
    /// The error is computed from the samples' excess over the quantile, which allows for the quantile itself being
    /// uncertain. Source: B. J. Manistre and G. H. Hancock, "Variance of the CTE estimator", North American Actuarial
    /// Journal 9 (2005).
    fn mean_error(&self, count: f64, total: u64) -> f64 {
        let (tail, rest) = self.0.split_at(self.0.partition_point(|run| run.end as f64 <= count));
        let Some(quantile) = rest.first() else { return f64::NAN };
        let mut sum = 0.0;
        let mut squares = 0.0;
        for run in tail {
            let excess = run.value - quantile.value;
            let samples = (run.end - run.start) as f64;
            sum += excess * samples;
            squares += excess * excess * samples;
        }
        if count < 1.0 { f64::NAN } else { libm::sqrt(squares - sum * sum / total as f64) / count }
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
