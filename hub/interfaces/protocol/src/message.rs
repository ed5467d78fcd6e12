//! The messages between agents and hubs, one enum per direction.
//!
//! postcard encodes each variant by its index, so the order of variants is part of the wire format.

use crate::log::{LogPart, LogRequest};
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use forge_event::signing::Question;
use forge_event::{
    AgentId, AttemptStatus, Capabilities, Digest, DurationMs, Epoch, EventIndex, Features, GpuSet, JobId, KeyId,
    LeaseId, ProcessId, ProjectId, ProviderId, Resources, ResultOutcome, RevokeReason,
};
use serde::{Deserialize, Serialize};

/// A message from the agent to the hub.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum AgentToHub {
    /// A placeholder that is never sent. Variants are encoded by their index, so removing it would renumber the
    /// following messages.
    Unused0,
    /// Control stream: the agent signs its result chain.
    SignResults(Signature),
    /// Control stream: the agent's current load, and its unacknowledged shards with their progress in permille.
    /// `attempts` has the phase of each task that has been under way for at least a second, and `samples` has the CPU
    /// and memory use of the tasks' programs.
    Report { load_permille: u16, shards: Vec<(LeaseId, u16)>, attempts: Vec<AttemptStatus>, samples: Vec<TaskSample> },
    /// Control stream: the agent wants no more work.
    Draining,
    /// Control stream: the agent holds no leases and has signed all results. The hub closes the connection.
    Leaving,
    /// Enrolment: redeems a token for the connection's key.
    Enrol { secret: Secret },
    /// Attempt stream: the shard is still running from an earlier connection, and the result will follow.
    AlreadyRunning,
    /// Attempt stream, last message: the shard failed.
    Failed {
        /// The name of a failure code. It is a string, so that a hub can accept a name that it does not know.
        code: String,
        /// Error output for the job's owner, at most [`crate::limits::DETAIL_BYTES_MAX`] bytes.
        detail: String,
        /// If `true`, the agent promises that the client's program has not started, and never will under this lease. A
        /// task that runs directly in the user's folder (*in place*) must not run twice, so the hub retries it only
        /// with this promise. An agent that is not sure sends `false`.
        never_started: bool,
    },
    /// A placeholder, like [`AgentToHub::Unused0`].
    Unused8,
    /// Control stream: a partial result of a running attempt. Optional and not acknowledged.
    Checkpoint(Checkpoint),
    /// Enrolment: replaces the agent's key with the connection's key.
    ReplaceKey {
        agent: AgentId,
        /// Ed25519 signature of [`forge_event::signing::key_message`] by the current key, in two halves.
        signature: [[u8; 32]; 2],
    },
    /// Request stream: the response to [`HubToAgent::ReadLog`].
    Log(LogPart),
    /// Control stream: lists blobs in the agent's cache, and asks which of them the hub has deleted.
    Cached(CachedBlobs),
    /// Control stream: the final upload of a stopped task. It is a result without outputs, which says where the task's
    /// logs and any checkpoint are. It is repeated in each session until [`HubToAgent::SalvageAck`].
    Salvaged { lease: LeaseId, bytes: Vec<u8> },
    /// Control stream: the rate of the agent's recent large downloads has changed.
    Bandwidth { bytes_per_s: u32 },
    /// Control stream: a cancelled task may save a checkpoint, and [`AgentToHub::Salvaged`] will follow in any case.
    Saving { lease: LeaseId },
    /// Request stream: the workers that [`HubToAgent::RetireWorkers`] named have exited.
    WorkersRetired,
    /// Attempt stream, last message: the shard's result.
    Answer {
        /// The digest of the assignment that this result is for. See [`Assign::question`].
        question: Digest,
        bytes: Vec<u8>,
        /// The task's small logs, files and values, or empty. If present, these bytes are the only blob that the result
        /// refers to. The hub stores them, which saves the agent a separate upload. At most
        /// [`crate::limits::ATTACHMENT_BYTES_MAX`].
        #[serde(serialize_with = "forge_event::byte_string::serialize")]
        attachment: Vec<u8>,
    },
    /// First message on the control stream, after the [`crate::Greeting`].
    Hello(Hello),
}

