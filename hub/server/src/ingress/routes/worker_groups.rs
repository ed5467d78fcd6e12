//! Retiring the Python workers of a client. Only agents know their workers, so nothing is written to the log.

use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::extract::Path;
use axum::http::StatusCode;
use forge_adapters::python::{WORKER_GROUP_SYNTAX, is_worker_group};
use forge_api::Problem;
use forge_api::change::RetiredWorkers;
use forge_event::{AgentId, JobId, NodeId, ProjectId};
use forge_projections::World;
use forge_protocol::message::WorkerGroup;
use futures::future::join_all;
use std::collections::BTreeMap;

/// Ends the idle Python workers of a group, and waits until they have exited.
///
/// This affects only the workers of calls that the same API key has submitted. A worker exits as Python normally does,
/// and is killed if that takes more than 5 s. Running calls continue, and later calls start new workers.
#[utoipa::path(post, path = "/v1/worker-groups/{name}/retire", operation_id = "retireWorkers", tag = "jobs",
    params(("name" = String, Path, description = "The `worker_group` in the spec of the calls"),
        ("first_job" = Option<String>, Query, description = "The group's oldest job. Agents that have only run older jobs are not asked")),
    responses((status = 200, body = RetiredWorkers)), security(("key" = ["submit-jobs"])))]
pub async fn retire(request: ApiRequest, Path(name): Path<String>) -> ApiResult {
    if !is_worker_group(&name) {
        return Err(Problem::bad_parameter("name", format!("expected {WORKER_GROUP_SYNTAX}")).into());
    }
    let first_job = request.parse_parameter("first_job", str::parse::<JobId>)?.unwrap_or_default();
    let view = request.wait_for_consistency().await?;
    let group = WorkerGroup { project: request.project()?, submitter: request.key, name };
    let by_node = view.read(|world| agents_to_ask(world, group.project, first_job));
    let ask = |(node, agents)| request.rest.peers.retire_workers(node, agents, group.clone());
    let confirmations = join_all(by_node.into_iter().map(ask)).await;
    let retired = RetiredWorkers { confirmed: !confirmations.contains(&false) };
    Ok(view.mark(response::json(StatusCode::OK, &retired)))
}

/// Returns the connected agents that may have run a project's tasks since `first_job`, by their node.
fn agents_to_ask(world: &World, project: ProjectId, first_job: JobId) -> BTreeMap<NodeId, Vec<AgentId>> {
    let mut by_node: BTreeMap<NodeId, Vec<AgentId>> = BTreeMap::new();
    for (id, agent) in world.agents.iter() {
        if let Some(session) = agent.session
            && world.scheduler.workers().may_have_run_tasks(id, project, first_job)
        {
            by_node.entry(session.node).or_default().push(id);
        }
    }
    by_node
}
