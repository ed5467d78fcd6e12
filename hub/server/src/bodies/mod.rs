//! Builds the response bodies of `forge-api` from the state. Nothing here performs I/O.

mod agent;
pub mod books;
mod cluster;
mod cluster_summary;
mod explanation;
mod job;
mod live;
mod pool;
mod project;
pub mod receipt;
mod task;
mod usage;
mod verification;

pub use agent::{
    agent, agent_for_member, agent_for_operator, agent_summary, busy_cpus, enrolment, is_slow, outvoted_in, provider,
};
pub use cluster::{outages, payout, prices, retention, scheduling, verification_settings};
pub use cluster_summary::cluster_summary;
pub use explanation::{assignment, explanation, holders};
pub use job::{current_submission, input_files, job, last_change, remedies, task_progress, with_details};
pub use live::live_usage;
pub use pool::{pool, pool_warnings};
pub use project::{blob, key, project, project_retention, providers_of_user, quota};
pub use task::{attempt_failure, task, task_failure, task_remedies, task_result};
pub use usage::{Coverage, usage};
