//! Commands, which are requests to the leader to change the state, and their responses.

use crate::rejection::Rejection;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{
    Addresses, AgentId, BlobRecorded, Capabilities, Checks, Digest, Epoch, EventIndex, Fact, FailureCode, JobId,
    JobInputsListed, LeaseId, NodeId, Place, ProcessId, RecordedResult, Run, StagePlanned, Timestamp,
};
use serde::{Deserialize, Serialize};

/// A result on its way from the node that received it to the leader.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Delivery {
    pub lease: LeaseId,
    pub digest: Digest,
    pub bytes: u64,
    /// The result itself, if it is stored in the log.
    pub inline: Option<Vec<u8>>,
    pub checks: Checks,
    pub place: Option<Place>,
    pub question: Option<Digest>,
}

/// A request to change the state. Nodes send commands to the leader, which turns them into facts or rejects them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Records a fact as it is given, because the leader has nothing to add to it.
    Fact(Fact),
    /// An agent redeems its enrolment token. Becomes `agent.enrolled`.
    Enrol { token: Digest, public_key: [u8; 32] },
    /// A node joins. Becomes `node.admitted` with the next node id.
    ///
    /// `token` is the digest of its invite, or `None` if the sender has checked that the node has the cluster's secret.
    AdmitNode { token: Option<Digest>, addresses: Addresses, public_key: [u8; 32] },
    /// An agent connected to a node. Becomes `agent.joined` with the agent's next epoch, which is the number of its
    /// connection.
    Join {
        agent: AgentId,
        node: NodeId,
        cpus: u32,
        capabilities: Capabilities,
        crashed: Vec<LeaseId>,
        held: Vec<LeaseId>,
        process: Option<ProcessId>,
    },
    /// Results that an agent has sent over one connection. The leader orders, numbers and groups them when it closes
    /// the event batch.
    ///
    /// Each of an agent's results has a position in a hash chain that the agent signs, and all of these results come
    /// after position `after`. With that, the leader can ignore a late duplicate of the command that arrives when the
    /// results have been signed and it no longer remembers them.
    Deliver { agent: AgentId, epoch: Epoch, after: u64, deliveries: Vec<Delivery> },
    /// An agent failed to compute a shard. Becomes `attempt.logged` and `shard.reported_failed`.
    ReportFailed { agent: AgentId, epoch: Epoch, lease: LeaseId, code: FailureCode, never_started: bool, log: String },
    /// Records nothing, and is answered once all commands that the leader received before it have been committed.
    Flush,
    /// Submits a job together with its plan, given the `job.submitted` fact. The response is that to the submission,
    /// whether or not the plan is accepted.
    SubmitPlanned(Fact, Box<EarlyPlan>),
}

/// The plan of a job with tasks that was made during submission, before the job has an ID, so that the job and its plan
/// can be committed together.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EarlyPlan {
    /// The blobs that the hub has stored on the client's behalf, and that the job's spec refers to. They are recorded
    /// before the job, as uploads of its API key.
    pub uploads: Vec<BlobRecorded>,
    /// The blobs that the job's manifest refers to.
    pub inputs: Vec<Digest>,
    /// The blobs that planning has written.
    pub blobs: Vec<BlobRecorded>,
    /// The number of tasks in the plan. At least 1.
    pub task_count: u32,
    pub body: Vec<u8>,
}

impl EarlyPlan {
    /// Returns the facts that the planner would have committed for `job`, in order. They follow the job.
    pub fn into_facts(self, job: JobId) -> Vec<Fact> {
        let mut facts = Vec::new();
        if !self.inputs.is_empty() {
            facts.push(JobInputsListed { job, digests: self.inputs, is_complete: false }.into());
        }
        for blob in self.blobs {
            facts.push(BlobRecorded { job: Some(job), ..blob }.into());
        }
        let shards = Run { first: 0, last: self.task_count - 1 };
        facts.push(StagePlanned { job, stage: 0, try_number: 1, shards, last: true, plan_body: self.body }.into());
        facts
    }
}

/// The response to a command whose batch has been committed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Committed {
    /// The index in the log of the fact that the command became. If a delivery of results became several facts, the
    /// index of the last.
    pub index: EventIndex,
    /// The log time of the batch.
    pub at: Timestamp,
    /// Whether this is the response to an earlier request with the same idempotency key.
    pub replayed: bool,
    /// For [`Command::Deliver`], how each delivered result was recorded, in order. Empty for other commands.
    pub recorded: Vec<RecordedResult>,
}

/// Why a command was not committed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CommandError {
    /// The command is not valid in the current state; nothing was applied.
    Rejected(Rejection),
    /// No leader is known; nothing was applied.
    NoLeader,
    /// A queue is full; nothing was applied.
    Overloaded,
    /// The node is not accepting commands; nothing was applied.
    NotAccepting(NotAccepting),
    /// The command may or may not have been committed. Retry with the same idempotency key to find out.
    Unknown,
    /// The hub hit a bug; nothing was applied.
    Internal,
}

/// Why a node is not accepting commands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NotAccepting {
    Draining,
    StorageDegraded,
}

impl From<Rejection> for CommandError {
    fn from(rejection: Rejection) -> Self {
        CommandError::Rejected(rejection)
    }
}
