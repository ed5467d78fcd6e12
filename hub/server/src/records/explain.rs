//! Explanations of why a job, shard or agent is in its current state.

use super::history::History;
use super::tasks::TaskTable;
use super::{FoundJob, JobSnapshot, shards};
use crate::bodies;
use crate::requester::Requester;
use forge_api::Problem;
use forge_api::explain::{Explanation, PoolVerdict, Reason};
use forge_api::task::TaskState;
use forge_event::{AgentId, ProjectId, ShardId, ShardIndex, Timestamp};
use forge_projections::World;
use forge_projections::agents::Pool;
use forge_projections::explain::{Audience, Explainer, reuse};

/// Number of a task's latest attempts that are listed.
const ATTEMPTS_MAX: usize = 10;

/// Explains the current state of a job, or of one of its shards. Uses only the state in memory, so a task's attempts
/// and outcome have to be added with `add_task`.
///
/// # Errors
/// 404 if the job has no such shard to explain.
pub fn job(
    job: FoundJob<'_>,
    shard: Option<ShardIndex>,
    now: Timestamp,
    audience: Audience,
    sees_project: impl Fn(ProjectId) -> bool,
    sees_pool: impl Fn(&Pool) -> bool,
) -> Result<Explanation, Problem> {
    let FoundJob { id, record, world, hub, .. } = job;
    let (subject, found) = match shard {
        Some(shard) => (format!("shard {id}.{shard}"), Explainer(world).shard(ShardId { job: id, shard }, audience)),
        None => (format!("job {id}"), Explainer(world).job(id, audience)),
    };
    let found = found.ok_or_else(|| Problem::not_found(subject))?;
    let holders = bodies::holders(&found.holders, world, sees_project);
    let mut explanation = Explanation { holders, ..bodies::explanation(found) };
    if world.is_unlimited(record.project()) {
        explanation.cost = None;
    }
    explanation.reuse = reuse::describe(record, shard);
    for (pool, excluded_by) in Explainer(world).pools(id, shard, sees_pool) {
        explanation.pools.push(PoolVerdict { pool: bodies::pool(pool, world, now), excluded_by });
    }
    if explanation.reason == Reason::JobFinished {
        explanation.suggestions.extend(bodies::remedies(id, record, hub.adapters()));
    }
    Ok(explanation)
}

/// Adds a task's attempts and its outcome to its explanation. Both are read from disk, because the state keeps neither.
pub async fn add_task(
    requester: &Requester,
    history: &History,
    job: &JobSnapshot,
    number: ShardIndex,
    explanation: &mut Explanation,
) -> Result<(), Problem> {
    let table = TaskTable::of(job)?;
    let task = table.query(requester, move |rows| rows.task(&rows.entry(number)?, 0)).await?;
    if task.has_history() {
        let mut attempts = shards::one(requester, history, job, number, Audience::Client).await?.attempts;
        explanation.attempts = attempts.split_off(attempts.len().saturating_sub(ATTEMPTS_MAX));
    }
    if task.finished_at.is_some() {
        explanation.state = task.state.to_string();
        explanation.headline = match (task.detail, task.state) {
            (Some(detail), _) => format!("The task failed: {detail}"),
            (None, TaskState::Cancelled) => "The task was cancelled".into(),
            (None, _) => "The task succeeded".into(),
        };
        explanation.suggestions = task.suggestions;
    }
    Ok(())
}

/// Explains why an agent is or is not receiving work.
pub fn agent(world: &World, id: AgentId, audience: Audience) -> Option<Explanation> {
    Explainer(world).agent(id, audience).map(bodies::explanation)
}
