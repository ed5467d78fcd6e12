//! Enrolment: an agent exchanges a token for an agent id, or rotates its key.

use super::Dispatcher;
use super::listener::{close, close_incompatible};
use forge_event::{AgentId, AgentKeyReplaced, signing};
use forge_projections::{Command, CommandError, Rejection};
use forge_protocol::greeting::Mismatch;
use forge_protocol::limits::FRAME_BYTES_MAX;
use forge_protocol::message::Secret;
use forge_protocol::token::agent_token_digest;
use forge_protocol::{AgentToHub, CloseCode, EnrolRejection, Enrolled, Greeting, HubToAgent, frame};
use quinn::Connection;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for receiving the request and for sending the response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum time between two warnings about enrolments by incompatible agents. Anyone can attempt one, and could
/// otherwise flood the node's logs.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Logs enrolments by incompatible agents. It holds the time of the last warning.
#[derive(Default)]
pub(super) struct MismatchLog(Mutex<Option<Instant>>);

impl MismatchLog {
    fn warn(&self, connection: &Connection, mismatch: &Mismatch) {
        let mut warned_at = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(from = %connection.remote_address(), "enrolment rejected: {mismatch}");
        }
    }
}

/// Handles one enrolment connection. `key` is the client's public key from the TLS handshake.
pub(super) async fn serve(dispatcher: &Dispatcher, connection: &Connection, key: [u8; 32]) {
    let code = match tokio::time::timeout(EXCHANGE_TIMEOUT, read_request(connection)).await {
        Ok(Some((request, mut send))) => {
            let response = match request {
                Request::Incompatible(mismatch) => {
                    dispatcher.mismatches.warn(connection, &mismatch);
                    return close_incompatible(connection, &mismatch);
                }
                Request::Enrol(secret) => enrol(dispatcher, &secret, key).await,
                Request::ReplaceKey(agent, signature) => replace_key(dispatcher, agent, key, signature).await,
            };
            let sending = async {
                send.write_all(&frame::encode(&response)).await.ok()?;
                send.finish().ok()?;
                // Let the agent close first, because closing from here could discard the response.
                connection.closed().await;
                Some(())
            };
            let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, sending).await;
            CloseCode::Done
        }
        _ => CloseCode::Protocol,
    };
    close(connection, code);
}

enum Request {
    /// The request was not decoded, because its greeting shows that the agent's release is incompatible with the hub.
    Incompatible(Mismatch),
    Enrol(Secret),
    ReplaceKey(AgentId, [[u8; 32]; 2]),
}

/// Reads the greeting and the one request after it. Returns `None` if they are malformed or more bytes follow.
async fn read_request(connection: &Connection) -> Option<(Request, quinn::SendStream)> {
    let (send, mut recv) = connection.accept_bi().await.ok()?;
    let bytes = recv.read_to_end(FRAME_BYTES_MAX).await.ok()?;
    let (greeting, greeting_len) =
        frame::decode::<Greeting>(&bytes).ok()?.filter(|(greeting, _)| greeting.is_valid())?;
    if let Err(mismatch) = greeting.check_against(Greeting::of_hub()) {
        return Some((Request::Incompatible(mismatch), send));
    }
    let rest = &bytes[greeting_len..];
    let (message, message_len) = frame::decode(rest).ok()??;
    let request = match message {
        AgentToHub::Enrol { secret } => Request::Enrol(secret),
        AgentToHub::ReplaceKey { agent, signature } => Request::ReplaceKey(agent, signature),
        _ => return None,
    };
    if message_len == rest.len() { Some((request, send)) } else { None }
}

