//! Job events, from submission to completion.

use crate::digest::Digest;
use crate::id::{AgentId, EffectId, JobId, NodeId, ProjectId, ShardIndex, UserId};
use crate::unit::Credits;
use crate::{DurationMs, Gpus, JobLimit, Limits, Resources, named};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What an agent must offer to run a job's shards. CPUs, GPUs, memory and disk space are reserved for each shard.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct Requirements {
    pub cpu_class: Option<String>,
    /// The number of CPUs for each shard. 0 means the default of one CPU.
    pub cpus: u32,
    pub gpu: Option<String>,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    /// The agent must be in one of these regions; empty means any. Sorted and deduplicated.
    pub regions: Vec<String>,
    /// The agent must have all of this software. Sorted and deduplicated.
    pub software: Vec<String>,
}

impl Requirements {
    /// Returns what each shard reserves.
    pub fn resources(&self) -> Resources {
        Resources {
            cpus: self.cpus.max(1),
            memory_bytes: self.memory_bytes,
            gpu_permille: self.gpu.as_deref().map_or(0, |required| Gpus::of(required).permille),
            disk_bytes: self.disk_bytes,
        }
    }
}

/// The verification mode that the client requested.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
#[serde(from = "StoredVerify")]
pub enum Verify {
    /// The job does not wait for spot checks.
    None,
    /// Spot checks at the cluster's rate, and more often for agents that are not yet trusted.
    Standard,
    /// A second provider recomputes every result.
    Critical,
    /// A fixed percentage of the results is recomputed.
    Redundant { percent: u8 },
    /// This many providers have to agree on every result.
    Quorum { agree: u8 },
}

impl Verify {
    /// The mode that cluster format 2 calls `high`: 20% of the results are recomputed.
    pub const HIGH: Verify = Verify::Redundant { percent: 20 };
}

/// The stored form of [`Verify`]. It has the same variants in the same order, followed by `High`, which only jobs from
/// formats 1 and 2 use.
#[derive(Deserialize, JsonSchema)]
enum StoredVerify {
    None,
    Standard,
    Critical,
    Redundant { percent: u8 },
    Quorum { agree: u8 },
    High,
}

impl From<StoredVerify> for Verify {
    fn from(stored: StoredVerify) -> Verify {
        match stored {
            StoredVerify::None => Verify::None,
            StoredVerify::Standard => Verify::Standard,
            StoredVerify::Critical => Verify::Critical,
            StoredVerify::Redundant { percent } => Verify::Redundant { percent },
            StoredVerify::Quorum { agree } => Verify::Quorum { agree },
            StoredVerify::High => Verify::HIGH,
        }
    }
}

/// An earlier job of the same project that has to finish before a job is planned.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct Dependency {
    pub job: JobId,
    /// The folder in which the dependent job finds this dependency's output files, or `None` if it only waits.
    pub folder: Option<String>,
    /// Whether the dependency is also met if its job fails or is cancelled. That job then provides the files of the
    /// tasks that have succeeded.
    pub accepts_failure: bool,
    /// Whether the submitting node saw that the dependency belongs to the project and has ended as required. The leader
    /// relies on this flag if the finished job has moved to disk, and so is no longer in the replicated state.
    pub is_met: bool,
    /// Which of the dependency's task results the dependent job reuses instead of running those tasks, if any.
    pub reuse: Option<Reuse>,
    /// Whether the tasks that did not succeed in the dependency start from their last checkpoints there. Only a retry
    /// sets it.
    pub resumes: bool,
}

impl Dependency {
    /// Returns whether the dependent job uses only the dependency's checkpoints, and neither its results nor its files.
    pub fn is_only_resumed(&self) -> bool {
        self.resumes && self.reuse.is_none() && self.folder.is_none()
    }
}

named! {
    /// Which task results a job reuses from an earlier job, instead of running those tasks again.
    pub enum Reuse {
        /// The results of the commands that have not changed, whatever their task numbers.
        Unchanged = "unchanged",
        /// The results of all tasks that succeeded. The job is a retry, and has the same tasks.
        Succeeded = "succeeded",
        /// Like `Unchanged`, but the client also asserts that the data which tasks read from volumes and the network is
        /// unchanged.
        AssumedUnchanged = "assumed_unchanged",
    }
}

