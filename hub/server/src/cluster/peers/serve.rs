//! Handles inbound links from other nodes. Forwarded commands go to this node's sequencer, which turns them into
//! events.

use super::{
    COMMANDS, FORWARDED_MAX, FRAME_BYTES, FRAME_COMMANDS_MAX, NumberedCommand, NumberedResponse, Peers, REQUEST,
    UPGRADE_CHECK, items, request, send, upgrade_check,
};
use crate::handle::Hub;
use forge_event::NodeId;
use forge_network::Link;
use std::time::Duration;
use tokio::sync::mpsc;

/// Timeout for a link's opening frame.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves one link until it closes. Its first frame says what the link is for.
pub async fn serve(peers: Peers, from: NodeId, mut link: Link) {
    let Ok(Ok(Some(first))) = tokio::time::timeout(FIRST_FRAME_TIMEOUT, link.recv()).await else { return };
    match &*first {
        COMMANDS => commands(peers.hub, link).await,
        REQUEST => request::serve(&peers, from, link).await,
        // Ignore a broken link here, because the node that asked for the check reports it.
        UPGRADE_CHECK => drop(upgrade_check::serve(&peers, link).await),
        _ => {}
    }
}

/// Passes a follower's commands to the sequencer and sends back their results, until the link fails.
async fn commands(hub: Hub, link: Link) {
    let (mut sender, mut receiver) = link.split();
    let mut in_flight_count = 0;
    // Sized for every response that can be outstanding, so senders never block.
    let (responses, mut completed) = mpsc::channel(FORWARDED_MAX + FRAME_COMMANDS_MAX);
    loop {
        tokio::select! { biased;
            Some(first) = completed.recv() => {
                let mut frame = Vec::new();
                let mut next = Some(first);
                while let Some((number, response)) = next {
                    in_flight_count -= 1;
                    let Ok(bytes) = postcard::to_vec(&NumberedResponse { number, response }) else { return };
                    frame.extend_from_slice(&bytes);
                    // One commit completes many commands, so batch their responses.
                    next = if frame.len() < FRAME_BYTES { completed.try_recv().ok() } else { None };
                }
                if send(&mut *sender, frame).await.is_err() {
                    return;
                }
            }
            frame = receiver.recv(), if in_flight_count < FORWARDED_MAX => {
                let Ok(Some(frame)) = frame else { return };
                let Some(commands) = items::<NumberedCommand>(&frame) else { return };
                if commands.len() > FRAME_COMMANDS_MAX {
                    return;
                }
                in_flight_count += commands.len();
                for NumberedCommand { number, command } in commands {
                    hub.command_for_link(command, number, &responses);
                }
            }
        }
    }
}
