//! The interface between the hub and a kind of job, such as option pricing or video transcoding.
//!
//! An adapter splits a job into shards, validates their results, and combines (reduces) them to the job's result
//! document. Agents do the computing. The built-in adapters are in the `forge-adapters` crate.

mod costs;
mod fault;
mod needs;
mod policy;
mod reducer;
mod tasks;
mod tree;

pub use costs::ShardCosts;
pub use fault::Fault;
pub use forge_event::ProgramId;
pub use needs::{Column, Inputs, TaskNeeds};
pub use policy::{Consent, ExecutionPolicy, Metering, Reproducibility, TaskPolicy, UserFolder};
pub use reducer::{Accumulator, Estimate, LaterStage, Reducer, Reliance};
pub use tasks::{Parameter, Product, TaskAdapter, TaskOutcome, TaskResults, TaskUsage, TaskVerdict};
pub use tree::{EntryKind, Slice, TreeEntry};

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Debug;
use forge_event::{Digest, FailureCode, JobId, Resources, ShardIndex};

/// A problem with one field of a spec.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpecFault {
    /// JSON pointer into the request body, e.g. `/spec/params/volatility`.
    pub pointer: String,
    pub code: FailureCode,
    /// What is wrong, including the limit that applies.
    pub detail: String,
    /// How to fix it, e.g. "did you mean `samples`?".
    pub fix: Option<String>,
}

/// Reads a non-negative integer from JSON, even if it is written as `1e6` or `1000000.0`.
///
/// In those forms it must be below 2⁵³, where a double is still exact.
pub fn whole_number(value: &serde_json::Value) -> Option<u64> {
    if let Some(integer) = value.as_u64() {
        return Some(integer);
    }
    let number = value.as_f64()?;
    let is_exact = (0.0..9_007_199_254_740_992.0).contains(&number) && (number as u64) as f64 == number;
    if is_exact { Some(number as u64) } else { None }
}

/// A spec that has passed validation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckedSpec {
    /// Canonical JSON, with defaults filled in and no whitespace.
    pub spec: Vec<u8>,
    /// The blobs that the spec refers to, in ascending order.
    pub inputs: Vec<Digest>,
}

/// What a plan may depend on besides the spec. Hints may affect the size of shards, but never the result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PlanHints {
    /// Cells per shard, if the client chose a number. A cell is a kind's smallest unit of work.
    pub shard_cells: Option<u64>,
    /// The total CPUs of the agents that meet the job's requirements.
    pub cpus: u32,
    /// Whether any of those agents computes built-in shards on a GPU.
    pub has_gpus: bool,
    /// Whether one of those agents could confirm the results of another, because it is an anchor or has another
    /// provider.
    pub has_independent_agents: bool,
    /// Whether the job has input files on a volume, which only agents can read.
    pub reads_volumes: bool,
    /// The digest of the project's name, by which an agent's owner may have offered such a volume.
    pub project_name: Digest,
}

/// A stage is computed on GPUs only if one CPU would need at least this long for all of it, because compiling its
/// program for a GPU takes about as long.
pub const GPU_STAGE_NS_MIN: u64 = 1_000_000_000;

/// The plan of one stage of a job: how many shards it has, and the data that defines them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The number of shards in the stage, from 1 to 2³² − 1.
    pub shard_count: u64,
    /// The adapter's own encoding of the plan, which is opaque to the rest of the hub. Together with the spec, it
    /// defines each shard.
    ///
    /// It may have at most 64 KiB, because it is written to the log. A table that grows with the input therefore goes
    /// into a blob: the body has the blob's digest, [`Adapter::shard_blobs`] lists the blob, and each shard reads its
    /// own rows.
    pub body: Vec<u8>,
    /// Whether this is the job's last stage, after which the hub computes the result document.
    pub last: bool,
}

/// A limit on the total size and the number of uploaded blobs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UploadLimit {
    pub bytes: u64,
    pub blobs: u64,
}

impl UploadLimit {
    /// Returns the limit that allows a single blob of up to `bytes`.
    pub fn one_blob(bytes: u64) -> UploadLimit {
        UploadLimit { bytes, blobs: 1 }
    }
}

/// A JSON object that describes a job.
pub type Metadata = serde_json::Map<String, serde_json::Value>;