/// A message from the hub to the agent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum HubToAgent {
    /// Control stream: the response to [`AgentToHub::Hello`].
    Welcome(Welcome),
    /// Control stream: the updated addresses of all hub nodes.
    Addresses(Vec<HubAddress>),
    /// Control stream: the node is shutting down, so connect to another.
    Drain,
    /// Control stream: the signed chain does not match the one in the log.
    SignatureRejected { position: u64 },
    /// The successful response to [`AgentToHub::Enrol`] or [`AgentToHub::ReplaceKey`].
    Enrolled(Enrolled),
    /// The error response to [`AgentToHub::Enrol`] or [`AgentToHub::ReplaceKey`].
    EnrolRejected(EnrolRejection),
    /// A placeholder that is never sent. Variants are encoded by their index, so removing it would renumber the
    /// following messages.
    Unused,
    /// Attempt stream, last message: the result is committed, so the agent can discard it.
    Ack {
        /// The result's 1-based position in the agent's chain.
        position: u64,
        outcome: ResultOutcome,
    },
    /// Attempt stream, last message: the failure is committed.
    FailureRecorded,
    /// Attempt stream, last message: stop and discard the attempt.
    Cancel { reason: CancelReason },
    /// Request stream, only message: asks what a running task has printed.
    ReadLog(LogRequest),
    /// Control stream: those of the blobs in [`AgentToHub::Cached`] that the agent must delete from its cache. Not sent
    /// if there are none.
    Evict(Vec<Digest>),
    /// Control stream: raises the remaining time limit ([`TaskTerms::time_left`]) of leases that the agent has
    /// reported. A lower value has no effect.
    TimeRaised(Vec<(LeaseId, DurationMs)>),
    /// Request stream, only message: asks the agent to stop the idle Python worker processes of a group.
    RetireWorkers(WorkerGroup),
    /// Control stream: asks the agent to hand back those of these tasks that have not started. It may be repeated.
    HandBack(Vec<LeaseId>),
    /// Control stream: [`AgentToHub::Salvaged`] has been committed or never will be, so the agent can discard it.
    SalvageAck { lease: LeaseId },
    /// Attempt stream, first message: assigns a shard to the agent. `spec` is the digest of the job's spec, which goes
    /// into the assignment's digest; see [`Question`].
    Question { spec: Digest, assign: Assign },
    /// Control stream: asks the agent to stop these tasks in the same way as when it drains before a shutdown, and to
    /// deliver their results. It is sent only to agents with the feature `preempt`, and may be repeated.
    Preempt(Vec<LeaseId>),
}

/// Identifies the Python worker processes that run the calls of one client process or executor.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct WorkerGroup {
    pub project: ProjectId,
    /// See [`TaskTerms::submitter`].
    pub submitter: KeyId,
    /// The `worker_group` in the spec of their calls.
    pub name: String,
}

/// A secret that is redacted in debug output.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The first message of a session, which identifies the agent and lists everything it holds.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Hello {
    pub agent: AgentId,
    pub cpus: u32,
    pub capabilities: Capabilities,
    /// The length of the agent's own result chain; `chain` is its hash.
    pub position: u64,
    /// The hash of the agent's result chain at `position`.
    pub chain: [u8; 32],
    /// Leases that have no result yet, in ascending order.
    pub held: Vec<LeaseId>,
    /// Results that have not been acknowledged, in ascending order.
    pub unacknowledged: Vec<(LeaseId, Digest)>,
    /// The shards that were running when the agent's previous process crashed, in ascending order.
    pub crashed: Vec<LeaseId>,
    /// The [`Welcome::incarnation`] that the agent's chain and leases belong to; 0 for a new agent.
    pub incarnation: EventIndex,
    /// The highest epoch (count of sessions) that the agent can have been given. If the hub's count is higher, the
    /// agent runs from a copy of its state or was rolled back. `None` skips this check.
    pub epoch: Option<Epoch>,
    /// Identifies the agent's process. By setting it, the process promises never to start a task twice if that task
    /// runs directly in the user's folder (*in place*), even if the hub sends the lease again. `None` makes no such
    /// promise.
    pub process: Option<ProcessId>,
}

/// The hub's confirmation that the session has started.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Welcome {
    pub epoch: Epoch,
    /// The length of the agent's result chain in the log; `chain` is its hash.
    pub position: u64,
    /// The hash of the agent's result chain at `position`.
    pub chain: [u8; 32],
    /// The position of the last signed result.
    pub signed: u64,
    /// The state of every lease in [`Hello`]: first `held`, then `unacknowledged`.
    pub leases: Vec<(LeaseId, LeaseState)>,
    pub hubs: Vec<HubAddress>,
    /// Changes when the cluster is recovered or restored. If it differs from the one in [`Hello`], `leases` is empty,
    /// and the agent discards its leases and adopts this chain.
    pub incarnation: EventIndex,
}

