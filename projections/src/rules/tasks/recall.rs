//! Running tasks again if their final outcome was computed or confirmed by a discredited agent.
//!
//! A *row* is a task's final outcome. An agent is discredited if, for example, it has been outvoted or removed as
//! dishonest.

use crate::collections::ShardSet;
use crate::rules::base::recall::{is_recallable, mark_recalled, undo_progress};
use crate::world::World;
use forge_event::{AgentId, JobId, Run, Runs};

/// Takes an agent's results out of a job, so that those tasks run again. Does nothing unless the job is verified,
/// because any other job has already shown its results to the client.
pub fn recall_results(world: &mut World, agent: AgentId, id: JobId) {
    world.working_on(id);
    if is_recallable(world, id) && world.jobs[id].task_verification().is_some() {
        recall_rows(world, agent, id);
    }
}

/// Reruns the tasks of a verified job whose final outcome `agent` has computed or confirmed.
pub fn recall_rows(world: &mut World, agent: AgentId, id: JobId) {
    if world.scheduler.track_records().get(id, agent).is_none() {
        return;
    }
    // All of the agent's rows are about to be dropped, so it no longer counts as a contributor to the job.
    let rows = world.scheduler.track_records_mut().update(id, agent, |record| {
        record.has_contributed = false;
        core::mem::take(&mut record.rows)
    });
    // Some of them may have been recalled already, because of another agent.
    let computed = &world.jobs[id].task_verification().expect("the job is verified").computed;
    let tasks = rows.runs().flat_map(|run| run.first..=run.last).filter(|task| computed.contains(*task));
    let tasks = tasks.map(|task| Run { first: task, last: task }).collect();
    rerun(world, id, &tasks);
}

/// Discards the final outcomes (rows) of finished tasks, and arranges for those tasks to run again.
pub fn rerun(world: &mut World, id: JobId, tasks: &ShardSet) {
    if tasks.is_empty() {
        return;
    }
    let tasks = Runs(tasks.runs().collect());
    mark_recalled(world, id, &tasks);
    undo_progress(world, id, &tasks);
    world.jobs.recall_rows(id, &tasks);
}
