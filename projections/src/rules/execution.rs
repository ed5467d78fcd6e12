//! Chooses between the two execution models: built-in kinds, whose shards run our code, and tasks, which run the
//! client's code.
//!
//! The [life cycle](super::lifecycle) of jobs, leases and results is the same for every job. Wherever the next step
//! depends on what the job runs, the life cycle calls a function here, which passes the call on to
//! [`builtin`] or to [`tasks`]. For example, [`requeue`] fails the whole job if a built-in shard has used up its
//! attempts, but only the task if a task has.
//!
//! A few places outside this file also ask which model a job uses, where that only decides one condition. One of them
//! is the check that only a job of tasks can be open.

use super::base::candidates::Objection;
use super::base::decider::Decider;
use super::base::funding::CreditWait;
use super::base::jobs::fail;
use super::base::leases::Interruption;
use super::{builtin, tasks};
use crate::adapter::{Adapter, Adapters, ExecutionModel, Plan, TaskNeeds};
use crate::aggregation::UnsignedResult;
use crate::demand::Demand;
use crate::jobs::{Execution, Job};
use crate::rejection::{Admitted, Rejection};
use crate::scheduler::{EndedLease, FailureReport, LeaseEnd};
use crate::world::World;
use alloc::format;
use forge_event::{
    AgentId, BlobRecorded, CreditReleased, CreditReserved, Credits, Diagnostic, DurationMs, EventIndex, Failure, JobId,
    JobSubmitted, LeaseId, RequeueReason, ResultAccepted, Reuse, ShardAssigned, ShardIndex, ShardReportedFailed,
    ShardRequeued, StagePlanned, Timestamp,
};

// Submitting and planning a job.

/// Checks the conditions for verification that depend on the job's execution model. Only jobs of tasks have any.
pub fn check_verifiable(world: &World, e: &JobSubmitted, adapter: &dyn Adapter) -> Admitted {
    match adapter.model() {
        ExecutionModel::BuiltIn(_) => Ok(()),
        ExecutionModel::Tasks(adapter) => tasks::jobs::check_verifiable(world, e, adapter),
    }
}

/// Returns whether a job of this kind that sets `allow_wait` can be submitted before the agents that would verify it
/// have connected. Only jobs of tasks can.
pub fn may_wait_for_verifiers(adapter: &dyn Adapter) -> bool {
    matches!(adapter.model(), ExecutionModel::Tasks(_))
}

/// Returns whether jobs of this kind can reuse the task results of an earlier job in the way that `reuse` asks for.
/// Built-in kinds never can.
pub fn supports_reuse(adapter: &dyn Adapter, reuse: Reuse) -> bool {
    match adapter.model() {
        ExecutionModel::BuiltIn(_) => false,
        ExecutionModel::Tasks(adapter) => tasks::reuse::is_supported(adapter, reuse),
    }
}

/// Estimates the memory for the running aggregate of results (the accumulator) of a job's first stage, before the job
/// has a plan. It is 0 for a job of tasks.
pub fn accumulator_bytes_expected(adapter: &dyn Adapter, spec: &[u8]) -> u64 {
    match adapter.model() {
        ExecutionModel::BuiltIn(reducer) => reducer.accumulator_bytes_expected(spec),
        ExecutionModel::Tasks(_) => 0,
    }
}

/// Returns an upper bound on the memory for a stage's running aggregate of results (its accumulator). It is 0 for a job
/// of tasks.
pub fn accumulator_bytes_max(adapter: &dyn Adapter, spec: &[u8], plan: &Plan) -> u64 {
    match adapter.model() {
        ExecutionModel::BuiltIn(reducer) => reducer.accumulator_bytes_max(spec, plan),
        ExecutionModel::Tasks(_) => 0,
    }
}

/// Checks the conditions on a newly planned stage that depend on the job's execution model. Only jobs of tasks have
/// any.
pub fn check_plan(job: &Job, e: &StagePlanned) -> Admitted {
    match job.execution {
        Execution::BuiltIn { .. } => Ok(()),
        Execution::Tasks(_) => tasks::jobs::check_plan(job, e),
    }
}

/// Returns the inputs and resources that the shards of a plan need.
pub fn shard_needs(world: &World, job: &Job, adapter: &dyn Adapter, plan: &Plan) -> TaskNeeds {
    match adapter.model() {
        ExecutionModel::BuiltIn(_) => builtin::jobs::shard_needs(world, job),
        ExecutionModel::Tasks(adapter) => adapter.needs(&plan.body),
    }
}

