//! Forwards commands to the leader, pipelined over a single link.

use super::{COMMANDS, FORWARDED_MAX, FRAME_BYTES, FRAME_COMMANDS_MAX, NumberedCommand, NumberedResponse, items, send};
use crate::handle::{CommandResult, Forward, Forwarder};
use bytes::Bytes;
use forge_event::NodeId;
use forge_log::Role;
use forge_network::{FrameReceiver, FrameSender, Link, LinkKind, Transport};
use forge_projections::CommandError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Timeout for opening a link to the leader.
const OPEN_TIMEOUT: Duration = forge_network::round_trips(2);
/// How long to keep listening to a former leader, which may still acknowledge commands that it committed.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Commands awaiting a response, by sequence number.
type Waiting = BTreeMap<u64, oneshot::Sender<CommandResult>>;

/// Returns a forwarder and the task that drives it. The task exits when the last forwarder is dropped.
pub fn forwarder(
    transport: Arc<dyn Transport>,
    role: watch::Receiver<Role>,
) -> (Forwarder, impl Future<Output = ()> + Send) {
    let (sender, receiver) = mpsc::channel(FORWARDED_MAX);
    (Forwarder(sender), run(transport, role, receiver))
}

/// Forwards queued commands, opening a new link whenever the last one has failed or the leader has changed.
async fn run(transport: Arc<dyn Transport>, mut role: watch::Receiver<Role>, mut forwards: mpsc::Receiver<Forward>) {
    // A command for a new leader ends the exchange with the old one, and is the first to be sent on the next link.
    let mut carried_over = None;
    loop {
        let Some(forward) = (match carried_over.take() {
            Some(forward) => Some(forward),
            None => forwards.recv().await,
        }) else {
            return;
        };
        let to = forward.to;
        let open = async {
            let mut link = transport.open(to, LinkKind::Forward).await?;
            link.send(Bytes::from_static(COMMANDS)).await.map(|()| link)
        };
        let opened = tokio::select! { biased;
            // Give up as soon as the leader changes, which happens long before a dead link times out.
            _ = role.wait_for(|role| role.leader != Some(to)) => None,
            opened = tokio::time::timeout(OPEN_TIMEOUT, open) => opened.ok().and_then(Result::ok),
        };
        match opened {
            Some(link) => carried_over = exchange(link, to, role.clone(), forward, &mut forwards).await,
            None => drop(forward.response.send(Err(CommandError::NoLeader))),
        }
    }
}

/// Routes the responses in a frame to their callers. Returns `None` if the frame is malformed.
fn deliver(frame: Bytes, waiting: &mut Waiting) -> Option<()> {
    for NumberedResponse { number, response } in items::<NumberedResponse>(&frame)? {
        if let Some(caller) = waiting.remove(&number) {
            let _ = caller.send(response);
        }
    }
    Some(())
}

/// Collects outstanding responses from a deposed leader.
async fn drain_responses(sender: Box<dyn FrameSender>, mut receiver: Box<dyn FrameReceiver>, mut waiting: Waiting) {
    let responses = async {
        while !waiting.is_empty() {
            deliver(receiver.recv().await.ok()??, &mut waiting)?;
        }
        Some(())
    };
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, responses).await;
    // The sending half was kept only so that the link would stay open until now.
    drop(sender);
}

/// Forwards commands to one leader until the link fails or the leader changes. Returns the first command addressed to a
/// different node, if any.
async fn exchange(
    link: Link,
    to: NodeId,
    mut role: watch::Receiver<Role>,
    first: Forward,
    forwards: &mut mpsc::Receiver<Forward>,
) -> Option<Forward> {
    let deposed = async move {
        // An error means the local log has shut down.
        let _ = role.wait_for(|role| role.leader.is_some_and(|leader| leader != to)).await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::pin!(deposed);
    let (mut sender, mut receiver) = link.split();
    let mut waiting = Waiting::new();
    let mut number = 0;
    let mut next_to_send = Some(first);
    loop {
        // Pack the commands that are ready into one frame.
        let mut frame = Vec::new();
        let mut commands_in_frame = 0;
        while let Some(forward) = next_to_send.take() {
            if forward.to != to {
                // The leader has changed. Send the old one what is already in the frame, and collect its responses in
                // the background.
                if frame.is_empty() || send(&mut *sender, frame).await.is_ok() {
                    tokio::spawn(drain_responses(sender, receiver, waiting));
                }
                return Some(forward);
            }
            number += 1;
            let numbered = NumberedCommand { number, command: forward.command };
            match postcard::to_vec(&numbered) {
                Ok(bytes) => {
                    frame.extend_from_slice(&bytes);
                    waiting.insert(number, forward.response);
                }
                Err(_) => drop(forward.response.send(Err(CommandError::Internal))),
            }
            commands_in_frame += 1;
            let has_room =
                commands_in_frame < FRAME_COMMANDS_MAX && frame.len() < FRAME_BYTES && waiting.len() < FORWARDED_MAX;
            next_to_send = if has_room { forwards.try_recv().ok() } else { None };
        }
        if !frame.is_empty() && send(&mut *sender, frame).await.is_err() {
            // Dropping `waiting` fails all unanswered commands with `Unknown`.
            return None;
        }
        tokio::select! { biased;
            frame = receiver.recv() => deliver(frame.ok()??, &mut waiting)?,
            forward = forwards.recv(), if waiting.len() < FORWARDED_MAX => match forward {
                Some(forward) => next_to_send = Some(forward),
                None if waiting.is_empty() => return None,
                // No more commands will come, but responses are still outstanding.
                None => {}
            },
            // Dropping `waiting` fails all unanswered commands with `Unknown`.
            () = &mut deposed => return None,
        }
    }
}
