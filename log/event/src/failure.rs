//! Why a job, a task, or the hub's own work on a job (an *effect*) failed. The log stores only these structured values.
//! The messages and suggested fixes are generated from them when they are displayed.

use crate::{AttemptNumber, Credits, DurationMs, EffectId, FailureCode, JobId, ProjectId, RequeueReason, ShardIndex};
use alloc::string::String;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a program, a file reader or the operating system reported about a failure. The hub's decisions depend only on
/// `code`; `text` is just passed on.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct Diagnostic {
    pub code: FailureCode,
    /// Untrusted, possibly empty, and at most [`crate::limits::ATTEMPT_LOG_BYTES_MAX`] bytes.
    pub text: String,
}

/// Why a job has no result.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub enum Failure {
    /// The job was cancelled, with the client's reason if it gave one. The event for this is `job.cancelled`.
    Cancelled(Option<String>),
    /// The job did not finish within this time of its submission.
    Deadline(DurationMs),
    /// A job that this one depends on did not succeed.
    Dependency { job: JobId, was_cancelled: bool },
    /// The price table has no entry for this kind.
    NoPrice(String),
    /// The job needs to reserve `cost` credits, but `limit` does not allow that.
    Credits { project: ProjectId, expense: Expense, cost: Credits, limit: CreditLimit },
    /// The job's accumulators (the running aggregates of its results) need more memory than the project's quota. If
    /// they exceed the quota only together with other jobs' accumulators (`others`), the job waits instead of failing.
    AccumulatorQuota { project: ProjectId, bytes: u64, quota: u64, others: Option<u64> },
    /// The hub's own work on the job, such as planning it or building its result, failed.
    Effect(EffectId, EffectFailure),
    /// A shard failed in a way that would recur on any agent.
    Permanent { shard: ShardIndex, attempts: u16, last: Diagnostic },
    /// A shard has used up its attempts, the last of which ended for `reason`.
    Attempts { shard: ShardIndex, attempts: u16, reason: RequeueReason, last: Option<Diagnostic> },
    /// This shard crashed an agent, and did so again when it ran alone.
    ShardCrashed(ShardIndex),
    /// Results were taken back from distrusted agents and recomputed so often that a shard has run out of attempt
    /// numbers.
    TooManyRecalls,

    /// Some tasks failed. If any are `unfinished`, `max_failures` stopped the job.
    Tasks { failed: u64, unfinished: u64, total: u64 },
    /// The hub gave up on the first `tried` tasks before any task had produced a result, and so stopped the job.
    TasksNotStarted { tried: u32, unfinished: u64, last: Abandonment },
    /// No known agent has the resources that this task's row of parameters requests.
    TaskTooLarge(ShardIndex, crate::Resources),
    /// A result had to be confirmed, but other agents could not reproduce it, and nothing settled who is right.
    Unconfirmed,
    /// The job triggered a bug in the hub's decision logic. The value is the index of the `rules.faulted` event that
    /// records the bug.
    Internal(crate::EventIndex),
    /// The job's program does not give reproducible results: the first tasks to be verified all had different results
    /// on different agents. The value is the last of those tasks.
    NotReproducible(ShardIndex),
}

crate::named! {
    /// What credits are reserved for.
    pub enum Expense {
        Job = "job",
        NextStage = "next_stage",
        PlannedStages = "planned_stages",
        Task = "task",
    }
}

/// A limit on the credits that a job can reserve.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub enum CreditLimit {
    /// The job's own spending limit, `max_credits`. `spent` is what the job has been charged so far. It is 0 if the
    /// amount that could not be reserved is the total for all planned stages, which includes those charges.
    Job { max: Credits, spent: Credits },
    /// The project's balance.
    Balance { available: Credits, reserved: Credits },
    /// The project's daily limit, which the cost exceeds even if nothing else has been reserved that day.
    Daily(Credits),
    /// The credits that remain of the project's daily limit.
    Today(Credits),
    /// The project's quota of reserved credits.
    Quota { max: Credits, reserved: Credits },
}

