//! Explains which task results a job has reused from an earlier job, and why its other tasks have to run again.

use super::message;
use crate::jobs::Job;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_event::ShardIndex;

/// Returns lines that explain what a job, or one of its tasks, has reused from an earlier job. Empty if the job reuses
/// none.
pub fn describe(job: &Job, task: Option<ShardIndex>) -> Vec<String> {
    let Some((earlier, _)) = job.reused_dependency() else { return Vec::new() };
    // What a job reuses is known only once it has been planned.
    if job.shard_count == 0 {
        return Vec::new();
    }
    let mut changes = job.reused.changes.iter();
    match task {
        None => {
            let reused = format!("{} of {} reused from {earlier}", job.reused_task_count(), job.shard_count);
            [reused].into_iter().chain(changes.map(message::of_changed_tasks)).collect()
        }
        Some(task) if job.reused.tasks.contains(task) => vec![format!("reused from {earlier}")],
        Some(task) => {
            let reason = changes.find(|changed| changed.tasks.contains(task)).map(message::of_change);
            vec![format!(
                "not reused from {earlier}: {}",
                reason.as_deref().unwrap_or("the job's explanation lists the reasons")
            )]
        }
    }
}
