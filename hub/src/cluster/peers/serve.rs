//! Receives commands from other nodes and passes them to this node's sequencer.

use super::{
    COMMANDS, FORWARDED_MAX, FRAME_BYTES, FRAME_COMMANDS_MAX, NumberedAnswer, NumberedCommand, REQUEST, items, request,
    send,
};
use crate::handle::Hub;
use forge_network::Link;
use std::time::Duration;
use tokio::sync::mpsc;

/// The first frame of a link must arrive within this time.
const FIRST_FRAME_WAIT: Duration = Duration::from_secs(5);

/// Serves one link until it closes.
pub async fn serve(hub: Hub, mut link: Link) {
    let Ok(Ok(Some(first))) = tokio::time::timeout(FIRST_FRAME_WAIT, link.recv()).await else { return };
    match &*first {
        COMMANDS => commands(hub, link).await,
        REQUEST => request::serve(&hub, link).await,
        _ => {}
    }
}

async fn commands(hub: Hub, link: Link) {
    let (mut sender, mut receiver) = link.split();
    let mut running = 0;
    // Large enough for all answers that can be outstanding, so that no sender waits.
    let (answers, mut answered) = mpsc::channel(FORWARDED_MAX + FRAME_COMMANDS_MAX);
    loop {
        tokio::select! { biased;
            Some(first) = answered.recv() => {
                let mut frame = Vec::new();
                let mut next = Some(first);
                while let Some((number, answer)) = next {
                    running -= 1;
                    let Ok(bytes) = postcard::to_stdvec(&NumberedAnswer { number, answer }) else { return };
                    frame.extend_from_slice(&bytes);
                    // One commit finishes many commands: send their answers together.
                    next = if frame.len() < FRAME_BYTES { answered.try_recv().ok() } else { None };
                }
                if send(&mut *sender, frame).await.is_err() {
                    return;
                }
            }
            frame = receiver.recv(), if running < FORWARDED_MAX => {
                let Ok(Some(frame)) = frame else { return };
                let Ok(commands) = items::<NumberedCommand>(&frame) else { return };
                if commands.len() > FRAME_COMMANDS_MAX {
                    return;
                }
                running += commands.len();
                for NumberedCommand { number, command } in commands {
                    hub.command_for_link(command, number, &answers);
                }
            }
        }
    }
}
