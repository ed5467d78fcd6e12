//! Explanations of why a job, shard or agent is in its current state.

use super::attempts;
use super::stream::{self, EventFilter};
use super::tasks::table::TaskTable;
use crate::bodies;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::view::View;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::event::EventData;
use forge_api::explain::{Explanation, LastFailure, PoolVerdict, Reason};
use forge_api::task::TaskState;
use forge_event::{EventIndex, JobId, LeaseId, Run, ShardId, ShardIndex};
use forge_projections::World;
use forge_projections::explain::Explainer;

/// Number of a job's most recent failures that are searched for a shard's last failure.
const FAILURES_MAX: usize = 100;
/// Number of a task's latest attempts that are listed.
const ATTEMPTS_MAX: usize = 10;

/// Explains a job's current state and what it is waiting for.
#[utoipa::path(get, path = "/v1/jobs/{id}/explain", operation_id = "explainJob", tag = "explain", params(("id" = String, Path)),
    responses((status = 200, body = Explanation)), security(("key" = ["read-jobs"])))]
pub async fn job(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("job {id}"));
    let job: JobId = id.parse().map_err(|_| missing())?;
    respond_with_explanation(&request, job, None, |world| {
        Explainer(world).job(job, request.may_see_agents()).map(bodies::explanation).ok_or_else(missing)
    })
    .await
}

/// Explains a shard's current state and what it is waiting for.
#[utoipa::path(get, path = "/v1/shards/{id}/explain", operation_id = "explainShard", tag = "explain",
    params(("id" = String, Path)), responses((status = 200, body = Explanation)),
    security(("key" = ["read-jobs"])))]
pub async fn shard(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("shard {id}"));
    let shard: ShardId = id.parse().map_err(|_| missing())?;
    let explain = |world: &World| {
        Explainer(world).shard(shard, request.may_see_agents()).map(bodies::explanation).ok_or_else(missing)
    };
    respond_with_explanation(&request, shard.job, Some(shard.shard), explain).await
}

/// Responds with the explanation of a job or shard, including the output of its last failed attempt.
async fn respond_with_explanation(
    request: &ApiRequest,
    job: JobId,
    shard: Option<ShardIndex>,
    explain: impl Fn(&World) -> Result<Explanation, Problem>,
) -> ApiResult {
    let view = request.view().await?.fixed().with_job(&job.to_string())?;
    let now = view.now();
    let (index, has_failed_attempts, mut explanation) = view.find(|world| {
        let has_failed_attempts =
            request.job(world, &job.to_string()).map(|(_, record)| record.failed_attempt_count > 0);
        // A job in another project must be indistinguishable from one that does not exist.
        let missing =
            |_| Problem::not_found(shard.map_or(format!("job {job}"), |shard| format!("shard {job}.{shard}")));
        let has_failed_attempts = has_failed_attempts.map_err(missing)?;
        let mut explanation = explain(world)?;
        if world.is_unlimited(world.jobs[job].project()) {
            explanation.cost = None;
        }
        explanation.reuse = forge_projections::explain::reuse::describe(&world.jobs[job], shard);
        for (id, excluded_by) in Explainer(world).pools(job, shard, |pool| request.access.sees_pool(world, pool)) {
            explanation.pools.push(PoolVerdict { pool: bodies::pool(id, world, now), excluded_by });
        }
        if explanation.reason == Reason::JobFinished {
            explanation.suggestions.extend(bodies::remedies(job, &world.jobs[job], request.hub().adapters()));
        }
        Ok((EventIndex(world.head.events), has_failed_attempts, explanation))
    })?;

    if let Some(number) = shard
        && let Ok(table) = TaskTable::of(request, &view, &job.to_string())
    {
        let task = table.query(request, move |rows| rows.task(&rows.entry(number)?, 0)).await?;
        if task.has_history() {
            let mut task_attempts =
                attempts::read(request, &view, job, Run { first: number, last: number }).await?.of(number);
            explanation.attempts = task_attempts.split_off(task_attempts.len().saturating_sub(ATTEMPTS_MAX));
        }
        // The explanation comes from the state, which does not keep the outcome of a task. For a finished task, take
        // the state and the headline from its row instead.
        if task.finished_at.is_some() {
            explanation.state = task.state.to_string();
            explanation.headline = match (task.detail, task.state) {
                (Some(detail), _) => format!("The task failed: {detail}"),
                (None, TaskState::Cancelled) => "The task was cancelled".into(),
                (None, _) => "The task succeeded".into(),
            };
            explanation.suggestions = task.suggestions;
        }
    } else if has_failed_attempts {
        explanation.last_failure = last_failure(request, &view, job, shard, index).await?;
    }

    let mut response = response::json(StatusCode::OK, &explanation);
    if shard.is_some() {
        response = response::with_upgrade_warning(response, request.hub(), EventIndex(job.0));
    }
    Ok(view.mark(response::with_log_index(response, index)))
}

/// Finds the last failed attempt of a job or of one of its shards.
async fn last_failure(
    request: &ApiRequest,
    view: &View,
    job: JobId,
    shard: Option<ShardIndex>,
    upto: EventIndex,
) -> Result<Option<LastFailure>, ApiError> {
    let types = Some("attempt.logged".to_string());
    let filter = EventFilter {
        job: Some(job),
        types,
        project: None,
        provider: None,
        subject: None,
        sees_spot_checks: false,
        user: request.user,
    };
    // A job's ID is the index of its submission event, so the search need not go back any further.
    let (events, _) =
        stream::page_back(&request.rest, view, &filter, EventIndex(job.0 - 1), upto, FAILURES_MAX).await?;
    Ok(events.into_iter().find_map(|event| match event.data {
        EventData::AttemptLogged { shard: failed, attempt, text, .. } if shard.is_none_or(|shard| shard == failed) => {
            Some(LastFailure { attempt: LeaseId { job, shard: failed, attempt }.to_string(), log: text })
        }
        _ => None,
    }))
}

/// Explains why an agent is or is not receiving work.
#[utoipa::path(get, path = "/v1/agents/{id}/explain", operation_id = "explainAgent", tag = "explain",
    params(("id" = String, Path)), responses((status = 200, body = Explanation)),
    security(("key" = ["inspect-agents"])))]
pub async fn agent(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("agent {id}"));
    let explain = |world: &World| {
        let (agent, _) = request.access.agent(world, &id)?;
        Explainer(world).agent(agent, request.may_see_agents()).map(bodies::explanation).ok_or_else(missing)
    };
    request.respond(explain).await
}
