//! The tasks on one agent: those that it is running, and those that have recently failed there.

use crate::attempt::{Attempt, Phase};
use crate::live::LiveUsage;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An agent's tasks in the jobs that the caller may read. Shards of built-in kinds are never listed.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct AgentTasks {
    /// The tasks that the agent has reported as started.
    pub running: Vec<RunningTask>,
    /// Up to 10 failed attempts, newest first, from the agent's last 1,000 tasks within the last 20,000 events.
    pub failures: Vec<FailedAttempt>,
}

/// A task that an agent has started.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RunningTask {
    #[schema(example = "j1842")]
    pub job: String,
    pub task: u32,
    #[schema(value_type = crate::schema::Phase)]
    pub phase: Phase,
    /// The task's current use of time, CPU and memory. Absent unless the task is in the phase `running` or
    /// `delivering`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live: Option<LiveUsage>,
}

/// An attempt that failed on an agent. Its task may have succeeded since.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FailedAttempt {
    #[schema(example = "j1842")]
    pub job: String,
    pub task: u32,
    pub attempt: Attempt,
}
