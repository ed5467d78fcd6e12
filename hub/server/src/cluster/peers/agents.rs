//! Sends requests to agents through the nodes that they are connected to.
//!
//! Neither nodes nor agents check who is asking, so the caller must have done that.

use super::Peers;
use super::request::{PeerRequest, PeerResponse, request};
use forge_event::{AgentId, NodeId};
use forge_protocol::limits::RETIRE_TIMEOUT_MS;
use forge_protocol::log::{LOG_TIMEOUT_MS, LogPart, LogRequest};
use forge_protocol::message::WorkerGroup;
use forge_protocol::{AgentToHub, HubToAgent};
use futures::future::{BoxFuture, join_all};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Maximum number of concurrent requests for agents that this node sends through other nodes. Each request occupies one
/// of the limited number of links that the receiving node serves.
const REMOTE_REQUESTS_MAX: usize = 8;
/// How long a request waits for a slot when `REMOTE_REQUESTS_MAX` requests are in flight.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeouts for the responses of a node, which has to ask its agents first.
pub(super) const REMOTE_LOG_TIMEOUT: Duration = Duration::from_millis(LOG_TIMEOUT_MS + 1_000);
pub(super) const REMOTE_RETIRE_TIMEOUT: Duration = Duration::from_millis(RETIRE_TIMEOUT_MS + 1_000);

type AskLocal = dyn Fn(AgentId, HubToAgent) -> BoxFuture<'static, Option<AgentToHub>> + Send + Sync;

/// Sends requests to the agents that are connected to this node, and limits the requests that go through other nodes.
pub(super) struct AgentRequests {
    /// Asks an agent that is connected to this node.
    ask_local: Box<AskLocal>,
    remote_turns: Semaphore,
}

impl AgentRequests {
    fn new(ask_local: Box<AskLocal>) -> Arc<AgentRequests> {
        Arc::new(AgentRequests { ask_local, remote_turns: Semaphore::new(REMOTE_REQUESTS_MAX) })
    }

    /// Returns a handler that answers every request as if the agent were not connected.
    pub fn without_agents() -> Arc<AgentRequests> {
        AgentRequests::new(Box::new(|_, _| Box::pin(async { None })))
    }

    /// Like [`Peers::read_log`], for an agent of this node.
    pub async fn read_log(&self, agent: AgentId, wanted: LogRequest) -> Option<LogPart> {
        match (self.ask_local)(agent, HubToAgent::ReadLog(wanted)).await? {
            AgentToHub::Log(part) if part.answers(wanted.offset) => Some(part),
            _ => None,
        }
    }

    /// Like [`Peers::retire_workers`], for agents of this node.
    pub async fn retire_workers(&self, agents: Vec<AgentId>, group: WorkerGroup) -> bool {
        let ask = |agent| (self.ask_local)(agent, HubToAgent::RetireWorkers(group.clone()));
        let answers = join_all(agents.into_iter().map(ask)).await;
        answers.iter().all(|answer| *answer == Some(AgentToHub::WorkersRetired))
    }
}

impl Peers {
    /// Sets how requests reach the agents that are connected to this node.
    pub fn with_agents(
        self,
        ask: impl Fn(AgentId, HubToAgent) -> BoxFuture<'static, Option<AgentToHub>> + Send + Sync + 'static,
    ) -> Peers {
        Peers { agents: AgentRequests::new(Box::new(ask)), ..self }
    }

    /// Asks an agent that is connected to `node` for part of a log. Returns `None` if either does not answer in time.
    pub async fn read_log(&self, node: NodeId, agent: AgentId, wanted: LogRequest) -> Option<LogPart> {
        if node == self.hub.node() {
            return self.agents.read_log(agent, wanted).await;
        }
        match self.relay(node, PeerRequest::Log(agent, wanted)).await? {
            PeerResponse::Log(part) => part,
            _ => None,
        }
    }

    /// Asks agents that are connected to `node` to stop the idle Python worker processes of `group`. Returns whether
    /// all of the agents have confirmed that.
    pub async fn retire_workers(&self, node: NodeId, agents: Vec<AgentId>, group: WorkerGroup) -> bool {
        if node == self.hub.node() {
            return self.agents.retire_workers(agents, group).await;
        }
        self.relay(node, PeerRequest::RetireWorkers(agents, group)).await == Some(PeerResponse::RetireWorkers(true))
    }

    /// Sends a request to another node, within the limit on concurrent requests. Returns `None` on any failure.
    async fn relay(&self, node: NodeId, message: PeerRequest) -> Option<PeerResponse> {
        let _turn = tokio::time::timeout(TURN_TIMEOUT, self.agents.remote_turns.acquire()).await.ok()?.ok()?;
        let (response, _) = request(&self.transport, node, message).await.ok()?;
        Some(response)
    }
}