/// Replaces an agent's key with `public_key`, provided that its current key has signed the request.
async fn replace_key(
    dispatcher: &Dispatcher,
    agent: AgentId,
    public_key: [u8; 32],
    signature: [[u8; 32]; 2],
) -> HubToAgent {
    let hub = &dispatcher.hub;
    let message = signing::key_message(agent, &public_key);
    let verified_old_key = || {
        let key = hub.read(|world| world.agents.get(agent).map(|record| record.public_key))?;
        if forge_network::verify(&key, &message, &signature) { Some(key) } else { None }
    };
    let has_new_key = || hub.read(|world| super::agent_of(world, &public_key)) == Some(agent);
    // If neither key matches, this node may be lagging. Catch up with the log before checking both again.
    if !has_new_key() && verified_old_key().is_none() && hub.barrier_for_unknown_key().await.is_err() {
        return HubToAgent::EnrolRejected(EnrolRejection::Unavailable);
    }
    // If the new key is already in place, the agent has missed the response and is retrying. Repeat the response.
    if has_new_key() {
        let response = enrolled_before(dispatcher, &public_key).await;
        return response.map_or(HubToAgent::EnrolRejected(EnrolRejection::Unavailable), HubToAgent::Enrolled);
    }
    let Some(replaces) = verified_old_key() else { return HubToAgent::EnrolRejected(EnrolRejection::NotSigned) };
    let rejection =
        match hub.command(Command::Fact(AgentKeyReplaced { agent, replaces, public_key, signature }.into())).await {
            Ok(committed) => match enrolled(dispatcher, agent, committed.index).await {
                Some(enrolled) => return HubToAgent::Enrolled(enrolled),
                None => EnrolRejection::Unavailable,
            },
            Err(CommandError::Rejected(Rejection::InvalidTransition { .. })) => EnrolRejection::Connected,
            Err(CommandError::Rejected(Rejection::AgentUnknown)) => EnrolRejection::NotSigned,
            Err(CommandError::Rejected(_)) => EnrolRejection::KeyInUse,
            Err(_) => EnrolRejection::Unavailable,
        };
    HubToAgent::EnrolRejected(rejection)
}

/// Exchanges a token's secret for a new agent with this key.
async fn enrol(dispatcher: &Dispatcher, secret: &Secret, public_key: [u8; 32]) -> HubToAgent {
    let hub = &dispatcher.hub;
    let token = agent_token_digest(secret);
    let is_known = || {
        hub.read(|world| {
            world.agents.enrolments().with_token(&token).is_some() || super::agent_of(world, &public_key).is_some()
        })
    };
    // Reject unknown tokens here, so that they never reach the sequencer. This node may be lagging, so catch up with
    // the log and look again first.
    if !is_known() {
        match hub.barrier_for_unknown_key().await {
            Err(_) => return HubToAgent::EnrolRejected(EnrolRejection::Unavailable),
            Ok(_) if !is_known() => return HubToAgent::EnrolRejected(EnrolRejection::Unknown),
            Ok(_) => {}
        }
    }
    let enrolled = match hub.command(Command::Enrol { token, public_key }).await {
        Ok(committed) => enrolled(dispatcher, AgentId::from_event(committed.index), committed.index).await,
        Err(CommandError::Rejected(rejection)) => {
            let Ok(index) = hub.barrier().await else { return HubToAgent::EnrolRejected(EnrolRejection::Unavailable) };
            // An agent that missed the response retries with the same key and gets the same response, even if the token
            // is no longer valid.
            match hub.read(|world| super::agent_of(world, &public_key)) {
                Some(agent) => enrolled(dispatcher, agent, index).await,
                None => return HubToAgent::EnrolRejected(enrol_rejection(&rejection)),
            }
        }
        Err(_) => None,
    };
    enrolled.map_or(HubToAgent::EnrolRejected(EnrolRejection::Unavailable), HubToAgent::Enrolled)
}

fn enrol_rejection(rejection: &Rejection) -> EnrolRejection {
    match rejection {
        Rejection::EnrolmentSpent => EnrolRejection::Spent,
        Rejection::TokenUnknown => EnrolRejection::Unknown,
        Rejection::QuotaExceeded { .. } => EnrolRejection::TooManyAgents,
        _ => {
            tracing::warn!(%rejection, "enrolment rejected");
            EnrolRejection::KeyInUse
        }
    }
}

/// Catches up with the log, and builds the response for the agent that already has this key.
async fn enrolled_before(dispatcher: &Dispatcher, public_key: &[u8; 32]) -> Option<Enrolled> {
    let hub = &dispatcher.hub;
    let index = hub.barrier().await.ok()?;
    let agent = hub.read(|world| super::agent_of(world, public_key))?;
    enrolled(dispatcher, agent, index).await
}

/// Waits for this node to apply event `index`, and builds the response for an enrolled agent.
async fn enrolled(dispatcher: &Dispatcher, agent: AgentId, index: forge_event::EventIndex) -> Option<Enrolled> {
    let hub = &dispatcher.hub;
    hub.wait_applied(index, EXCHANGE_TIMEOUT).await;
    hub.read(|world| {
        let provider = world.agents.get(agent)?.provider;
        Some(Enrolled { agent, provider, cluster: world.genesis, hubs: dispatcher.hubs_to_remember(world) })
    })
}
