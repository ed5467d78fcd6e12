//! Failures for which a machine may be to blame, and the machines that jobs have set aside.

use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// An agent, as a job names it.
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

/// A failed attempt that shows what goes wrong on an agent.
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

/// The failures that do not count until one of them has run on another agent. Their tasks are `queued` or `running`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProvisionalFailures {
    pub count: u64,
    /// Why the first of them failed, for people to read.
    #[schema(example = "exited with code 127")]
    pub detail: String,
}

/// A job that has set an agent aside.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SetAsideBy {
    #[schema(example = "j1842")]
    pub job: String,
    pub at: String,
}

/// A project that gives an agent only verified work, because other machines have outvoted it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct OutvotedIn {
    pub project: String,
    pub project_name: String,
    /// The job in which it was first outvoted.
    pub job: String,
    /// The number of confirmed results after which it gets unchecked work again.
    pub agreements_left: u8,
}

impl fmt::Display for OutvotedIn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OutvotedIn { project_name, job, agreements_left, .. } = self;
        let results = crate::readable::counted((*agreements_left).into(), "more confirmed result");
        write!(f, "in {job}, so project `{project_name}` gives it only verified work until it has {results}")
    }
}
