//! Recovers a cluster that has permanently lost its majority, by making one node the only voter.

use crate::options::Options;
use crate::rollback::STORED_COUNTS_FILE;
use crate::store::LogStore;
use crate::types::{Entry, Membership, Vote, log_id, term_of};
use forge_event::NodeId;
use openraft::entry::RaftEntry;
use openraft::impls::{BasicNode, leader_id_std};
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft::vote::RaftLeaderId;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use tokio::sync::watch;

/// Appends a membership entry, in a new term, that contains only this node. On its next start the node elects itself
/// and commits its whole log, including entries that no majority ever acknowledged.
///
/// The log must exist and must not be open.
///
/// # Errors
/// If the store cannot be opened or written.
pub async fn make_sole_voter(options: Options, address: String) -> io::Result<()> {
    let mut store = LogStore::open(&options, watch::Sender::new(None))?;
    let appended = append(&mut store, options.node, address).await;
    // This node's log is now authoritative, even if it was rolled back.
    let done = appended.and_then(|()| options.files.remove(STORED_COUNTS_FILE));
    store.close().await;
    done
}

/// Appends a membership entry, in a new term, that makes `node` the only voter.
async fn append(store: &mut LogStore, node: NodeId, address: String) -> io::Result<()> {
    let last = store.get_log_state().await?.last_log_id;
    let voted_term = store.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
    let term = voted_term.max(last.as_ref().map_or(0, term_of)) + 1;
    let members = Membership::new(vec![BTreeSet::from([node.0])], BTreeMap::from([(node.0, BasicNode::new(address))]));
    let index = last.as_ref().map_or(0, |id| id.index() + 1);
    let entry = Entry::new_membership(log_id(term, index), members.map_err(io::Error::other)?);
    store.save_vote(&Vote { leader_id: leader_id_std::LeaderId::new(term, node.0), committed: false }).await?;
    store.blocking_append([entry]).await.map_err(io::Error::other)
}
