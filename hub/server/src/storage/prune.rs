//! Deletes old events from this node's archive of the log, as a `log.pruned` fact orders.
//!
//! The fact names only the last event to delete. Each node rebuilds the state at that event by a replay, and stores it
//! in place of the deleted events. It deletes nothing until that state is durable. A node that cannot replay gets the
//! state from a peer instead, when the log repairs or completes its archive.

use super::past::{Moment, PastError, PastStates};
use crate::handle::{Hub, committed};
use forge_event::EventIndex;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tracing::warn;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Prunes this node's archive of the log whenever the replicated state orders more events deleted than the node has
/// deleted so far. Never returns.
pub async fn run(hub: Hub, past: Arc<PastStates>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let last = hub.read(|world| world.cluster.pruned().last);
        // Prune only once this node has the archive segment that ends at `last`. It may still be writing or fetching
        // it. A point before an upgrade cannot be replayed any more, so those segments stay until the next pruning.
        let is_due = hub.horizon() < last && !hub.log().segments(EventIndex(last.0 - 1)).is_empty();
        if is_due && let Err(error) = prune(&hub, &past, last).await {
            warn!(%error, last = last.0, "failed to prune the archive of the event log; will retry");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Replays the state at event `last`, and has the log replace the events up to there with it.
async fn prune(hub: &Hub, past: &Arc<PastStates>, last: EventIndex) -> io::Result<()> {
    let world = match past.state_at(None, None, Moment::Event(last)).await {
        // The next attempt continues from where this replay got to.
        Err(PastError::Busy) => return Ok(()),
        replayed => replayed.map_err(io::Error::other)?,
    };
    hub.log().prune(world.head, Box::new(move |out| committed::encode(&world, out))).await?;
    past.forget_before(last);
    Ok(())
}