/// Prepares a job whose first stage has just been queued.
pub fn job_admitted(world: &mut World, id: JobId) {
    match world.jobs[id].execution {
        Execution::BuiltIn { .. } => {}
        Execution::Tasks(_) => tasks::jobs::admitted(world, id),
    }
}

/// Checks a new time limit for a job's shards.
pub fn check_time_limit(job: &Job, limit: DurationMs) -> Admitted {
    match &job.execution {
        Execution::BuiltIn { .. } => {
            let detail = format!("applies only to jobs with tasks; a `{}` job can have a deadline", job.submitted.kind);
            Err(Rejection::out_of_range("/time_limit", detail))
        }
        Execution::Tasks(state) => tasks::time_limit::check(job, state, limit),
    }
}

/// Gives a job's running attempts the time that a new limit adds. Call it while the job still has its old limit.
pub fn time_limit_raised(world: &mut World, id: JobId, limit: DurationMs) {
    match world.jobs[id].execution {
        Execution::BuiltIn { .. } => {}
        Execution::Tasks(_) => tasks::time_limit::extend_leases(world, id, limit),
    }
}

// Funding. A built-in job reserves the price of a whole stage, whereas a job of tasks reserves credits as it goes.

/// Returns the credits to reserve for a job's current stage, or for its next task.
///
/// # Errors
/// Why the job cannot be funded now.
pub fn reservation(world: &World, id: JobId) -> Result<Credits, Failure> {
    match world.jobs[id].execution {
        Execution::BuiltIn { .. } => builtin::pricing::reservation(world, id),
        Execution::Tasks(_) => tasks::escrow::reservation(world, id),
    }
}

/// Returns whether a job's next [`reservation`] would take its total above `max`.
pub fn would_exceed(world: &World, id: JobId, max: Credits) -> bool {
    match world.jobs[id].execution {
        Execution::BuiltIn { .. } => builtin::pricing::would_exceed(world, id, max),
        Execution::Tasks(_) => tasks::escrow::would_exceed(world, id, max),
    }
}

/// Lets a job use the credits that have just been reserved for it.
pub fn credits_reserved(world: &mut World, e: &CreditReserved, adapters: &dyn Adapters) {
    match world.jobs[e.job].execution {
        Execution::BuiltIn { .. } => builtin::pricing::funded(world, e, adapters),
        Execution::Tasks(_) => tasks::escrow::funded(world, e),
    }
}

/// Records that a job has given credits back.
pub fn credits_released(world: &mut World, e: &CreditReleased) {
    match world.jobs[e.job].execution {
        Execution::BuiltIn { .. } => {}
        Execution::Tasks(_) => tasks::escrow::released(world, e),
    }
}

/// Re-evaluates whether the credits reserved for a running job cover another shard. This matters only for a job of
/// tasks, because a built-in kind reserves a whole stage in advance.
pub fn refresh_escrow(world: &mut World, id: JobId) -> CreditWait {
    match world.jobs[id].execution {
        Execution::BuiltIn { .. } => CreditWait::Unaffected,
        Execution::Tasks(_) => tasks::metering::refresh(world, id),
    }
}

/// Returns how many more of a job's shards its credits allow to start.
pub fn affordable_count(world: &World, id: JobId) -> u64 {
    match world.jobs[id].execution {
        Execution::BuiltIn { .. } => u64::MAX,
        Execution::Tasks(_) => tasks::metering::affordable_count(world, id),
    }
}

/// Reserves the credits for `count` shards that are about to start. They must be [affordable](affordable_count).
pub fn reserve_for(d: &mut Decider<'_>, job: JobId, count: u64) {
    match d.world.jobs[job].execution {
        Execution::BuiltIn { .. } => {}
        Execution::Tasks(_) => tasks::metering::reserve_for(d, job, count),
    }
}

/// Reserves the credits for a job's next shard, after others have just started.
pub fn reserve_for_next(d: &mut Decider<'_>, job: JobId) {
    match d.world.jobs[job].execution {
        Execution::BuiltIn { .. } => {}
        Execution::Tasks(_) => tasks::metering::reserve_for_next(d, job),
    }
}

