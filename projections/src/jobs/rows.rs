//! The records of finished tasks and ended attempts, which are kept on disk rather than in the state.

use crate::adapter::{ProgramId, TaskUsage};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    Abandonment, AgentId, AttemptNumber, Diagnostic, Digest, EventIndex, JobId, LeaseId, RequeueReason, ReusedRange,
    Role, RowOrigin, Run, ShardIndex, Timestamp,
};
use serde::{Deserialize, Serialize};

/// The record of a task's final outcome, called its *row*. A task has at most one row, which never changes once it is
/// [visible](super::Job::shows) to users.
///
/// If consecutive tasks ran in one attempt and had the same outcome, only the first task's row is stored.
/// [`TaskRow::each_task`] expands it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TaskRow {
    pub job: JobId,
    pub task: ShardIndex,
    /// The tasks that share `outcome`, including this one.
    pub batch: Run,
    /// Orders the rows of all jobs by completion, starting at 1.
    pub sequence: u64,
    /// The event that finished the task. Readers compare it with their copy of the state, because the rows on disk may
    /// be newer than that copy.
    pub recorded: EventIndex,
    pub at: Timestamp,
    /// The agent of the last attempt, which may have left the state since. For a cancelled task, `agent` and `attempt`
    /// are 0.
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    /// The last attempt's number as users see it. Unlike `attempt`, it does not count leases that were taken back
    /// before they started.
    pub number: AttemptNumber,
    /// When and in which role the attempt that produced the result was assigned. `None` if there is no such attempt, or
    /// if its assignment was not recorded.
    #[serde(default)]
    pub start: Option<AttemptStart>,
    /// The resource usage up to the checkpoint from which the last attempt resumed.
    pub resumed: TaskUsage,
    /// The agents that saved the checkpoints from which the last attempt resumed.
    #[serde(default)]
    pub resumed_from: Vec<AgentId>,
    pub has_succeeded: bool,
    pub outcome: RowOutcome,
    /// If the result is reused from an earlier job, the job and the task that it comes from.
    pub origin: Option<RowOrigin>,
    /// The program that produced the result. `None` if that is unknown, as in a row that was converted from an earlier
    /// format.
    #[serde(default)]
    pub program: Option<ProgramId>,
    /// The other agents that had the same result, if verification has confirmed it.
    #[serde(default)]
    pub confirmed_by: Vec<AgentId>,
}

impl TaskRow {
    /// Returns the agents that this result depends on: those that confirmed it, those whose checkpoints it resumed
    /// from, and the agent that delivered it.
    pub fn contributors(&self) -> impl Iterator<Item = AgentId> {
        self.confirmed_by.iter().chain(&self.resumed_from).copied().chain([self.agent])
    }

    /// Returns the record to store for a range of tasks whose results are reused from an earlier job. The record only
    /// points to that job's tasks, and has no result until it is [resolved](TaskRow::resolve).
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

    /// Returns the job and the task number under which the task really ran, and under which its attempts are recorded.
    /// For a reused result, those are the earlier job's.
    pub fn ran_as(&self) -> (JobId, ShardIndex) {
        self.origin.map_or((self.job, self.task), |origin| (origin.job, origin.task))
    }

    /// Returns the job whose plan describes what the task ran. That is the row's own job unless the result is reused.
    /// See [`RowOrigin::described_by`].
    pub fn described_by(&self) -> JobId {
        self.origin.map_or(self.job, |origin| origin.described_by)
    }

    /// Expands a stored record, which can cover several consecutive tasks with the same outcome, into one record for
    /// each task.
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
    /// The attempt's number as users see it. Leases that were taken back before they started are not counted.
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
    /// Returns whether the attempt may still upload a final checkpoint. That is so if the hub stopped it because of a
    /// cancellation or a lack of credits, and not because anything was wrong with it.
    pub(crate) fn may_deliver_checkpoint(&self) -> bool {
        matches!(self.reason, RequeueReason::Cancelled | RequeueReason::Unfunded)
    }
}

/// The checkpoint that an attempt saved when it ended, and whether the hub has received it.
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
