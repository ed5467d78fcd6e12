//! Giving up on tasks that no agent can run.

use super::rows;
use crate::jobs::Progress;
use crate::rules::base::decider::Decider;
use crate::rules::lifecycle::jobs::apply::advance;
use crate::rules::lifecycle::jobs::decide::fail;
use crate::world::World;
use forge_event::{
    Abandonment, AgentId, Diagnostic, Failure, JobId, LeaseId, Runs, ShardAbandoned, ShardIndex, ShardRequeued,
};

/// A job stops if this many of its first tasks are abandoned before any task has a result.
const FIRST_TASK_COUNT: ShardIndex = 10;

/// Gives up on tasks that `e` has requeued after an attempt by `agent`.
pub fn abandon(d: &mut Decider<'_>, e: ShardRequeued, agent: AgentId, reported: Option<Diagnostic>) {
    let ShardRequeued { job: id, shards, reason, attempt } = e;
    let attempt = d.world.scheduler.history(id, shards.0[0].first).attempt_number(attempt);
    let cause = reported.map_or(Abandonment::Lost { attempt, reason }, Abandonment::Reported);
    d.emit(ShardAbandoned { job: id, agent, shards, cause: cause.clone() });
    if cannot_start(&d.world, id) {
        let job = &d.world.jobs[id];
        let unfinished = job.shard_count - job.folded_count;
        fail(d, id, Failure::TasksNotStarted { tried: FIRST_TASK_COUNT, unfinished, last: cause });
    }
}

/// Returns whether a job's remaining tasks are not worth trying, because its first ones were abandoned and none has
/// run.
///
/// It looks at the tasks with the lowest numbers, not at the first to finish. Those could be a few tasks with bad
/// parameters that fail fast while the others are running well.
fn cannot_start(world: &World, id: JobId) -> bool {
    let job = &world.jobs[id];
    let work = world.scheduler.work(id).expect("only tasks of unfinished jobs are abandoned");
    job.tasks().is_some_and(|tasks| tasks.policy.max_failures.is_none())
        && job.task_times().is_empty()
        && job.task_counts().succeeded == 0
        && job.task_counts().cancelled == 0
        && !job.accepts_tasks()
        && !job.is_complete()
        && (0..FIRST_TASK_COUNT).all(|task| work.is_accepted(task))
}

/// Abandons the tasks that were found in this batch to crash their agents, unless they are running again already
/// or have a result from another machine.
pub fn abandon_crashing(d: &mut Decider<'_>) {
    let crashing = d.world.scheduler.crashing_tasks().to_vec();
    for (agent, LeaseId { job, shard, .. }) in crashing {
        d.working_on(job);
        let is_queued = d.world.scheduler.work(job).is_some_and(|work| work.wait(shard).is_some());
        if is_queued && !d.world.scheduler.history(job, shard).claims.has_votes() {
            d.emit(ShardAbandoned { job, agent, shards: Runs::one(shard), cause: Abandonment::Crashed });
        }
    }
}

/// Records the final outcome of tasks that get no further attempt.
pub fn abandoned(world: &mut World, e: &ShardAbandoned) {
    advance(world, e.job, Progress::Settled { were_started: true }, e.shards.count());
    for shard in e.shards.iter() {
        let wait = world.scheduler.work(e.job).and_then(|work| work.wait(shard));
        world.batch.because(wait.expect("an abandoned task has been requeued").origin);
        let attempt = world.scheduler.history(e.job, shard).last_attempt;
        rows::abandon(world, e.agent, LeaseId { job: e.job, shard, attempt }, e.cause.clone());
    }
}
