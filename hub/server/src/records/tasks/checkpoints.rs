//! Finds the last checkpoint of a task, so that a download and a retry get the same one.

use crate::retired::Reader;
use forge_event::{JobId, ShardIndex, TaskCheckpoint};
use forge_projections::jobs::{AttemptCheckpoint, Job};
use forge_projections::{EndedAttempt, RowOutcome, TaskRow};
use forge_tasks::command::TaskResult;
use std::io;

/// The latest checkpoint that a task has saved.
#[derive(Default)]
pub struct LastCheckpoint {
    pub delivered: Option<TaskCheckpoint>,
    /// Whether the task's agent has announced a newer checkpoint that has not arrived.
    pub has_undelivered: bool,
}

/// Finds a task's last checkpoint: in its result, or else in its earlier attempts, or else among the checkpoints that
/// its job resumed from. Blocks.
///
/// # Errors
/// If `jobs.redb` cannot be read.
pub fn find(
    reader: &Reader,
    id: JobId,
    job: &Job,
    task: ShardIndex,
    row: Option<&TaskRow>,
) -> io::Result<LastCheckpoint> {
    let (source, number) = row.map_or((id, task), TaskRow::ran_as);
    if let Some(TaskRow { outcome: RowOutcome::Result(result), at, .. }) = row
        && let Some(digest) = TaskResult::decode(result).and_then(|result| result.checkpoint())
    {
        let delivered = Some(TaskCheckpoint { task, digest, source, saved_at: *at });
        return Ok(LastCheckpoint { delivered, has_undelivered: false });
    }

    let delivered_by = |attempt: &EndedAttempt| match attempt.checkpoint? {
        AttemptCheckpoint::Delivered(digest) => {
            Some(TaskCheckpoint { task, digest, source, saved_at: attempt.ended_at })
        }
        AttemptCheckpoint::Undelivered => None,
    };
    // If the newest checkpoint never reached the hub, fall back to the newest one that did.
    let mut last = reader.last_attempt(source, number, |attempt| attempt.checkpoint.is_some())?;
    let has_undelivered = last.as_ref().is_some_and(|attempt| delivered_by(attempt).is_none());
    if has_undelivered {
        last = reader.last_attempt(source, number, |attempt| delivered_by(attempt).is_some())?;
    }
    let delivered = last.as_ref().and_then(delivered_by).or_else(|| job.reused.checkpoint(task));
    Ok(LastCheckpoint { delivered, has_undelivered })
}
