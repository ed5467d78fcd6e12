//! The session handshake: receive the greeting and `Hello`, commit `agent.joined`, send `Welcome`.

use super::Dispatcher;
use super::listener::close_incompatible;
use super::resume::lease_states;
use super::router::Registration;
use super::streams::ControlReader;
use crate::handle::Hub;
use forge_api::text;
use forge_event::limits::LISTED_ATTEMPTS_MAX;
use forge_event::{AgentId, AgentRejected, Capabilities, Epoch, EventIndex};
use forge_network::{Connection, StreamSender};
use forge_projections::{Command, CommandError, Rejection};
use forge_protocol::greeting::Mismatch;
use forge_protocol::limits::PRESENTED_MAX;
use forge_protocol::{AgentToHub, CloseCode, Greeting, Hello, HubToAgent, Welcome, frame};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Timeout for receiving `Hello` and for sending `Welcome`.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for this node to apply the committed `agent.joined` event.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A session that has been recorded in the log.
pub(super) struct Joined<C: Connection> {
    pub agent: AgentId,
    pub epoch: Epoch,
    /// Index of the session's `agent.joined` event.
    pub index: EventIndex,
    pub control: ControlReader<C::Receiver>,
    pub send: C::Sender,
    pub registered: Registration,
    /// The position of the last result in the hash chain of the agent's results.
    pub position: u64,
    pub cpus: u32,
}

/// Starts a session on a connection authenticated as `key`.
///
/// # Errors
/// The code to close the connection with, unless it has been closed with a more specific reason.
pub(super) async fn join<C: Connection>(
    dispatcher: &Dispatcher,
    connection: &C,
    key: &[u8; 32],
) -> Result<Joined<C>, CloseCode> {
    let Dispatcher { hub, sessions, .. } = dispatcher;
    if hub.refuses_agents() {
        return Err(CloseCode::Unavailable);
    }
    let agent = agent_of_key(hub, key).await?;
    if hub.read(|world| world.is_shut_out(agent)) {
        return Err(CloseCode::Removed);
    }

    let deadline = Instant::now() + HELLO_TIMEOUT;
    let stream = timeout_at(deadline, connection.accept_stream()).await.map_err(|_| CloseCode::Protocol)?;
    let (mut send, recv) = stream.map_err(|_| CloseCode::Done)?;
    let mut control = ControlReader::new(recv);
    let greeting = match timeout_at(deadline, control.next::<Greeting>()).await {
        Ok(Ok(greeting)) if greeting.is_valid() => greeting,
        _ => return Err(CloseCode::Protocol),
    };
    if let Err(mismatch) = greeting.check_against(Greeting::of_hub()) {
        record_rejection(hub, agent, greeting.release, &mismatch).await;
        close_incompatible(connection, &mismatch);
        return Err(CloseCode::Incompatible);
    }
    let Ok(Ok(first)) = timeout_at(deadline, control.next::<AgentToHub>()).await else {
        return Err(CloseCode::Protocol);
    };
    let AgentToHub::Hello(hello) = first else { return Err(CloseCode::Protocol) };
    let is_valid = hello.agent == agent && hello.held.len() + hello.unacknowledged.len() <= PRESENTED_MAX;
    if !is_valid {
        return Err(CloseCode::Protocol);
    }

    let index = commit_join(hub, &hello).await?;
    if !hub.wait_applied(index, APPLY_TIMEOUT).await {
        return Err(CloseCode::Unavailable);
    }
    // Register before reading the state, so that no later event is missed.
    let registered = sessions.register(agent, index, connection.clone());
    let welcome = welcome(dispatcher, agent, index, &hello).ok_or(CloseCode::Rejoin)?;
    let epoch = welcome.epoch;
    let position = welcome.position;
    let bytes = frame::encode(&HubToAgent::Welcome(welcome));
    // Ignore a failure to send `Welcome`. The session is already in the log, so it has to run in order to record its
    // end.
    let _ = tokio::time::timeout(HELLO_TIMEOUT, send.write_all(&bytes)).await;
    Ok(Joined { agent, epoch, index, control, send, registered, position, cpus: hello.cpus })
}

/// Commits `agent.rejected`, unless the log already has it for this release of the agent.
async fn record_rejection(hub: &Hub, agent: AgentId, release: String, mismatch: &Mismatch) {
    let is_recorded = hub.read(|world| {
        let record = world.agents.get(agent);
        record.is_some_and(|record| record.incompatibility.is_some() && record.capabilities.release == release)
    });
    if !is_recorded {
        let rejected = AgentRejected { agent, release, reason: mismatch.to_string() };
        // If this fails, the agent's next attempt is recorded instead.
        let _ = tokio::time::timeout(APPLY_TIMEOUT, hub.command(Command::Fact(rejected.into()))).await;
    }
}

