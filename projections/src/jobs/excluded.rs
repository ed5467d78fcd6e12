//! The agents that a job has excluded from its tasks for a while, as its record names them.

use super::{Job, Jobs};
use alloc::string::String;
use forge_event::{AgentId, AttemptNumber, JobId, ShardIndex};
use serde::{Deserialize, Serialize};

/// Maximum number of excluded agents that a job names.
const NAMED_MAX: usize = 32;

/// An agent that a job has excluded at some time.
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
    /// Returns the first agents that the job has excluded.
    pub fn excluded_agents(&self) -> &[ExcludedAgent] {
        self.tasks().map_or(&[], |tasks| &tasks.excluded)
    }
}

impl Jobs {
    /// Adds an agent to the job's list of excluded agents, unless the list is full.
    pub(crate) fn list_excluded(&mut self, id: JobId, excluded: ExcludedAgent) {
        self.update(id, |job| {
            let named = &mut job.tasks_mut().excluded;
            if named.len() < NAMED_MAX && named.iter().all(|other| other.agent != excluded.agent) {
                named.push(excluded);
            }
        });
    }
}