/// The group that a job belongs to. Each user has their own groups, so a group never contains another user's job.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobGroup {
    /// The user who submits the job.
    pub owner: UserId,
    pub name: String,
}

/// A client submitted a job. The event's index becomes the job's ID.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct JobSubmitted {
    pub project: ProjectId,
    /// The kind of job, such as `monte_carlo` or `command`.
    pub kind: String,
    /// The version of the code for the job's kind, which plans the job, checks its shards and builds its result.
    pub adapter_version: u16,
    /// The name that the client has given the job.
    pub name: Option<String>,
    pub group: Option<JobGroup>,
    /// The job's labels, as pairs of a key and a value. Sorted by key, with unique keys.
    pub labels: Vec<(String, String)>,
    /// The job's spec, as canonical JSON with all defaults filled in.
    #[serde(serialize_with = "crate::byte_string::serialize")]
    pub spec: Vec<u8>,
    pub shard_cells: Option<u64>,
    pub requirements: Requirements,
    pub limits: Limits,
    pub priority: u8,
    /// Whether the job may wait for a matching agent if no enrolled agent meets its requirements.
    pub allow_wait: bool,
    pub after: Vec<Dependency>,
    pub verify: Option<Verify>,
    /// The blobs that `spec` references.
    pub inputs: Vec<Digest>,
    /// Some paths of the input files of a job with tasks. They only serve to search for the job, and affect no
    /// decision.
    pub input_paths: Vec<String>,
    /// The jobs whose output files are among `inputs`, because the spec named them as `JOB:PATH`.
    #[serde(default)]
    pub input_jobs: Vec<JobId>,
    /// Whether this job is a retry that runs another user's program. Such a job may neither use the submitter's cache
    /// on agents nor replace the submitter's files.
    #[serde(default)]
    pub is_borrowed: bool,
    /// Whether tasks can be added until [`JobChange::Closed`].
    pub is_open: bool,
    /// Set only in jobs that were carried over from an earlier release, and that reran a sample of another job's tasks.
    /// A new submission that has it is rejected.
    pub recheck: Option<Recheck>,
}

/// Marks a job from an earlier release that checked another job. It has that job's whole plan, but ran only a sample of
/// the tasks.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct Recheck {
    pub job: JobId,
    /// The sampled tasks in ascending order, each with the agent that ran it in the job that was checked.
    pub tasks: Vec<(ShardIndex, AgentId)>,
}

impl JobSubmitted {
    /// Returns whether the client has chosen a mode of verification. Tasks get no spot checks otherwise.
    pub fn asks_for_verification(&self) -> bool {
        self.verify.is_some_and(|verify| verify != Verify::None)
    }

    /// Returns whether the job reruns only a sample of another job's tasks, and `task` is not in that sample.
    pub fn skips(&self, task: ShardIndex) -> bool {
        self.recheck.as_ref().is_some_and(|recheck| recheck.tasks.iter().all(|(sampled, _)| *sampled != task))
    }
}

/// A job's first stage is planned and funded, so its shards enter the queue.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobAdmitted {
    pub job: JobId,
    /// The credits that are reserved for the first stage. Each later stage reserves its own price when it is planned.
    pub reserved: Credits,
}

/// A new value for one job setting.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub enum JobChange {
    Name(Option<String>),
    /// Sets a label, or removes it if the value is `None`.
    Label(String, Option<String>),
    Priority(u8),
    /// Sets a limit, or removes it if the amount is `None`.
    Limit(JobLimit, Option<u128>),
    /// A paused job receives no new leases, except for spot checks.
    Paused(bool),
    /// No more tasks can be added, so the job ends once its existing tasks have ended.
    Closed,
    /// Raises the time limit of all tasks, including those that are running.
    TimeLimit(crate::DurationMs),
}

impl JobChange {
    /// Returns whether the change affects only the job's name or labels. No decision depends on those, so they may be
    /// changed after the job has ended.
    pub fn is_descriptive(&self) -> bool {
        matches!(self, JobChange::Name(_) | JobChange::Label(..))
    }

    /// The sort key within a [`JobChanged`], which contains each setting at most once.
    pub fn order(&self) -> (u8, &str) {
        match self {
            JobChange::Name(_) => (0, ""),
            JobChange::Label(name, _) => (1, name),
            JobChange::Priority(_) => (2, ""),
            JobChange::Limit(limit, _) => (3 + *limit as u8, ""),
            JobChange::TimeLimit(_) => (u8::MAX - 2, ""),
            JobChange::Closed => (u8::MAX - 1, ""),
            JobChange::Paused(_) => (u8::MAX, ""),
        }
    }
}

