//! The rollback detector ([`RollbackDetector`]): keeps a node that has lost acknowledged log entries out of elections.
//!
//! Raft assumes that a node never forgets an entry that it has acknowledged, or a vote. A node that is restored from a
//! snapshot of its virtual machine breaks that assumption, and could help to elect a leader that lacks committed
//! entries. The node cannot notice by itself, because its files are intact and any marker was rolled back with them.
//! Its peers have to remember for it.
//!
//! Every 100 ms, the leader notes each voter's *stored count*: the number of committed entries that the voter has
//! stored. It sends the table of these counts ([`StoredCounts`]) with every heartbeat, and every node saves the table
//! within about a second. A node whose log is shorter than its stored count is *repairing*. A repairing node accepts
//! entries and snapshots, but neither votes nor campaigns. A node finds out that it was rolled back in one of three
//! ways:
//!
//! * A leader sends it the table.
//! * A candidate asks for its vote. The request includes the recipient's stored count.
//! * It campaigns, and a voter refuses because the candidate's log is shorter than the candidate's stored count.
//!
//! The repair ends when the node passes a read barrier, that is, when it has applied everything that a leader with a
//! majority had committed at the time of asking. Merely reaching the stored count is not enough, because that count is
//! only a lower bound, and the node may also have forgotten a vote.
//!
//! # Example
//!
//! A leads B and C, and has committed 120 entries with B's help. C's disk is slow, so C has only 100 entries, but
//! heartbeats have told C the counts: A 120, B 120, C 100. Now A goes down, and B is restored to a copy with 90
//! entries.
//!
//! In plain Raft, B would vote for C, whose log is longer, and the last 20 committed entries would be lost. Here, C's
//! request tells B that B once stored 120 entries, so B starts repairing and does not vote. C is merely behind, and is
//! not repairing, but cannot win alone. The cluster has no leader until A returns and wins with C's vote. A then sends
//! B the missing entries, B passes a read barrier, and B votes again.
//!
//! # Invariants and limits
//!
//! * A voter's stored count never decreases while the voter is in the table. The leader's table decides who is listed.
//! * The repairing flag is saved with the table, so a repair continues after a restart. A missing or corrupt file
//!   counts as an empty table, which the next leader fills again.
//! * Detection needs a peer that knows a count above the rolled-back log's length. Had C been cut off since entry 80, C
//!   would have elected B, and 30 committed entries would be lost. A rollback that loses only a vote or uncommitted
//!   entries also goes unnoticed.
//! * Nothing is checked with one or two voters. Of two voters, the other one has every committed entry, and Raft lets
//!   only the longer log win. Abstaining would leave both without a leader.
//! * If a majority is repairing or lost, no leader can be elected. Recovery (`make_sole_voter`) then deletes the table.

use crate::encoding::{from_bytes, to_bytes};
use crate::files::Files;
use crate::store::LogStore;
use forge_event::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The file that keeps the [`Record`] of how many entries each voter has stored across restarts.
pub const STORED_COUNTS_FILE: &str = "witness";
const FILE_BYTES_MAX: usize = 64 << 10;

/// Maps each voter's node ID to the number of committed log entries that it is known to have stored. Each number is a
/// lower bound.
pub type StoredCounts = BTreeMap<u64, u64>;

/// Returns how many log entries `node` must have to take part in elections, which is as many as it is known to have
/// stored. Returns 0 if there are at most two voters, because nothing is checked then.
fn required_end(stored: &StoredCounts, node: NodeId) -> u64 {
    if stored.len() <= 2 { 0 } else { stored.get(&node.0).copied().unwrap_or(0) }
}

/// What a node saves to detect rollbacks: how many entries each voter has stored, and whether this node is being
/// repaired.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    #[serde(rename = "held")]
    stored: StoredCounts,
    is_repairing: bool,
}

