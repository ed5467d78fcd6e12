//! How the shards of a job may be run.

use alloc::string::String;
use alloc::vec::Vec;
use forge_event::DurationMs;
use serde::{Deserialize, Serialize};

/// When two honest agents return identical bytes for a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reproducibility {
    /// Always.
    BitExact,
    /// If they have the same builds of the policy's `software`. Spot checks then go only to such agents.
    SameBuild,
    /// Never reliably, so one result says nothing about another.
    Never,
}

/// How the shards of a job may be run. The scheduler and verification consult this, and never name a kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExecutionPolicy {
    pub reproducibility: Reproducibility,
    /// Whether a straggling shard may run on a second agent at the same time.
    pub allows_speculation: bool,
    /// The software that an agent must have, in ascending order.
    pub software: Vec<String>,
    /// Set if each shard is a task.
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

    /// Returns the policy for a client's own program. Only one that `is_deterministic` may run twice at once.
    pub const fn of_tasks(tasks: TaskPolicy, is_deterministic: bool) -> ExecutionPolicy {
        ExecutionPolicy {
            reproducibility: Reproducibility::Never,
            allows_speculation: is_deterministic,
            software: Vec::new(),
            tasks: Some(tasks),
        }
    }

    pub fn is_bit_exact(&self) -> bool {
        self.reproducibility == Reproducibility::BitExact
    }
}

/// The limits of a job whose shards are *tasks*: runs of the client's own program.
///
/// Such a job has one stage. Its tasks run only with the consent of both sides, are paid by the time they take, and are
/// never spot-checked or recalled. Each one fails alone and leaves a [`TaskRow`](crate::TaskRow), and the job keeps every
/// blob that it wrote, however it ends.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TaskPolicy {
    /// How long one attempt may run.
    pub time_limit: DurationMs,
    /// How often a task that failed is run again.
    pub retries: u16,
    /// The job stops once this many tasks have failed. At least 1.
    pub max_failures: Option<u64>,
    /// A task that runs out of memory is run again with twice as much, up to this many bytes. Those attempts do not count
    /// as `retries`.
    pub max_memory_bytes: Option<u64>,
    /// Whether tasks need the network.
    pub network: bool,
}

/// How a task's program ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TaskVerdict {
    #[default]
    Succeeded,
    /// It failed for any reason other than memory.
    Failed,
    OutOfMemory,
}

/// What the rules need to know about a task's result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TaskOutcome {
    pub verdict: TaskVerdict,
    /// How long the task ran, according to its agent.
    pub duration: DurationMs,
}