/// The state of a lease that a reconnecting agent listed.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum LeaseState {
    /// Keep going; the hub will reopen the lease's stream.
    Live,
    /// The result is committed. Equivalent to [`HubToAgent::Ack`].
    Recorded { position: u64, outcome: ResultOutcome },
    /// Stop and discard the attempt.
    Ended(EndReason),
}

/// Why a lease ended.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum EndReason {
    /// It expired or was revoked.
    LeaseEnded,
    /// The lease's job has ended, or its task was cancelled or ran out of credits. The agent should still deliver the
    /// task's checkpoint.
    JobEnded,
    /// The agent never held this lease.
    NeverHeld,
}

/// Why an attempt was cancelled.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum CancelReason {
    Expired,
    Revoked(RevokeReason),
    /// The lease is no longer live, and this node missed the event that ended it.
    Ended,
}

/// A hub node's addresses and public key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct HubAddress {
    /// `HOST:PORT`, UDP.
    pub address: String,
    /// The base URL of the node's REST API, which also serves the WebSocket tunnel for agents that cannot use UDP.
    /// Empty if it is not known.
    pub url: String,
    /// The node's Ed25519 public key, by which the other side of a connection authenticates it.
    pub public_key: [u8; 32],
}

impl fmt::Display for HubAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.address.is_empty() { &self.url } else { &self.address })
    }
}

/// One attempt to compute a shard.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Assign {
    pub lease: LeaseId,
    /// The project of the job. An agent never lets a process that has run one project's code serve another.
    pub project: ProjectId,
    pub kind: String,
    pub adapter_version: u16,
    /// What the shard may use. The agent starts it only once this much is free. More CPUs than the agent
    /// has means that it must run alone.
    pub resources: Resources,
    /// The agent hands the shard back if it cannot start it within this time.
    pub hand_back_after: Option<DurationMs>,
    /// Input for the executor of this kind and version.
    pub payload: Vec<u8>,
    /// Access to the attempt's blobs, if it has any.
    pub blobs: Option<BlobAccess>,
    /// Set if the shard is a task.
    pub task: Option<TaskTerms>,
}

impl Assign {
    /// Returns the digest of this assignment, which covers the cluster, the job's spec, the kind and the payload. The
    /// agent signs it together with its result, so that an audit can tell what the agent was asked to compute.
    pub fn question(&self, cluster: Digest, spec: Digest) -> Digest {
        let Assign { ref kind, adapter_version, ref payload, .. } = *self;
        Question { cluster, spec, kind, adapter_version, payload }.digest()
    }

    /// Returns the GPUs that the shard may open. Only a task has any.
    pub fn gpus(&self) -> GpuSet {
        self.task.as_ref().map(|terms| terms.gpus).unwrap_or_default()
    }
}

/// The settings of a task that are specific to one attempt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct TaskTerms {
    /// The attempt's number as users see it. Unlike the attempt number in the lease, it does not count leases that were
    /// taken back before they started.
    pub attempt: forge_event::AttemptNumber,
    /// The number of consecutive tasks that the lease covers. The agent may run just the first few.
    pub batch_size: u32,
    /// What is left of the time limit.
    pub time_left: DurationMs,
    /// The saved state to resume from.
    pub checkpoint: Option<Digest>,
    /// The API key that submitted the task, or `None` if the job runs another user's program. Tasks of different keys
    /// never share a process or a cache.
    pub submitter: Option<forge_event::KeyId>,
    /// The project's name. It is set only if the task needs secrets, because an agent's owner may have configured the
    /// secrets under the project's name.
    pub project_name: String,
    /// The GPUs on which the hub has reserved the task's share.
    pub gpus: GpuSet,
    /// The adapter version and the options that the task depends on. An agent that lacks one must not run it.
    pub features: Features,
}

/// A measurement of the CPU and memory that a running task uses. It is only shown to users, and is never written to the
/// log.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TaskSample {
    pub lease: LeaseId,
    /// How long the program has run. Of two samples, the later has the greater value.
    pub ran: DurationMs,
    pub cpu_time: DurationMs,
    pub peak_memory_bytes: u64,
    /// The mean number of busy CPUs in the last second or two, in thousandths.
    pub cpus_permille: u32,
    /// The peak memory use in the last second or two.
    pub memory_bytes: u64,
}

