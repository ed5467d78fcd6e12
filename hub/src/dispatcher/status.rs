//! Tells an agent's provider how far the hub trusts the agent, and why it gets no work. The agent's key proves who asks, so a
//! provider needs no API key and sees nothing of other agents.

use super::join::agent_of_key;
use super::listener::close;
use crate::handle::Hub;
use forge_api::agent::{Agent, AgentStatus, Provider};
use forge_protocol::CloseCode;
use quinn::Connection;
use serde_json::json;
use std::time::Duration;

/// Time for the whole exchange.
const EXCHANGE_WAIT: Duration = Duration::from_secs(10);

/// Answers on the first stream with one JSON document: the agent as in the REST API, its `explanation`, and the `earnings` of its provider. `key` is the public key
/// that the client proved in the TLS handshake.
pub(super) async fn serve(hub: &Hub, connection: &Connection, key: [u8; 32]) {
    let answered = tokio::time::timeout(EXCHANGE_WAIT, answer(hub, connection, &key)).await;
    close(connection, answered.unwrap_or(Err(CloseCode::Unavailable)).err().unwrap_or(CloseCode::Done));
}

async fn answer(hub: &Hub, connection: &Connection, key: &[u8; 32]) -> Result<(), CloseCode> {
    let agent = agent_of_key(hub, key).await?;
    let body = hub.read(|world| {
        let known = world.agents.agents.get(&agent)?;
        let owner = world.projects.providers.get(&known.provider);
        Some(json!(AgentStatus {
            agent: Agent::of(agent, known, world),
            earnings: owner.map(|owner| Provider::of(known.provider, &owner.name, world)),
            explanation: world.explain_agent(agent, false).map(Into::into),
        }))
    });
    let body = body.ok_or(CloseCode::Unknown)?;
    let (mut send, _recv) = connection.accept_bi().await.map_err(|_| CloseCode::Done)?;
    send.write_all(body.to_string().as_bytes()).await.map_err(|_| CloseCode::Done)?;
    send.finish().map_err(|_| CloseCode::Done)?;
    // The agent closes the connection when it has the whole answer.
    connection.closed().await;
    Ok(())
}