/// The memory that a method of an [`Adapter`] may use on top of what it has reserved with [`Blobs::reserve`].
pub const UNRESERVED_BYTES_MAX: u64 = 8 << 20;

/// The field of a spec that makes an adapter's work need much memory, and how to need less. Both go into the job's
/// error if the hub cannot provide that memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryCause {
    /// JSON pointer into the request body, e.g. `/spec/tile`.
    pub pointer: &'static str,
    /// How to need less, e.g. "use smaller tiles".
    pub fix: &'static str,
}

/// The blobs of a job's project, by digest.
pub trait Blobs {
    /// Returns the size of a blob in bytes.
    ///
    /// # Errors
    /// `blob_missing`.
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault>;

    /// Fills `buffer` from a blob, starting at offset `first`.
    ///
    /// # Errors
    /// `blob_missing`, or `blob_unreadable` if the blob is too short.
    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault>;

    /// Stores the concatenation of `parts`, and returns its digest and its size in bytes.
    ///
    /// # Errors
    /// The first error in `parts`, `blob_quota_exceeded` or `blob_unwritable`.
    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault>;

    /// Declares that the caller is about to use up to `bytes` of memory in total. Reservations do not add up: the
    /// largest one applies until the adapter's method returns.
    ///
    /// # Errors
    /// If the memory is not available, in which case the work must stop. The hub runs the work again from the start
    /// once that much memory is free, or fails it if the node can never provide that much. So reserve before doing
    /// anything slow.
    fn reserve(&self, _bytes: u64, _cause: MemoryCause) -> Result<(), Fault> {
        Ok(())
    }

    /// Checks that the hub still wants the work in progress, so that abandoned work stops early. The other methods
    /// check this too, so only a long loop that reads no blobs has to call it.
    ///
    /// # Errors
    /// If the work must stop.
    fn ensure_wanted(&self) -> Result<(), Fault> {
        Ok(())
    }

    /// Gives the current job a reference to blobs of the job `source`, so that they are not deleted while it needs
    /// them. The effect is as if the job had [put](Blobs::put) them, but nothing is copied.
    ///
    /// # Errors
    /// `blob_missing`, `blob_quota_exceeded` or `blob_unwritable`. The default implementation always fails with
    /// `blob_unwritable`, because only the hub's own store knows about jobs.
    fn hold(&self, source: JobId, _digests: &[Digest]) -> Result<(), Fault> {
        Err(Fault::new(FailureCode::BlobUnwritable, alloc::format!("this blob store has no blobs of {source}")))
    }

    /// Declares one of the job's blobs an output file. The project keeps it, under this name, if the job succeeds.
    ///
    /// # Errors
    /// `blob_missing` or `blob_unwritable`. The default implementation always fails with `blob_unwritable`, because
    /// only the hub's own store keeps output files.
    fn keep_as(&self, _digest: &Digest, name: &str) -> Result<(), Fault> {
        Err(Fault::new(FailureCode::BlobUnwritable, alloc::format!("this blob store cannot keep the output `{name}`")))
    }

    /// Reads a whole blob of at most `bytes_max` bytes.
    ///
    /// # Errors
    /// As [`Blobs::read`], or `blob_too_large`.
    fn whole(&self, digest: &Digest, bytes_max: u64) -> Result<Vec<u8>, Fault> {
        let bytes = self.bytes(digest)?;
        if bytes > bytes_max {
            let detail = alloc::format!("blob {digest} is {bytes} bytes long, which exceeds the limit of {bytes_max}");
            return Err(Fault::new(FailureCode::BlobTooLarge, detail));
        }
        let mut buffer = alloc::vec![0; bytes as usize];
        self.read(digest, 0, &mut buffer)?;
        Ok(buffer)
    }
}

/// An empty blob store, for adapters and tests that need none.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoBlobs;

impl Blobs for NoBlobs {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        Err(Fault::new(FailureCode::BlobMissing, alloc::format!("blob {digest} does not exist")))
    }

    fn read(&self, digest: &Digest, _: u64, _: &mut [u8]) -> Result<(), Fault> {
        self.bytes(digest).map(drop)
    }

    fn put(&self, _: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        Err(Fault::new(FailureCode::BlobUnwritable, "no blob store is available"))
    }
}

