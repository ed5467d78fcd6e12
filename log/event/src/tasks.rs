//! Events about tasks, which are the rows or calls of a client's own program.

use crate::{AgentId, AttemptNumber, Digest, DurationMs, Epoch, JobId, LeaseId, Runs, ShardIndex, named};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

named! {
    /// What an attempt at a task is doing. It goes through these in order.
    #[derive(Default)]
    pub enum Phase {
        /// Its agent has not reported on it yet, or has no free core.
        #[default]
        Assigned = "assigned",
        /// Downloading its inputs and preparing its environment.
        Fetching = "fetching",
        Running = "running",
        /// Its program has ended, and its outputs and its result are on their way.
        Delivering = "delivering",
    }
}

/// An agent's report on one of its attempts.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AttemptStatus {
    pub lease: LeaseId,
    pub phase: Phase,
    /// How long its program has run.
    pub ran: DurationMs,
    /// Set once the agent has decided to start only this many tasks of a batch. The others are queued again.
    pub batch_size: Option<u32>,
}

/// Attempts have entered another phase, or have shortened their batch. Short attempts end before they are observed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AttemptsObserved {
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempts: Vec<AttemptStatus>,
}

/// An agent has delivered the logs of an attempt whose lease the hub had ended. This changes no outcome and no charge.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AttemptSalvaged {
    pub job: JobId,
    pub agent: AgentId,
    pub shard: ShardIndex,
    pub attempt: AttemptNumber,
    /// In the encoding of the job's results.
    pub result: Vec<u8>,
}

impl AttemptSalvaged {
    pub fn lease(&self) -> LeaseId {
        LeaseId { job: self.job, shard: self.shard, attempt: self.attempt }
    }
}

/// A client has added tasks to an open job. They are numbered on from its earlier ones.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TasksAdded {
    pub job: JobId,
    /// Canonical JSON, with the same options as the job's own spec.
    pub spec: Vec<u8>,
    /// The blobs that `spec` references.
    pub inputs: Vec<Digest>,
    pub count: u32,
    /// The plan for `spec`, whose tasks count from 0.
    pub plan_body: Vec<u8>,
}

/// A client wants some tasks cancelled. Those that finish first keep their outcome.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TasksCancelRequested {
    pub job: JobId,
    pub tasks: Runs,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TasksCancelled {
    pub job: JobId,
    pub tasks: Runs,
}
