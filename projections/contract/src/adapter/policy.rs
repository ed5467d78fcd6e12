//! How the shards of a job may be run.

use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{DurationMs, UserId};
use serde::{Deserialize, Serialize};

/// When two honest agents return identical bytes for a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reproducibility {
    /// All agents return identical bytes.
    BitExact,
    /// Agents return identical bytes if they have the same builds of the policy's `software`. The hub pins each job to
    /// one set of builds.
    SameBuild,
    /// Results are compared only if the client, by asking for verification, declares its program deterministic.
    Declared,
}

/// How the shards of a job may be run. The scheduler and verification consult this, and never name a kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExecutionPolicy {
    pub reproducibility: Reproducibility,
    /// Whether a straggling shard may run on a second agent at the same time.
    pub allows_speculation: bool,
    /// The software that an agent must have, in ascending order.
    pub software: Vec<String>,
    /// Set if the shards run the client's own code. The kind then has a [`TaskAdapter`](super::TaskAdapter).
    pub tasks: Option<TaskPolicy>,
}

impl ExecutionPolicy {
    /// The policy for a pure function that is built into every agent.
    pub const PURE: ExecutionPolicy = ExecutionPolicy {
        reproducibility: Reproducibility::BitExact,
        allows_speculation: true,
        software: Vec::new(),

        tasks: None,
    };

    /// Returns whether all honest agents return identical bytes.
    pub fn is_bit_exact(&self) -> bool {
        self.reproducibility == Reproducibility::BitExact
    }
}

/// What both the project and an agent's owner have to allow.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Consent {
    pub network: bool,
    /// The names of the secrets that the owner has to provide.
    pub secrets: Vec<String>,
    /// The volumes that the owner has to provide, with `:rw` after those that have to be writable.
    pub volumes: Vec<String>,
    #[serde(default)]
    pub in_place: Option<UserFolder>,
}

/// The folder in which tasks run in place, and the user whose environment they get.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct UserFolder {
    pub user: UserId,
    /// An absolute path without links.
    pub path: String,
}

/// How long a metered shard may run, and so be charged for.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Metering {
    pub time_limit: DurationMs,
    /// The time that a task gets on top of its limit, between SIGTERM and SIGKILL.
    pub grace_period: DurationMs,
}

/// Where a task may run, for how long, and when its outcome is final.
///
/// Each task fails alone and leaves a row, and its job keeps what it wrote however the job
/// ends.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TaskPolicy {
    pub consent: Consent,
    pub metering: Metering,
    /// How often a task that failed is run again.
    pub retries: u16,
    /// The job stops once this many tasks have failed. At least 1.
    pub max_failures: Option<u64>,
    /// A task that runs out of memory is run again with twice as much, up to this many bytes. Those attempts do not
    /// count as `retries`.
    pub max_memory_bytes: Option<u64>,
    /// How many short tasks may share a lease. At least 1.
    pub batch_size_max: u32,
    /// Whether a task leaves a process behind that makes the next one on its agent faster.
    pub has_warm_workers: bool,
    /// Whether stdout is only a log, which verification does not compare.
    #[serde(default)]
    pub is_stdout_a_log: bool,
}
