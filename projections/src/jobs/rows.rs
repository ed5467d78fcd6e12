//! The records of finished tasks and ended attempts, which are kept on disk rather than in the state.

use crate::adapter::{ProgramId, TaskUsage};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    Abandonment, AgentId, AttemptNumber, Diagnostic, Digest, EventIndex, JobId, LeaseId, RequeueReason, ReusedRange,
    Role, RowOrigin, Run, ShardIndex, Timestamp,
};
use serde::{Deserialize, Serialize};

/// The final outcome of a task. A task has at most one row, which never changes once its job
/// [shows](super::Job::shows) it.
///
/// Consecutive tasks of one attempt that ended alike are stored as the row of the first. See [`TaskRow::each_task`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TaskRow {
    pub job: JobId,
    pub task: ShardIndex,
    /// The tasks that share `outcome`, including this one.
    pub batch: Run,
    /// Orders the rows of all jobs by completion, starting at 1.
    pub sequence: u64,
    /// The event that finished the task. The projection may be ahead of the state that a reader has.
    pub recorded: EventIndex,
    pub at: Timestamp,
    /// The agent of the last attempt, which may have been forgotten since. It and `attempt` are 0 for a cancelled task.
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    /// The number under which users see the last attempt.
    pub number: AttemptNumber,
    /// How the attempt began that produced the result, if there is one and its start was recorded.
    #[serde(default)]
    pub start: Option<AttemptStart>,
    /// The resource usage up to the checkpoint from which the last attempt resumed.
    pub resumed: TaskUsage,
    /// The agents whose checkpoints led up to it.
    #[serde(default)]
    pub resumed_from: Vec<AgentId>,
    pub has_succeeded: bool,
    pub outcome: RowOutcome,
    /// Set if the task has the result of an earlier job's task.
    pub origin: Option<RowOrigin>,
    /// The program that has produced the result, unless the row was imported.
    #[serde(default)]
    pub program: Option<ProgramId>,
    /// The other agents that had the same result, if verification has confirmed it.
    #[serde(default)]
    pub confirmed_by: Vec<AgentId>,
}

impl TaskRow {
    /// Returns the agents on whose word the result rests.
    pub fn contributors(&self) -> impl Iterator<Item = AgentId> {
        self.confirmed_by.iter().chain(&self.resumed_from).copied().chain([self.agent])
    }

    /// Returns the stored row of reused tasks. It only refers to their origin, and has no result until it is
    /// [resolved](TaskRow::resolve).
    pub fn reference(job: JobId, range: ReusedRange, sequence: u64, recorded: EventIndex) -> TaskRow {
        TaskRow {
            job,
            task: range.tasks.first,
            batch: range.tasks,
            sequence,
            recorded,
            // The time, the agent, the attempt and the empty result are placeholders. `resolve` takes the real ones
            // from the earlier job's row.
            at: Timestamp::default(),
            agent: AgentId::default(),
            attempt: 0,
            number: 0,
            start: None,
            resumed: TaskUsage::NONE,
            has_succeeded: true,
            outcome: RowOutcome::Result([].into()),
            origin: Some(range.origin),
            program: None,
            confirmed_by: Vec::new(),
            resumed_from: Vec::new(),
        }
    }

    /// Copies `original`, a row of the earlier job that this [reference](TaskRow::reference) points to, and renumbers
    /// it as a row of the job that reuses it. Returns `None` if the reference does not cover `original`.
    ///
    /// `self.origin` names the job and the task at which the reused range starts. `original` must have run in that job,
    /// rather than being reused there too.
    pub fn resolve(&self, original: TaskRow) -> Option<TaskRow> {
        let origin = self.origin?;
        if origin.job != original.job || original.origin.is_some() {
            return None;
        }
        // The range can start at different task numbers in the two jobs, so the row keeps only its offset within the
        // range.
        let offset = original.task.checked_sub(origin.task)?;
        let task = self.task + offset;
        let batch = Run { first: task, last: task + (original.batch.last - original.batch.first) };
        if batch.last > self.batch.last {
            return None;
        }
        Some(TaskRow {
            job: self.job,
            task,
            batch,
            sequence: self.sequence + u64::from(offset),
            recorded: self.recorded,
            origin: Some(origin.advanced_by(offset)),
            ..original
        })
    }

    /// Returns the job and the number under which the task ran, and under which its attempts are recorded.
    pub fn ran_as(&self) -> (JobId, ShardIndex) {
        self.origin.map_or((self.job, self.task), |origin| (origin.job, origin.task))
    }

    /// See [`RowOrigin::described_by`].
    pub fn described_by(&self) -> JobId {
        self.origin.map_or(self.job, |origin| origin.described_by)
    }

    /// Returns a row for each task of a stored row.
    pub fn each_task(self) -> impl DoubleEndedIterator<Item = TaskRow> {
        (self.batch.first..=self.batch.last).map(move |task| TaskRow {
            task,
            sequence: self.sequence + u64::from(task - self.task),
            origin: self.origin.map(|origin| origin.advanced_by(task - self.task)),
            ..self.clone()
        })
    }
}

/// The assignment of an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AttemptStart {
    /// The `shard.assigned` event.
    pub index: EventIndex,
    pub at: Timestamp,
    pub role: Role,
}

/// An attempt that ended without finishing its task.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct EndedAttempt {
    pub lease: LeaseId,
    /// The number under which users see the attempt. Leases that were taken back unstarted do not count.
    pub number: AttemptNumber,
    pub agent: AgentId,
    /// How the attempt began, if that was recorded.
    #[serde(default)]
    pub start: Option<AttemptStart>,
    /// The event that ended the attempt, or that added its `result`.
    pub recorded: EventIndex,
    pub ended_at: Timestamp,
    pub reason: RequeueReason,
    pub reported: Option<Diagnostic>,
    /// The attempt's result in the adapter's encoding, if its agent could deliver one.
    #[serde(serialize_with = "forge_event::byte_string::optional")]
    pub result: Option<Arc<[u8]>>,
    pub checkpoint: Option<AttemptCheckpoint>,
}

impl EndedAttempt {
    /// Returns whether the hub has stopped the attempt for a reason that leaves its state worth keeping.
    pub(crate) fn may_deliver_checkpoint(&self) -> bool {
        matches!(self.reason, RequeueReason::Cancelled | RequeueReason::Unfunded)
    }
}

/// The state that an attempt has saved as it ended.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum AttemptCheckpoint {
    /// The task's agent has announced a checkpoint, which is still on its way or has been lost.
    Undelivered,
    /// The checkpoint's blob, which is kept as long as the job unless a later attempt delivers another.
    Delivered(Digest),
}

/// What became of a task.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum RowOutcome {
    /// The program ran, and this is the result in the adapter's encoding.
    Result(#[serde(serialize_with = "forge_event::byte_string::serialize")] Arc<[u8]>),
    /// No attempt produced a result. See [`forge_event::ShardAbandoned`].
    Abandoned(Abandonment),
    Cancelled,
}
