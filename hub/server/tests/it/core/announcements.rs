//! What a node concludes from the leader's response to its announcement.

use super::start_core;
use bytes::Bytes;
use forge_event::{Addresses, EventIndex, NodeId};
use forge_hub::cluster::peers::{PeerResponse, Peers, Refusal, Verdict};
use forge_network::{FrameReceiver, FrameSender, Link, LinkKind, Transport};
use futures::FutureExt;
use futures::future::{BoxFuture, ok};
use std::io;
use std::sync::Arc;
use tokio::sync::watch;

/// A leader that accepts every announcement at once.
#[derive(Clone, Copy)]
struct Leader {
    last: EventIndex,
}

impl Transport for Leader {
    fn open(&self, _: NodeId, _: LinkKind) -> BoxFuture<'static, io::Result<Link>> {
        ok(Link::new(Box::new(*self), Box::new(*self))).boxed()
    }
}

impl FrameSender for Leader {
    fn send(&mut self, _: Bytes) -> BoxFuture<'_, io::Result<()>> {
        ok(()).boxed()
    }
}

impl FrameReceiver for Leader {
    fn recv(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        let response = PeerResponse::Announce(Verdict::Accepted { last: self.last });
        ok(Some(Bytes::from(postcard::to_vec(&response).expect("encode the response")))).boxed()
    }
}

#[tokio::test]
async fn node_that_lacks_committed_events_after_a_barrier_stops() {
    let mut core = start_core().await;
    // From here on, the node passes every barrier but applies nothing.
    core.tasks.shutdown().await;
    let applied = core.hub.read(|world| EventIndex(world.head.events));
    let refusal = Refusal::CannotApply { node: NodeId(1), last: applied };
    for (last, expected) in [(applied, None), (EventIndex(applied.0 + 1), Some(refusal))] {
        let peers = Peers::new(core.hub.clone(), Arc::new(Leader { last }), None);
        let (_, addresses) = watch::channel(Addresses::default());
        assert_eq!(peers.announce(addresses, vec![NodeId(99)]).now_or_never(), expected);
    }
}
