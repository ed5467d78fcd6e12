//! What sets a job of tasks apart from a job of a built-in kind.

use super::{AdditionSummary, ExcludedAgent, TaskTimes, TaskVerification, UsageSummary};
use crate::adapter::{ExecutionPolicy, ProgramId, TaskPolicy};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, DurationMs, JobSubmitted};
use serde::{Deserialize, Serialize};

/// How a job's shards run, with the state that only this way of running needs.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub enum Execution {
    /// The shards run the code of a built-in kind of job. They are priced by a cost model and verified, and their
    /// results are combined into one document.
    BuiltIn {
        /// Whether all honest agents return identical bytes for a shard.
        is_reproducible: bool,
        /// If results are not reproducible, the software builds that compute and check all shards. The job's first
        /// agent determines them.
        builds: Arc<[String]>,
    },
    /// The shards are tasks, which run the client's code. They need the permission of the agent's owner, are charged by
    /// run time, and each have their own outcome.
    Tasks(Tasks),
}

/// The state of a job of tasks.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Tasks {
    pub policy: TaskPolicy,
    #[serde(default)]
    pub(super) program: Option<ProgramId>,
    /// A time limit that the client has set after submission. It applies to every task whose original limit is lower.
    pub raised_time_limit: Option<DurationMs>,
    /// Whether the client can still add tasks: the job was submitted as open, and has not been closed.
    pub accepts_more: bool,
    /// A summary of the job's tasks, which is set once tasks have been added after submission.
    pub additions: Option<Arc<AdditionSummary>>,
    /// Whether the job has tasks to start, but the credits reserved for it do not cover the next one.
    pub is_starved: bool,
    pub times: TaskTimes,
    pub usage: UsageSummary,
    pub counts: TaskCounts,
    #[serde(default)]
    pub(super) excluded: Vec<ExcludedAgent>,
    #[serde(default)]
    pub(super) verification: Option<Arc<TaskVerification>>,
    /// The agents that computed or confirmed the job's successful tasks, or saved its checkpoints. It is set when the
    /// job ends.
    #[serde(default)]
    pub(super) contributors: Vec<AgentId>,
}

/// How many of a job's finished tasks have succeeded, failed or been cancelled.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct TaskCounts {
    /// Tasks that succeeded, including reused ones.
    pub succeeded: u64,
    pub failed: u64,
    /// Tasks that were cancelled one by one.
    pub cancelled: u64,
}

impl Execution {
    /// Returns the state of a job that has just been submitted.
    pub fn new(policy: ExecutionPolicy, job: &JobSubmitted) -> Execution {
        match policy.tasks {
            None => Execution::BuiltIn { is_reproducible: policy.is_bit_exact(), builds: Arc::default() },
            Some(policy) => Execution::Tasks(Tasks {
                policy,
                program: None,
                raised_time_limit: None,
                accepts_more: job.is_open,
                additions: None,
                is_starved: false,
                times: TaskTimes::default(),
                usage: UsageSummary::default(),
                counts: TaskCounts::default(),
                excluded: Vec::new(),
                verification: if job.asks_for_verification() { Some(Arc::default()) } else { None },
                contributors: Vec::new(),
            }),
        }
    }

    pub(super) fn raise_time_limit(&mut self, limit: DurationMs) {
        if let Execution::Tasks(tasks) = self {
            tasks.raised_time_limit = Some(limit);
        }
    }

    /// Stops the job from accepting further tasks, if it did.
    pub(super) fn close(&mut self) {
        if let Execution::Tasks(tasks) = self {
            tasks.accepts_more = false;
        }
    }
}

impl Default for Execution {
    fn default() -> Execution {
        Execution::BuiltIn { is_reproducible: true, builds: Arc::default() }
    }
}
