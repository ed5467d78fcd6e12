//! Lets a provider query an agent's trust level and find out why it is getting no work. The agent's key authenticates
//! the request, so the provider needs no API key and cannot see other agents.

use super::join::agent_of_key;
use super::listener::close;
use crate::bodies;
use crate::handle::Hub;
use forge_api::agent::AgentStatus;
use forge_projections::explain::{Audience, Explainer};
use forge_protocol::CloseCode;
use quinn::Connection;
use serde_json::json;
use std::time::Duration;

/// Timeout for the whole exchange.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Responds on the first stream with a JSON document: the agent's REST representation, plus an `explanation` and the
/// provider's `earnings`. `key` is the client's public key from the TLS handshake.
pub(super) async fn serve(hub: &Hub, connection: &Connection, key: [u8; 32]) {
    let outcome = tokio::time::timeout(EXCHANGE_TIMEOUT, send_status(hub, connection, &key)).await;
    let code = match outcome {
        Ok(Ok(())) => CloseCode::Done,
        Ok(Err(code)) => code,
        Err(_timed_out) => CloseCode::Unavailable,
    };
    close(connection, code);
}

async fn send_status(hub: &Hub, connection: &Connection, key: &[u8; 32]) -> Result<(), CloseCode> {
    let agent = agent_of_key(hub, key).await?;
    let body = hub.read(|world| {
        let record = world.agents.get(agent)?;
        let owner = world.agents.provider(record.provider);
        Some(json!(AgentStatus {
            agent: bodies::agent(agent, record, world),
            earnings: owner.map(|owner| bodies::provider(record.provider, &owner.name, world)),
            explanation: Explainer(world).agent(agent, Audience::Client).map(bodies::explanation),
        }))
    });
    let body = body.ok_or(CloseCode::Unknown)?;
    let (mut send, _recv) = connection.accept_bi().await.map_err(|_| CloseCode::Done)?;
    send.write_all(body.to_string().as_bytes()).await.map_err(|_| CloseCode::Done)?;
    send.finish().map_err(|_| CloseCode::Done)?;
    // The agent closes the connection once it has read the response.
    connection.closed().await;
    Ok(())
}