/// Commits the `agent.joined` event for a validated `hello`, and returns the event's index.
async fn commit_join(hub: &Hub, hello: &Hello) -> Result<EventIndex, CloseCode> {
    let agent = hello.agent;
    let cpus = hello.cpus;
    let capabilities = capabilities(hello.capabilities.clone());
    let is_same_incarnation = hello.incarnation == hub.read(|world| world.cluster.incarnation());
    // Leases from before a recovery are meaningless, so they are reported only within the same incarnation.
    let mut crashed = Vec::new();
    let mut held = Vec::new();
    if is_same_incarnation {
        check_for_copies(hub, hello)?;
        crashed = hello.crashed.clone();
        held = hello.held.clone();
        held.extend(hello.unacknowledged.iter().map(|(lease, _)| *lease));
        hub.read(|world| held.retain(|lease| world.jobs.get(lease.job).is_some_and(|job| job.has_tasks())));
        held.truncate(LISTED_ATTEMPTS_MAX);
    }
    let process = hello.process;
    let committed =
        hub.command(Command::Join { agent, node: hub.node(), cpus, capabilities, crashed, held, process }).await;
    match committed {
        Ok(committed) => Ok(committed.index),
        // The agent has been removed, but this node has not applied that yet.
        Err(CommandError::Rejected(Rejection::AgentUnknown)) => Err(CloseCode::Removed),
        Err(CommandError::Rejected(Rejection::Invalid(_))) => Err(CloseCode::Protocol),
        Err(CommandError::Rejected(Rejection::QuotaExceeded { detail })) => {
            tracing::warn!(%agent, "rejected an agent: {detail}");
            Err(CloseCode::TooManyClasses)
        }
        // The event may still be committed. If so, the agent's next `agent.joined` supersedes that session.
        Err(_) => Err(CloseCode::Unavailable),
    }
}

/// Detects an agent that has missed one of its own sessions, because its data directory is a copy or was rolled back.
///
/// Such an agent is rejected while the more recent copy is connected, so that the two cannot keep evicting each other.
fn check_for_copies(hub: &Hub, hello: &Hello) -> Result<(), CloseCode> {
    let agent = hello.agent;
    let recorded = hub.read(|world| world.agents.get(agent).map(|record| (record.epoch, record.session.is_some())));
    let Some((latest_epoch, is_connected)) = recorded else { return Ok(()) };
    let has_missed_session = hello.epoch.is_some_and(|epoch| epoch < latest_epoch);
    if !has_missed_session {
        return Ok(());
    }
    if is_connected {
        tracing::warn!(%agent, "rejected a copy of an agent that is already connected");
        return Err(CloseCode::Duplicate);
    }
    tracing::warn!(%agent, "resynchronising an agent whose data directory looks copied or rolled back");
    Ok(())
}

/// Sanitizes the capabilities that an agent reports. Their strings end up in users' terminals, so control characters
/// are stripped.
fn capabilities(mut reported: Capabilities) -> Capabilities {
    let commands = &mut reported.commands;
    let grants = commands.secrets.iter_mut().chain(&mut commands.volumes);
    let texts = [&mut reported.host, &mut reported.cpu_class, &mut reported.region, &mut reported.release]
        .into_iter()
        .chain(&mut reported.gpu)
        .chain(&mut reported.software)
        .chain(&mut reported.kinds)
        .chain(&mut commands.projects)
        .chain(grants.flat_map(|(project, name)| [project, name]));
    for text in texts {
        *text = text::clean(text, usize::MAX).replace(['\n', '\t'], " ");
    }
    // Video results are only compared between agents with the same ffmpeg build (`ffmpeg/BUILD`). An agent that reports
    // no build could never be spot-checked, so treat it as having no ffmpeg.
    if !reported.software.iter().any(|name| name.starts_with("ffmpeg/")) {
        reported.software.retain(|name| name != "ffmpeg");
    }
    reported.software.sort_unstable();
    reported.software.dedup();
    reported
}

/// Looks up the agent with this key. This node may be lagging, so it catches up before reporting the key as unknown.
pub(super) async fn agent_of_key(hub: &Hub, key: &[u8; 32]) -> Result<AgentId, CloseCode> {
    let lookup = || hub.read(|world| super::agent_of(world, key));
    if let Some(agent) = lookup() {
        return Ok(agent);
    }
    hub.barrier_for_unknown_key().await.map_err(|_| CloseCode::Unavailable)?;
    lookup().ok_or(CloseCode::Unknown)
}

/// Builds the `Welcome` message. Returns `None` if a newer session of the same agent has superseded this one.
fn welcome(dispatcher: &Dispatcher, agent: AgentId, index: EventIndex, hello: &Hello) -> Option<Welcome> {
    let hub = &dispatcher.hub;
    hub.read(|world| {
        let record = world.agents.get(agent)?;
        record.session.filter(|s| s.joined == index && s.node == hub.node())?;
        let chain = &world.aggregation.chains()[agent];
        let incarnation = world.cluster.incarnation();
        Some(Welcome {
            epoch: record.epoch,
            position: chain.position(),
            chain: chain.head,
            signed: chain.signed,
            leases: if hello.incarnation == incarnation { lease_states(world, agent, hello) } else { Vec::new() },
            hubs: dispatcher.hubs_to_remember(world),
            incarnation,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ffmpeg_is_ignored_without_a_build_id() {
        let software = |names: &[&str]| {
            let software = names.iter().map(|name| name.to_string()).collect();
            capabilities(Capabilities { software, ..Capabilities::default() }).software
        };
        assert_eq!(software(&["ffmpeg", "gdal"]), ["gdal"]);
        assert_eq!(software(&["ffmpeg", "ffmpeg/5.1/avx2"]), ["ffmpeg", "ffmpeg/5.1/avx2"]);
    }
}