/// Signed URLs for one attempt's blobs, valid on every node while the agent holds the lease.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct BlobAccess {
    /// Base URLs of the nodes, for example `https://10.0.0.1:7400`. Try them in order.
    pub bases: Vec<String>,
    /// The cluster's CA certificate as PEM, or `None` if TLS is disabled.
    pub ca: Option<String>,
    /// Inputs: `GET {base}/v1/blobs/{digest}?{query}`.
    pub read: Vec<BlobGrant>,
    /// Query string for `GET` and `HEAD` of any blob that the job holds. It is always set for a task, whose `read`
    /// therefore lists at most a few small blobs, which the agent should fetch right away. A shard of a built-in kind
    /// has it if it may read any of the job's input files, and it then covers only those.
    pub read_query: Option<String>,
    /// Query string for uploading outputs: `PUT {base}/v1/blobs/{digest}?{write_query}`. The shard limits their
    /// number and total size.
    pub write_query: String,
}

/// Some of the blobs that an agent has cached for one project.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CachedBlobs {
    /// A [`BlobAccess::write_query`] of that project, which may have expired. It proves that the agent has worked for
    /// the project, so that an agent cannot learn about the blobs of other projects.
    pub write_query: String,
    /// Blobs with the last job that used each. Both lists together have at most [`crate::limits::CACHED_BLOBS_MAX`].
    pub blobs: Vec<(JobId, Digest)>,
    /// Blobs that the agent's own tasks have written, each with their job.
    pub outputs: Vec<(JobId, Digest)>,
}

/// Permission to read one blob.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct BlobGrant {
    pub digest: Digest,
    pub bytes: u64,
    pub query: String,
}

/// The partial result of a running attempt. It covers the shard's first `cells` cells, which are the smallest units of
/// work.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Checkpoint {
    pub lease: LeaseId,
    /// Number of cells completed, counted from the start of the payload.
    pub cells: u64,
    pub bytes: Vec<u8>,
    /// Ed25519 signature of [`forge_event::signing::checkpoint_message`], in two halves.
    pub signature: [[u8; 32]; 2],
}

/// The agent's signature over its result chain.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Signature {
    /// The last position covered.
    pub upto: u64,
    /// The hash of the agent's result chain at position `upto`.
    pub head: [u8; 32],
    /// Ed25519 signature of [`forge_event::signing::message`], in two halves.
    pub signature: [[u8; 32]; 2],
}

/// The identity of a newly enrolled agent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Enrolled {
    pub agent: AgentId,
    pub provider: ProviderId,
    /// The cluster ID.
    pub cluster: Digest,
    pub hubs: Vec<HubAddress>,
}

/// Why an enrolment or key replacement was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum EnrolRejection {
    /// The token has been used as often as it allows.
    Spent,
    /// The token expired, was revoked or never existed.
    Unknown,
    /// The cluster has no leader. The token is still valid, so try again.
    Unavailable,
    /// The key belongs to an enrolled agent.
    KeyInUse,
    /// The key cannot be replaced while the agent is connected or has unsigned results.
    Connected,
    /// The agent does not exist, was removed, or did not sign the new key.
    NotSigned,
    /// The provider has as many agents as reusable tokens may enrol.
    TooManyAgents,
}

impl EnrolRejection {
    /// The problem code shown by the CLI and the REST API.
    pub fn code(self) -> &'static str {
        match self {
            EnrolRejection::Spent => "enrolment_spent",
            EnrolRejection::Unknown => "token_unknown",
            EnrolRejection::Unavailable => "no_leader",
            EnrolRejection::KeyInUse => "key-in-use",
            EnrolRejection::Connected => "agent_connected",
            EnrolRejection::NotSigned => "key_not_signed",
            EnrolRejection::TooManyAgents => "quota_exceeded",
        }
    }

    /// Returns a message that says why the request was rejected and, if the user can fix that, how.
    pub fn explanation(self) -> &'static str {
        match self {
            EnrolRejection::Spent => "the token has enrolled as many agents as it allows; ask for a new one",
            EnrolRejection::Unknown => "the token is expired, revoked or unknown; ask for a new one",
            EnrolRejection::Unavailable => "the cluster has no leader or is overloaded",
            EnrolRejection::KeyInUse => "the key belongs to another agent that is already enrolled",
            EnrolRejection::Connected => {
                "the agent's key cannot be replaced while the agent is connected or has unsigned results"
            }
            EnrolRejection::NotSigned => {
                "the agent whose key is being replaced is unknown or removed, or did not sign the new key"
            }
            EnrolRejection::TooManyAgents => {
                "the provider has too many agents, counting offline ones; use a token of another provider"
            }
        }
    }
}
