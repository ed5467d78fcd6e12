//! The last checkpoints of a job's tasks.

use super::rows::Pages;
use crate::jobs::command_output;
use crate::jobs::save::{Existing, Save};
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output;
use forge_api::job::Job;
use forge_api::readable::counted;
use forge_api::task::{Task, TaskState};
use std::path::Path;

/// Maximum number of tasks whose checkpoints are described.
const DESCRIBED_MAX: usize = 3;

/// Downloads the last checkpoint of each of a job's tasks into `folder`.
pub async fn save(session: &Session, job: &Job, folder: &Path) -> CommandResult {
    let id = &job.id;
    let save = Save::new(folder, Existing::Keep).await?;
    let mut pages = Pages::new(id, None);
    let mut undelivered_count = 0;
    while let Some(tasks) = pages.next::<Task>(&session.client).await? {
        undelivered_count += tasks.iter().filter(|task| task.checkpoint_undelivered).count() as u64;
        save.add_checkpoints(session, id, &tasks).await?;
    }
    if undelivered_count > 0 {
        let tasks = counted(undelivered_count, "task");
        output::warn(&format!("the newest checkpoint of {tasks} has not arrived; it may still be on its way"));
    }
    super::conclude(session, job, &save, &format!("no task of {id} has delivered a checkpoint")).await.map(|()| 0)
}

/// Returns a line for each of the first few tasks that have a checkpoint.
pub(super) async fn describe(session: &Session, job: &Job) -> Result<Vec<String>, Failure> {
    if command_output::spec(job).is_none_or(|spec| spec.checkpoint.is_empty()) {
        return Ok(Vec::new());
    }
    let tasks: Vec<Task> = Pages::new(&job.id, None).next(&session.client).await?.unwrap_or_default();
    let line = |task: &Task| {
        let state = match (&task.checkpoint, task.checkpoint_undelivered) {
            (None, false) => return None,
            (None, true) => "has not arrived".into(),
            (Some(last), false) => format!("saved at {}", last.saved_at),
            (Some(last), true) => format!("saved at {}; a newer one has not arrived", last.saved_at),
        };
        Some(format!("task {}: {state}", task.task))
    };
    let mut all = tasks.iter().filter_map(line);
    let mut lines = Vec::from_iter(all.by_ref().take(DESCRIBED_MAX));
    if all.next().is_some() {
        lines.push("…".into());
    }
    Ok(lines)
}

/// Warns that `--reuse` does not resume from checkpoints, if a failed or cancelled task of the job `id` has one. Only
/// the first page of such tasks is checked.
pub async fn warn_if_passed_over(session: &Session, id: &str) -> Result<(), Failure> {
    for state in [TaskState::Failed, TaskState::Cancelled] {
        let tasks: Vec<Task> = Pages::new(id, Some(state)).next(&session.client).await?.unwrap_or_default();
        if tasks.iter().any(|task| task.checkpoint.is_some()) {
            output::warn(&format!(
                "`--reuse` takes no checkpoints from the earlier job, so the unfinished tasks of {id} start over; to \
                 resume them instead: forge job retry {id} --failed"
            ));
            break;
        }
    }
    Ok(())
}

/// Says what can be done with the checkpoints of a job that has not succeeded.
pub fn help(id: &str) -> String {
    format!(
        "a retry resumes from the last checkpoint; to download that: forge job result {id} --checkpoints --save DIR"
    )
}
