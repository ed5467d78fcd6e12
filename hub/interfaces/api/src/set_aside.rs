//! Task failures that may be a machine's fault, and the agents that a job has *set aside*, which means that it gives
//! them no tasks for a while.

use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// An agent's ID and host name, as they appear in a job's details.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NamedAgent {
    #[schema(example = "a37")]
    pub agent: String,
    /// The host name that the agent has reported, which may be empty.
    #[schema(example = "node17")]
    pub host: String,
}

impl fmt::Display for NamedAgent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.is_empty() { f.write_str(&self.agent) } else { write!(f, "{} ({})", self.host, self.agent) }
    }
}

/// An example of a failed attempt on one agent, which shows the error that tasks get there.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentFailure {
    #[serde(flatten)]
    pub machine: NamedAgent,
    pub task: u32,
    /// The attempt's number. Read its logs from `/v1/jobs/{id}/tasks/{task}/log` with `of_attempt`.
    pub attempt: u16,
    /// Why the attempt failed, for people to read.
    #[schema(example = "exited with code 127")]
    pub detail: String,
    pub stderr_bytes: u64,
}

/// Task failures that are not final yet, because the hub first reruns a failed task on another agent to see whether the
/// machine was at fault. The affected tasks are `queued` or `running`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProvisionalFailures {
    pub count: u64,
    /// Why the first of these tasks failed, for people to read.
    #[schema(example = "exited with code 127")]
    pub detail: String,
}

/// A job that gives this agent no tasks for a while, because its tasks fail on this agent and succeed on others.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SetAsideBy {
    #[schema(example = "j1842")]
    pub job: String,
    pub at: String,
}

/// A project in which this agent was outvoted: independent machines agreed on a different result than the agent's. The
/// project gives the agent only tasks whose results are verified.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct OutvotedIn {
    pub project: String,
    pub project_name: String,
    /// The job in which the agent was first outvoted.
    pub job: String,
    /// How many more of the agent's results have to be confirmed before it gets unverified tasks of this project again.
    pub agreements_left: u8,
}

impl fmt::Display for OutvotedIn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OutvotedIn { project_name, job, agreements_left, .. } = self;
        let results = crate::readable::counted((*agreements_left).into(), "more confirmed result");
        write!(
            f,
            "in {job}, so project `{project_name}` gives it only verified work until the agent has delivered {results}"
        )
    }
}
