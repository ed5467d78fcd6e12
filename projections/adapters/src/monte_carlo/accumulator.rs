//! Merges shard summaries into the job's accumulator.

use super::document;
use super::fine_sketch;
use super::hist::Histogram;
use super::plan;
use super::sketch::{self, Sketch};
use super::spec::{Output, Spec};
use super::summary::{FORMAT, Summary};
use super::tail::{self, TailValue};
use super::verify;
use crate::exact_sum::{SQUARE_LIMBS, SUM_LIMBS, SquareSum, Sum};
use crate::results::Document;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_contract::adapter::{Accumulator, Estimate};
use forge_event::ShardIndex;

/// The statistics of all samples merged so far.
#[derive(Clone, Debug)]
pub(super) struct SampleAccumulator {
    spec: Arc<Spec>,
    /// Everything except the sums and the tails, which are kept in forms that merge faster.
    merged: Summary,
    sum: Sum,
    squares: SquareSum,
    /// Each tail's maximum length and its values in descending order.
    tails: [(usize, BTreeSet<TailValue>); 2],
}

/// Approximate size of an accumulator and its spec, excluding heap memory.
///
/// A constant rather than `size_of`, because [`bytes_max`] is part of the replicated state and must not depend on the
/// compiler.
const FIXED_BYTES: usize = 2008;

/// Returns an upper bound on [`Accumulator::bytes`].
pub(super) fn bytes_max(spec: &Spec) -> u64 {
    let hist = spec.edges().map_or(0, |edges| 8 * edges.len() as u64);
    let buckets = [sketch::BUCKETS_MAX, fine_sketch::BUCKETS_MAX].map(|most| spec.samples.min(most as u64));
    let sketch = if spec.wants(Output::Quantiles) { 16 * (buckets[0] + buckets[1]) } else { 0 };
    FIXED_BYTES as u64 + hist + sketch + 24 * plan::keep(spec).iter().sum::<u64>()
}

impl SampleAccumulator {
    pub(super) fn new(spec: Spec) -> Self {
        let merged = Summary {
            format: FORMAT,
            hist: spec.edges().map(|edges| Histogram::new(edges.len())),
            sketch: spec.wants(Output::Quantiles).then(Sketch::default),
            ..Summary::default()
        };
        let tails = plan::keep(&spec).map(|tail_length| (tail_length as usize, BTreeSet::new()));
        SampleAccumulator { spec: Arc::new(spec), merged, sum: Sum::default(), squares: SquareSum::default(), tails }
    }

    /// Decodes an accumulator, or returns `None` unless the encoding is canonical and fits the spec.
    pub(super) fn decode(spec: Spec, bytes: &[u8]) -> Option<Self> {
        let summary = Summary::decode(bytes)?;
        let mut accumulator = SampleAccumulator::new(spec);
        let bins = |hist: &Option<Histogram>| hist.as_ref().map(|h| h.counts.len());
        let has_requested_parts = bins(&summary.hist) == bins(&accumulator.merged.hist)
            && summary.sketch.is_some() == accumulator.merged.sketch.is_some();
        let has_canonical_sums = summary.sum.is_canonical(SUM_LIMBS) && summary.squares.is_canonical(SQUARE_LIMBS);
        // Each value must be counted exactly once, which also keeps later sums from overflowing.
        let finite = verify::finite_count(&summary)?;
        let has_consistent_counts =
            summary.hist.as_ref().is_none_or(|h| h.total() == Some(summary.count - summary.nan))
                && summary.sketch.as_ref().is_none_or(|s| s.total() == Some(finite));
        if !has_requested_parts
            || !has_canonical_sums
            || !has_consistent_counts
            || summary.count > accumulator.spec.samples
        {
            return None;
        }
        accumulator.add(&summary);
        if accumulator.encode() == bytes { Some(accumulator) } else { None }
    }

    /// Merges the statistics of further samples into the accumulator.
    fn add(&mut self, more: &Summary) {
        self.merged.merge(more);
        self.sum.add_sum(&more.sum);
        self.squares.add_sum(&more.squares);
        for ((keep, tail), more) in self.tails.iter_mut().zip(&more.tails) {
            tail::merge(tail, *keep, more);
        }
    }

    /// Returns the statistics so far. A fine sketch with a single bucket is omitted, since it can be reconstructed.
    fn summary(&self) -> Summary {
        Summary {
            sum: self.sum.canonical(),
            squares: self.squares.canonical(),
            tails: self.tails.each_ref().map(|(_, tail)| tail.iter().copied().collect()),
            fine_sketch: self.merged.fine_sketch.clone().filter(|fine| fine.len() > 1),
            ..self.merged.clone()
        }
    }
}

impl Accumulator for SampleAccumulator {
    fn fold(&mut self, _shard: ShardIndex, result: &[u8]) {
        let summary = Summary::decode_checked(result).expect("a folded result has passed its checks");
        self.add(&summary);
        assert!(self.merged.count <= self.spec.samples, "a shard is folded once");
    }

    /// An encoded accumulator has the same format as a shard result.
    fn merge(&mut self, other: &[u8]) {
        self.fold(0, other);
    }

    fn encode(&self) -> Vec<u8> {
        self.summary().encode()
    }

    fn bytes(&self) -> usize {
        let hist = self.merged.hist.as_ref().map_or(0, |h| 8 * h.counts.len());
        let sketch = self.merged.sketch.as_ref().map_or(0, |s| 16 * s.len());
        let tails: usize = self.tails.iter().map(|(_, tail)| 24 * tail.len()).sum();
        let fine = self.merged.fine_sketch.as_ref().map_or(0, |n| 16 * n.len());
        FIXED_BYTES + hist + sketch + tails + fine
    }

    fn finish(&self) -> Option<Vec<u8>> {
        assert_eq!(self.merged.count, self.spec.samples, "all samples have been folded");
        Some(document::document(&self.spec, &self.summary()).encode())
    }

    fn estimate(&self) -> Option<Estimate> {
        let Summary { count, nan, positive_infinite, negative_infinite, .. } = self.merged;
        let sum = self.sum.canonical();
        let squares = self.squares.canonical();
        // Skip the histogram, sketches and tails, which may be large.
        let summary = Summary { count, nan, positive_infinite, negative_infinite, sum, squares, ..Summary::default() };
        let value = document::mean(&summary);
        let error = document::standard_error(document::variance(&summary)?, summary.count);
        if value.is_finite() && error.is_finite() {
            Some(Estimate { samples: summary.count, value, error })
        } else {
            None
        }
    }

    fn clone_box(&self) -> Box<dyn Accumulator> {
        Box::new(self.clone())
    }
}
