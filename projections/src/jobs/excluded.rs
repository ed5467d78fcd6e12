//! A job's list of the agents that it has excluded at some time: given no more of its tasks for a while, because tasks
//! kept failing on them.

use super::{Job, Jobs};
use alloc::string::String;
use forge_event::{AgentId, AttemptNumber, JobId, ShardIndex};
use serde::{Deserialize, Serialize};

/// Maximum length of a job's list of the agents that it has excluded from its tasks.
const NAMED_MAX: usize = 32;

/// An agent that was given no more of a job's tasks for a while, because tasks kept failing on it.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ExcludedAgent {
    pub agent: AgentId,
    /// The agent's host name, which is stored here so that it can be shown after the agent has left the state.
    pub host: String,
    /// The task of the failed attempt whose record has the agent's error. `attempt` is that attempt's number.
    pub task: ShardIndex,
    pub attempt: AttemptNumber,
}

impl Job {
    /// Returns the agents that the job has at some time excluded from its tasks because tasks kept failing on them.
    /// Only the first 32 are listed.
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
