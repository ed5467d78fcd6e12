//! What each node keeps in a projection on disk rather than in the state: retired jobs, and the rows and blobs of
//! tasks.
//!
//! A finished job *retires* when it leaves the replicated state. A *row* is the record of a task's final outcome.

use super::World;
use crate::jobs::{Addition, EndedAttempt, Job, TaskRow};
use crate::verification::JobChecks;
use alloc::sync::Arc;
use forge_event::{AgentId, Digest, EventIndex, JobChange, JobId, ShardIndex, Timestamp};
use serde::{Deserialize, Serialize};

/// The record on disk of a finished job that has left the replicated state (has *retired*). It has everything that the
/// state knew about the job at that time. Only the job's name and labels can change afterwards.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct RetiredJob {
    pub id: JobId,
    /// The `job.retired` event.
    pub retired: EventIndex,
    pub job: Job,
    pub checks: JobChecks,
}

/// New labels or a new name for a retired job.
#[derive(Clone, Debug)]
pub struct Relabelling {
    pub job: JobId,
    pub changes: Arc<[JobChange]>,
    /// The `job.changed` event.
    pub index: EventIndex,
    pub at: Timestamp,
}

impl RetiredJob {
    /// Returns the record with a change applied, unless it already includes that change.
    pub fn relabelled(mut self, change: &Relabelling) -> RetiredJob {
        if change.index > self.job.updated {
            self.job.change(&change.changes, change.index);
            self.job.updated = change.index;
            self.job.updated_at = change.at;
        }
        self
    }
}

/// The record on disk of a blob that a task has uploaded, or that came with tasks that were added to an open job.
///
/// The blob exists for as long as [`TaskBlobs`](crate::tenants::TaskBlobs) has a total for its job.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TaskBlob {
    pub digest: Digest,
    pub bytes: u64,
    pub job: JobId,
    /// The event that created this record.
    pub recorded: EventIndex,
    /// Whether only the job's own tasks may read the blob. See [`forge_event::BlobRecorded::is_private`].
    pub is_private: bool,
    /// Whether the blob came from agents, as one attempt's upload or as a bundle of many tasks' small outputs. Each
    /// such upload has its own record, so that removing one leaves other uploads of the same contents in place.
    pub is_from_agent: bool,
    /// The task whose attempt has uploaded the blob, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<ShardIndex>,
    /// The agent that has uploaded the blob, if the job's results are compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<AgentId>,
}

/// A change to the records that each node keeps on disk, outside the replicated state: finished jobs, task outcomes,
/// attempts and the blobs of tasks.
#[derive(Clone, Debug)]
pub enum RetiredChange {
    Add(Arc<RetiredJob>),
    /// Changes the record of a job, if it is there.
    Relabel(Relabelling),
    /// Adds the final outcomes (rows) of some of one job's tasks, in the order of [`TaskRow::sequence`]. Each replaces
    /// any earlier row of its task.
    AddRows(Arc<[TaskRow]>),
    AddBlob(TaskBlob),
    /// Keeps the blobs of the job `source` for as long as `job` exists, because `job` resumes from checkpoints among
    /// them.
    AddSource {
        job: JobId,
        source: JobId,
    },
    AddAddition(Arc<Addition>),
    /// Removes the upload of a checkpoint that is no longer needed, by its [`TaskBlob::recorded`].
    RemoveBlob(JobId, Digest, EventIndex),
    /// Adds or replaces the record of an attempt.
    AddAttempt(Arc<EndedAttempt>),
    /// Removes a job with its rows and blobs, if they are there.
    RemoveJob(JobId),
}

impl World {
    /// Returns whether anything has ever been put into the projection on disk, and may still be there.
    pub fn has_records_on_disk(&self) -> bool {
        self.jobs.has_records_on_disk() || !self.tenants.blobs().of_tasks().is_empty()
    }

    /// Returns, in order, the changes that the last event batch made to the records on disk, such as finished jobs and
    /// task outcomes.
    pub fn retired_changes(&self) -> &[RetiredChange] {
        &self.batch.retired_changes
    }

    /// Records the current position of the log (its head) in each job that the last event batch has finished, including
    /// the jobs that the same batch has moved to disk.
    ///
    /// The *head* identifies the log up to the end of that batch, so it is not yet known when a job finishes.
    pub(crate) fn record_endings(&mut self) {
        for id in self.jobs.take_ended() {
            if self.jobs.get(id).is_some() {
                self.jobs.record_ending(id, self.head);
                continue;
            }
            // The job has retired already, so amend the record that is about to go to disk.
            for change in &mut self.batch.retired_changes {
                if let RetiredChange::Add(record) = change
                    && record.id == id
                {
                    Arc::make_mut(record).job.record_ending(self.head);
                }
            }
        }
    }

    /// Puts a finished job that has been moved to disk back into the state, so that queries treat it like any other
    /// finished job.
    ///
    /// This is only for a reader's private copy. The state no longer follows from the log, so it must not be folded.
    pub fn reinstate(&mut self, RetiredJob { id, job, checks, .. }: RetiredJob) {
        self.jobs.reinstate(id, job);
        self.verification.reinstate(id, checks);
    }
}