/// Why the hub could not plan a job, build its result, list its inputs or check one of its results.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub enum EffectFailure {
    /// The job's files could not be read, used or written.
    Reported(Diagnostic),
    /// The work exceeds a node's memory budget, because of the request's field at this JSON `pointer`.
    Memory { pointer: String, bytes: u64, limit: u64 },
    /// The work exceeded this time limit.
    TimedOut(DurationMs),
    /// The work hit a bug in the hub.
    Panicked,
    /// A node crashed repeatedly while it was running the work.
    Crashed,
    /// Too much of the project's work, such as planning, was already queued on the node.
    Overloaded,
    /// The node does not have the job or the code for its kind, or cannot decode the job's aggregated results.
    JobUnreadable,
    /// This dependency was deleted as the job was submitted.
    DependencyDeleted(JobId),
    /// With the outputs of `dependency`, the job has too many input files.
    TooManyInputs { dependency: JobId, limit: u64 },
    /// The plan has no shards, or brings the job's total number of shards to this value, which exceeds the limit.
    ShardCount(u64),
    /// The plan has this many bytes, which do not fit into an event.
    PlanBytes(u64),
    /// The assembled output failed its final check, because of the result of one of these shards.
    WrongOutput(crate::Runs),
}

/// Why the hub gives up on a task that has no valid result, and does not attempt it again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub enum Abandonment {
    /// The task's last agent reported that it could not run it.
    Reported(Diagnostic),
    /// The task's last attempt ended without a report from its agent.
    Lost { attempt: AttemptNumber, reason: RequeueReason },
    /// The task crashed an agent, and did so again when it ran alone.
    Crashed,
    /// The task gave different results on different agents, and too few of them agree on any one result.
    Disputed,
    /// The task's result had to be confirmed, but no other agent could run it.
    Unconfirmed,
    /// The task runs in place (in the user's own folder), so it must not run twice, and an attempt whose program may
    /// have started has ended without a result.
    InPlace(RequeueReason, Option<Diagnostic>),
}

impl Failure {
    /// Returns the code that clients branch on.
    pub fn code(&self) -> FailureCode {
        match self {
            Failure::Cancelled(_) => FailureCode::Cancelled,
            Failure::Deadline(_) => FailureCode::DeadlineExceeded,
            Failure::Dependency { .. } => FailureCode::DependencyFailed,
            Failure::NoPrice(_) => FailureCode::NoPrice,
            Failure::TaskTooLarge(..) => FailureCode::Unschedulable,
            Failure::Credits { .. } => FailureCode::QuotaExceeded,
            Failure::AccumulatorQuota { .. } => FailureCode::AccumulatorBudgetExceeded,
            Failure::Effect(_, failure) => failure.code(),
            Failure::Permanent { last, .. } => last.code,
            Failure::Attempts { .. } | Failure::TooManyRecalls => FailureCode::AttemptsExhausted,
            Failure::Internal(_) => FailureCode::Internal,
            Failure::Unconfirmed | Failure::NotReproducible(_) => FailureCode::Unconfirmed,
            Failure::ShardCrashed(_) => FailureCode::ShardCrashed,
            Failure::Tasks { .. } | Failure::TasksNotStarted { .. } => FailureCode::TasksFailed,
        }
    }
}

impl EffectFailure {
    /// Returns the code that clients branch on.
    pub fn code(&self) -> FailureCode {
        match self {
            EffectFailure::Reported(reported) => reported.code,
            EffectFailure::Memory { .. } => FailureCode::HubMemoryExceeded,
            EffectFailure::TimedOut(_) => FailureCode::EffectTimeout,
            EffectFailure::Panicked => FailureCode::EffectPanicked,
            EffectFailure::Crashed => FailureCode::EffectCrashed,
            EffectFailure::Overloaded => FailureCode::Overloaded,
            EffectFailure::JobUnreadable => FailureCode::JobUnreadable,
            EffectFailure::DependencyDeleted(_) => FailureCode::DependencyDeleted,
            EffectFailure::TooManyInputs { .. } => FailureCode::TooManyInputs,
            EffectFailure::ShardCount(_) => FailureCode::PlanTooLarge,
            EffectFailure::WrongOutput(_) => FailureCode::WrongOutput,
            EffectFailure::PlanBytes(_) => FailureCode::TooLargeInline,
        }
    }
}

impl Abandonment {
    /// Returns the code that clients branch on.
    pub fn code(&self) -> FailureCode {
        match self {
            Abandonment::Reported(reported) => reported.code,
            Abandonment::Lost { .. } | Abandonment::Crashed | Abandonment::InPlace(..) => FailureCode::Lost,
            Abandonment::Disputed | Abandonment::Unconfirmed => FailureCode::Unconfirmed,
        }
    }
}
