//! The part of an adapter that combines the results of a job's shards into one document.

use super::{Adapter, Blobs, Fault, JobProgress, Plan};
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt::Debug;
use core::ops::Range;
use forge_event::{FailureCode, ShardIndex};

/// How much a job relies on each result of a stage, which decides how those are verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub enum Reliance {
    /// Each result is one term of a sum. A sample of the results is spot-checked.
    #[default]
    Summed,
    /// Later work reads each result. A sample is spot-checked, and the rest are checked if that work fails.
    Read,
    /// The result determines the size or the price of later stages, or is its stage's only result. It must come from an
    /// anchor (an agent that the operator trusts), or be confirmed by another provider.
    Decisive,
}

impl Reliance {
    /// Returns the reliance on a stage of a job of any kind.
    pub fn of(adapter: &dyn Adapter, spec: &[u8], plan: &Plan) -> Reliance {
        match adapter.reducer() {
            Some(_) if plan.shard_count == 1 => Reliance::Decisive,
            Some(reducer) => reducer.reliance(spec, &plan.body),
            None => Reliance::Summed,
        }
    }
}

/// A kind whose results are folded into an [`Accumulator`] for each stage, and then reduced.
pub trait Reducer: Adapter {
    /// Returns a shard's number of cells if it can be resumed after any of them, or `None` if it has to run as a whole.
    /// Folding the results of its parts in order must produce the same document as folding the result of the whole.
    fn resumable_cells(&self, _spec: &[u8], _plan: &[u8], _shard: ShardIndex) -> Option<u64> {
        None
    }

    /// Returns a plan whose shard 0 is the given range of a shard's [`Reducer::resumable_cells`].
    fn plan_of_cells(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex, _cells: Range<u64>) -> Vec<u8> {
        plan.to_vec()
    }

    /// Returns how much the job relies on each result of a stage with several shards.
    fn reliance(&self, _spec: &[u8], _plan: &[u8]) -> Reliance {
        Reliance::Summed
    }

    /// Returns the expected number of stages, given the plan of the first. It is used only to show progress.
    fn stage_count(&self, _spec: &[u8], _first: &[u8]) -> u32 {
        1
    }

    /// Builds the result document once all stages are complete. This may be slow and may store blobs.
    ///
    /// # Errors
    /// The job fails with this fault.
    fn reduce(&self, past: &JobProgress<'_>, _blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        let document = past.stages.last().and_then(|stage| stage.accumulator.finish());
        document.ok_or_else(|| {
            Fault::new(FailureCode::NoDocument, "the accumulator alone does not determine a result document")
        })
    }

    /// Returns an upper bound on the size of a stage's accumulator. It counts against the project's quota while the job
    /// is open.
    fn accumulator_bytes_max(&self, spec: &[u8], _plan: &Plan) -> u64 {
        self.accumulator_bytes_expected(spec)
    }

    /// Returns an upper bound on the size of the first stage's accumulator, from the spec alone. A job that would not
    /// fit is rejected at submission.
    fn accumulator_bytes_expected(&self, _spec: &[u8]) -> u64 {
        64 * 1024
    }

    /// Returns whether a stage's partitions together take about as much memory as a single accumulator with all
    /// results.
    fn accumulators_are_small(&self) -> bool {
        false
    }

    /// Returns an empty accumulator for a stage.
    fn new_accumulator(&self, spec: &[u8], plan: &[u8]) -> Box<dyn Accumulator>;

    /// Decodes the output of [`Accumulator::encode`], or returns `None` if it is invalid.
    fn decode_accumulator(&self, spec: &[u8], plan: &[u8], bytes: &[u8]) -> Option<Box<dyn Accumulator>>;
}

/// The running aggregate of a stage's results.
///
/// Invariant: the same results in any order produce the same [`Accumulator::encode`] on every machine. So use only
/// integers, or + − × ÷ √ in a fixed order.
pub trait Accumulator: Sync + Send + Debug {
    /// Adds the result of a shard.
    ///
    /// # Panics
    /// If the result did not pass [`Adapter::check_result`].
    fn fold(&mut self, shard: ShardIndex, result: &[u8]);

    /// Adds the same result for several shards. Must be equivalent to calling [`Accumulator::fold`] for each.
    fn fold_many(&mut self, shards: &mut dyn Iterator<Item = ShardIndex>, result: &[u8]) {
        for shard in shards {
            self.fold(shard, result);
        }
    }

    /// Adds all results of another, encoded accumulator of the same stage. The outcome must equal that of folding all
    /// results into one accumulator, however they were partitioned and in whatever order they are merged.
    ///
    /// All parts of a resumed shard are folded into the same accumulator.
    ///
    /// # Panics
    /// If [`Reducer::decode_accumulator`] would reject the bytes.
    fn merge(&mut self, other: &[u8]);

    /// Returns the canonical encoding.
    fn encode(&self) -> Vec<u8>;

    /// Returns the approximate memory use in bytes.
    fn bytes(&self) -> usize;

    /// Returns the result document if it follows from this accumulator alone. This may be slow.
    fn finish(&self) -> Option<Vec<u8>> {
        None
    }

    /// Returns the current estimate of the quantity that the job estimates, or `None` if there is none yet.
    fn estimate(&self) -> Option<Estimate> {
        None
    }

    fn clone_box(&self) -> Box<dyn Accumulator>;
}

/// A quantity estimated from random samples.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Estimate {
    pub samples: u64,
    pub value: f64,
    /// Standard error.
    pub error: f64,
}
