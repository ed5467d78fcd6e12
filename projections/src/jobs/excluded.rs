//! The agents that a job has set aside, as its record names them.

use super::{Job, Jobs};
use alloc::string::String;
use forge_event::{AgentId, AttemptNumber, JobId, ShardIndex};
use serde::{Deserialize, Serialize};

/// Maximum number of excluded agents that a job names.
const NAMED_MAX: usize = 32;

/// An agent that a job has set aside, and that has not succeeded in it since.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ExcludedAgent {
    pub agent: AgentId,
    /// The agent's host name, which the job keeps when the agent is forgotten.
    pub host: String,
    /// The ended attempt that has the agent's error.
    pub task: ShardIndex,
    pub attempt: AttemptNumber,
}

impl Job {
    /// Returns the first agents that the job has set aside. None is named until a task has succeeded, because the job
    /// itself may be at fault.
    pub fn excluded_agents(&self) -> &[ExcludedAgent] {
        match self.tasks() {
            Some(tasks) if self.has_own_success() => &tasks.excluded,
            _ => &[],
        }
    }
}

impl Jobs {
    pub(crate) fn name_excluded(&mut self, id: JobId, excluded: ExcludedAgent) {
        self.forget_excluded(id, excluded.agent);
        self.update(id, |job| {
            job.tasks_mut().excluded.push(excluded);
            job.tasks_mut().excluded.truncate(NAMED_MAX);
        });
    }

    pub(crate) fn forget_excluded(&mut self, id: JobId, agent: AgentId) {
        self.update(id, |job| job.tasks_mut().excluded.retain(|excluded| excluded.agent != agent));
    }
}
