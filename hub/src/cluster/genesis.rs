//! Creates a cluster, and writes the first turn to its log.

use crate::clock::Clock;
use crate::storage::committed::CommittedWorld;
use forge_event::*;
use forge_log::{Appended, Log, MembershipError};
use forge_projections::genesis::{Genesis, first_batch};
use forge_projections::{Adapters, Rejection};
use std::sync::Arc;
use std::time::Duration;

const FOUND_WAIT: Duration = Duration::from_secs(10);

/// The cluster was not founded.
#[derive(Debug, thiserror::Error)]
pub enum FoundError {
    #[error("the log holds turns already: this folder belongs to a cluster")]
    NotEmpty,
    #[error("creating the log")]
    Bootstrap(#[from] MembershipError),
    #[error("the first turn was not committed ({0:?}); remove the folder and start again")]
    NotCommitted(Appended),
    #[error("the first turn is not admitted: {0}")]
    Refused(Rejection),
    #[error("the node did not become leader of its own cluster in time")]
    Deadline,
}

/// Creates a cluster with only this node, and writes its first turn.
///
/// # Errors
/// [`FoundError`]; the data folder cannot be used then.
pub async fn found(
    log: &Arc<dyn Log>,
    committed: &CommittedWorld,
    genesis: &Genesis,
    clock: &Clock,
    adapters: &dyn Adapters,
) -> Result<(), FoundError> {
    if committed.read(|w| w.head.batches) > 0 {
        return Err(FoundError::NotEmpty);
    }
    log.bootstrap(genesis.addresses.peers.clone()).await?;
    let mut role = log.role();
    let leads = tokio::time::timeout(FOUND_WAIT, role.wait_for(|r| r.leads().is_some())).await;
    let term = leads.ok().and_then(Result::ok).map(|r| r.term).ok_or(FoundError::Deadline)?;
    let batch = first_batch(genesis, clock.now(), clock.random(), adapters).map_err(FoundError::Refused)?;
    match tokio::time::timeout(FOUND_WAIT, log.append(term, codec::encode_batch(&batch))).await {
        Ok(Appended::Committed { .. }) => Ok(()),
        Ok(other) => Err(FoundError::NotCommitted(other)),
        Err(_) => Err(FoundError::Deadline),
    }
}
