//! The record of a bug in the rules (the code that derives decisions from facts), and of how the leader contained it.

use crate::{JobId, NodeId};
use alloc::string::String;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

crate::named! {
    /// One of the steps in which the leader derives decisions. These steps can be postponed safely, so the leader can
    /// suspend a step that has a bug.
    pub enum Step {
        StateDigests = "state_digests",
        UserRemoval = "user_removal",
        JobDeadlines = "job_deadlines",
        SignatureDeadlines = "signature_deadlines",
        LeaseExpiry = "lease_expiry",
        TaskRetries = "task_retries",
        TaskCancellation = "task_cancellation",
        TaskFailures = "task_failures",
        Readmission = "readmission",
        LeaseCleanup = "lease_cleanup",
        Recalls = "recalls",
        Funding = "funding",
        TopUps = "top_ups",
        Holdback = "holdback",
        AgentExpiry = "agent_expiry",
        Assignment = "assignment",
        SpotChecks = "spot_checks",
        Speculation = "speculation",
        Moves = "moves",
        Dependencies = "dependencies",
        Retirement = "retirement",
        Pools = "pools",
        /// Finding the time of the next decision. Suspending any other step suspends this one too.
        Timers = "timers",
        Preemption = "preemption",
    }
}

/// The code that derives decisions from facts panicked on the leader, which discarded the batch that it was building.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct RulesFaulted {
    pub node: NodeId,
    /// The panic's message.
    pub message: String,
    /// The unfinished jobs that trigger the bug. They fail in this batch.
    pub jobs: Vec<JobId>,
    /// The steps of deriving decisions that are skipped for a while, because failing some jobs does not avoid the bug.
    pub steps: Vec<Step>,
}

impl RulesFaulted {
    pub const MESSAGE_BYTES_MAX: usize = 1024;
    /// Maximum number of jobs that one bug may fail. If more jobs trigger it at once, they are not treated as its
    /// cause.
    pub const JOBS_MAX: usize = 16;
}