/// Returns the credits that a finished job of tasks has kept reserved for its running attempts to its project, once
/// those attempts have ended. Call it after some of the job's leases have ended.
pub fn release_escrow_after_leases(d: &mut Decider<'_>, job: JobId) {
    match d.world.jobs[job].execution {
        Execution::BuiltIn { .. } => {}
        Execution::Tasks(_) => tasks::escrow::release_if_finished(d, job),
    }
}

// Assigning shards.

/// Holds either the closure for built-in kinds or the one for tasks. The two closures have different types, so a
/// function cannot return either of them directly.
enum PerModel<B, T> {
    BuiltIn(B),
    Tasks(T),
}

/// Returns a function that says why an agent should not get a shard, for reasons specific to built-in kinds or to
/// tasks, or `None` if there is no such reason. `wake_at` is called with each time at which the answer may change.
pub fn objections(
    world: &World,
    (id, shard): (JobId, ShardIndex),
    demand: &Demand,
    wake_at: impl Fn(Timestamp) + Copy,
) -> impl Fn(AgentId) -> Option<Objection> {
    let objection_to = match world.jobs[id].execution {
        Execution::BuiltIn { .. } => PerModel::BuiltIn(builtin::builds::objections(world, id, demand, wake_at)),
        Execution::Tasks(_) => PerModel::Tasks(tasks::objections::objections(world, (id, shard), demand, wake_at)),
    };
    move |agent| match &objection_to {
        PerModel::BuiltIn(_) if builtin::quarantine::lacks_verifier(world, (id, shard), agent) => {
            Some(Objection::Unconfirmable)
        }
        PerModel::BuiltIn(objection_to) => objection_to(agent),
        PerModel::Tasks(objection_to) => objection_to(agent),
    }
}

/// Returns a test of whether an agent must not get a requeued shard back, because it seems to be stalling the shard.
pub fn stalling_agents(world: &World, (id, shard): (JobId, ShardIndex), demand: &Demand) -> impl Fn(AgentId) -> bool {
    let is_stalling = match world.jobs[id].execution {
        Execution::BuiltIn { .. } => Some(builtin::retries::stalling_agents(world, (id, shard), demand)),
        // Tasks need no such test, because `objections` already prefers agents that have not had the task.
        Execution::Tasks(_) => None,
    };
    move |agent| is_stalling.as_ref().is_some_and(|is_stalling| is_stalling(agent))
}

/// Prepares a job for leases that are about to be granted. A job of a built-in kind may get tied to the software builds
/// of its first agent here.
pub fn before_assignment(world: &mut World, e: &ShardAssigned) {
    match world.jobs[e.job].execution {
        Execution::BuiltIn { .. } => builtin::builds::pin(world, e),
        Execution::Tasks(_) => {}
    }
}

/// Updates the spot checks of a built-in kind after leases have been granted. `freed_by` is the event that gave the
/// agent the capacity for those leases.
pub fn after_assignment(world: &mut World, e: &ShardAssigned, freed_by: EventIndex) {
    match world.jobs[e.job].execution {
        Execution::BuiltIn { .. } => builtin::spot_checks::assigned(world, e, freed_by),
        Execution::Tasks(_) => {}
    }
}

/// Estimates how long one of a job's leases lasts, in milliseconds. Returns `u64::MAX` if that is unknown.
pub fn typical_lease_ms(world: &World, id: JobId) -> u64 {
    match &world.jobs[id].execution {
        Execution::BuiltIn { .. } => builtin::jobs::typical_shard_ms(world, id),
        Execution::Tasks(state) if state.times.is_empty() => u64::MAX,
        Execution::Tasks(state) => state.times.typical().0,
    }
}

// Results.

/// Returns whether a result covers more shards than its lease does.
pub fn exceeds_lease(world: &World, result: &UnsignedResult, adapters: &dyn Adapters) -> bool {
    match world.jobs[result.lease.job].execution {
        Execution::BuiltIn { .. } => false,
        Execution::Tasks(_) => tasks::results::exceeds_lease(world, result, adapters),
    }
}

/// Bills for accepted results, ends their leases, and records them.
pub fn results_accepted(world: &mut World, e: &ResultAccepted, adapters: &dyn Adapters) {
    match world.jobs[e.job].execution {
        Execution::BuiltIn { .. } => builtin::results::accepted(world, e),
        Execution::Tasks(_) => tasks::results::accepted(world, e, adapters),
    }
}

/// Processes the results of unfinished jobs that an agent has just signed. This concerns only built-in kinds, because a
/// task's result counts as soon as it is accepted.
pub fn results_signed(world: &mut World, agent: AgentId, results: &[UnsignedResult], adapters: &dyn Adapters) {
    builtin::results::signed(world, agent, results, adapters);
}

