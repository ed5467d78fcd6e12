//! Stops a client's idle Python worker processes, by sending a request to their agents through the nodes that those
//! agents are connected to.

use super::peers::Peers;
use crate::handle::Hub;
use forge_api::Problem;
use forge_event::{AgentId, JobId, NodeId, ProjectId};
use forge_projections::World;
use forge_protocol::message::WorkerGroup;
use forge_tasks::python::{WORKER_GROUP_SYNTAX, is_worker_group};
use futures::future::join_all;
use std::collections::BTreeMap;

/// Asks agents to stop a group's idle Python worker processes, and returns whether all of the agents have confirmed
/// that. Only agents that may have run the project's tasks since `first_job` are asked.
///
/// # Errors
/// 400 if the group's name is malformed.
pub async fn retire(hub: &Hub, peers: &Peers, group: WorkerGroup, first_job: JobId) -> Result<bool, Problem> {
    if !is_worker_group(&group.name) {
        return Err(Problem::bad_parameter("name", format!("expected {WORKER_GROUP_SYNTAX}")));
    }
    let by_node = hub.read(|world| agents_to_ask(world, group.project, first_job));
    let ask = |(node, agents)| peers.retire_workers(node, agents, group.clone());
    let confirmations = join_all(by_node.into_iter().map(ask)).await;
    Ok(!confirmations.contains(&false))
}

/// Returns the connected agents that may have run a project's tasks since `first_job`, by their node.
fn agents_to_ask(world: &World, project: ProjectId, first_job: JobId) -> BTreeMap<NodeId, Vec<AgentId>> {
    let mut by_node: BTreeMap<NodeId, Vec<AgentId>> = BTreeMap::new();
    for (id, agent) in world.agents.iter() {
        if let Some(session) = agent.session
            && world.scheduler.fleet().may_have_run_tasks(id, project, first_job)
        {
            by_node.entry(session.node).or_default().push(id);
        }
    }
    by_node
}
