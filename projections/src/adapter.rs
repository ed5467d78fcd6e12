//! The interface of a workload family: a kind of work, such as pricing options or transcoding videos.
//!
//! A family cuts a job into shards, checks their results and reduces them. It never does the work itself: agents do. The families
//! are in `adapters/`.

use crate::price::ShardCosts;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Debug;
use core::ops::Range;
use forge_event::{Digest, RulesVersion, ShardIndex};

/// What is wrong with a field of a spec.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpecFault {
    /// JSON pointer into the request body, e.g. `/spec/params/volatility`.
    pub pointer: String,
    /// Kebab-case: `unknown-field`, `missing-field`, `out-of-range`, `unknown-model`, `unknown-kind`, `too-large-inline`, …
    pub code: &'static str,
    /// What is wrong, with the limit.
    pub detail: String,
    /// What to do, e.g. "did you mean `samples`?".
    pub fix: Option<String>,
}

/// A whole number in JSON, also if it is written as `1e6` or `1000000.0`.
///
/// With a point or an exponent it must be below 2⁵³, where a double is still exact.
pub fn whole_number(value: &serde_json::Value) -> Option<u64> {
    let exact = |number: &f64| (0.0..9_007_199_254_740_992.0).contains(number) && (*number as u64) as f64 == *number;
    value.as_u64().or_else(|| value.as_f64().filter(exact).map(|number| number as u64))
}

/// A valid spec.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckedSpec {
    /// Canonical JSON: fields in the family's order, defaults filled in, no white space.
    pub spec: Vec<u8>,
    /// Blobs that the spec names, ascending.
    pub inputs: Vec<Digest>,
}

/// What a plan may depend on besides the spec. Only the size of shards may, never the result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PlanHints {
    /// Cells in a shard, if the client chose it. A cell is the smallest unit of work of a family.
    pub shard_cells: Option<u64>,
    /// Slots of all agents that meet the job's requirements.
    pub slots: u32,
}

/// A stage cut into shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// At least 1, at most 2³².
    pub shard_count: u64,
    /// The family's own bytes. With the spec, they define each shard.
    pub body: Vec<u8>,
    /// Whether this is the last stage. The job is reduced when it is done.
    pub last: bool,
}

/// A JSON object that describes a job.
pub type Metadata = serde_json::Map<String, serde_json::Value>;

/// Why planning, checking or reducing failed. Becomes the job's `error`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    /// Kebab-case: the family's own code, or one that [`Blobs`] gave.
    pub code: &'static str,
    /// For people.
    pub detail: String,
}

impl Fault {
    pub fn new(code: &'static str, detail: impl Into<String>) -> Fault {
        Fault { code, detail: detail.into() }
    }
}

/// The blobs of a job's project, by digest.
pub trait Blobs {
    /// Length of a blob. Units: bytes.
    ///
    /// # Errors
    /// `blob-missing`.
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault>;

    /// Fills `buffer` with a blob's bytes from `first` on.
    ///
    /// # Errors
    /// `blob-missing`, or `blob-unreadable` if the blob is too short.
    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault>;

    /// Stores the concatenation of `parts`; gives its digest and its length in bytes.
    ///
    /// # Errors
    /// The first error in `parts`, or `blob-unwritable`.
    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault>;

    /// Reads a whole blob of at most `bytes_max` bytes.
    ///
    /// # Errors
    /// As [`Blobs::read`], or `blob-too-large`.
    fn whole(&self, digest: &Digest, bytes_max: u64) -> Result<Vec<u8>, Fault> {
        let bytes = self.bytes(digest)?;
        if bytes > bytes_max {
            let detail = alloc::format!("{digest} has {bytes} bytes; at most {bytes_max} are read here");
            return Err(Fault::new("blob-too-large", detail));
        }
        let mut buffer = alloc::vec![0; bytes as usize];
        self.read(digest, 0, &mut buffer)?;
        Ok(buffer)
    }
}

/// No blobs, for families and tests that need none.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoBlobs;

impl Blobs for NoBlobs {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        Err(Fault::new("blob-missing", alloc::format!("there is no blob {digest} here")))
    }

    fn read(&self, digest: &Digest, _: u64, _: &mut [u8]) -> Result<(), Fault> {
        self.bytes(digest).map(drop)
    }

    fn put(&self, _: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        Err(Fault::new("blob-unwritable", "no blob is kept here"))
    }
}

