//! The usage of a project's machines: which resources are free, who is using the rest, and which jobs are waiting.

use crate::explain::Reason;
use crate::readable::{counted, grouped};
use crate::resources::Resources;
use crate::schema;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The name that clients show as the owner of jobs and files whose API key belongs to no user.
pub const NO_USER: &str = "(no user)";

/// A project's machines and users. `free`, `unavailable`, `other_work` and all users' `in_use` add up to `capacity`.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProjectUsage {
    #[schema(example = "p7")]
    pub project: String,
    /// The number of connected agents that the API key sees.
    pub agent_count: u64,
    /// The number of connected agents that may compute the project's built-in jobs, but that the API key does not see.
    #[serde(default)]
    pub unlisted_agent_count: u64,
    /// The total resources of the connected agents that the API key sees.
    pub capacity: Resources,
    pub free: Resources,
    /// The idle resources of agents that accept no new tasks.
    pub unavailable: Resources,
    /// The resources that other projects and the hub itself are using.
    pub other_work: Resources,
    /// Up to 100 of the agents, those with the most free CPUs first.
    pub agents: Vec<AgentUsage>,
    /// Up to 1,000 users, ordered by the CPUs that they are using and then by their recent CPU time.
    pub users: Vec<UserUsage>,
    /// The totals of up to 1,000 other projects, in the form and order of `users`. Their running work is part of
    /// `other_work`. Empty unless the API key sees all projects, and the request names none.
    #[serde(default)]
    pub other_projects: Vec<UserUsage>,
    /// The number of jobs that are waiting, including jobs in which some tasks are running and others are queued.
    pub waiting_job_count: u64,
    /// Up to 20 groups of waiting jobs: first the caller's own, then the oldest.
    pub waiting: Vec<WaitingJobs>,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
}

/// A connected agent, and who is using it.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentUsage {
    #[schema(example = "a37")]
    pub id: String,
    pub host: String,
    /// False while the agent is draining or quarantined. Nothing on it is free then.
    pub available: bool,
    pub capacity: Resources,
    pub free: Resources,
    /// The names of the project's users whose jobs are running on the agent.
    pub users: Vec<String>,
    /// Whether the agent is also working for other projects or the hub itself.
    pub has_other_work: bool,
}

impl AgentUsage {
    /// Lists who is using the agent, and whether it is unavailable.
    pub fn used_by(&self) -> String {
        let mut parts = self.users.clone();
        if self.has_other_work {
            parts.push("other work".into());
        }
        if !self.available {
            parts.push("takes no new tasks".into());
        }
        parts.join(", ")
    }
}

/// What one user is using, and has used.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct UserUsage {
    /// The user's ID. Null in the entry that covers the API keys that belong to no user.
    #[schema(example = "u7")]
    pub id: Option<String>,
    pub name: String,
    /// Whether the user has been removed from the project.
    pub removed: bool,
    /// Whether this is the caller.
    pub own: bool,
    /// What the user's jobs occupy on the agents that the API key sees.
    pub in_use: Resources,
    /// Jobs that have a running task or shard.
    pub running_jobs: u64,
    /// Jobs that are waiting and have no running task or shard.
    pub waiting_jobs: u64,
    /// CPU time of all the user's jobs, including running and deleted ones. For built-in kinds, it is estimated.
    pub cpu_ms: f64,
    /// The part of `cpu_ms` whose attempts are running, or ended in the last 30 days (UTC).
    pub recent_cpu_ms: f64,
    /// Size of the project's files that this user, or one of their jobs, was the first to store.
    pub storage_bytes: u64,
}

/// Jobs of one user that have the same requirements, and are waiting for the same reason.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct WaitingJobs {
    /// The ID of the oldest job in this group. `name`, `created_at` and `headline` describe that job.
    #[schema(example = "j1842")]
    pub job: String,
    pub name: Option<String>,
    pub created_at: String,
    pub owner: String,
    /// Whether the jobs are the caller's.
    pub own: bool,
    pub job_count: u64,
    /// The queued tasks or shards of all the jobs.
    pub queued: u64,
    #[schema(value_type = schema::Reason)]
    pub reason: Reason,
    /// Human-readable form of the reason.
    #[schema(example = "All matching agents are busy")]
    pub headline: String,
}

impl WaitingJobs {
    /// Counts the jobs besides the oldest, if there are any: `and 2 more jobs`.
    pub fn others(&self) -> Option<String> {
        if self.job_count > 1 { Some(format!("and {}", counted(self.job_count - 1, "more job"))) } else { None }
    }
}

/// One of the resources that people share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Measure {
    Cpus,
    Memory,
    Gpus,
}

impl Measure {
    /// Returns the resource's name as it is written in a sentence.
    pub fn name(self) -> &'static str {
        match self {
            Measure::Cpus => "CPUs",
            Measure::Memory => "memory",
            Measure::Gpus => "GPUs",
        }
    }

    /// Returns the amount of this resource in `resources`. Memory is in bytes.
    pub fn of(self, resources: Resources) -> f64 {
        match self {
            Measure::Cpus => resources.cpus.into(),
            Measure::Memory => resources.memory_bytes as f64,
            Measure::Gpus => resources.gpus,
        }
    }

    /// Formats the amount of this resource in `resources`: `8`, `0.25` or `16 GiB`.
    pub fn show(self, resources: Resources) -> String {
        match self {
            Measure::Cpus => grouped(resources.cpus.into()),
            Measure::Memory if resources.memory_bytes > 0 => crate::readable::binary_bytes(resources.memory_bytes),
            Measure::Memory | Measure::Gpus => self.of(resources).to_string(),
        }
    }

    /// Formats a part of a whole, such as `3 of 8`. Returns `None` if the whole has none of this resource.
    pub fn show_part(self, part: Resources, whole: Resources) -> Option<String> {
        if self.of(whole) > 0.0 { Some(format!("{} of {}", self.show(part), self.show(whole))) } else { None }
    }
}

impl ProjectUsage {
    /// Returns the sentence that stands in for the free capacity if the API key sees no agent.
    pub fn without_agents(&self) -> String {
        match self.unlisted_agent_count {
            0 => "No connected agent runs this project's jobs.".into(),
            count => format!(
                "This project's built-in jobs can use {}. No agent runs its commands or Python calls.",
                crate::readable::counted(count, "connected agent")
            ),
        }
    }

    /// Returns the kinds of resource that the connected agents have. For example, GPUs are left out if no agent has
    /// one.
    pub fn measures(&self) -> impl Iterator<Item = Measure> {
        [Measure::Cpus, Measure::Memory, Measure::Gpus].into_iter().filter(|measure| measure.of(self.capacity) > 0.0)
    }
}

/// Formats CPU time as hours, with one decimal place below 100.
pub fn cpu_hours(cpu_ms: f64) -> String {
    match cpu_ms / 3_600_000.0 {
        ..=0.0 => "0".into(),
        hours if hours < 0.1 => "<0.1".into(),
        hours if hours < 100.0 => format!("{hours:.1}"),
        hours => grouped(hours.round() as u64),
    }
}
