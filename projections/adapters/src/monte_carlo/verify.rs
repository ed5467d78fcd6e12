//! Consistency checks on a shard's result. They are exact, run in linear time, and never reject an honest result.

use super::accumulator::TAIL_MEMORY;
use super::fine_sketch::FineSketch;
use super::model::Model;
use super::order;
use super::plan::{self, ShardLayout};
use super::sketch::Sketch;
use super::spec::Spec;
use super::summary::{ShardResult, Summary};
use super::tail::SIGNS;
use crate::exact_sum::{SQUARE_LIMBS, SUM_LIMBS, integer_of};
use alloc::vec::Vec;
use dashu_int::IBig;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::ShardIndex;
use forge_spec::encoding::decode;

/// Failed check: the result or its blob is malformed, or the two do not belong together.
pub const CHECK_FORM: u32 = 1 << 0;
/// Failed check: the sample count is wrong, or less than the number of non-finite values.
pub const CHECK_COUNT: u32 = 1 << 1;
/// Failed check: the histogram is missing, was not requested, has the wrong shape, or does not count every value once.
pub const CHECK_HIST: u32 = 1 << 2;
/// Failed check: the quantile sketch is missing, was not requested, or does not count every finite value once.
pub const CHECK_SKETCH: u32 = 1 << 3;
/// Failed check: the exact sum of the samples, or of their squares, is not encoded in its canonical form.
pub const CHECK_SUM_FORM: u32 = 1 << 4;
/// Failed check: the minimum and maximum contradict each other, the counts or the quantile sketch.
pub const CHECK_RANGE: u32 = 1 << 5;
/// Failed check: the sum of the samples is impossible for their minimum and maximum, since `n·min ≤ sum ≤ n·max` does
/// not hold.
pub const CHECK_SUM_BOUNDS: u32 = 1 << 6;
/// Failed check: the sum of squares is impossible. Either `n·Σx² ≥ (Σx)²` does not hold, or it is larger than the
/// minimum and maximum allow.
pub const CHECK_CAUCHY_SCHWARZ: u32 = 1 << 7;
/// Failed check: a list of extreme values for exact quantiles is missing, was not requested, is unsorted, or
/// contradicts the quantile sketch.
pub const CHECK_TAIL: u32 = 1 << 8;
/// Failed check: the minimum or maximum is a value that the model cannot produce, such as a negative payoff.
pub const CHECK_MODEL: u32 = 1 << 9;
/// Failed check: the values are tightly clustered, but the result lacks the finer quantile sketch that such values
/// need.
pub const CHECK_FINE_SKETCH: u32 = 1 << 10;

/// Checks the moments in a result, and returns a bit mask of the checks that failed.
pub fn check(spec: &Spec, layout: ShardLayout, shard: ShardIndex, result: &[u8]) -> u32 {
    let Some(ShardResult { moments: summary, distribution }) = decode(result) else { return CHECK_FORM };
    if summary != summary.moments() || distribution.is_some() != spec.needs_distribution() {
        return CHECK_FORM;
    }
    let Some((_, count)) = layout.range(spec.samples, shard) else { return CHECK_FORM };
    let Some(finite) = finite_count(&summary) else { return CHECK_COUNT };
    if summary.count != count {
        return CHECK_COUNT;
    }
    if !summary.sum.is_canonical(SUM_LIMBS) || !summary.squares.is_canonical(SQUARE_LIMBS) {
        return CHECK_SUM_FORM;
    }
    failed([
        (CHECK_RANGE, range_is_consistent(&summary, finite)),
        (CHECK_SUM_BOUNDS, sum_is_bounded(&summary, finite)),
        (CHECK_CAUCHY_SCHWARZ, cauchy_schwarz_holds(&summary, finite)),
        (CHECK_MODEL, model_allows(&spec.model(), &summary)),
    ])
}