/// A job whose stages so far are all done. The family plans its next stage, or reduces it.
#[derive(Clone, Copy, Debug)]
pub struct JobProgress<'a> {
    /// A [`CheckedSpec::spec`] of the same family version.
    pub spec: &'a [u8],
    pub stages: &'a [FinishedStage<'a>],
}

impl<'a> JobProgress<'a> {
    /// A job without stages.
    pub fn new(spec: &'a [u8]) -> JobProgress<'a> {
        JobProgress { spec, stages: &[] }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct FinishedStage<'a> {
    /// [`Plan::body`].
    pub plan: &'a [u8],
    pub shard_count: u64,
    pub accumulator: &'a dyn Accumulator,
}

/// [`Adapter::advice`] of families without their own.
pub const DEFAULT_ADVICE: &str = "every agent would find the same: look at the input and at the spec";

/// A workload family.
///
/// Every replica and every replay calls these functions and must get the same answer. So a change of the plan, the checks, the
/// result or the advice needs a new [`Adapter::version`].
pub trait Adapter: Sync + Send + Debug {
    /// The family's name in job specs.
    fn kind(&self) -> &'static str;

    /// Recorded with each job.
    fn version(&self) -> u16;

    /// Checks a spec from a client and fills in defaults.
    ///
    /// # Errors
    /// All faults, at least one.
    fn check_spec(&self, spec: &serde_json::Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>>;

    /// Checks the blobs that a spec names, before the job is accepted.
    ///
    /// # Errors
    /// All faults, at least one, each at the field that names the blob.
    fn check_inputs(&self, _spec: &[u8], _blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        Ok(())
    }

    /// Cuts the next stage into shards. It may depend on the results of all stages before it.
    ///
    /// # Errors
    /// The job fails with this fault.
    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault>;

    /// Cost model: about how long a usual shard takes on one core. Never panics. Units: nanoseconds.
    fn shard_cost_ns(&self, _spec: &[u8], _plan: &Plan) -> u64 {
        1_000_000
    }

    /// Cost model of each shard, for its price. The sum must not depend on how the stage is cut, except for rounding.
    fn shard_costs(&self, spec: &[u8], plan: &Plan) -> ShardCosts {
        ShardCosts::even(plan.shard_count, 1, self.shard_cost_ns(spec, plan))
    }

    /// Describes a job to people, from its spec and the plans of its stages so far.
    fn metadata(&self, _spec: &[u8], _plans: &[&[u8]]) -> Metadata {
        Metadata::new()
    }

    /// The input of the agent's executor for a shard. Here and below, `shard` counts from 0 within its stage.
    fn payload(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8>;

    /// Number of cells of a shard that can be resumed behind any cell. Folding the results of its parts in order must then give the
    /// same document as the result of the whole shard. `None`: the shard runs as a whole.
    fn resumable_cells(&self, _spec: &[u8], _plan: &[u8], _shard: ShardIndex) -> Option<u64> {
        None
    }

    /// A plan whose shard 0 is the given cells of a shard. Called only within [`Adapter::resumable_cells`].
    fn plan_of_cells(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex, _cells: Range<u64>) -> Vec<u8> {
        plan.to_vec()
    }

    /// Whether a shard that failed with this code fails on every agent, because the input is at fault. The job then fails after the
    /// second such attempt.
    fn is_permanent(&self, _code: &str) -> bool {
        false
    }

    /// Explains a permanent error and what to do about it, as a clause in the job's `error.detail`. The log records this text.
    fn advice(&self, _code: &str) -> &'static str {
        DEFAULT_ADVICE
    }

    /// Expected number of stages, from the spec and the plan of the first stage. Only to show progress.
    fn stage_count(&self, _spec: &[u8], _first: &[u8]) -> u32 {
        1
    }

    /// Whether all agents get the same result of a shard, to the last bit. If not, only those check each other that have the same
    /// builds of the required [`software`](Family::software).
    fn has_equal_results(&self) -> bool {
        true
    }

    /// Software that agents need for this family, ascending.
    fn software(&self) -> &'static [&'static str] {
        &[]
    }

    /// Blobs that the payload names. The agent may read no others.
    fn shard_blobs(&self, _spec: &[u8], _plan: &[u8], _shard: ShardIndex) -> Vec<Digest> {
        Vec::new()
    }

    /// Checks a result without reading blobs: one bit for each failed check. Never panics, whatever the bytes.
    fn check_result(&self, spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32;

    /// Bits of [`Adapter::check_result`] that hubs with this policy did not have. Results in their logs may fail these checks.
    fn checks_newer_than(&self, _policy: RulesVersion) -> u32 {
        0
    }

    /// Blobs that a result names. The agent uploaded them before it sent the result. Called only for results that passed
    /// [`Adapter::check_result`].
    fn result_blobs(&self, _spec: &[u8], _plan: &[u8], _result: &[u8]) -> Vec<Digest> {
        Vec::new()
    }

    /// Checks the blobs of a result that passed [`Adapter::check_result`]: further bits. Takes time linear in the bytes read.
    ///
    /// # Errors
    /// A blob cannot be read on this node. That says nothing about the result.
    fn check_blobs(
        &self,
        _spec: &[u8],
        _plan: &[u8],
        _shard: ShardIndex,
        _result: &[u8],
        _blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        Ok(0)
    }

    /// Makes the result document, once all stages are done. May take long and store blobs.
    ///
    /// # Errors
    /// The job fails with this fault.
    fn reduce(&self, past: &JobProgress<'_>, _blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        let document = past.stages.last().and_then(|stage| stage.accumulator.finish());
        document.ok_or_else(|| Fault::new("no-document", "the accumulator alone does not give a document"))
    }

    /// Upper bound of the stage's accumulator. It counts against the project's budget while the job is open. Units: bytes.
    fn accumulator_bytes_max(&self, spec: &[u8], _plan: &Plan) -> u64 {
        self.accumulator_bytes_expected(spec)
    }

    /// The same for the first stage, from the spec alone. A job is refused at submission if it has no room. Units: bytes.
    fn accumulator_bytes_expected(&self, _spec: &[u8]) -> u64 {
        64 * 1024
    }

    /// Whether the accumulators of a stage take no more memory together than one that has all results, apart from some bytes each.
    fn accumulators_are_small(&self) -> bool {
        false
    }

    /// The accumulator of a stage before its first result.
    fn new_accumulator(&self, spec: &[u8], plan: &[u8]) -> Box<dyn Accumulator>;

    /// Reads the bytes of [`Accumulator::encode`]; `None` if they are not valid.
    fn decode_accumulator(&self, spec: &[u8], plan: &[u8], bytes: &[u8]) -> Option<Box<dyn Accumulator>>;
}

/// What the results of a stage add up to.
///
/// Invariant: the same results in any order give the same bytes of [`Accumulator::encode`], on every machine. So use only integers,
/// or + − × ÷ √ in a fixed order.
pub trait Accumulator: Sync + Send + Debug {
    /// Adds the result of a shard.
    ///
    /// # Panics
    /// If the result did not pass [`Adapter::check_result`].
    fn fold(&mut self, shard: ShardIndex, result: &[u8]);

    /// Adds several shards with equal results. Must equal one call of [`Accumulator::fold`] for each.
    fn fold_many(&mut self, shards: &mut dyn Iterator<Item = ShardIndex>, result: &[u8]) {
        for shard in shards {
            self.fold(shard, result);
        }
    }

    /// Adds all results of another accumulator of the same stage, from its canonical bytes. However the results were spread over
    /// accumulators and in whatever order these are merged, the outcome must equal folding all results into one.
    ///
    /// The parts of a resumed shard are always folded into one accumulator, never spread over two.
    ///
    /// # Panics
    /// If [`Adapter::decode_accumulator`] would not read the bytes.
    fn merge(&mut self, other: &[u8]);

    /// Canonical bytes.
    fn encode(&self) -> Vec<u8>;

    /// Memory in use. Units: bytes, roughly.
    fn bytes(&self) -> usize;

    /// The result document, if it follows from this accumulator alone. May take long.
    fn finish(&self) -> Option<Vec<u8>> {
        None
    }

    /// What the results so far say about the number that the job estimates. `None` if it estimates none, or if they say nothing.
    fn estimate(&self) -> Option<Estimate> {
        None
    }

    fn clone_box(&self) -> Box<dyn Accumulator>;
}

/// A number that was estimated from random samples.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Estimate {
    pub samples: u64,
    pub value: f64,
    /// Standard error.
    pub error: f64,
}

/// All families of this program.
pub trait Adapters: Sync + Send {
    /// The newest version of a family.
    fn newest(&self, kind: &str) -> Option<&dyn Adapter>;

    /// The version of a family that a job was submitted with.
    fn adapter(&self, kind: &str, version: u16) -> Option<&dyn Adapter>;

    /// The names of all families.
    fn kinds(&self) -> Vec<&'static str>;
}
