//! The messages that carry commands to the local sequencer or to the task that forwards them to the leader.

use forge_event::NodeId;
use forge_projections::{Command, CommandError, Committed};
use tokio::sync::{mpsc, oneshot};

/// The outcome of submitting a command to the leader.
pub type CommandResult = Result<Committed, CommandError>;

/// A command for this node's sequencer, which turns commands into events, and where to send its result.
#[derive(Debug)]
pub struct Request {
    pub command: Command,
    pub reply: ReplyTo,
}

/// Where to send a command's result. If this is dropped unused, the receiver gets `Unknown`.
#[derive(Debug)]
pub enum ReplyTo {
    Channel(oneshot::Sender<CommandResult>),
    Link(LinkReply),
}

impl ReplyTo {
    /// Sends the result. A caller that has stopped waiting can find the outcome in the log.
    pub(crate) fn send(self, result: CommandResult) {
        match self {
            ReplyTo::Channel(sender) => drop(sender.send(result)),
            ReplyTo::Link(mut link) => link.send(result),
        }
    }
}

/// Where to send the result of a command that another node has forwarded. The channel to that node always has capacity
/// for the result.
#[derive(Debug)]
pub struct LinkReply {
    number: u64,
    results: Option<mpsc::Sender<(u64, CommandResult)>>,
}

impl LinkReply {
    pub(super) fn new(number: u64, results: mpsc::Sender<(u64, CommandResult)>) -> LinkReply {
        LinkReply { number, results: Some(results) }
    }

    fn send(&mut self, result: CommandResult) {
        if let Some(results) = self.results.take() {
            let _ = results.try_send((self.number, result));
        }
    }
}

impl Drop for LinkReply {
    fn drop(&mut self) {
        self.send(Err(CommandError::Unknown));
    }
}

/// A command for another node.
pub(crate) struct Forward {
    pub to: NodeId,
    pub command: Command,
    pub response: oneshot::Sender<CommandResult>,
}

/// The sending end of the forwarding queue.
#[derive(Clone, Debug)]
pub struct Forwarder(pub(crate) mpsc::Sender<Forward>);

impl Forwarder {
    /// Sends a command to node `to` and waits for its result.
    pub async fn forward(&self, to: NodeId, command: Command) -> CommandResult {
        let (response, receiver) = oneshot::channel();
        self.0.try_send(Forward { to, command, response }).map_err(|_| CommandError::Overloaded)?;
        receiver.await.unwrap_or(Err(CommandError::Unknown))
    }
}
