//! One node's part in the check before an upgrade, which tests that the new release imports the state in the same way
//! on every node.
//!
//! The nodes' digests can be compared only for the state at the same event, and the log keeps growing during the check.
//! So there are two rounds. In the first, each node copies its state, and reports the last event in that copy. In the
//! second, each node advances its copy to the latest of the reported events, and has its newly installed program import
//! the copy.

use super::request::RESPONSE_TIMEOUT;
use super::{Peers, UPGRADE_CHECK};
use crate::cluster::decode_frame;
use crate::cluster::installed::Trial;
use crate::handle::COMMAND_TIMEOUT;
use bytes::Bytes;
use forge_event::{EventIndex, NodeId, Version};
use forge_network::{Link, LinkKind};
use forge_projections::{RecordedBatch, World};
use futures::StreamExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;
use tokio::time::timeout;

/// How long a node may take to answer in the first round, and in the second.
const OFFER_TIMEOUT: Duration = Duration::from_secs(30);
const TRIAL_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a node that has reached the upgrade barrier, the last event before the switch, delays its answer while it
/// saves its state.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's answer in the first round of an upgrade check: the version that it runs, the version that is installed, and
/// how far its copy of the state goes.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Offer {
    pub running: Version,
    pub installed: Version,
    /// The last event in the node's copy of the state.
    pub last: EventIndex,
}

/// A node that has answered the first round of an upgrade check, and keeps a copy of its state for the second. Dropping
/// this releases that copy.
pub struct Participant {
    pub node: NodeId,
    pub offer: Offer,
    state: StateCopy,
}

enum StateCopy {
    Local(Box<World>),
    Remote(Link),
}

impl Participant {
    /// Runs the first round of an upgrade check: `node`, which may be this one, copies its state and reports its
    /// versions.
    pub async fn ask(peers: &Peers, node: NodeId) -> Result<Participant, String> {
        if node == peers.hub.node() {
            let state = Box::new(peers.hub.read(World::clone));
            let offer = offer(peers, &state).await?;
            return Ok(Participant { node, offer, state: StateCopy::Local(state) });
        }
        let mut link = open(peers, node).await.map_err(no_response)?;
        let offer: Result<Offer, String> = receive(&mut link, OFFER_TIMEOUT).await.map_err(no_response)?;
        Ok(Participant { node, offer: offer?, state: StateCopy::Remote(link) })
    }

    /// Runs the second round of an upgrade check: the node's installed program imports the state as of event `last`.
    pub async fn trial(self, peers: &Peers, last: EventIndex) -> Result<Trial, String> {
        match self.state {
            StateCopy::Local(state) => trial(peers, state, last).await,
            StateCopy::Remote(mut link) => {
                send(&mut link, last).await.map_err(no_response)?;
                receive(&mut link, TRIAL_TIMEOUT).await.map_err(no_response)?
            }
        }
    }
}

/// Takes part in both rounds of an upgrade check that another node is coordinating.
pub(super) async fn serve(peers: &Peers, mut link: Link) -> io::Result<()> {
    let state = Box::new(peers.hub.read(World::clone));
    send(&mut link, offer(peers, &state).await).await?;
    let last = receive(&mut link, 2 * OFFER_TIMEOUT).await?;
    send(&mut link, trial(peers, state, last).await).await?;
    // The other node closes the link once it has read the answer.
    timeout(RESPONSE_TIMEOUT, link.recv()).await?.map(drop)
}

/// Returns this node's answer in the first round of an upgrade check, for a copy of its state. If the state has reached
/// the upgrade barrier (the last event before the switch), this succeeds only once the node has saved its state, so
/// that the next release can take over its files.
async fn offer(peers: &Peers, state: &World) -> Result<Offer, String> {
    if state.is_at_barrier() {
        let handover = timeout(HANDOVER_TIMEOUT, peers.hub.log().handover()).await;
        if !matches!(handover, Ok(Ok(()))) {
            return Err("it has not saved its state yet for the next release".into());
        }
    }
    let running = Version::with_format(peers.hub.format());
    let installed = match &peers.installed {
        Some(program) => program.version().await?,
        None => running,
    };
    Ok(Offer { running, installed, last: EventIndex(state.head.events) })
}

/// Advances a copy of the state to event `last`, and has the installed program import it.
async fn trial(peers: &Peers, mut state: Box<World>, last: EventIndex) -> Result<Trial, String> {
    let hub = &peers.hub;
    let program = peers.installed.as_ref().ok_or("the node cannot restart itself")?;
    if !hub.wait_applied(last, COMMAND_TIMEOUT).await {
        return Err(format!("the node has not received event {last} yet; try again"));
    }
    let mut batches = hub.log().read(EventIndex(state.head.events + 1));
    while state.head.events < last.0 {
        let read = batches
            .next()
            .await
            .ok_or("the node's log ends before the event that the upgrade check needs; try again")?;
        let read = read.map_err(|error| error.to_string())?;
        state.fold(RecordedBatch::new(&read.batch, &read.frame), hub.adapters()).map_err(|error| error.to_string())?;
        tokio::task::yield_now().await;
    }
    drop(batches);
    timeout(TRIAL_TIMEOUT, program.trial(*state))
        .await
        .map_err(|_| "the trial import of the state by the new release timed out")?
}

async fn open(peers: &Peers, node: NodeId) -> io::Result<Link> {
    let mut link = timeout(RESPONSE_TIMEOUT, peers.transport.open(node, LinkKind::Forward)).await??;
    timeout(RESPONSE_TIMEOUT, link.send(Bytes::from_static(UPGRADE_CHECK))).await??;
    Ok(link)
}

async fn send(link: &mut Link, message: impl Serialize) -> io::Result<()> {
    let frame = postcard::to_vec(&message).map_err(io::Error::other)?;
    timeout(RESPONSE_TIMEOUT, link.send(frame.into())).await?
}

async fn receive<T: DeserializeOwned>(link: &mut Link, within: Duration) -> io::Result<T> {
    let frame = timeout(within, link.recv()).await??.ok_or(io::ErrorKind::UnexpectedEof)?;
    decode_frame(&frame)
}

fn no_response(error: io::Error) -> String {
    format!("no response ({error}); start the node with its current release, or remove it from the cluster")
}
