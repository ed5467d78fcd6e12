//! The fields of facts. `README.md` says what each event means.

use crate::decision::TrustLevel;
use crate::digest::Digest;
use crate::id::*;
use crate::named;
use crate::runs::Runs;
use crate::time::Timestamp;
use crate::unit::{Credits, Rate};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The addresses on which a node listens, as `HOST:PORT`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Addresses {
    pub rest: String,
    pub agents: String,
    pub peers: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct LeaderStarted {
    pub node: NodeId,
    pub term: Term,
    /// The leader's clock.
    pub wall: Timestamp,
    /// Added to every lease deadline: the time without a leader, and 10 s for agents to return. 0 if there was no such time.
    pub extend_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeInvited {
    pub token_digest: Digest,
    pub expires_at: Timestamp,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeAdmitted {
    pub node: NodeId,
    pub invite: Option<EventIndex>,
    pub addresses: Addresses,
    /// The Ed25519 key that the node must prove on every connection.
    pub public_key: [u8; 32],
    /// The last link of a hash chain that only the node knows. Random choices will use the links before it: the node cannot
    /// change them any more, and others can check them with BLAKE3.
    pub tip: Digest,
    pub voter: bool,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeMoved {
    pub node: NodeId,
    pub addresses: Addresses,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeRemoved {
    pub node: NodeId,
}

/// The leader does not reach the node. Its agents have 10 s to connect elsewhere.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct NodeLost {
    pub node: NodeId,
    pub term: Term,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct SegmentArchived {
    pub node: NodeId,
    pub first: EventIndex,
    pub last: EventIndex,
    /// BLAKE3 of the archive file.
    pub digest: Digest,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ProjectCreated {
    pub name: String,
    /// Most credits that may be reserved at once.
    pub quota: Option<Credits>,
    /// Share of the agents relative to other projects, 1 to 1000.
    pub weight: u16,
}

named! {
    /// A permission of an API key.
    pub enum Scope {
        JobsRead = "jobs:read",
        JobsWrite = "jobs:write",
        Blobs = "blobs",
        LedgerRead = "ledger:read",
        AuditRead = "audit:read",
        AgentsAdmin = "agents:admin",
        ClusterAdmin = "cluster:admin",
    }
}

impl Scope {
    pub fn named(name: &str) -> Option<Scope> {
        Scope::ALL.into_iter().find(|s| s.name() == name)
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct KeyCreated {
    pub label: String,
    /// Sorted, without duplicates.
    pub scopes: Vec<Scope>,
    /// `None` for a key of the whole cluster.
    pub project: Option<ProjectId>,
    pub expires_at: Option<Timestamp>,
    /// BLAKE3 of the secret, in `derive_key` mode.
    pub digest: Digest,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct KeyRevoked {
    pub key: KeyId,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ProviderCreated {
    pub name: String,
}

/// New prices. Running jobs keep the old ones.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PricesChanged {
    /// Counts these events from 1. Not the version of the decision rules.
    pub version: u32,
    /// Sorted. An entry `blas/core-second` is a price in micro-credits per core-second. Logs from before 2026-12-18 have `blas`,
    /// a price per result.
    pub prices: Vec<(String, Rate)>,
    /// How a charge is split; at most 1 in sum. What is lost by rounding down goes to the account `hub:rounding`.
    pub payout: Rate,
    pub fee: Rate,
    pub verification: Rate,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct EnrolmentCreated {
    pub provider: ProviderId,
    pub anchor: bool,
    pub expires_at: Timestamp,
    pub token_digest: Digest,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AgentEnrolled {
    pub provider: ProviderId,
    pub anchor: bool,
    pub public_key: [u8; 32],
    /// The `enrolment.created` event whose token was used.
    pub enrolment: EventIndex,
}

/// The abilities of an agent.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub struct Capabilities {
    /// `sse2`, `avx2`, `avx512` or `neon`.
    pub cpu_class: String,
    pub gpu: Option<String>,
    pub mem_bytes: u64,
    pub region: String,
    /// Sorted, without duplicates, such as `ffmpeg-5.1`.
    pub software: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AgentKeyReplaced {
    pub agent: AgentId,
    /// The old key.
    #[serde(deserialize_with = "crate::digest::raw")]
    pub replaces: [u8; 32],
    #[serde(deserialize_with = "crate::digest::raw")]
    pub public_key: [u8; 32],
    /// Ed25519 signature of [`crate::seal::key_message`] by the old key, in two halves.
    #[serde(deserialize_with = "crate::digest::raw_halves")]
    pub signature: [[u8; 32]; 2],
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AgentJoined {
    pub agent: AgentId,
    /// The node that the agent is connected to.
    pub node: NodeId,
    pub epoch: Epoch,
    pub slots: u32,
    pub capabilities: Capabilities,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AgentDraining {
    pub agent: AgentId,
    pub epoch: Epoch,
}

named! {
    /// The reason why a session ended.
    pub enum LostReason {
        /// The connection closed or timed out.
        Disconnected = "disconnected",
        /// The agent finished its work and left.
        Left = "left",
        /// The agent broke the protocol.
        Protocol = "protocol",
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AgentLost {
    pub agent: AgentId,
    pub epoch: Epoch,
    pub reason: LostReason,
}

/// Rounded measurements of one agent.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Observation {
    pub agent: AgentId,
    pub latency_us: u32,
    pub load_permille: u16,
    /// Work units per millisecond, measured by the agent.
    pub speed: u32,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AgentsObserved {
    pub node: NodeId,
    pub agents: Vec<Observation>,
}

/// The requirements of a job for its agents.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub struct Requirements {
    pub cpu_class: Option<String>,
    pub gpu: Option<String>,
    pub mem_bytes_min: u64,
    /// The agent must be in one of these. Empty for any region. Sorted, without duplicates.
    pub regions: Vec<String>,
    /// The agent must have all of these. Sorted, without duplicates.
    pub software: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Limits {
    pub max_credits: Option<Credits>,
    /// The job fails this long after its submission. Units: milliseconds.
    pub deadline_ms: Option<u64>,
    pub max_attempts: Option<u16>,
}

named! {
    pub enum Assurance {
        Standard = "standard",
        High = "high",
        Critical = "critical",
    }
}

/// The verification that the client asked for.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Verify {
    None,
    Adaptive { assurance: Assurance },
    Redundant { percent: u8 },
    Quorum { copies: u8, agree: u8 },
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct JobSubmitted {
    pub project: ProjectId,
    pub kind: String,
    /// Version of the code that plans, checks and reduces jobs of this kind.
    pub adapter_version: u16,
    pub name: Option<String>,
    /// Sorted by key, without duplicates.
    pub labels: Vec<(String, String)>,
    /// Canonical JSON with all defaults filled in.
    pub spec: Vec<u8>,
    pub shard_cells: Option<u64>,
    pub requirements: Requirements,
    pub limits: Limits,
    pub priority: u8,
    pub allow_wait: bool,
    pub verify: Option<Verify>,
    /// The blobs that `spec` names.
    pub inputs: Vec<Digest>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobCancelRequested {
    pub job: JobId,
    pub reason: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct StagePlanned {
    pub job: JobId,
    pub stage: u16,
    /// The try of `effect.started` that succeeded.
    pub try_number: u8,
    /// Continues the numbers of the previous stage.
    pub shards: crate::runs::Run,
    /// Parts of a shard's result that can be verified separately.
    pub segments: u16,
    /// Whether this is the last stage.
    pub last: bool,
    /// The plan, in a format of the job's kind.
    pub plan_body: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct EffectStarted {
    pub effect: EffectId,
    /// 1, or 2 after a first failure.
    pub try_number: u8,
    pub node: NodeId,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct EffectFailed {
    pub effect: EffectId,
    pub try_number: u8,
    pub code: String,
    pub detail: String,
}

/// The outcome of the checks that a node makes when it receives a result.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Checks {
    pub version: u16,
    /// One bit for each failed check; 0 if all passed.
    pub bits: u32,
}

/// Equal results of consecutive shards.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ResultRun {
    pub count: u32,
    pub digest: Digest,
    /// Root over the digests of the parts; `None` if there is one part, with the root BLAKE3(0x00 ‖ digest).
    pub root: Option<Digest>,
    /// The result itself, unless it is in a blob.
    pub inline: Option<Vec<u8>>,
    /// Length of the result.
    pub bytes: u64,
}

/// Results of one agent for one job, with the same attempt number and outcome of the checks.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ResultReceived {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    /// Place of the first result in the agent's hash chain, from 1. The others follow.
    pub position: u64,
    /// The results, in the order of `shards`.
    pub results: Vec<ResultRun>,
    pub checks: Checks,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ResultsSigned {
    pub agent: AgentId,
    pub upto: u64,
    #[serde(deserialize_with = "crate::digest::raw")]
    pub head: [u8; 32],
    /// Ed25519 signature of [`crate::seal::message`], in two halves.
    #[serde(deserialize_with = "crate::digest::raw_halves")]
    pub signature: [[u8; 32]; 2],
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardReportedFailed {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    pub code: String,
}

impl ShardReportedFailed {
    /// The code for a full disk. The shard itself is fine and goes to another agent.
    pub const NO_ROOM: &str = "agent-disk-full";
    /// Code of an agent that has another build of a program than the job's other shards were computed with.
    pub const OTHER_BUILD: &str = "agent-class-differs";
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobReduced {
    pub job: JobId,
    pub version: u32,
    /// The try of `effect.started` that succeeded.
    pub try_number: u8,
    pub digest: Digest,
    pub bytes: u64,
    /// The result document, unless it is in a blob.
    pub document: Option<Vec<u8>>,
    /// The blobs that it names. They belong to the project now. Sorted, without duplicates.
    pub outputs: Vec<Digest>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditsIssued {
    pub project: ProjectId,
    pub amount: Credits,
    pub reference: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct BlobRecorded {
    pub project: ProjectId,
    pub digest: Digest,
    pub bytes: u64,
    /// The job that needs the blob between its shards. The blob is deleted when the job ends. `None` for a blob of the project.
    pub job: Option<JobId>,
}

/// The partial result of a running attempt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CheckpointReceived {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shard: ShardIndex,
    /// Cells that are done since the attempt began.
    pub cells: u64,
    pub digest: Digest,
    pub inline: Vec<u8>,
    pub checks: Checks,
    /// Ed25519 signature of [`crate::seal::checkpoint_message`], in two halves.
    #[serde(deserialize_with = "crate::digest::raw_halves")]
    pub signature: [[u8; 32]; 2],
}

/// The output of the tool in a failed attempt. The `shard.reported_failed` follows directly.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AttemptLogged {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shard: ShardIndex,
    /// Lines without control characters, at most [`crate::limits::ATTEMPT_LOG_BYTES_MAX`] bytes.
    pub text: String,
}

impl AttemptLogged {
    pub fn lease(&self) -> LeaseId {
        LeaseId { job: self.job, shard: self.shard, attempt: self.attempt }
    }
}

/// An operator wants an agent quarantined, released (to probation) or removed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TrustLevelRequested {
    pub agent: AgentId,
    pub to: TrustLevel,
    /// For the agent's provider.
    pub reason: String,
}