/// Checks the blob of a result that has passed [`check`], and returns a bit mask of the checks that failed.
///
/// # Errors
/// If the blob cannot be read.
pub fn check_distribution(spec: &Spec, result: &[u8], blobs: &dyn Blobs) -> Result<u32, Fault> {
    let Some(ShardResult { moments, distribution: Some(blob) }) = decode(result) else { return Ok(0) };
    let Some(finite) = finite_count(&moments) else { return Ok(CHECK_COUNT) };
    let shares = plan::tail_shares(spec, moments.count);
    let bytes = blobs.bytes(&blob)?;
    if bytes > plan::distribution_bytes_max(shares) {
        return Ok(CHECK_FORM);
    }
    // The encoding, and lists that grow by doubling while they are decoded.
    blobs.reserve(4 * bytes, TAIL_MEMORY)?;
    let summary = decode::<Summary>(&blobs.whole(&blob, bytes)?);
    let Some(summary) = summary.filter(|summary| summary.moments() == moments) else { return Ok(CHECK_FORM) };
    let is_fine_sketch_missing = summary.fine_sketch.is_none()
        && summary.sketch.as_ref().is_some_and(|sketch| FineSketch::is_needed(&summary, sketch));
    Ok(failed([
        (CHECK_HIST, hist_is_consistent(spec, &summary)),
        (CHECK_SKETCH, sketch_is_consistent(spec, &summary, finite)),
        (CHECK_FINE_SKETCH, !is_fine_sketch_missing),
        (CHECK_RANGE, range_is_consistent(&summary, finite)),
        (CHECK_TAIL, (0..2).all(|side| tail_is_consistent(&summary, side, shares[side]))),
    ]))
}

/// Combines the bits of the checks that did not pass.
fn failed<const COUNT: usize>(checks: [(u32, bool); COUNT]) -> u32 {
    checks.into_iter().filter(|(_, passed)| !passed).map(|(bit, _)| bit).sum()
}

/// Returns the number of finite values, or `None` if the non-finite counts exceed the sample count.
pub(super) fn finite_count(summary: &Summary) -> Option<u64> {
    let others = [summary.nan, summary.positive_infinite, summary.negative_infinite];
    others.into_iter().try_fold(summary.count, u64::checked_sub)
}

/// Checks that there is a histogram only if it was requested, and that it counts every value but NaN.
fn hist_is_consistent(spec: &Spec, summary: &Summary) -> bool {
    match (spec.edges(), &summary.hist) {
        (None, None) => true,
        (Some(edges), Some(hist)) => {
            hist.counts.len() + 1 == edges.len() && hist.total() == Some(summary.count - summary.nan)
        }
        _ => false,
    }
}

/// Checks that there is a sketch only if it was requested, and that it counts the `finite` values.
fn sketch_is_consistent(spec: &Spec, summary: &Summary, finite: u64) -> bool {
    match &summary.sketch {
        None => !spec.needs_sketch() && summary.fine_sketch.is_none(),
        Some(sketch) => {
            spec.needs_sketch()
                && sketch.total() == Some(finite)
                && sketch.has_valid_width()
                && FineSketch::fits(summary, sketch)
        }
    }
}

/// Checks the minimum and the maximum against each other, the counts of infinities and the sketch.
fn range_is_consistent(summary: &Summary, finite: u64) -> bool {
    let min = summary.min.value();
    let max = summary.max.value();
    if summary.count == summary.nan {
        return min.is_nan() && max.is_nan();
    }
    let is_ordered = !min.is_nan() && !max.is_nan() && order::key(min.to_bits()) <= order::key(max.to_bits());
    // An extreme is infinite if and only if that infinity was counted. With no finite values, both must be infinite.
    let min_matches_count = (min == f64::NEG_INFINITY) == (summary.negative_infinite > 0);
    let max_matches_count = (max == f64::INFINITY) == (summary.positive_infinite > 0);
    let extremes_are_possible = finite > 0
        || ((min.is_infinite() && max.is_infinite())
            && (min > 0.0) == (summary.negative_infinite == 0)
            && (max < 0.0) == (summary.positive_infinite == 0));
    is_ordered
        && min_matches_count
        && max_matches_count
        && extremes_are_possible
        && summary.sketch.as_ref().is_none_or(|s| extremes_match(s, min, max, finite))
}

