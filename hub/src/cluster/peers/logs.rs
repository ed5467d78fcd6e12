//! Reads the output of a running task through the node that its agent is connected to.

use super::Peers;
use super::request::{PeerRequest, PeerResponse, request};
use forge_event::{AgentId, NodeId};
use forge_protocol::log::{LOG_TIMEOUT_MS, LogPart, LogRequest};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Maximum number of concurrent requests to other nodes. Each takes one of the links that their receiver can serve.
const REMOTE_READS_MAX: usize = 8;
/// How long a request waits for one of those turns.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the response of a node, which has to ask the agent first.
pub(super) const REMOTE_TIMEOUT: Duration = Duration::from_millis(LOG_TIMEOUT_MS + 1_000);

type ReadLocal = dyn Fn(AgentId, LogRequest) -> BoxFuture<'static, Option<LogPart>> + Send + Sync;

/// A node's access to the logs of running tasks.
pub(super) struct LiveLogs {
    /// Asks an agent that is connected to this node.
    pub read_local: Box<ReadLocal>,
    remote_turns: Semaphore,
}

impl LiveLogs {
    fn new(read_local: Box<ReadLocal>) -> Arc<LiveLogs> {
        Arc::new(LiveLogs { read_local, remote_turns: Semaphore::new(REMOTE_READS_MAX) })
    }

    pub fn without_agents() -> Arc<LiveLogs> {
        LiveLogs::new(Box::new(|_, _| Box::pin(async { None })))
    }
}

impl Peers {
    /// Sets how the logs of the agents that are connected to this node are read.
    pub fn with_agent_logs(
        self,
        read: impl Fn(AgentId, LogRequest) -> BoxFuture<'static, Option<LogPart>> + Send + Sync + 'static,
    ) -> Peers {
        Peers { logs: LiveLogs::new(Box::new(read)), ..self }
    }

    /// Asks an agent that is connected to `node` for part of a log. Returns `None` if either does not answer in time.
    ///
    /// Neither checks who is asking, so the caller must have done that.
    pub async fn read_log(&self, node: NodeId, agent: AgentId, wanted: LogRequest) -> Option<LogPart> {
        if node == self.hub.node() {
            return (self.logs.read_local)(agent, wanted).await;
        }
        let _turn = tokio::time::timeout(TURN_TIMEOUT, self.logs.remote_turns.acquire()).await.ok()?.ok()?;
        match request(&self.transport, node, PeerRequest::Log(agent, wanted)).await {
            Ok((PeerResponse::Log(part), _)) => part,
            _ => None,
        }
    }
}
