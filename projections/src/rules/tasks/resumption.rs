//! Retries whose tasks start from the checkpoints of an earlier job, which is one of their dependencies.
//!
//! The rules cannot read the records of ended attempts, so the planner finds the checkpoints. It first waits for those
//! that tasks are saving because the earlier job has just been stopped.
//!
//! A *retry* here is a new job that continues an earlier one. An attempt is *interrupted* if the hub has ended its
//! lease while its agent may still be running it.

use super::interruptions;
use crate::agents::{Agent, Lost};
use crate::jobs::{AttemptCheckpoint, EndedAttempt};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::blobs::SALVAGE_TIME;
use crate::scheduler::Interrupted;
use crate::world::{RetiredChange, World};
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use forge_event::{AgentId, AgentJoined, AttemptSaving, DurationMs, EffectId, JobId, LeaseId, TasksResumed, Timestamp};

/// How long an agent has to say that a task which the hub has stopped is saving a checkpoint, or to reconnect.
const ANNOUNCEMENT_TIME: DurationMs = DurationMs(10_000);

impl World {
    /// Returns the job that a retry resumes, if an agent may yet deliver a checkpoint of that job.
    ///
    /// The retry cannot be planned while this returns a job. It returns `None` once the retry has a plan, and while the
    /// retry still waits for a dependency.
    pub fn awaited_checkpoints(&self, retry: JobId, now: Timestamp) -> Option<JobId> {
        let job = self.jobs.unfinished(retry).filter(|job| job.stages.is_empty() && job.awaited.is_empty())?;
        let earlier = job.resumed_dependency()?;
        // An agent that has disconnected without notice gets a short time to return.
        let is_reconnecting = |lost: Lost| {
            lost.is_unannounced && now.0.abs_diff(self.cluster.time_of(lost.since).0) < ANNOUNCEMENT_TIME.0
        };
        let is_present = |agent: &&Agent| agent.session.is_some() || agent.lost.is_some_and(is_reconnecting);
        let is_awaited = |attempt: &Interrupted| {
            let agent = self.agents.get(attempt.record.agent).filter(is_present);
            // `saving` is the epoch of the session in which the agent announced a checkpoint. The announcement earns a
            // longer wait, but an agent that has restarted does not carry it over to its next session.
            let timeout = if attempt.saving.is_some() { SALVAGE_TIME } else { ANNOUNCEMENT_TIME };
            attempt.record.may_deliver_checkpoint()
                && agent.is_some_and(|agent| attempt.saving.is_none_or(|epoch| epoch == agent.epoch))
                && now.0.abs_diff(attempt.record.ended_at.0) < timeout.0
        };
        // An attempt that still has its lease has yet to be stopped, and may save a checkpoint then.
        let has_leases = self.scheduler.leases().of_job(earlier).next().is_some();
        if has_leases || self.scheduler.attempts().interrupted_of(earlier).any(is_awaited) {
            Some(earlier)
        } else {
            None
        }
    }

    /// Returns whether an interrupted attempt may deliver a checkpoint, and has not announced one yet.
    pub fn may_announce_checkpoint(&self, agent: AgentId, lease: LeaseId) -> bool {
        let attempt = self.scheduler.attempts().interrupted(agent, lease);
        attempt.is_some_and(|attempt| attempt.saving.is_none() && attempt.record.may_deliver_checkpoint())
            && self.agents.get(agent).is_some()
            && self.upload_grant(agent, lease).is_some()
    }
}

/// Checks an agent's announcement that a task which the hub has stopped is saving a checkpoint.
pub fn admit_saving(world: &World, e: &AttemptSaving) -> Admitted {
    ensure(world.may_announce_checkpoint(e.agent, e.lease()), || {
        Rejection::internal("only an attempt that the hub has stopped can announce a checkpoint, and only once")
    })
}

/// Records that an interrupted attempt's checkpoint is on its way.
pub fn saving(world: &mut World, e: &AttemptSaving) {
    let attempt = world.scheduler.attempts_mut().take_interrupted(e.lease()).expect("admitted with this attempt");
    let ended =
        EndedAttempt { checkpoint: Some(AttemptCheckpoint::Undelivered), ..Arc::unwrap_or_clone(attempt.record) };
    let record = interruptions::keep(world, ended);
    let saving = Some(world.agents[e.agent].epoch);
    world.scheduler.attempts_mut().interrupt(Interrupted { record, saving, ..attempt });
}

/// When an agent reconnects, keeps waiting for the checkpoints that it has announced, if it still lists their attempts.
pub fn agent_joined(world: &mut World, e: &AgentJoined) {
    for lease in &e.held {
        world.scheduler.attempts_mut().keep_saving(e.agent, *lease, e.epoch);
    }
}

/// Checks a list of checkpoints that a retry takes over before it is planned.
pub fn admit_part(world: &World, e: &TasksResumed) -> Admitted {
    // The list belongs to the job's planning, so it is stale unless the job is due to be planned.
    let stale = || Rejection::EffectNotCurrent(EffectId::Plan { job: e.job, stage: 0 });
    let job = world.jobs.unfinished(e.job).ok_or_else(stale)?;
    ensure(job.stages.is_empty() && job.awaited.is_empty(), stale)?;
    // The list arrives in parts, each of which must continue after what is already recorded.
    let recorded = &job.reused.checkpoints;
    if let (Some(last), Some(next)) = (recorded.last(), e.checkpoints.first()) {
        ensure(last.task < next.task, stale)?;
    }
    let is_ascending = e.checkpoints.is_sorted_by(|a, b| a.task < b.task);
    let count = e.checkpoints.len();
    let is_bounded = count <= TasksResumed::PART_MAX && recorded.len() + count <= TasksResumed::TASKS_MAX;
    ensure(job.resumed_dependency().is_some() && is_ascending && is_bounded, || {
        Rejection::internal(
            "invalid list of resumed tasks: the job must resume another, and the tasks must be in ascending order and \
             within the size limit",
        )
    })
}

/// Records some of the checkpoints that a retry resumes from. The retry shares the blobs of the jobs that saved the
/// checkpoints, and keeps them when those jobs are deleted.
pub fn apply_part(world: &mut World, e: &TasksResumed) {
    let earlier = world.jobs[e.job].resumed_dependency().expect("admitted with this dependency");
    for source in BTreeSet::from_iter(e.checkpoints.iter().map(|checkpoint| checkpoint.source)) {
        world.tenants.blobs_mut().share_task_uploads(source, earlier, e.job);
        world.batch.retired_changes.push(RetiredChange::AddSource { job: e.job, source });
    }
    world.jobs.resume_tasks(e);
}
