//! Explanations of why a job, shard or agent is in its current state.

use crate::bodies;
use crate::ingress::event_stream::last_failure;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::ingress::view::View;
use crate::records::history::past_problem;
use crate::records::{JobSnapshot, explain, shards};
use axum::extract::Path;
use forge_api::explain::Explanation;
use forge_api::scheduling::AssignmentExplanation;
use forge_api::{Code, Problem};
use forge_event::{AgentId, EventIndex, ShardIndex};
use forge_projections::World;
use forge_projections::explain::{Unexplained, assignment};

/// Explains a job's current state and what it is waiting for.
///
/// `headline` is a sentence for people, and `reason` a code for programs. `suggestions` has only advice that would
/// change the outcome. If the job waits for busy machines, `holders` says who is using them.
#[utoipa::path(get, path = "/v1/jobs/{id}/explain", operation_id = "explainJob", tag = "explain", params(("id" = String, Path)),
    responses((status = 200, body = Explanation)), security(("key" = ["read-jobs"])))]
pub async fn job(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.view().await?;
    let job = view.job(&request, &id)?;
    respond(&request, &view, &job, None).await
}

/// Explains a shard's current state and what it is waiting for.
///
/// The answer has the same form as for a whole job. For a task that has been retried, it includes the last attempts.
#[utoipa::path(get, path = "/v1/shards/{id}/explain", operation_id = "explainShard", tag = "explain",
    params(("id" = String, Path)), responses((status = 200, body = Explanation)),
    security(("key" = ["read-jobs"])))]
pub async fn shard(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.view().await?;
    let (job, shard) = view.shard(&request, &id)?;
    respond(&request, &view, &job, Some(shard)).await
}

/// Responds with the explanation of a job or shard, including what its earlier attempts reported.
async fn respond(request: &ApiRequest, view: &View, snapshot: &JobSnapshot, shard: Option<ShardIndex>) -> ApiResult {
    let job = snapshot.get();
    let access = request.access;
    let audience = request.audience();
    let now = view.now();
    let pinned = snapshot.clone();
    // The work grows with the queue and the fleet, so it must not run where it would hold up other requests.
    let explain = move |_: &_| {
        let job = pinned.get();
        let sees_pool = |pool: &_| access.sees_pool(job.world, pool);
        explain::job(job, shard, now, audience, |project| access.sees_project(project), sees_pool)
    };
    let mut explanation = request.run(request.tenant, explain).await??;
    if let Some(task) = shard
        && job.record.has_tasks()
    {
        explain::add_task(request, &request.rest.history, snapshot, task, &mut explanation).await?;
    } else if job.record.failed_attempt_count > 0 {
        explanation.last_failure = last_failure(request, view, job.id, shard, job.index()).await?;
    }
    Ok(view.json(job.index(), &explanation))
}

/// Explains why an attempt went to its agent.
///
/// The hub replays the log and repeats the scheduling decision, so the events up to the assignment must still be
/// available.
#[utoipa::path(get, path = "/v1/attempts/{id}/explain", operation_id = "explainAttempt", tag = "explain",
    params(("id" = String, Path, example = "j1842.17.1"),
        ("agent" = Option<String>, Query, description = "Also explain why this agent was or was not chosen. Needs the permission to inspect agents.")),
    responses((status = 200, body = AssignmentExplanation)), security(("key" = ["read-jobs"])))]
pub async fn attempt(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("attempt {id}"));
    let audience = request.audience();
    let asked =
        request.parse_parameter("agent", |text| text.parse::<AgentId>().map_err(|_| "expected an agent's ID"))?;
    if asked.is_some() && !audience.sees_agents() {
        return Err(Problem::new(Code::Forbidden, "this API key may not inspect agents")
            .with_fix("leave out the agent, or ask an operator")
            .into());
    }
    let view = request.view().await?;
    let (shard_id, _) = id.rsplit_once('.').ok_or_else(missing)?;
    let (job, shard) = view.shard(&request, shard_id)?;
    let attempts = shards::one(&request, &request.rest.history, &job, shard, audience).await?.attempts;
    let attempt = attempts.iter().find(|attempt| attempt.id == id).ok_or_else(missing)?;

    let index = EventIndex(attempt.assigned_index);
    let (before, read) =
        request.rest.past.batch_with(request.tenant, request.user, index).await.map_err(past_problem)?;
    let adapters = request.hub().adapters();
    let decide_again = move |_: &_| assignment(&before, (&read.batch, index), (audience, asked), adapters);
    let found = request.run(request.tenant, decide_again).await?.map_err(|unexplained| {
        let code = if unexplained == Unexplained::OtherRules { Code::HistoryBeforeUpgrade } else { Code::Internal };
        Problem::new(code, format!("event {index}: {unexplained}"))
    })?;
    Ok(view.json(job.get().index(), &bodies::assignment(id, index, found)))
}

/// Explains why an agent is or is not receiving work.
///
/// `headline` is a sentence for people, and `reason` a code for programs. `suggestions` says what you can do to change
/// the situation.
#[utoipa::path(get, path = "/v1/agents/{id}/explain", operation_id = "explainAgent", tag = "explain",
    params(("id" = String, Path)), responses((status = 200, body = Explanation)),
    security(("key" = ["inspect-agents"])))]
pub async fn agent(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let missing = || Problem::not_found(format!("agent {id}"));
    let explain = |world: &World| {
        let (agent, _) = request.access.agent(world, &id)?;
        explain::agent(world, agent, request.audience()).ok_or_else(missing)
    };
    request.respond(explain).await
}
