//! Notices if the names of a [declared](super::declared) cluster lead to several clusters.
//!
//! Nodes that were once started with only their own names have each founded a cluster. Correcting the list does not
//! merge those, because a node with data never joins another cluster. Each would look healthy, while a load balancer
//! spread a client's requests over separate histories. So a node keeps asking all declared names who answers there.

use super::declared::ask_all;
use super::join::Stage;
use super::secret::Declaration;
use crate::handle::{Hub, Split};
use forge_network::{JoinTransport, PublicKey};
use std::sync::Arc;
use std::time::Duration;
use tracing::error;

const ROUND_PAUSE: Duration = Duration::from_secs(10);

/// Keeps [`Hub::split`] up to date, and logs each change for the worse.
pub async fn watch(hub: Hub, declaration: Declaration, transport: Arc<dyn JoinTransport>) {
    loop {
        if let Some(split) = find(&hub, &declaration, &*transport).await
            && split != hub.split()
        {
            if let Some(warning) = split.warning() {
                error!("{warning}");
            }
            hub.set_split(split);
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
}

/// Asks all declared addresses once. Returns `None` if this node cannot tell whether it knows all nodes of its cluster.
async fn find(hub: &Hub, declaration: &Declaration, transport: &dyn JoinTransport) -> Option<Split> {
    let is_known = |key: PublicKey| hub.read(|world| world.cluster.nodes().any(|(_, node)| node.public_key == key));
    let mut unknown = Vec::new();
    for (address, answer) in ask_all(declaration, transport).await {
        if let Ok(presence) = answer
            && presence.stage == Stage::Member
            && !is_known(presence.public_key)
        {
            unknown.push((address, presence.public_key));
        }
    }
    // A node gets its data only after its admission has been committed, so a state that is up to date has it.
    if !unknown.is_empty() {
        hub.barrier().await.ok()?;
    }
    let addresses = Vec::from_iter(unknown.into_iter().filter(|(_, key)| !is_known(*key)).map(|(address, _)| address));
    Some(Split { is_outnumbered: 2 * addresses.len() >= declaration.nodes.len(), addresses })
}