/// Checks that the outermost buckets contain the minimum and the maximum, where these are finite.
fn extremes_match(sketch: &Sketch, min: f64, max: f64, finite: u64) -> bool {
    let fits = |value: f64, is_minimum: bool| {
        if !value.is_finite() || finite == 0 {
            return true;
        }
        let (near, far) =
            if is_minimum { (&sketch.negative, &sketch.positive) } else { (&sketch.positive, &sketch.negative) };
        // The extreme must be in the outermost bucket on its own side of zero; failing that, it is zero; failing that,
        // it is in the innermost bucket on the other side. A bucket is `(is_negative, key)`, and zero is `None`.
        let outermost = match (near.last(), sketch.zero, far.first()) {
            (Some((key, _)), _, _) => Some((is_minimum, *key)),
            (None, 0, Some((key, _))) => Some((!is_minimum, *key)),
            _ => None,
        };
        let bucket_of_value = if value == 0.0 { None } else { Some((value < 0.0, sketch.key_of(value))) };
        bucket_of_value == outermost
    };
    fits(min, true) && fits(max, false)
}

/// Checks that the mean of the `finite` values lies between the minimum and the maximum.
fn sum_is_bounded(summary: &Summary, finite: u64) -> bool {
    let sum = summary.sum.integer();
    let min = summary.min.value();
    let max = summary.max.value();
    if finite == 0 {
        return sum.is_zero();
    }
    let is_too_low = min.is_finite() && sum < integer_of(min) * finite;
    let is_too_high = max.is_finite() && sum > integer_of(max) * finite;
    !is_too_low && !is_too_high
}

/// Checks that the sum of squares is no larger than the extremes allow, and no smaller than the sum requires.
fn cauchy_schwarz_holds(summary: &Summary, finite: u64) -> bool {
    let sum = summary.sum.integer();
    let squares = summary.squares.integer();
    if squares < IBig::ZERO {
        return false;
    }
    let is_within_extremes = match (summary.min.value(), summary.max.value()) {
        (min, max) if min.is_finite() && max.is_finite() && finite > 0 => {
            squares <= IBig::from(integer_of(min).sqr().max(integer_of(max).sqr())) * finite
        }
        _ => finite > 0 || squares.is_zero(),
    };
    // Check n·Σx² ≥ (Σx)². The integers need no rescaling, because the unit of the sum of squares is the square of the
    // sum's unit.
    is_within_extremes && squares * finite >= IBig::from(sum.sqr())
}

/// Checks a shard's list of its most extreme values (`side` 0 for the smallest, 1 for the largest). The list must have
/// the planned length, be sorted, start at the minimum or maximum, and agree with the quantile sketch value by value.
fn tail_is_consistent(summary: &Summary, side: usize, share: u64) -> bool {
    let tail = &summary.tails[side];
    if tail.len() as u64 != share.min(summary.count - summary.nan) {
        return false;
    }
    let (Some(first), Some(sketch)) = (tail.first(), &summary.sketch) else { return tail.is_empty() };
    let extreme = [summary.min, summary.max][side];
    let starts_at_extreme = first.value().to_bits() == (SIGNS[side] * extreme.value()).to_bits();
    let is_sorted = tail.is_sorted_by(|a, b| a.value().total_cmp(&b.value()).is_ge());

    let mut buckets = Vec::from([(f64::NEG_INFINITY, summary.negative_infinite)]);
    buckets.extend(sketch.buckets());
    buckets.push((f64::INFINITY, summary.positive_infinite));
    if side == 1 {
        buckets.reverse();
    }
    let midpoints = buckets.into_iter().flat_map(|(midpoint, count)| (0..count).map(move |_| SIGNS[side] * midpoint));
    let fits_sketch = tail.iter().map(|value| value.value()).zip(midpoints).all(|(value, midpoint)| {
        let tolerance = sketch.relative_error() * value.abs() + f64::MIN_POSITIVE;
        value == midpoint || (value.is_finite() && (value - midpoint).abs() <= tolerance)
    });
    starts_at_extreme && is_sorted && fits_sketch
}

/// Checks that the model can produce the minimum and the maximum.
fn model_allows(model: &Model, summary: &Summary) -> bool {
    let min = summary.min.value();
    let max = summary.max.value();
    match model {
        // A sample is 4 for a point inside the circle and 0 for one outside. It can also be 2, as the mean of an
        // antithetic pair with one point of each sort.
        Model::Pi => {
            summary.count == finite_count(summary).unwrap_or(0)
                && [min, max].iter().all(|v| [0.0, 2.0, 4.0].contains(v))
        }
        // Payoffs are never negative, and never -0.
        model => !model.is_payoff() || min.is_nan() || !min.is_sign_negative(),
    }
}