/// A client changed the settings of a job, which may be one that has long finished. Settings that are not listed keep
/// their values.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobChanged {
    pub project: ProjectId,
    pub job: JobId,
    /// Non-empty and sorted by [`JobChange::order`].
    pub changes: Vec<JobChange>,
    pub reason: Option<String>,
}

/// A client asked to cancel a job.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobCancelRequested {
    pub job: JobId,
    /// The reason that the client has given, if any.
    pub reason: Option<String>,
}

/// Deletes a finished job and releases its outputs. If no API key caused the event, the job's retention period has
/// passed.
///
/// The job may have moved from the replicated state to disk, so the event carries what the leader needs to validate the
/// deletion.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobDeleted {
    pub project: ProjectId,
    pub job: JobId,
    pub ended_at: crate::Timestamp,
}

/// A node started slow work for a job, such as planning a stage or building the result.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct EffectStarted {
    pub effect: EffectId,
    /// 1, or 2 for the retry after a failure.
    pub try_number: u8,
    pub node: NodeId,
}

/// A node's work for a job, such as planning a stage or building the result, failed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct EffectFailed {
    pub effect: EffectId,
    /// The `try_number` of the `effect.started` whose run failed.
    pub try_number: u8,
    pub failure: crate::EffectFailure,
}

/// Lists some of the input files that a job's manifest names or its dependencies provide. The job keeps these blobs
/// from being deleted, just like the input blobs in its spec.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobInputsListed {
    pub job: JobId,
    pub digests: Vec<Digest>,
    /// Whether this event completes the listing ([`EffectId::List`]), so that the job now keeps all the files in its
    /// manifest.
    pub is_complete: bool,
}

/// A stage of a job was split into shards.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct StagePlanned {
    pub job: JobId,
    pub stage: u16,
    /// The `try_number` of the `effect.started` that produced this plan.
    pub try_number: u8,
    /// The stage's shards. Their numbers continue from those of the previous stage.
    pub shards: crate::runs::Run,
    /// Whether this is the last stage.
    pub last: bool,
    /// The plan, in an encoding that depends on the job's kind.
    pub plan_body: Vec<u8>,
}

/// A job's result document was built.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobReduced {
    pub job: JobId,
    /// The `try_number` of the `effect.started` that produced this result.
    pub try_number: u8,
    pub digest: Digest,
    pub bytes: u64,
    /// The result document, or `None` if it is stored as a blob.
    pub document: Option<Vec<u8>>,
    /// For a document that is stored as a blob, its encoded one-line summary, which job lists show.
    pub summary: Option<Vec<u8>>,
}

/// A job finished with a result.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobSucceeded {
    pub job: JobId,
    /// The digest of the result document.
    pub digest: Digest,
    /// The size of the result document.
    pub bytes: u64,
    /// The number of shards whose results were checked only for their form, and were never recomputed by another agent.
    pub structural: u64,
    /// A running digest of all events that accepted one of the job's results, or discarded one as unsigned.
    pub evidence: Digest,
}

/// A job ended with an error.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobFailed {
    pub job: JobId,
    pub failure: Box<crate::Failure>,
}

/// A job ended because it was cancelled.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobCancelled {
    pub job: JobId,
    /// Why the job was cancelled, if that is known.
    pub reason: Option<String>,
}

/// A finished job left the replicated state. Each node keeps its record on disk.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobRetired {
    pub job: JobId,
}

/// The job starts over with this release's version of its kind. Its leases have ended, its stages are discarded, and
/// what it has paid for them is refunded or counts towards the new plan.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct JobReplanned {
    pub job: JobId,
    pub adapter_version: u16,
}

/// An operator changed the cluster's settings for finished jobs. Settings that are `None` keep their values.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct RetentionChanged {
    /// How long a finished job stays in the replicated state, before it *retires* to each node's disk.
    pub retire_after: Option<DurationMs>,
    /// The longest retention period of any project, or `Some(None)` for no limit.
    pub period: Option<Option<DurationMs>>,
}

impl RetentionChanged {
    pub const RETIRE_AFTER_MAX: DurationMs = DurationMs(30 * 86_400_000);
}
