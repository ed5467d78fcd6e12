//! Turns a connection into a session: `Hello`, the event `agent.joined`, `Welcome`.

use super::resume::lease_states;
use super::router::{Registration, Sessions};
use super::streams::ControlReader;
use crate::handle::Hub;
use forge_api::text;
use forge_event::*;
use forge_network::{Connection, StreamSender};
use forge_projections::{Command, CommandError, Rejection};
use forge_protocol::limits::PRESENTED_MAX;
use forge_protocol::{AgentToHub, CloseCode, Hello, HubToAgent, PROTOCOL_VERSION, Welcome, frame};
use std::time::Duration;

/// Time for the agent to send `Hello`, and to read `Welcome`.
const HELLO_WAIT: Duration = Duration::from_secs(10);
/// Time for this node to apply the event that the leader committed.
const FOLD_WAIT: Duration = Duration::from_secs(5);

/// A session that the log knows.
pub(super) struct Joined<C: Connection> {
    pub agent: AgentId,
    pub epoch: Epoch,
    /// Index of the session's `agent.joined` event.
    pub index: EventIndex,
    pub control: ControlReader<C::Receiver>,
    pub send: C::Sender,
    pub registered: Registration,
    /// Position of the last result in the agent's chain.
    pub position: u64,
}

/// Starts a session on a connection whose client proved `key`.
///
/// # Errors
/// The code to close the connection with.
pub(super) async fn join<C: Connection>(
    hub: &Hub,
    sessions: &Sessions,
    connection: &C,
    key: &[u8; 32],
) -> Result<Joined<C>, CloseCode> {
    let agent = agent_of_key(hub, key).await?;
    if hub.read(|world| world.is_removed(agent)) {
        return Err(CloseCode::Removed);
    }
    let hello = async {
        let (send, recv) = connection.accept_stream().await.map_err(|_| CloseCode::Done)?;
        let mut control = ControlReader::new(recv);
        match control.next().await {
            Ok(AgentToHub::Hello(hello)) => Ok((send, control, hello)),
            _ => Err(CloseCode::Protocol),
        }
    };
    let (mut send, control, hello) =
        tokio::time::timeout(HELLO_WAIT, hello).await.unwrap_or(Err(CloseCode::Protocol))?;
    let fits = hello.protocol == PROTOCOL_VERSION
        && hello.agent == agent
        && hello.held.len() + hello.unacknowledged.len() <= PRESENTED_MAX;
    if !fits {
        return Err(CloseCode::Protocol);
    }
    let (slots, capabilities) = (hello.slots, capabilities(hello.capabilities.clone()));
    let committed = hub.command(Command::Join { agent, node: hub.node(), slots, capabilities }).await;
    let index = match committed {
        Ok(committed) => committed.index,
        // The agent was removed, and this node does not know it yet.
        Err(CommandError::Rejected(Rejection::AgentUnknown)) => return Err(CloseCode::Removed),
        Err(CommandError::Rejected(Rejection::Invalid(_))) => return Err(CloseCode::Protocol),
        // The event may still be committed; then the agent's next `agent.joined` ends that session.
        Err(_) => return Err(CloseCode::Unavailable),
    };
    if !hub.wait_applied(index, FOLD_WAIT).await {
        return Err(CloseCode::Unavailable);
    }
    // Register first, so that no event after the state that is read below is missed.
    let registered = sessions.register(agent, index, connection.clone());
    let welcome = welcome(hub, agent, index, &hello).ok_or(CloseCode::Rejoin)?;
    let (epoch, position) = (welcome.epoch, welcome.position);
    let bytes = frame::encode(&HubToAgent::Welcome(welcome));
    match tokio::time::timeout(HELLO_WAIT, send.write_all(&bytes)).await {
        Ok(Ok(())) => Ok(Joined { agent, epoch, index, control, send, registered, position }),
        // The session is in the log even if the agent did not get the answer, so it must be ended there.
        _ => Ok(Joined { agent, epoch, index, control, send, registered, position }),
    }
}

/// Removes control characters from the agent's own texts, because others see them in their terminals.
fn capabilities(mut reported: Capabilities) -> Capabilities {
    let texts = [&mut reported.cpu_class, &mut reported.region]
        .into_iter()
        .chain(&mut reported.gpu)
        .chain(&mut reported.software);
    texts.for_each(|text| *text = text::clean(text, usize::MAX).replace(['\n', '\t'], " "));
    // Videos are compared among agents with the same build of ffmpeg. Nobody could check an agent that names none.
    if !reported.software.iter().any(|name| name.starts_with("ffmpeg/")) {
        reported.software.retain(|name| name != "ffmpeg");
    }
    reported.software.sort_unstable();
    reported.software.dedup();
    reported
}

/// The agent with this key. Asks the leader before it reports an unknown key, as this node may be behind.
pub(super) async fn agent_of_key(hub: &Hub, key: &[u8; 32]) -> Result<AgentId, CloseCode> {
    let look = || hub.read(|w| super::agent_of(w, key));
    if let Some(agent) = look() {
        return Ok(agent);
    }
    hub.barrier_for_unknown_key().await.map_err(|_| CloseCode::Unavailable)?;
    look().ok_or(CloseCode::Unknown)
}

/// `None` if a later session of the same agent took over.
fn welcome(hub: &Hub, agent: AgentId, index: EventIndex, hello: &Hello) -> Option<Welcome> {
    hub.read(|world| {
        let known = world.agents.agents.get(&agent)?;
        known.session.filter(|s| s.joined == index && s.node == hub.node())?;
        Some(Welcome {
            epoch: known.epoch,
            position: known.position,
            chain: known.chain,
            signed: known.sealed,
            leases: lease_states(world, agent, known, hello),
            hubs: super::hubs(world),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ffmpeg_counts_only_with_its_build() {
        let software = |names: &[&str]| {
            let software = names.iter().map(|name| name.to_string()).collect();
            capabilities(Capabilities { software, ..Capabilities::default() }).software
        };
        assert_eq!(software(&["ffmpeg", "gdal"]), ["gdal"]);
        assert_eq!(software(&["ffmpeg", "ffmpeg/5.1/avx2"]), ["ffmpeg", "ffmpeg/5.1/avx2"]);
    }
}
