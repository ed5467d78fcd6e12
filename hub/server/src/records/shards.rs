//! The response body for a shard.

use super::AttemptHistory;
use forge_api::attempt::AttemptOutcome;
use forge_api::running::RunningShards;
use forge_api::shard::{Shard, ShardState};
use forge_event::ShardId;
use forge_projections::World;
use forge_projections::jobs::{Job, JobState};

/// Builds the shard's current status. Returns `None` if the shard has not been planned.
///
/// Spot checks of an active job are hidden unless `sees_spot_checks` is set.
pub fn shard(
    id: ShardId,
    job: &Job,
    world: &World,
    running: &RunningShards,
    history: &AttemptHistory,
    sees_spot_checks: bool,
) -> Option<Shard> {
    let mut attempts = history.of(id.shard);
    attempts.retain(|attempt| sees_spot_checks || job.ended.is_some() || !attempt.is_spot_check());
    let planned = job.stage_or_first(id.shard)?.planned;
    // Tasks that were added to an open job have their own entries in `job.stages`. Users see only the job's original
    // stage, so such tasks are reported as part of stage 0.
    let stage = job.stages.iter().position(|stage| stage.planned == planned && stage.added.is_none()).unwrap_or(0);

    let work = world.scheduler.work(id.job);
    let retry = work.and_then(|w| w.wait(id.shard));
    let work_attempts = || attempts.iter().rev().filter(|attempt| !attempt.is_spot_check());
    let accepted_attempt = work_attempts().find(|attempt| attempt.outcome == Some(AttemptOutcome::Accepted));
    let is_done = match work {
        Some(work) => work.is_accepted(id.shard),
        // Tasks keep their results even if their job fails or is cancelled.
        None => {
            let is_reused = job.reused.tasks.contains(id.shard);
            job.has_tasks() && (job.is_complete() || accepted_attempt.is_some() || is_reused)
        }
    };
    let live_attempt = work_attempts().find(|attempt| attempt.outcome.is_none());
    let is_verifying = sees_spot_checks && world.verification.spot_checks().get(id.job, id.shard).is_some();
    let is_dropped = job.submitted.skips(id.shard) || job.stage_of(id.shard).is_some_and(|stage| stage.discarded);
    let ended_without_result = is_done && job.has_tasks() && accepted_attempt.is_none() && !attempts.is_empty();
    let state = if is_dropped || ended_without_result {
        ShardState::Closed
    } else if is_done && is_verifying {
        ShardState::Verifying
    } else if is_done || job.state == JobState::Succeeded {
        ShardState::Completed
    } else if job.state.is_final() {
        ShardState::Closed
    } else if live_attempt.is_some() || accepted_attempt.is_some() {
        // A result counts only once the agent has signed it. Until then, the shard is still shown as running.
        ShardState::Running
    } else if retry.is_some_and(|retry| retry.ready_at > world.elapsed()) {
        ShardState::Backoff
    } else {
        ShardState::Queued
    };

    let final_attempt = if is_done { work_attempts().next() } else { None };
    let agent = accepted_attempt.or(live_attempt).or(final_attempt).map(|attempt| attempt.agent.clone());
    let shows_host = sees_spot_checks || job.has_tasks() || job.ended.is_some();
    let record = agent.as_ref().and_then(|id| world.agents.get(id.parse().ok()?));
    let host = if shows_host { record.map(|record| record.capabilities.host.clone()) } else { None };
    let failed_attempts = attempts.iter().filter(|attempt| attempt.failed).count() as u16;
    Some(Shard {
        id: id.to_string(),
        stage: stage as u16,
        state,
        percent: running.get(&id.shard).map(|progress| progress.permille() / 10),
        agent,
        host: host.filter(|host| !host.is_empty()),
        attempts,
        attempts_complete: history.is_complete,
        failed_attempts,
    })
}
