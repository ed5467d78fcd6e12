//! The part of an adapter that combines the results of a job's shards into one document.

use super::{Adapter, Blobs, Fault, JobProgress, Plan};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Debug;
use core::ops::Range;
use forge_event::{FailureCode, ShardIndex};

/// How much a job relies on each result of a stage, which decides how strictly the results are verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub enum Reliance {
    /// Each result is one term of a sum. A sample of the results is spot-checked.
    #[default]
    Summed,
    /// A later stage, or the computation of the job's result, reads each result. A sample of the results is
    /// spot-checked, and the rest are checked if that later work fails.
    Read,
    /// The result determines the size or the price of later stages, or is its stage's only result. It must come from an
    /// anchor (an agent that the operator trusts), or be confirmed by another provider.
    Decisive,
    /// The result says what an agent has found in files on a volume. It is confirmed like a decisive result. The files
    /// may have changed between two readings, though, so a different answer is no evidence against any agent.
    Observed,
}

impl Reliance {
    /// Returns whether each result has to come from an anchor, or be confirmed by another provider.
    pub fn needs_confirmation(self) -> bool {
        matches!(self, Reliance::Decisive | Reliance::Observed)
    }

    /// Returns how much a job of any kind relies on each result of the stage with this plan.
    pub fn of(adapter: &dyn Adapter, spec: &[u8], plan: &Plan) -> Reliance {
        match adapter.reducer().map(|reducer| reducer.reliance(spec, &plan.body)) {
            Some(Reliance::Summed | Reliance::Read) if plan.shard_count == 1 => Reliance::Decisive,
            Some(reliance) => reliance,
            None => Reliance::Summed,
        }
    }
}

/// An estimate of a stage that cannot be planned yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LaterStage {
    /// The CPU time of all of its shards, according to the adapter's cost model.
    pub ns: u64,
    /// The most shards that it would be split into, which is at least 1.
    pub shards_max: u64,
}

impl LaterStage {
    /// Describes a stage that has a single shard.
    pub fn single(ns: u64) -> LaterStage {
        LaterStage { ns, shards_max: 1 }
    }

    /// Describes a stage of independent units of work, which take `cell_ns` each.
    pub fn of_cells(cells: u64, cell_ns: u64) -> LaterStage {
        LaterStage { ns: cells.saturating_mul(cell_ns), shards_max: cells.max(1) }
    }
}

/// The part of an adapter for a built-in kind that combines results. It merges the shards' results into an
/// [`Accumulator`] for each stage, and finally computes the job's result document from those.
pub trait Reducer: Adapter {
    /// Returns the number of cells (smallest units of work) in a shard, if the shard can be resumed from a checkpoint
    /// after any of them. Returns `None` if it has to run as a whole. Merging the results of a shard's parts in order
    /// must produce the same document as merging the result of the whole shard.
    fn resumable_cells(&self, _spec: &[u8], _plan: &[u8], _shard: ShardIndex) -> Option<u64> {
        None
    }

    /// Returns a plan for resuming a shard from a checkpoint. The plan's shard 0 computes just the range `cells` of the
    /// original shard's [`Reducer::resumable_cells`].
    fn plan_of_cells(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex, _cells: Range<u64>) -> Vec<u8> {
        plan.to_vec()
    }

    /// Returns how much the job relies on each result of a stage with several shards.
    fn reliance(&self, _spec: &[u8], _plan: &[u8]) -> Reliance {
        Reliance::Summed
    }

    /// Returns the volumes that hold the job's input files, in ascending order. An agent has to offer them to the
    /// project, as it does for a command.
    fn volumes(&self, _spec: &[u8]) -> Vec<String> {
        Vec::new()
    }

    /// Returns how many bytes of input a typical shard leaves in its agent's memory, or 0 if none. The shard with the
    /// same index in a later stage reads the same input, and prefers that agent.
    fn kept_bytes(&self, _spec: &[u8], _plan: &[u8]) -> u64 {
        0
    }

    /// Returns the expected number of stages, given the plan of the first. It is used only to show progress.
    fn stage_count(&self, _spec: &[u8], _first: &[u8]) -> u32 {
        1
    }

    /// Estimates the stages that follow the first, for a dry run. No decision depends on this.
    ///
    /// # Errors
    /// If an input cannot be read.
    fn later_stages(&self, _spec: &[u8], _first: &[u8], _blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
        Ok(Vec::new())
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

    /// Returns an upper bound on the size of a stage's accumulator, which is the running aggregate of its results. That
    /// size counts against the project's quota until the job ends.
    fn accumulator_bytes_max(&self, spec: &[u8], _plan: &Plan) -> u64 {
        self.accumulator_bytes_expected(spec)
    }

    /// Returns an upper bound on the size of the first stage's accumulator (the running aggregate of its results), from
    /// the spec alone. A job whose accumulator would exceed the project's quota is rejected at submission.
    fn accumulator_bytes_expected(&self, _spec: &[u8]) -> u64 {
        64 * 1024
    }

    /// Returns whether a stage's results take about the same memory if they are spread over several accumulators
    /// (partitions) as in a single one. If so, the hub does not reserve a full accumulator's memory for each partition.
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
/// Invariant: the same results in any order produce the same [`Accumulator::encode`] on every machine. An
/// implementation must therefore use only integers, or the floating-point operations + − × ÷ √ in a fixed order.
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

    /// Returns the job's result document if it can be computed from this accumulator alone, without reading blobs or
    /// other stages. This may be slow.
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
