//! Detects a node whose storage was rolled back, for example to a snapshot of its virtual machine.
//!
//! Such a node has forgotten entries that it acknowledged, and perhaps a vote, so it could help to elect a leader that
//! lacks committed entries. It cannot tell by itself. Every node therefore remembers how much of the committed log each
//! voter has held, and says so in appends and vote requests. A node that holds less is *repairing*: it accepts
//! entries, but neither votes nor campaigns until it has caught up with a leader.
//!
//! Two voters need no witness. The other one has every committed entry, and Raft lets only the longer log win.
//! Abstaining would leave both without a leader.

use crate::encoding::{from_bytes, to_bytes};
use crate::files::Files;
use crate::store::LogStore;
use forge_event::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The file that keeps the [`Record`] across restarts.
pub const WITNESS_FILE: &str = "witness";
const FILE_BYTES_MAX: usize = 64 << 10;

/// For each voter, the exclusive end of the committed entries that it is known to have stored. A lower bound.
pub type Held = BTreeMap<u64, u64>;

/// Returns how many entries `node` must have to take part in elections.
fn required_end(held: &Held, node: NodeId) -> u64 {
    if held.len() <= 2 { 0 } else { held.get(&node.0).copied().unwrap_or(0) }
}

/// What a node saves to detect rollbacks: how many entries each voter has held, and whether this node is being
/// repaired.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    held: Held,
    is_repairing: bool,
}

impl Record {
    /// Reads the record. A missing or corrupt one counts as empty, since the next leader supplies it again.
    fn load(files: &dyn Files) -> io::Result<Record> {
        let bytes = match files.read_at(WITNESS_FILE, 0, FILE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Record::default()),
            read => read?,
        };
        let parts = bytes.split_last_chunk::<{ blake3::OUT_LEN }>();
        let intact = parts.filter(|(body, checksum)| blake3::hash(body).as_bytes() == *checksum);
        let record = intact.and_then(|(body, _)| from_bytes(body, "the witness record").ok());
        Ok(record.unwrap_or_else(|| {
            tracing::warn!(file = WITNESS_FILE, "ignoring a corrupt record of what the other nodes have stored");
            Record::default()
        }))
    }

    /// Replaces the file atomically. Blocks.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, files: &dyn Files) -> io::Result<()> {
        let body = to_bytes(self);
        let mut file = files.create(WITNESS_FILE)?;
        file.write(&[&body[..], &blake3::hash(&body).as_bytes()[..]].concat())?;
        file.finish()
    }
}

/// What this node knows about the voters' logs, including its own.
pub struct Witness {
    node: NodeId,
    store: LogStore,
    record: Mutex<Record>,
}

impl Witness {
    /// Loads the node's saved record of how many entries each voter has held.
    ///
    /// # Errors
    /// If the file exists but cannot be read.
    pub fn open(node: NodeId, store: LogStore, files: &dyn Files) -> io::Result<Witness> {
        Ok(Witness { node, store, record: Mutex::new(Record::load(files)?) })
    }

    fn lock(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a copy of the state that the witness file stores.
    pub fn record(&self) -> Record {
        self.lock().clone()
    }

    /// Returns, for each voter, the exclusive end of the committed entries that it is known to have stored.
    pub fn held(&self) -> Held {
        self.lock().held.clone()
    }

    /// Returns the exclusive end of the committed entries that `node` is known to have stored, or 0 if that is
    /// unknown or needs no witness.
    pub fn held_by(&self, node: NodeId) -> u64 {
        required_end(&self.lock().held, node)
    }

    /// Whether this node's log was found to be rolled back, and has not been repaired yet.
    pub fn is_repairing(&self) -> bool {
        self.lock().is_repairing
    }

    /// Adopts the leader's record of how many entries each voter has stored, but keeps any higher count that this node
    /// already has. An empty record changes nothing.
    pub fn learn(&self, mut held: Held) {
        if held.is_empty() {
            return;
        }
        let mut record = self.lock();
        for (node, end) in &mut held {
            let recorded_end = record.held.get(node).copied().unwrap_or(0);
            *end = recorded_end.max(*end);
        }
        record.held = held;
    }

    /// Handles the list, sent with an append from `leader`, of how many entries each voter has held.
    pub fn hear(&self, leader: NodeId, held: Held) {
        self.check_own_log(leader, required_end(&held, self.node));
        self.learn(held);
    }

    /// Starts the repair, unless it is under way, if this node has fewer entries than the `held` that the peer
    /// `witness` once saw it hold.
    pub fn check_own_log(&self, witness: NodeId, held: u64) {
        let entries = self.store.end();
        if entries < held && !std::mem::replace(&mut self.lock().is_repairing, true) {
            tracing::warn!(
                node = %self.node, entries, acknowledged = held, %witness,
                "this node's data was rolled back; it will not vote until it has caught up with a leader. If a \
                 majority of the nodes was rolled back or lost, see `forge hub recover --help`"
            );
        }
    }

    /// Marks the rolled-back log as repaired, so that this node votes again.
    pub fn repaired(&self) {
        self.lock().is_repairing = false;
        tracing::info!(node = %self.node, "repaired the rolled-back log; this node votes again");
    }
}
