//! Tasks that run in place. Two runs would write to one folder, so one that may have started is never repeated unasked.
//!
//! No failure is rerun on another agent, then. A broken machine is recognised by failing while another one does not.
//!
//! *In place* means in the user's own folder, with the user's environment. A *pool* starts machines on demand, often
//! with a limited lifetime. A *row* is a task's final outcome.

use crate::rules::base::candidates::{Objection, candidates};
use crate::world::{RowOutcome, TaskRow, World};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::{
    AgentId, AgentJoined, AttemptNumber, Diagnostic, DurationMs, FailureCode, JobCancelRequested, JobId, RequeueReason,
    Runs, ShardIndex, ShardRequeued, Timestamp,
};

/// The codes with which an agent reports that a program has not started. After the start, it reports only `lost`.
const NOT_STARTED: [FailureCode; 20] = [
    FailureCode::AgentDisk,
    FailureCode::AgentTooSmall,
    FailureCode::ArgumentsTooLong,
    FailureCode::BadPayload,
    FailureCode::BlobUnreachable,
    FailureCode::FolderNotShared,
    FailureCode::GpuUnavailable,
    FailureCode::InterpreterNotFound,
    FailureCode::Killed,
    FailureCode::LauncherFailed,
    FailureCode::NetworkNotAllowed,
    FailureCode::NotStartedInTime,
    FailureCode::ProgramNotFound,
    FailureCode::ProgramNotStarted,
    FailureCode::PythonNotFound,
    FailureCode::PythonNotStarted,
    FailureCode::SandboxUnavailable,
    FailureCode::ScratchUnwritable,
    FailureCode::SecretNotProvided,
    FailureCode::UnknownKind,
];
/// A pool's machine needs the time for a task's limit, or this percentage of its lifetime, whichever is less.
const LIFETIME_PERCENT: u64 = 75;

/// Returns whether tasks whose attempt has ended without a result run in place, and may have started.
pub fn forbids_repeat(world: &World, e: &ShardRequeued, reported: Option<&Diagnostic>) -> bool {
    let is_unstarted = reported.is_some_and(|it| NOT_STARTED.contains(&it.code) || it.code.shortage().is_some());
    world.jobs[e.job].in_place().is_some() && !is_unstarted && e.reason != RequeueReason::Cancelled
}

/// Returns the leases that an agent would start a second time, because it may have restarted since it got them.
///
/// Each entry has the job, the attempt number and the tasks of one grant.
pub fn leases_at_risk(world: &World, e: &AgentJoined) -> Vec<(JobId, AttemptNumber, Runs)> {
    // An ephemeral agent cannot return after a restart, and one that still holds tasks has not restarted.
    let is_same_process = e.capabilities.is_ephemeral || !e.held.is_empty();
    if is_same_process {
        return Vec::new();
    }
    let runs_in_place = |id| world.jobs.unfinished(id).is_some_and(|job| job.in_place().is_some());
    let grants = world.scheduler.leases().of(e.agent).iter().filter(|grant| runs_in_place(grant.job));
    grants.map(|grant| (grant.job, grant.attempt, grant.shards.clone())).collect()
}

/// Cancels the jobs whose tasks may have run in the part of the history that a recovery has lost.
pub fn cluster_recovered(world: &mut World) {
    let jobs = world.jobs.iter().filter(|(_, job)| job.ended.is_none() && job.in_place().is_some());
    for job in Vec::from_iter(jobs.map(|(id, _)| id)) {
        let reason = Some("the cluster was restored, and its tasks may have run in place since".into());
        world.jobs.request_cancellation(&JobCancelRequested { job, reason }, world.batch.index);
    }
}

/// Identifies an agent's machine. A pool starts one agent after another on the same broken host.
fn machine_of(world: &World, agent: AgentId) -> String {
    let is_pooled = world.scheduler.fleet()[agent].is_pooled;
    if is_pooled { world.agents[agent].capabilities.host.clone() } else { agent.to_string() }
}

/// Extends or ends the run of failures of a row's machine.
pub(super) fn count_row(world: &mut World, row: &TaskRow) {
    if let Some(folder) = world.jobs[row.job].in_place()
        && row.outcome != RowOutcome::Cancelled
    {
        let machine = (folder.user, machine_of(world, row.agent));
        let now = world.elapsed();
        world.scheduler.track_records_mut().streaks.count(machine, row.has_succeeded, now);
    }
}

/// Returns why a task that runs in place should not be risked on an agent. `wake_at` is told when that may lapse.
pub fn objection(
    world: &World,
    (id, task): (JobId, ShardIndex),
    agent: AgentId,
    wake_at: impl Fn(Timestamp),
) -> Option<Objection> {
    let job = &world.jobs[id];
    let user = job.in_place()?.user;
    let record = &world.scheduler.fleet()[agent];
    // The task runs at most once, so a pool's machine has to stay long enough for it. The cap keeps a task with a long
    // time limit from being refused by every machine. Other agents need not stay for any time.
    let lifetime_ms = if record.is_pooled { record.lifetime.unwrap_or_default().0 } else { 0 };
    // Every planned task has a time limit.
    let stay_min = job.time_limit(task)?.min(DurationMs(lifetime_ms / 100 * LIFETIME_PERCENT));
    if !record.stays_for(stay_min, world.elapsed()) {
        return Some(Objection::LeavesTooSoon);
    }

    // A machine is paused for a user after several of that user's tasks in a row have failed on it. A job that was
    // submitted well after the last failure is exempt, because the user may have fixed the cause.
    let pause_of = |agent| world.scheduler.track_records().streaks.pause(&(user, machine_of(world, agent)));
    let pause = pause_of(agent).filter(|pause| pause.applies(job.created_elapsed, world.elapsed()))?;
    // If every machine is failing, the program is to blame.
    candidates(world, id, task).find(|other| pause_of(*other).is_none())?;
    wake_at(world.clocks().date_of(pause.until));
    Some(Objection::FailingInPlace(agent))
}
