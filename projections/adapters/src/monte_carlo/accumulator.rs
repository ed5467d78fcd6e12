//! The accumulator of a job: the merged summaries of its shards.

use super::document;
use super::hist::Histogram;
use super::plan;
use super::sketch::{KEYS, Sketch};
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
use forge_event::ShardIndex;
use forge_projections::adapter::{Accumulator, Estimate};

/// What is known of the samples so far.
#[derive(Clone, Debug)]
pub(super) struct SampleAccumulator {
    spec: Arc<Spec>,
    /// Without the sums and the tail, which are kept in forms that are faster to merge.
    merged: Summary,
    sum: Sum,
    squares: SquareSum,
    /// The length of the tail, and its values in descending order.
    tail: Option<(usize, BTreeSet<TailValue>)>,
}

/// Approximate size of an accumulator and its spec, without their heap memory. Units: bytes.
///
/// Invariant: never changes. [`bytes_max`] is part of the logged state, so it must not depend on the compiler or on new fields.
const FIXED_BYTES: usize = 2008;

/// Upper bound of [`Accumulator::bytes`]. Units: bytes.
pub(super) fn bytes_max(spec: &Spec) -> u64 {
    let hist = spec.edges().map_or(0, |edges| 8 * edges.len() as u64);
    let keys = if spec.model().is_payoff() { 1 } else { 2 } * u64::from(KEYS);
    let sketch = if spec.wants(Output::Quantiles) { 16 * keys.min(spec.samples) } else { 0 };
    let tail = plan::keep(spec).map_or(0, |keep| 24 * keep);
    FIXED_BYTES as u64 + hist + sketch + tail
}

impl SampleAccumulator {
    pub(super) fn new(spec: Spec) -> Self {
        let merged = Summary {
            format: FORMAT,
            hist: spec.edges().map(|edges| Histogram::new(edges.len())),
            sketch: spec.wants(Output::Quantiles).then(Sketch::default),
            ..Summary::default()
        };
        let tail = plan::keep(&spec).map(|keep| (keep as usize, BTreeSet::new()));
        SampleAccumulator { spec: Arc::new(spec), merged, sum: Sum::default(), squares: SquareSum::default(), tail }
    }

    pub(super) fn decode(spec: Spec, bytes: &[u8]) -> Option<Self> {
        let summary = Summary::decode(bytes)?;
        let mut accumulator = SampleAccumulator::new(spec);
        let bins = |hist: &Option<Histogram>| hist.as_ref().map(|h| h.counts.len());
        let parts = bins(&summary.hist) == bins(&accumulator.merged.hist)
            && summary.sketch.is_some() == accumulator.merged.sketch.is_some()
            && summary.tail.is_some() == accumulator.tail.is_some();
        let sums = summary.sum.is_canonical(SUM_LIMBS) && summary.squares.is_canonical(SQUARE_LIMBS);
        // Every value is counted once. This also keeps later sums from overflowing.
        let finite = verify::finite_count(&summary)?;
        let counts = summary.hist.as_ref().is_none_or(|h| h.total() == Some(summary.count - summary.nan))
            && summary.sketch.as_ref().is_none_or(|s| s.total() == Some(finite));
        if !parts || !sums || !counts || summary.count > accumulator.spec.samples {
            return None;
        }
        accumulator.add(&summary);
        (accumulator.encode() == bytes).then_some(accumulator)
    }

    fn add(&mut self, more: &Summary) {
        self.merged.merge(more);
        self.sum.add_sum(&more.sum);
        self.squares.add_sum(&more.squares);
        if let (Some((keep, tail)), Some(more)) = (&mut self.tail, &more.tail) {
            tail::merge(tail, *keep, more);
        }
    }

    fn summary(&self) -> Summary {
        Summary {
            sum: self.sum.canonical(),
            squares: self.squares.canonical(),
            tail: self.tail.as_ref().map(|(_, tail)| tail.iter().copied().collect()),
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

    /// An accumulator is encoded as a result is: the summary of all its samples.
    fn merge(&mut self, other: &[u8]) {
        self.fold(0, other);
    }

    fn encode(&self) -> Vec<u8> {
        self.summary().encode()
    }

    fn bytes(&self) -> usize {
        let hist = self.merged.hist.as_ref().map_or(0, |h| 8 * h.counts.len());
        let sketch = self.merged.sketch.as_ref().map_or(0, |s| 16 * s.len());
        let tail = self.tail.as_ref().map_or(0, |(_, tail)| 24 * tail.len());
        let fine = self.merged.fine_sketch.as_ref().map_or(0, |n| 16 * n.len());
        FIXED_BYTES + hist + sketch + tail + fine
    }

    fn finish(&self) -> Option<Vec<u8>> {
        assert_eq!(self.merged.count, self.spec.samples, "a document is of all samples");
        Some(document::document(&self.spec, &self.summary()).encode())
    }

    fn estimate(&self) -> Option<Estimate> {
        let Summary { count, nan, positive_infinite, negative_infinite, .. } = self.merged;
        let (sum, squares) = (self.sum.canonical(), self.squares.canonical());
        // Without histogram, sketches and tail, which may be large.
        let summary = Summary { count, nan, positive_infinite, negative_infinite, sum, squares, ..Summary::default() };
        let value = document::mean(&summary);
        let error = document::standard_error(document::variance(&summary)?, summary.count);
        (value.is_finite() && error.is_finite()).then_some(Estimate { samples: summary.count, value, error })
    }

    fn clone_box(&self) -> Box<dyn Accumulator> {
        Box::new(self.clone())
    }
}
