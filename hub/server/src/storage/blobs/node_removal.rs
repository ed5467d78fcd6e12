//! Verifies this node's files while another node is being removed. If one of them is corrupt, the leaving node may have
//! the last intact copy, which has to be fetched before it stops.

use super::BlobStore;
use super::transfer::blocking;
use crate::handle::Hub;
use forge_event::NodeId;
use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Verifies this node's files whenever another node is being removed, and then publishes the leaving nodes in
/// `verified_for`. Runs until the future is dropped.
pub(super) async fn run(store: &BlobStore, verified_for: &watch::Sender<BTreeSet<NodeId>>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let leaving_nodes = leaving_nodes(&store.hub);
        if leaving_nodes.is_subset(&verified_for.borrow()) {
            continue;
        }
        if let Err(error) = verify(store).await {
            warn!(%error, "failed to verify this node's files, which is needed before a removed node can leave; will \
                retry");
            sleep(RETRY_DELAY).await;
            continue;
        }
        verified_for.send_replace(leaving_nodes);
    }
}

/// Returns the removed nodes that are still in the Raft group.
fn leaving_nodes(hub: &Hub) -> BTreeSet<NodeId> {
    let is_removed = |node: &NodeId| hub.read(|world| world.cluster.node(*node).is_some_and(|node| node.removed));
    hub.log().status().members.iter().map(|member| member.node).filter(is_removed).collect()
}

/// Verifies all local files, and quarantines the corrupt ones. It reads at full speed, because the removal waits.
async fn verify(store: &BlobStore) -> io::Result<()> {
    // With an object store, local files are only a cache.
    if store.bucket.is_some() {
        return Ok(());
    }
    let Some(dir) = store.dir.clone() else { return Ok(()) };
    let now = store.hub.clock().now();
    let stop = CancellationToken::new();
    let _stop_on_drop = stop.clone().drop_guard();
    blocking(move || {
        for (digest, _) in dir.list(now)? {
            if stop.is_cancelled() {
                break;
            }
            dir.scrub(&digest, &mut |_| ControlFlow::Continue(()))?;
        }
        Ok(())
    })
    .await
}