impl Record {
    /// Reads the record. A missing or corrupt one counts as empty, since the next leader supplies it again.
    fn load(files: &dyn Files) -> io::Result<Record> {
        let bytes = match files.read_at(STORED_COUNTS_FILE, 0, FILE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Record::default()),
            read => read?,
        };
        let parts = bytes.split_last_chunk::<{ blake3::OUT_LEN }>();
        let intact = parts.filter(|(body, checksum)| blake3::hash(body).as_bytes() == *checksum);
        let record = intact.and_then(|(body, _)| from_bytes(body, "the stored counts").ok());
        Ok(record.unwrap_or_else(|| {
            tracing::warn!(file = STORED_COUNTS_FILE, "ignoring a corrupt record of what the other nodes have stored");
            Record::default()
        }))
    }

    /// Replaces the file atomically. Blocks.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, files: &dyn Files) -> io::Result<()> {
        let body = to_bytes(self);
        let mut file = files.create(STORED_COUNTS_FILE)?;
        file.write(&[&body[..], &blake3::hash(&body).as_bytes()[..]].concat())?;
        file.finish()
    }
}

/// Detects that a voter, including this node, has lost log entries that it had acknowledged. It does so by remembering
/// how many entries each voter has stored.
pub struct RollbackDetector {
    node: NodeId,
    store: LogStore,
    record: Mutex<Record>,
}

impl RollbackDetector {
    /// Loads the node's saved record of how many entries each voter has stored.
    ///
    /// # Errors
    /// If the file exists but cannot be read.
    pub fn open(node: NodeId, store: LogStore, files: &dyn Files) -> io::Result<RollbackDetector> {
        Ok(RollbackDetector { node, store, record: Mutex::new(Record::load(files)?) })
    }

    fn lock(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a copy of the state that the detector's file stores.
    pub fn record(&self) -> Record {
        self.lock().clone()
    }

    /// Returns, for each voter, the number of committed entries that it is known to have stored.
    pub fn stored(&self) -> StoredCounts {
        self.lock().stored.clone()
    }

    /// Returns the number of committed entries that `node` is known to have stored, or 0 if that is unknown or there
    /// are too few voters to check it.
    pub fn stored_count_of(&self, node: NodeId) -> u64 {
        required_end(&self.lock().stored, node)
    }

    /// Whether this node's log was found to be rolled back, and has not been repaired yet.
    pub fn is_repairing(&self) -> bool {
        self.lock().is_repairing
    }

    /// Adopts the leader's record of how many entries each voter has stored, but keeps any higher count that this node
    /// already has. An empty record changes nothing.
    pub fn learn(&self, mut stored: StoredCounts) {
        if stored.is_empty() {
            return;
        }
        let mut record = self.lock();
        for (node, end) in &mut stored {
            let recorded_end = record.stored.get(node).copied().unwrap_or(0);
            *end = recorded_end.max(*end);
        }
        record.stored = stored;
    }

    /// Handles the table that `leader` sends with an append, of how many entries each voter has stored. Checks this
    /// node's own log against the table, and then adopts it.
    pub fn hear(&self, leader: NodeId, stored: StoredCounts) {
        self.check_own_log(leader, required_end(&stored, self.node));
        self.learn(stored);
    }

    /// Checks this node's log against `stored`, the number of entries that `peer` once saw it store. If the log is
    /// shorter, it was rolled back, and this node stops voting until it has caught up with a leader.
    pub fn check_own_log(&self, peer: NodeId, stored: u64) {
        let entries = self.store.end();
        if entries < stored && !std::mem::replace(&mut self.lock().is_repairing, true) {
            tracing::warn!(
                node = %self.node, entries, acknowledged = stored, seen_by = %peer,
                "this node's data was rolled back; it will not vote until it has caught up with a leader. If a \
                 majority of the nodes was rolled back or lost, see `forge hub recover --help`"
            );
        }
    }

    /// Marks the rolled-back log as repaired, so that this node votes again.
    pub fn repaired(&self) {
        self.lock().is_repairing = false;
        tracing::info!(node = %self.node, "repaired the rolled-back log by catching up with the leader; this node \
            votes again");
    }
}
