//! Merges the results of shards. Their moments (counts and sums) are merged as they arrive. Their distributions
//! (histograms, quantile sketches and extreme values) are stored in blobs, and merged once the job is complete.

use super::document;
use super::hist::Histogram;
use super::plan;
use super::sketch::Sketch;
use super::spec::Spec;
use super::summary::{ShardResult, Summary};
use super::tail::Largest;
use super::verify;
use crate::exact_sum::{SQUARE_LIMBS, SUM_LIMBS, SquareSum, Sum};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_contract::adapter::{Accumulator, Blobs, Estimate, Fault, FinishedStage, MemoryCause};
use forge_event::{Digest, FailureCode, Runs, ShardIndex};
use forge_spec::encoding::{decode, encode};
use forge_spec::results::Document;

/// Approximate size of an accumulator and its spec, excluding heap memory.
///
/// A constant rather than `size_of`, because [`bytes_max`] is part of the replicated state and must not depend on the
/// compiler.
const FIXED_BYTES: usize = 2008;
/// Approximate memory for one entry of [`Distributions`].
const DIGEST_BYTES: usize = 64;
/// Memory that computing the result needs for each extreme value that is kept for exact quantiles. The value is held in
/// a blob's contents, among the candidates, and with running sums.
const TAIL_VALUE_BYTES: u64 = 80;

/// The blobs that hold the shards' distributions (histograms, quantile sketches and extreme values). Each has a count
/// of the results that refer to it, because shards with identical distributions share a blob.
type Distributions = BTreeMap<Digest, u64>;

/// The moments of all samples merged so far.
#[derive(Clone, Debug)]
pub(super) struct SampleAccumulator {
    spec: Arc<Spec>,
    /// The merged statistics, except for the sums. Those are kept in `sum` and `squares`, in a form that merges faster.
    merged: Summary,
    sum: Sum,
    squares: SquareSum,
    distributions: Distributions,
}

/// Returns an upper bound on [`Accumulator::bytes`]. It allows for every shard to be resumed once.
pub(super) fn bytes_max(spec: &Spec, shard_count: u64) -> u64 {
    let blob_count = if spec.needs_distribution() { 2 * shard_count } else { 0 };
    FIXED_BYTES as u64 + blob_count * DIGEST_BYTES as u64
}

impl SampleAccumulator {
    pub(super) fn new(spec: Spec) -> Self {
        SampleAccumulator {
            spec: Arc::new(spec),
            merged: Summary::default(),
            sum: Sum::default(),
            squares: SquareSum::default(),
            distributions: Distributions::new(),
        }
    }

    /// Decodes an accumulator, or returns `None` unless the encoding is canonical and fits the spec.
    pub(super) fn decode(spec: Spec, bytes: &[u8]) -> Option<Self> {
        let (moments, distributions): (Summary, Distributions) = decode(bytes)?;
        verify::finite_count(&moments)?;
        let has_canonical_sums = moments.sum.is_canonical(SUM_LIMBS) && moments.squares.is_canonical(SQUARE_LIMBS);
        if !has_canonical_sums || moments.count > spec.samples {
            return None;
        }
        let mut accumulator = SampleAccumulator::new(spec);
        accumulator.add(&moments, distributions);
        if accumulator.encode() == bytes { Some(accumulator) } else { None }
    }

    /// Merges further samples into the accumulator.
    fn add(&mut self, moments: &Summary, distributions: impl IntoIterator<Item = (Digest, u64)>) {
        self.merged.merge(moments);
        self.sum.add_sum(&moments.sum);
        self.squares.add_sum(&moments.squares);
        assert!(self.merged.count <= self.spec.samples, "a shard is folded once");
        for (blob, count) in distributions {
            *self.distributions.entry(blob).or_default() += count;
        }
    }

    fn moments(&self) -> Summary {
        Summary { sum: self.sum.canonical(), squares: self.squares.canonical(), ..self.merged.clone() }
    }
}

