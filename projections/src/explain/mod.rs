//! Answers why a job, shard or agent waits, from the state alone.
//!
//! Explanations use the functions that decide: the same test of requirements, the same order of projects and jobs.

mod agent;
mod funnel;
mod job;
mod shard;
mod suggestions;
mod waiting;

pub use waiting::{OF_WAITING_JOBS, WaitingReasons};

use crate::decide::RULES_VERSION;
use crate::digest::digest_of;
use crate::state::World;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::Display;
use forge_event::*;
use serde::Serialize;

/// Agents that an explanation lists.
const AGENTS_MAX: usize = 20;
/// Changes of requirements that are tried.
const SUGGESTIONS_MAX: usize = 8;

named! {
    /// The reason for a state. Its name is part of the API.
    pub enum Reason {
        /// The job's next stage is not cut into shards yet.
        Planning = "planning",
        /// The project cannot pay for the job now.
        WaitingForCredits = "waiting-for-credits",
        /// The shard waits after a failed attempt.
        BackingOff = "backing-off",
        /// Only agents that failed at the shard are free; it waits a few seconds for others.
        AvoidingAgents = "avoiding-agents",
        /// No agent ever enrolled.
        NoAgents = "no-agents",
        /// No agent meets a requirement.
        NoMatchingAgent = "no-matching-agent",
        /// No agent that meets the requirements has a session.
        AllAgentsLost = "all-agents-lost",
        /// All agents that meet the requirements are draining.
        AllAgentsDraining = "all-agents-draining",
        /// All agents that meet the requirements are busy.
        NoFreeSlot = "no-free-slot",
        /// The project has started as many shards as its quota allows.
        ProjectLimit = "project-limit",
        /// Other projects are served first.
        BehindOtherProjects = "behind-other-projects",
        /// Other jobs of the project are served first.
        BehindOtherJobs = "behind-other-jobs",
        /// The job's client paused it.
        Paused = "paused",
        /// The next turn assigns the shard.
        NextInLine = "next-turn",
        /// An agent holds the shard's lease.
        Leased = "leased",
        /// The result is accepted, and its agent has to sign it.
        WaitsForSeal = "waits-for-seal",
        /// The shard's result is signed and folded.
        Done = "done",
        /// All results are there, and other agents compute some of them again.
        Verifying = "verifying",
        /// All results are folded; the result document is being made.
        Reducing = "reducing",
        /// The job is over.
        JobOver = "job-over",
        /// The agent was removed from the cluster.
        Removed = "removed",
        /// The agent is quarantined, and holds the one lease that it may.
        Quarantined = "quarantined",
        /// The agent is new, and holds as many leases as it may before others have confirmed more of its results.
        Probation = "probation",
        /// The agent has never had a session.
        NeverJoined = "never-joined",
        /// The agent's session is over.
        Offline = "offline",
        /// The agent asked for no more work.
        Draining = "draining",
        /// The agent holds as many leases as its window allows.
        WindowFull = "window-full",
        /// Pending shards need GPUs, and all of the agent's are taken.
        GpusTaken = "gpus-taken",
        /// No job has pending shards.
        NothingPending = "nothing-pending",
        /// The agent meets the requirements of no pending shard.
        NoMatchingWork = "no-matching-work",
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Decisive {
    pub code: Reason,
    pub since_index: Option<EventIndex>,
}

/// How many agents or jobs are left after one more condition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Step {
    pub step: String,
    pub n: u64,
}

/// Whether an agent could have the shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct AgentVerdict {
    pub id: String,
    pub owner: String,
    /// `free`, `busy`, `excluded`, `draining`, `offline`, `removed`, `avoided`, `holds`.
    pub verdict: &'static str,
    /// The first condition that the agent does not meet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// Deadline of the agent's oldest lease; for a lost agent, when it loses its leases. Log time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<String>,
    /// One of the agent's leases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runs: Option<String>,
}

/// A change that would help.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Suggestion {
    pub change: String,
    /// The command that makes the change, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// Further agents that would meet the requirements.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adds: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves_ahead_of: Vec<String>,
}

/// What a job or a shard costs its project.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Cost {
    /// Charged so far; absent for a shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub charged: Option<String>,
    /// What it can cost as far as it is planned, with the checks that the client ordered.
    pub at_most: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct PricesUsed {
    pub id: String,
    /// Identifies the state and the question: BLAKE3 of the head's digest and the subject.
    pub inputs_digest: String,
}

/// An explanation, as the API shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Explanation {
    pub subject: String,
    pub at: u64,
    pub state: &'static str,
    pub headline: String,
    pub decisive: Decisive,
    pub funnel: Vec<Step>,
    /// Empty if the caller may not see other agents.
    pub agents: Vec<AgentVerdict>,
    pub would_help: Vec<Suggestion>,
    /// Absent for agents, and before a job is cut into shards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cost: Option<Cost>,
    pub rules_version: PricesUsed,
}

/// Time until `then`, for people.
fn span(now: Timestamp, then: Timestamp) -> String {
    match then.since(now).0 {
        ms @ 0..=9_999 => alloc::format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        ms => alloc::format!("{} s", ms / 1000),
    }
}

impl World {
    fn explanation(&self, subject: impl Display, state: &'static str, why: Why) -> Explanation {
        let Why { code, since, headline, funnel, agents, would_help } = why;
        let subject = subject.to_string();
        Explanation {
            at: self.head.events,
            state,
            headline,
            decisive: Decisive { code, since_index: since },
            funnel,
            agents,
            would_help,
            cost: None,
            rules_version: PricesUsed {
                id: alloc::format!("sched@{}", RULES_VERSION.0),
                inputs_digest: digest_of(&(self.head.digest, subject.as_str())).to_string(),
            },
            subject,
        }
    }
}

/// An explanation without its envelope.
struct Why {
    code: Reason,
    since: Option<EventIndex>,
    headline: String,
    funnel: Vec<Step>,
    agents: Vec<AgentVerdict>,
    would_help: Vec<Suggestion>,
}

impl Why {
    fn new(code: Reason, since: impl Into<Option<EventIndex>>, headline: impl Into<String>) -> Why {
        let (funnel, agents, would_help) = Default::default();
        Why { code, since: since.into(), headline: headline.into(), funnel, agents, would_help }
    }
}
