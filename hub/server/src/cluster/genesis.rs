//! Bootstraps a cluster by writing the first event batch to an empty log.

use crate::clock::Clock;
use crate::handle::committed::CommittedWorld;
use forge_event::codec;
use forge_log::{Appended, Log, MembershipError};
use forge_projections::genesis::{Genesis, first_batch};
use forge_projections::{Adapters, Rejection};
use std::sync::Arc;
use std::time::Duration;

const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);

/// An error bootstrapping a cluster.
#[derive(Debug, thiserror::Error)]
pub enum FoundError {
    #[error("the log is not empty: this directory already belongs to a cluster")]
    NotEmpty,
    #[error("failed to create the log of the new cluster")]
    Bootstrap(#[from] MembershipError),
    #[error("the new cluster's first events were not committed ({0:?}); delete the data directory and try again")]
    NotCommitted(Appended),
    #[error("the new cluster's first events were rejected: {0}")]
    Rejected(Rejection),
    #[error("timed out waiting for the node to become leader of the new cluster")]
    Deadline,
}

/// Creates a single-node cluster and commits its first batch of events, the *genesis batch*.
///
/// # Errors
/// [`FoundError`]. The data directory is unusable afterwards.
pub async fn found(
    log: &Arc<dyn Log>,
    committed: &CommittedWorld,
    genesis: &Genesis,
    clock: &Clock,
    adapters: &dyn Adapters,
) -> Result<(), FoundError> {
    if committed.read(|world| world.head.batches) > 0 {
        return Err(FoundError::NotEmpty);
    }
    log.bootstrap(genesis.addresses.peers.clone()).await?;
    let mut role = log.role();
    let elected =
        tokio::time::timeout(BOOTSTRAP_TIMEOUT, role.wait_for(|current_role| current_role.leads().is_some())).await;
    let term = elected.ok().and_then(Result::ok).map(|current_role| current_role.term).ok_or(FoundError::Deadline)?;
    let batch = first_batch(genesis, clock.now(), clock.random(), adapters).map_err(FoundError::Rejected)?;
    match tokio::time::timeout(BOOTSTRAP_TIMEOUT, log.append(term, codec::encode_batch(&batch))).await {
        Ok(Appended::Committed { .. }) => Ok(()),
        Ok(other) => Err(FoundError::NotCommitted(other)),
        Err(_) => Err(FoundError::Deadline),
    }
}
