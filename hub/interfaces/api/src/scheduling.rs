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

/// Why an attempt went to its agent. The hub finds that out by making the decision again from the log.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AssignmentExplanation {
    #[schema(example = "j1842.17.1")]
    pub attempt: String,
    /// Index of the event that assigned the attempt.
    pub assigned_index: u64,
    /// The agent that the scheduler chose.
    pub agent: String,
    /// Why the job was served at that moment.
    #[schema(example = "It was first in the queue, because it was its project's turn")]
    pub why_job: String,
    /// Why it got that agent.
    #[schema(example = "The agent had the lowest cost among those that were compared")]
    pub why_agent: String,
    /// The agents that the scheduler compared, starting with the chosen one. Empty for a spot check, and for an attempt
    /// that went back to its agent after a reconnect.
    pub compared: Vec<ComparedAgent>,
    /// The other agents, by the reason that ruled them out.
    pub others: Vec<RuledOut>,
    /// What became of the agent in the `agent` parameter. Null without that parameter.
    pub asked: Option<String>,
}

/// One of the agents that the scheduler compared.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ComparedAgent {
    /// Null if the caller is not allowed to see agents, unless this is the chosen one.
    pub id: Option<String>,
    #[schema(example = "higher cost")]
    pub verdict: String,
    /// Null if the scheduler did not need to compute it.
    pub cost: Option<PlacementCost>,
}

/// What it would have cost to give the shard to one agent. The lowest total wins.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlacementCost {
    /// The sum of the three times, raised for the load, the region and a lack of reliability.
    pub total_ms: f64,
    /// The expected time until the agent would have computed the shard, including the wait behind its other work.
    pub run_ms: u64,
    pub latency_ms: u64,
    /// The time to download the inputs that the agent lacked.
    pub download_ms: u64,
    /// The share of the agent's CPUs that were in use.
    pub load_percent: u16,
    /// What is added because the agent's region had already got part of the job.
    pub region_penalty_percent: f64,
    /// The share of the agent's recent attempts that had succeeded.
    pub reliability_percent: f64,
}

impl PlacementCost {
    /// Returns the total for people to read. Short times keep their decimals, which may have decided.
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

/// Agents that were not compared for the same reason.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RuledOut {
    #[schema(example = "had no room")]
    pub reason: String,
    pub count: u64,
}
