//! Forwards commands from this node to the leader, many at once over one link.

use super::{COMMANDS, FORWARDED_MAX, FRAME_BYTES, FRAME_COMMANDS_MAX, NumberedAnswer, NumberedCommand, items, send};
use crate::sequencer::Answer;
use bytes::Bytes;
use forge_event::NodeId;
use forge_log::Role;
use forge_network::{FrameReceiver, FrameSender, Link, LinkKind, Transport};
use forge_projections::{Command, CommandError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Time to open a link to the leader.
const OPEN_WAIT: Duration = Duration::from_secs(2);
/// After a change of leader, the old one may still answer commands that it committed. Wait this long for them.
const LAST_ANSWERS: Duration = Duration::from_millis(500);

/// Commands without an answer, by number.
type Waiting = BTreeMap<u64, oneshot::Sender<Answer>>;

struct Forward {
    to: NodeId,
    command: Command,
    answer: oneshot::Sender<Answer>,
}

/// Sends commands to the leader.
#[derive(Clone, Debug)]
pub struct Forwarder(mpsc::Sender<Forward>);

impl Forwarder {
    /// Sends a command to node `to` and waits for the answer.
    pub async fn forward(&self, to: NodeId, command: Command) -> Answer {
        let (answer, answered) = oneshot::channel();
        self.0.try_send(Forward { to, command, answer }).map_err(|_| CommandError::Overloaded)?;
        answered.await.unwrap_or(Err(CommandError::Unknown))
    }
}

/// A forwarder, and the task that serves it until all forwarders are dropped.
pub fn forwarder(
    transport: Arc<dyn Transport>,
    role: watch::Receiver<Role>,
) -> (Forwarder, impl Future<Output = ()> + Send) {
    let (sender, receiver) = mpsc::channel(FORWARDED_MAX);
    (Forwarder(sender), run(transport, role, receiver))
}

async fn run(transport: Arc<dyn Transport>, mut role: watch::Receiver<Role>, mut forwards: mpsc::Receiver<Forward>) {
    let mut next = None;
    loop {
        let Some(forward) = (match next.take() {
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
            // If another node becomes leader, stop waiting: that is known long before a dead link times out.
            _ = role.wait_for(|role| role.leader != Some(to)) => None,
            opened = tokio::time::timeout(OPEN_WAIT, open) => opened.ok().and_then(Result::ok),
        };
        match opened {
            Some(link) => next = talk(link, to, role.clone(), forward, &mut forwards).await,
            None => drop(forward.answer.send(Err(CommandError::NoLeader))),
        }
    }
}

/// Gives the answers in a frame to those who wait for them. `None` if the frame is invalid.
fn deliver(frame: Bytes, waiting: &mut Waiting) -> Option<()> {
    for NumberedAnswer { number, answer } in items::<NumberedAnswer>(&frame).ok()? {
        if let Some(waiting) = waiting.remove(&number) {
            let _ = waiting.send(answer);
        }
    }
    Some(())
}

/// Waits for the answers of a leader that was replaced.
async fn last_answers(sender: Box<dyn FrameSender>, mut receiver: Box<dyn FrameReceiver>, mut waiting: Waiting) {
    let answers = async {
        while !waiting.is_empty() {
            deliver(receiver.recv().await.ok()??, &mut waiting)?;
        }
        Some(())
    };
    let _ = tokio::time::timeout(LAST_ANSWERS, answers).await;
    drop(sender);
}

/// Exchanges commands with one leader until the link breaks or the leader changes. Gives the first command that must go
/// to another node.
async fn talk(
    link: Link,
    to: NodeId,
    mut role: watch::Receiver<Role>,
    first: Forward,
    forwards: &mut mpsc::Receiver<Forward>,
) -> Option<Forward> {
    let followed = async move {
        // An error means that this node's log was stopped.
        let _ = role.wait_for(|role| role.leader.is_some_and(|leader| leader != to)).await;
        tokio::time::sleep(LAST_ANSWERS).await;
    };
    tokio::pin!(followed);
    let (mut sender, mut receiver) = link.split();
    let mut waiting = Waiting::new();
    let mut number = 0;
    let mut pending = Some(first);
    loop {
        let mut frame = Vec::new();
        let mut count = 0;
        while let Some(forward) = pending.take() {
            if forward.to != to {
                // Send the commands that are already in the frame first.
                if frame.is_empty() || send(&mut *sender, frame).await.is_ok() {
                    tokio::spawn(last_answers(sender, receiver, waiting));
                }
                return Some(forward);
            }
            number += 1;
            let numbered = NumberedCommand { number, command: forward.command };
            match postcard::to_stdvec(&numbered) {
                Ok(bytes) => {
                    frame.extend_from_slice(&bytes);
                    waiting.insert(number, forward.answer);
                }
                Err(_) => drop(forward.answer.send(Err(CommandError::Internal))),
            }
            count += 1;
            let room = count < FRAME_COMMANDS_MAX && frame.len() < FRAME_BYTES && waiting.len() < FORWARDED_MAX;
            pending = room.then(|| forwards.try_recv().ok()).flatten();
        }
        if !frame.is_empty() && send(&mut *sender, frame).await.is_err() {
            // Dropping the senders answers all waiting commands with `Unknown`.
            return None;
        }
        tokio::select! { biased;
            frame = receiver.recv() => deliver(frame.ok()??, &mut waiting)?,
            forward = forwards.recv(), if waiting.len() < FORWARDED_MAX => match forward {
                Some(forward) => pending = Some(forward),
                None if waiting.is_empty() => return None,
                None => {}
            },
            // Dropping the senders answers all waiting commands with `Unknown`.
            () = &mut followed => return None,
        }
    }
}