/// Withdraws the accepted results of shards that are being requeued, and returns the agent that delivered them.
pub fn withdraw_results(world: &mut World, e: &ShardRequeued) -> AgentId {
    match world.jobs[e.job].execution {
        Execution::BuiltIn { .. } => builtin::results::void(world, e),
        Execution::Tasks(_) => tasks::rows::withdraw(world, e),
    }
}

/// Discards an agent's results in a job, along with any other results that cannot be separated from them. The next
/// decisions requeue those shards. Does nothing once the job has a result document, or if its results cannot be
/// verified.
pub fn recall_results(world: &mut World, agent: AgentId, id: JobId, adapters: &dyn Adapters) {
    match world.jobs.get(id).map(|job| &job.execution) {
        Some(Execution::BuiltIn { .. }) => builtin::recall::recall_results(world, agent, id, adapters),
        Some(Execution::Tasks(_)) => tasks::recall::recall_results(world, agent, id),
        None => {}
    }
}

/// Has the results that only `agent` has confirmed checked again, because that agent is no longer trusted. Only
/// built-in kinds need this: for tasks, [`recall_results`] already discards the results that the agent has confirmed.
pub fn recall_confirmations(world: &mut World, agent: AgentId) {
    builtin::spot_checks::recheck_confirmed_by(world, agent);
}

// Attempts that end without a result.

/// Returns whether an agent may still report that shards of a job have failed.
pub fn accepts_failure_reports(job: &Job) -> bool {
    match job.execution {
        Execution::BuiltIn { .. } => true,
        Execution::Tasks(_) => tasks::attempts::accepts_failure_reports(job),
    }
}

/// Decides whether a failure that an agent has reported should not count as a failed attempt, and if so returns the
/// reason to record for requeueing the shards.
///
/// That applies to a task that was handed back unstarted, and to a built-in shard that ran out of memory or disk space
/// and can get more. This function also raises that shard's reservation.
pub fn excuse_failure(world: &mut World, e: &ShardReportedFailed) -> Option<RequeueReason> {
    match world.jobs[e.job].execution {
        Execution::BuiltIn { .. } => {
            builtin::retries::raise_reservation(world, e).then_some(RequeueReason::Underestimated)
        }
        Execution::Tasks(_) => tasks::hand_backs::is_hand_back(world, e).then_some(RequeueReason::HandedBack),
    }
}

/// If a client has asked to cancel the tasks of the lease that begins with shard `first`, while their job keeps
/// running, returns the event of that request.
pub fn cancellation_request(world: &World, job: JobId, first: ShardIndex) -> Option<EventIndex> {
    match world.jobs[job].execution {
        Execution::BuiltIn { .. } => None,
        Execution::Tasks(_) => tasks::cancel::request_for(world, job, first),
    }
}

/// Bills for attempts that are about to end without a result. Call it while their leases are live.
pub fn bill_interrupted(world: &mut World, end: LeaseEnd<'_>, interruption: Interruption) {
    match world.jobs[end.job].execution {
        Execution::BuiltIn { .. } => {}
        Execution::Tasks(_) => tasks::metering::bill_interrupted(world, end, interruption),
    }
}

/// Records attempts that are about to end without a result. Call it while their leases are live.
pub fn leases_ending(world: &mut World, end: LeaseEnd<'_>, reason: RequeueReason, reported: Option<&Diagnostic>) {
    match world.jobs[end.job].execution {
        Execution::BuiltIn { .. } => builtin::spot_checks::reopen_unanswered(world, end, reason),
        Execution::Tasks(_) => tasks::interruptions::record(world, end, reason, reported),
    }
}

/// Cleans up after leases that have just ended without a result.
pub fn leases_ended(world: &mut World, end: LeaseEnd<'_>) {
    match world.jobs[end.job].execution {
        Execution::BuiltIn { .. } => {}
        Execution::Tasks(_) => tasks::metering::pass_on_build(world, end),
    }
}

/// Handles leases that their agent has just returned without starting them. `built_for` lists the leases that were
/// waiting for the agent to build the job's software.
pub fn handed_back(world: &mut World, end: LeaseEnd<'_>, built_for: &[LeaseId]) {
    match world.jobs[end.job].execution {
        Execution::BuiltIn { .. } => {}
        Execution::Tasks(_) => tasks::hand_backs::handed_back(world, end, built_for),
    }
}