impl Accumulator for SampleAccumulator {
    fn fold(&mut self, _shard: ShardIndex, result: &[u8]) {
        let result: ShardResult = postcard::from_bytes(result).expect("a folded result has passed its checks");
        self.add(&result.moments, result.distribution.map(|blob| (blob, 1)));
    }

    fn merge(&mut self, other: &[u8]) {
        let (moments, distributions): (Summary, Distributions) = decode(other).expect("an encoded accumulator");
        self.add(&moments, distributions);
    }

    fn encode(&self) -> Vec<u8> {
        encode(&(self.moments(), &self.distributions))
    }

    fn bytes(&self) -> usize {
        FIXED_BYTES + DIGEST_BYTES * self.distributions.len()
    }

    fn finish(&self) -> Option<Vec<u8>> {
        assert_eq!(self.merged.count, self.spec.samples, "all samples have been folded");
        if self.spec.needs_distribution() {
            return None;
        }
        Some(document::document(&self.spec, &self.moments()).encode())
    }

    fn estimate(&self) -> Option<Estimate> {
        let moments = self.moments();
        let error = document::standard_error(document::variance(&moments)?, moments.count);
        let value = document::mean(&moments);
        if value.is_finite() && error.is_finite() {
            Some(Estimate { samples: moments.count, value, error })
        } else {
            None
        }
    }

    fn clone_box(&self) -> Box<dyn Accumulator> {
        Box::new(self.clone())
    }
}

/// Returns the statistics of all samples of a finished stage, including their distribution if the job needs it.
///
/// # Errors
/// If a blob cannot be read, or `wrong_output` if the extreme values that the shards kept do not include all of the
/// job's most extreme values.
pub(super) fn summary(spec: &Spec, stage: &FinishedStage<'_>, blobs: &dyn Blobs) -> Result<Summary, Fault> {
    let (moments, distributions): (Summary, Distributions) =
        decode(&stage.accumulator.encode()).expect("an encoded accumulator");
    if !spec.needs_distribution() {
        return Ok(moments);
    }
    let lengths = plan::tail_lengths(spec);
    blobs.reserve(TAIL_VALUE_BYTES * (lengths[0] + lengths[1]), TAIL_MEMORY)?;
    let mut merged = Summary {
        hist: spec.edges().map(|edges| Histogram::new(edges.len())),
        sketch: if spec.needs_sketch() { Some(Sketch::default()) } else { None },
        ..Summary::default()
    };
    let mut largest = lengths.map(Largest::new);
    // No value that a shard has left out of a tail exceeds this.
    let mut omitted_max = [f64::NEG_INFINITY; 2];
    for (blob, count) in &distributions {
        let part: Summary = decode(&blobs.whole(blob, plan::distribution_bytes_max(lengths))?).ok_or_else(|| {
            Fault::new(FailureCode::BlobUnreadable, "the blob with a shard's distribution of samples is malformed")
        })?;
        for _ in 0..*count {
            merged.merge(&part);
            for (side, tail) in part.tails.iter().enumerate() {
                for value in tail {
                    largest[side].add(value.value());
                }
                if let Some(last) = tail.last()
                    && (tail.len() as u64) < part.count - part.nan
                {
                    omitted_max[side] = omitted_max[side].max(last.value());
                }
            }
        }
    }
    let tails = largest.map(|mut largest| largest.tail());
    for (tail, omitted_max) in tails.iter().zip(omitted_max) {
        // A shard left out a value that belongs in the job's tail. That happens only if a result is wrong, but the
        // wrong result may be another shard's, so all shards are reported.
        if tail.last().is_some_and(|last| last.value() < omitted_max) {
            return Err(Fault::wrong_output(Runs::span(0, (stage.shard_count - 1) as ShardIndex)));
        }
    }
    Ok(Summary { tails, sum: moments.sum, squares: moments.squares, ..merged })
}

/// The spec field to blame, and the fix to suggest, if the hub lacks the memory for the extreme values that
/// `exact_tail` keeps.
pub(super) const TAIL_MEMORY: MemoryCause =
    MemoryCause { pointer: "/spec/exact_tail", fix: "use `exact_tail=false`, or quantiles closer to 0 or 1" };
