//! Says what a job has taken over from an earlier one, and why its other tasks run.

use crate::jobs::Job;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_event::{ChangedTasks, ShardIndex, TaskChange};

/// Maximum number of tasks that a line names.
const NAMED_MAX: usize = 4;

/// Returns a few lines about a job or one of its tasks, or none unless it has been compared with an earlier job.
pub fn describe(job: &Job, task: Option<ShardIndex>) -> Vec<String> {
    let Some(earlier) = job.reused_dependency().filter(|_| job.shard_count > 0) else { return Vec::new() };
    let mut changes = job.reused.changes.iter();
    match task {
        None => {
            let reused = format!("{} of {} reused from {earlier}", job.reused_task_count(), job.shard_count);
            [reused].into_iter().chain(changes.map(line)).collect()
        }
        Some(task) if job.reused.tasks.contains(task) => vec![format!("reused from {earlier}")],
        Some(task) => {
            let reason = changes.find(|changed| changed.tasks.contains(task)).map(reason);
            vec![format!(
                "not reused from {earlier}: {}",
                reason.as_deref().unwrap_or("the job's explanation lists the reasons")
            )]
        }
    }
}

/// Formats a change as ``tasks 2, 5: the input `ref.fa` has changed``.
pub(crate) fn line(changed: &ChangedTasks) -> String {
    let named = Vec::from_iter(changed.tasks.iter().take(NAMED_MAX).map(|task| format!("{task}")));
    let more = match changed.count.saturating_sub(named.len() as u32) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    format!("{} {}{more}: {}", if changed.count == 1 { "task" } else { "tasks" }, named.join(", "), reason(changed))
}

fn reason(changed: &ChangedTasks) -> String {
    String::from(match changed.change {
        TaskChange::New => "no earlier task has these parameters",
        TaskChange::NotSucceeded => "the earlier task did not succeed",
        TaskChange::Command => "the command has changed",
        TaskChange::Software => "the image, the conda packages or the required software have changed",
        TaskChange::Variables => "an environment variable has changed",
        TaskChange::Input if let Some(path) = &changed.path => return format!("the input `{path}` has changed"),
        TaskChange::Input => "an input has changed",
        TaskChange::Outputs => "the declared outputs have changed",
        TaskChange::Resources => "the cores, GPUs, secrets, volumes or network access have changed",
        TaskChange::Seed => "the seed has changed",
        TaskChange::Number => "the task number has changed, and the program mentions FORGE_TASK or FORGE_SEED",
        TaskChange::Unknown => {
            "the earlier job's variables are private to another API key, or it retried a job that has been deleted"
        }
        TaskChange::Scattered => "the reused tasks already form too many separate ranges",
    })
}
