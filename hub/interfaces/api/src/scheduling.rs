//! The scheduler's settings, and its reasons for a past assignment.

use crate::fields::formats::{self, valid_duration};
use crate::fields::{Request, request};
use crate::readable::span;
use forge_contract::FieldFault;
use forge_event::SchedulingChanged;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// The scheduler's settings.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Scheduling {
    /// How long a task of someone below their fair share may wait before other tasks are stopped for it. Null means
    /// that preemption is off.
    #[schema(example = "10m")]
    pub preempt_after: Option<String>,
}

request! {
    /// Body of `PUT /v1/cluster/scheduling`.
    pub struct SchedulingRequest {
        /// How long a task of someone below their fair share may wait before other tasks are stopped for it. At most
        /// 30d. If it is null or omitted, preemption is turned off.
        preempt_after: Option<String> = optional(formats::duration()),
    }
}

/// Validates a [`SchedulingRequest`].
///
/// # Errors
/// One fault per invalid field.
pub fn read(body: &Value) -> Result<SchedulingChanged, Vec<FieldFault>> {
    let SchedulingRequest { preempt_after } = Request::read(body)?;
    Ok(SchedulingChanged { preempt_after: preempt_after.as_deref().map(valid_duration) })
}

/// Why the scheduler assigned an attempt to its agent. The hub finds that out by replaying the decision from the log.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AssignmentExplanation {
    #[schema(example = "j1842.17.1")]
    pub attempt: String,
    /// Index of the event that assigned the attempt.
    pub assigned_index: u64,
    /// The agent that the scheduler chose.
    pub agent: String,
    /// Why the scheduler chose this job, rather than another waiting job, at that moment.
    #[schema(example = "The job was first in the queue, because it was its project's turn")]
    pub why_job: String,
    /// Why the scheduler chose this agent for the attempt.
    #[schema(
        example = "The agent had the lowest cost (expected time to a result) among the agents that were compared"
    )]
    pub why_agent: String,
    /// The agents that the scheduler compared, starting with the chosen one. Empty for a spot check, and for an attempt
    /// that went back to its agent after a reconnect.
    pub compared: Vec<ComparedAgent>,
    /// The agents that were not compared, counted by the reason that ruled them out.
    pub others: Vec<RuledOut>,
    /// Why the agent named in the request's `agent` parameter was or was not chosen. Null without that parameter.
    pub asked: Option<String>,
}

/// One of the agents that the scheduler compared.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ComparedAgent {
    /// The agent's ID. Null if the caller is not allowed to see agents, unless this is the chosen agent.
    pub id: Option<String>,
    #[schema(example = "higher cost")]
    pub verdict: String,
    /// The estimated cost of running the shard on this agent. Null if the scheduler did not need to compute it.
    pub cost: Option<PlacementCost>,
}

/// The scheduler's estimate of the cost, in time, of giving the shard to one agent. The agent with the lowest total is
/// chosen.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlacementCost {
    /// The sum of `run_ms`, `latency_ms` and `download_ms`, increased by penalties for the agent's load, its region and
    /// its failed attempts.
    pub total_ms: f64,
    /// The expected time until the agent would have computed the shard, including the wait behind its other work.
    pub run_ms: u64,
    pub latency_ms: u64,
    /// The time to download the inputs that the agent lacked.
    pub download_ms: u64,
    /// The share of the agent's CPUs that were in use.
    pub load_percent: u16,
    /// The percentage that is added to the cost because agents in the same region had already been given part of the
    /// job.
    pub region_penalty_percent: f64,
    /// The share of the agent's recent attempts that had succeeded.
    pub reliability_percent: f64,
}

impl PlacementCost {
    /// Formats the total cost for people. A total below a second keeps two decimals, because they may have decided
    /// between two agents.
    pub fn total(&self) -> String {
        if self.total_ms < 1000.0 { format!("{:.2} ms", self.total_ms) } else { span(self.total_ms as u64) }
    }

    /// Lists the parts of the cost, for people to read.
    pub fn parts(&self) -> String {
        let [run, latency, download] = [self.run_ms, self.latency_ms, self.download_ms].map(span);
        let region = match self.region_penalty_percent {
            0.0 => String::new(),
            percent => format!(", region +{percent}%"),
        };
        format!(
            "run {run}, latency {latency}, download {download}, load {}%, reliability {}%{region}",
            self.load_percent, self.reliability_percent
        )
    }
}

/// A group of agents that the scheduler ruled out for the same reason, before it compared costs.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RuledOut {
    #[schema(example = "had no room")]
    pub reason: String,
    pub count: u64,
}
