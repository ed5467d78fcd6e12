//! Explains why a job, shard or agent is waiting, using nothing but the current state.
//!
//! Explanations call the same functions as the scheduler, so they see the same requirement checks and the same
//! order of projects and jobs. `forge-api` defines their JSON form.

mod agent;
mod assignment;
mod credits;
mod funnel;
mod job;
mod outage;
mod outlook;
pub mod reuse;
mod shard;
mod suggestions;
mod supply;
mod waiting;

pub use assignment::{AssignmentExplanation, ComparedAgent, Unexplained, assignment};
pub use forge_contract::message;
pub use forge_contract::states::{Reason, Verdict};
pub use outage::Outage;
pub use outlook::Holder;
pub use supply::{Supplies, Supply};
pub use waiting::JOB_WAITING_REASONS;

use crate::jobs::Job;
use crate::remedy::Remedy;
use crate::world::World;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::Display;
use forge_event::{AgentId, Credits, EventIndex, LeaseId, ProviderId, ShardId, Timestamp};
use message::describe;

/// A sentence to append to a headline when an agent has enough free GPU capacity for a shard in total, but that
/// capacity is spread over several GPUs.
const FRAGMENTED_GPUS: &str =
    ". The free shares are on different GPUs, and cannot be combined to give one shard the GPU capacity that it needs";

/// Maximum number of agents listed in an explanation.
const AGENTS_MAX: usize = 20;
/// Maximum number of dependencies named in an explanation.
const NAMED_DEPENDENCIES_MAX: usize = 3;
/// Maximum number of relaxed requirements that are evaluated for suggestions.
const SUGGESTIONS_MAX: usize = 8;

/// Who an explanation is for, which determines how much it may reveal about agents.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audience {
    /// A client, to whom an explanation names no agent, and does not reveal which results are being spot-checked.
    Client,
    /// An operator, or anyone else who may inspect agents.
    Operator,
}

impl Audience {
    /// Returns whether the audience may see agents and their spot checks.
    pub fn sees_agents(self) -> bool {
        self == Audience::Operator
    }
}

/// The number of agents (or jobs) that remain after applying one more filter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    pub filter: String,
    /// Number of agents that pass this filter and all earlier ones.
    pub remaining: u64,
}

/// One agent's eligibility for a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AgentVerdict {
    pub id: AgentId,
    pub provider: ProviderId,
    pub verdict: Verdict,
    /// The first requirement that the agent does not meet.
    pub excluded_by: Option<String>,
    /// Deadline of the agent's oldest lease or, for an offline agent, the end of that lease's grace period.
    pub until: Option<Timestamp>,
    /// One of the agent's leases.
    pub lease: Option<LeaseId>,
}

/// What a job or a shard costs its project.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cost {
    /// Amount charged so far; `None` for a shard.
    pub charged: Option<Credits>,
    /// The price of the stages planned so far, including the verification that the client requested.
    pub planned: Credits,
    /// Upper bound on the total cost. `None` for an unfinished job with several stages and no credit limit.
    pub max: Option<Credits>,
    /// Whether the job consists of tasks, which are charged by their run time. Such a job has no price until it
    /// finishes, so `planned` is what it has spent and reserved so far. For a single task, `planned` and `max` are what
    /// an attempt costs if it reaches the time limit.
    pub is_metered: bool,
}

/// Why a job, shard or agent is in its current state, and what would change that.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Explanation {
    /// ID of the job, shard or agent.
    pub subject: String,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
    pub state: &'static str,
    /// One sentence, capitalised and without a final full stop.
    pub headline: String,
    pub reason: Reason,
    /// The event since which `reason` has applied.
    pub since_index: Option<EventIndex>,
    pub funnel: Vec<Step>,
    /// Empty if the caller is not allowed to see agents.
    pub agents: Vec<AgentVerdict>,
    pub suggestions: Vec<Remedy>,
    /// If a shard waits because its agents are busy, who is using them. The caller decides who may be named.
    pub holders: Vec<Holder>,
    /// If a shard waits because its agents are busy, when the job's next shard should start at the latest. `None` if
    /// that cannot be estimated.
    pub latest_start: Option<Timestamp>,
    /// `None` for agents and for jobs that have not been planned yet.
    pub cost: Option<Cost>,
}

/// Returns what users call the job's units of work.
fn unit_of(job: &Job) -> &'static str {
    if job.has_tasks() { "task" } else { "shard" }
}

/// Formats the time remaining until `then`.
fn time_left(now: Timestamp, then: Timestamp) -> String {
    match then.since(now).0 {
        ms @ 0..=9_999 => alloc::format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        ms @ 10_000..600_000 => alloc::format!("{} s", ms / 1000),
        ms @ 600_000..36_000_000 => alloc::format!("{} min", ms / 60_000),
        ms => alloc::format!("{} h", ms / 3_600_000),
    }
}

/// Explains the state of jobs, shards and agents.
#[derive(Clone, Copy, Debug)]
pub struct Explainer<'w>(pub &'w World);

impl core::ops::Deref for Explainer<'_> {
    type Target = World;

    fn deref(&self) -> &World {
        self.0
    }
}

impl Explainer<'_> {
    fn explanation(&self, subject: impl Display, state: &'static str, why: Why) -> Explanation {
        let Why { code, since, headline, funnel, agents, suggestions, holders, latest_start, .. } = why;
        Explanation {
            subject: subject.to_string(),
            as_of_index: self.head.events,
            state,
            headline,
            reason: code,
            since_index: since,
            funnel,
            agents,
            suggestions,
            holders,
            latest_start,
            cost: None,
        }
    }
}

/// The reason why a job, shard or agent is in its current state, with a headline and suggestions. An [`Explanation`] is
/// built from it.
#[derive(Clone, Debug)]
pub struct Why {
    pub code: Reason,
    pub headline: String,
    pub suggestions: Vec<Remedy>,
    /// The job's next shard, if the reason is about that shard and not the job as a whole.
    pub next_shard: Option<ShardId>,
    since: Option<EventIndex>,
    funnel: Vec<Step>,
    agents: Vec<AgentVerdict>,
    holders: Vec<Holder>,
    latest_start: Option<Timestamp>,
}

impl Why {
    fn new(code: Reason, since: impl Into<Option<EventIndex>>, headline: impl Into<String>) -> Why {
        let (funnel, agents, suggestions, holders) = Default::default();
        Why {
            code,
            since: since.into(),
            headline: headline.into(),
            funnel,
            agents,
            suggestions,
            holders,
            latest_start: None,
            next_shard: None,
        }
    }

    fn suggesting(mut self, remedies: impl IntoIterator<Item = Remedy>) -> Why {
        self.suggestions.extend(remedies);
        self
    }
}