/// Requeues shards after an attempt by `agent`, and gives up on those that have reached a limit.
///
/// A task then fails alone, whereas a shard of a built-in kind fails its job.
pub fn requeue(d: &mut Decider<'_>, e: ShardRequeued, agent: AgentId, report: Option<FailureReport>) {
    match d.world.jobs[e.job].execution {
        Execution::BuiltIn { .. } => builtin::retries::requeue(d, e, agent, report.map(|report| report.diagnostic)),
        Execution::Tasks(_) => tasks::attempts::requeue(d, e, agent, report),
    }
}

/// Counts an attempt without a result against its agent's trust level.
pub fn count_failure(world: &mut World, ended: &EndedLease) {
    match world.jobs[ended.requeue.job].execution {
        Execution::BuiltIn { .. } => builtin::trust::count_failure(world, ended),
        // Failed tasks never count, because a client could make its own tasks fail on purpose.
        Execution::Tasks(_) => {}
    }
}

/// Updates what is remembered about shards that have just been requeued after an attempt by `agent`.
pub fn requeued(world: &mut World, e: &ShardRequeued, agent: AgentId) {
    match world.jobs[e.job].execution {
        Execution::BuiltIn { .. } => builtin::checkpoints::requeued(world, e),
        Execution::Tasks(_) => tasks::vanishing::count_if_vanished(world, e, agent),
    }
}

/// Gives up on a shard that has been found to crash its agents.
pub fn blame_for_crash(world: &mut World, agent: AgentId, lease: LeaseId) {
    match world.jobs[lease.job].execution {
        Execution::BuiltIn { .. } => {
            world.jobs.request_failure(lease.job, Failure::ShardCrashed(lease.shard), world.batch.index);
        }
        Execution::Tasks(_) => world.scheduler.blame_for_crash(agent, lease),
    }
}

// Blobs.

/// Returns whether a blob would take up more of its project's quota.
pub fn is_new_blob(world: &World, e: &BlobRecorded) -> bool {
    if let Some((agent, lease)) = e.uploader
        && let Some(Job { execution: Execution::Tasks(_), .. }) = world.jobs.get(lease.job)
    {
        return tasks::uploads::is_new(world, e, agent, lease);
    }
    world.tenants.blobs().get(e.project, &e.digest).is_none()
}

/// Records a blob that the hub or an agent has stored for a job.
pub fn blob_recorded(world: &mut World, job: JobId, e: &BlobRecorded) {
    match world.jobs[job].execution {
        Execution::BuiltIn { .. } => builtin::jobs::blob_recorded(world, job, e),
        Execution::Tasks(_) => tasks::uploads::recorded(world, job, e),
    }
}

/// Returns whether an unfinished job has to wait while its project's blob quota is used up.
pub fn waits_for_blob_quota(world: &World, id: JobId, adapters: &dyn Adapters) -> bool {
    match world.jobs[id].execution {
        Execution::BuiltIn { .. } => builtin::jobs::waits_for_blob_quota(world, id, adapters),
        Execution::Tasks(_) => true,
    }
}

// Ending a job.

/// Returns how many of a job's results a second agent has confirmed.
pub fn confirmed_count(world: &World, id: JobId) -> u64 {
    let job = &world.jobs[id];
    match job.execution {
        Execution::BuiltIn { .. } => world.verification.of_job(id).confirmed_count,
        Execution::Tasks(_) => job.confirmed_task_count(),
    }
}

/// Fails a job unless it has already finished. A job of a built-in kind first has any unconfirmed results checked that
/// may have caused the failure, and carries on meanwhile.
pub fn fail_unless_misled(d: &mut Decider<'_>, id: JobId, failure: Failure) {
    match d.world.jobs.unfinished(id).map(|job| &job.execution) {
        Some(Execution::BuiltIn { .. }) => builtin::suspect_inputs::fail_unless_misled(d, id, failure),
        Some(Execution::Tasks(_)) => fail(d, id, failure),
        None => {}
    }
}

/// Frees the state that is specific to built-in kinds or to tasks, for a job that has just finished.
pub fn job_finished(world: &mut World, id: JobId) {
    match world.jobs[id].execution {
        Execution::BuiltIn { .. } => builtin::jobs::finished(world, id),
        Execution::Tasks(_) => tasks::jobs::finished(world, id),
    }
}
