//! How the shards of a job may be run.

use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{DurationMs, UserId};
use serde::{Deserialize, Serialize};

/// Under which conditions two honest agents return identical bytes for the same shard, so that their results can be
/// compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reproducibility {
    /// All agents return identical bytes.
    BitExact,
    /// Agents return identical bytes if they have the same builds of the required software, such as ffmpeg. The hub
    /// therefore runs each job only on agents with the same builds.
    SameBuild,
    /// Results are compared only if the client, by asking for verification, declares its program deterministic.
    Declared,
}

/// How the shards of a job may be run. The scheduler and verification consult this policy, so that they need no special
/// cases for particular kinds of job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExecutionPolicy {
    pub reproducibility: Reproducibility,
    /// Whether a straggling shard may run on a second agent at the same time.
    pub allows_speculation: bool,
    /// The software that an agent must have, in ascending order.
    pub software: Vec<String>,
    /// The settings for running tasks, if the shards run the client's own code. The kind then has a
    /// [`TaskAdapter`](super::TaskAdapter). `None` for a built-in kind.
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

/// The access that a job's tasks need on an agent, such as the network, secrets or volumes. The tasks run on an agent
/// only if its owner allows that access, and the project allows that agent's provider.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Consent {
    pub network: bool,
    /// The names of the secrets that the agent's owner has to provide.
    pub secrets: Vec<String>,
    /// The volumes that the agent's owner has to provide, with `:rw` after those that have to be writable.
    pub volumes: Vec<String>,
    #[serde(default)]
    pub in_place: Option<UserFolder>,
}

/// The folder of a job that runs in place (directly in the submitter's own folder on a shared disk), and the user whose
/// environment its tasks get.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct UserFolder {
    pub user: UserId,
    /// The folder's absolute path, without symbolic links.
    pub path: String,
}

/// How long a task may run. Tasks are charged by their run time, so this also bounds what one can cost.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Metering {
    pub time_limit: DurationMs,
    /// The time that a task gets on top of its limit, between SIGTERM and SIGKILL.
    pub grace_period: DurationMs,
}

/// Where a task may run, for how long, and when its outcome is final.
///
/// A task that fails does not stop the others. The hub records the outcome of each task, and keeps what it wrote
/// however the job ends.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TaskPolicy {
    pub consent: Consent,
    pub metering: Metering,
    /// How often a task that failed is run again.
    pub retries: u16,
    /// The job stops once this many tasks have failed, which is at least 1. `None` if the client set no limit.
    pub max_failures: Option<u64>,
    /// A task that runs out of memory is run again with twice as much, up to this many bytes. Those attempts do not
    /// count as `retries`.
    pub max_memory_bytes: Option<u64>,
    /// The most tasks that an agent may run one after another under a single lease, which reduces the overhead of short
    /// tasks. At least 1.
    pub batch_size_max: u32,
    /// Whether a task leaves a process running, such as a Python worker, that lets the job's next task on the same
    /// agent start faster.
    pub has_warm_workers: bool,
    /// Whether stdout is only a log, which verification does not compare.
    #[serde(default)]
    pub is_stdout_a_log: bool,
}