/// A job's spec and the stages that it has completed. From these, an adapter plans the next stage or computes the
/// result document.
#[derive(Clone, Copy, Debug)]
pub struct JobProgress<'a> {
    /// The job's validated spec ([`CheckedSpec::spec`]), as produced by the same version of the adapter.
    pub spec: &'a [u8],
    pub stages: &'a [FinishedStage<'a>],
}

impl<'a> JobProgress<'a> {
    /// Returns the progress of a job that has no stages yet.
    pub fn new(spec: &'a [u8]) -> JobProgress<'a> {
        JobProgress { spec, stages: &[] }
    }
}

/// A completed stage of a job: its plan, and the accumulator into which all of its shards' results have been merged.
#[derive(Clone, Copy, Debug)]
pub struct FinishedStage<'a> {
    /// The encoded plan of the stage; see [`Plan::body`].
    pub plan: &'a [u8],
    pub shard_count: u64,
    pub accumulator: &'a dyn Accumulator,
}

/// The advice that users get about a failed job if its adapter has nothing more specific; see [`Adapter::advice`].
pub const DEFAULT_ADVICE: &str = "correct the spec or its input files; an unchanged retry is likely to fail again";

/// Whether a kind of job runs built-in code or the client's own. Each variant holds the part of the adapter that only
/// such a kind has.
#[derive(Clone, Copy, Debug)]
pub enum ExecutionModel<'a> {
    /// The shards run code that is built into the agents, and the reducer combines their results into one result
    /// document.
    BuiltIn(&'a dyn Reducer),
    /// Each shard is a task that runs the client's code. Results are not combined: the hub keeps a record of each
    /// task's outcome.
    Tasks(&'a dyn TaskAdapter),
}

/// The hub's side of one kind of job.
///
/// Every replica and every replay calls these methods and must get the same answers. Any change to the plans, the
/// checks or the results therefore needs a new [`Adapter::version`].
pub trait Adapter: Sync + Send + Debug {
    /// Returns the name of the kind, as clients write it.
    fn kind(&self) -> &'static str;

    /// Returns the version that is recorded with each job.
    fn version(&self) -> u16;

    /// Validates a client's spec and fills in defaults.
    ///
    /// # Errors
    /// All faults that were found.
    fn check_spec(&self, spec: &serde_json::Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>>;

    /// Validates the blobs that a spec refers to, before the job is accepted.
    ///
    /// # Errors
    /// All faults, each at the field that refers to the blob.
    fn check_inputs(&self, _spec: &[u8], _blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        Ok(())
    }

    /// Returns the spec's manifest, if it has one. A manifest is an input blob that lists further input blobs.
    fn manifest(&self, _spec: &[u8]) -> Option<Digest> {
        None
    }

    /// Returns the blobs that a [manifest](Adapter::manifest) lists. The job keeps a reference to them, so that they
    /// are not deleted.
    ///
    /// # Errors
    /// The job fails with this fault.
    fn listed_inputs(&self, _manifest: &Digest, _blobs: &dyn Blobs) -> Result<Vec<Digest>, Fault> {
        Ok(Vec::new())
    }

    /// Splits the next stage into shards. The plan may depend on the results of all earlier stages.
    ///
    /// # Errors
    /// The job fails with this fault.
    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault>;

    /// Estimates how long a typical shard takes on one CPU. Must not panic.
    fn shard_cost_ns(&self, _spec: &[u8], _plan: &Plan) -> u64 {
        1_000_000
    }

    /// Estimates the cost of each shard, which sets its price. Apart from rounding, the total must not depend on how
    /// the stage is split.
    fn shard_costs(&self, spec: &[u8], plan: &Plan) -> ShardCosts {
        ShardCosts::even(plan.shard_count, 1, self.shard_cost_ns(spec, plan))
    }

    /// Returns whether an agent can compute the job's shards on a GPU, with the same bits as on a CPU. The scheduler
    /// asks this for each assignment, so it must be cheap.
    fn runs_on_gpus(&self, _spec: &[u8]) -> bool {
        false
    }

    /// Returns an upper bound on what an agent needs for any one shard of a stage. It is reserved while the shard runs.
    ///
    /// The default is one CPU, for shards that need no memory or disk space worth reserving.
    fn shard_resources(&self, _spec: &[u8], _plan: &Plan) -> Resources {
        Resources::one_cpu(0)
    }

    /// Describes a job for users, given its spec and the plans of its stages so far.
    ///
    /// A finished job may be from an earlier version of the adapter, so this method must accept the specs and plans of
    /// earlier versions too. The key `warnings` lists drawbacks of the plan. They cannot go into the result document,
    /// which must not depend on the plan.
    fn metadata(&self, _spec: &[u8], _plans: &[&[u8]]) -> Metadata {
        Metadata::new()
    }

    /// Returns the bytes that tell an agent what to compute for a shard. In this and the following methods, `shard`
    /// counts from 0 within its stage.
    fn payload(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8>;

    /// Returns whether a failure with this code is caused by the job's input, so that it would recur on every agent. A
    /// built-in job fails after the second such attempt at a shard. In a job with tasks, only the task fails, once it
    /// has failed on other agents too.
    fn is_permanent(&self, _code: FailureCode) -> bool {
        false
    }

    /// Returns advice on how to fix a job that failed with this code, whether the code comes from an agent or from a
    /// [`Fault`]. The advice must suit every client, and is not recorded in the log.
    fn advice(&self, _code: FailureCode) -> &'static str {
        DEFAULT_ADVICE
    }

    /// Returns how the shards of a job with this [`CheckedSpec::spec`] may be run.
    fn policy(&self, _spec: &[u8]) -> ExecutionPolicy {
        ExecutionPolicy::PURE
    }

    /// Returns whether the kind's results are combined into one document or kept per task, along with the part of the
    /// adapter that does so.
    fn model(&self) -> ExecutionModel<'_>;

    /// Returns the part of the adapter that combines the shards' results, or `None` for a kind whose shards are tasks.
    fn reducer(&self) -> Option<&dyn Reducer> {
        match self.model() {
            ExecutionModel::BuiltIn(reducer) => Some(reducer),
            ExecutionModel::Tasks(_) => None,
        }
    }

    /// Returns the part of the adapter that handles tasks, or `None` for a built-in kind, whose shards do not run the
    /// client's code.
    fn tasks(&self) -> Option<&dyn TaskAdapter> {
        match self.model() {
            ExecutionModel::BuiltIn(_) => None,
            ExecutionModel::Tasks(tasks) => Some(tasks),
        }
    }

    /// Returns the blobs that a shard's payload refers to. The agent may read no others.
    fn shard_blobs(&self, _spec: &[u8], _plan: &[u8], _shard: ShardIndex) -> Vec<Digest> {
        Vec::new()
    }

    /// Returns whether a stage's shards may also read any of the job's input files. This is for a job with more of them
    /// than a plan can list.
    fn reads_any_input(&self, _spec: &[u8], _plan: &[u8]) -> bool {
        false
    }

    /// Returns an upper bound on what one attempt of a shard uploads, including its checkpoints. The hub accepts no
    /// more.
    fn shard_uploads(&self, _spec: &[u8], _plan: &[u8], _shard: ShardIndex) -> UploadLimit {
        UploadLimit::default()
    }

    /// Validates a result without reading blobs, and returns one bit per failed check. Must not panic on any input.
    fn check_result(&self, spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32;

    /// Returns the blobs that a result refers to, which the agent uploaded before sending it. The result has passed
    /// [`Adapter::check_result`].
    fn result_blobs(&self, _spec: &[u8], _plan: &[u8], _result: &[u8]) -> Vec<Digest> {
        Vec::new()
    }

    /// Validates the blobs of a result that passed [`Adapter::check_result`], and returns further bits for failed
    /// checks. Takes time linear in the bytes read.
    ///
    /// # Errors
    /// If a blob cannot be read on this node, which says nothing about the result.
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
}

/// The adapters of this build.
pub trait Adapters: Sync + Send {
    /// Returns the adapter with which new jobs of a kind are submitted.
    fn newest(&self, kind: &str) -> Option<&dyn Adapter>;

    /// Returns the adapter version that a job was submitted with, if this build has it.
    fn adapter(&self, kind: &str, version: u16) -> Option<&dyn Adapter> {
        self.newest(kind).filter(|adapter| adapter.version() == version)
    }

    /// Returns the names of all kinds.
    fn kinds(&self) -> Vec<&'static str>;
}
