//! The store's redb database.

use super::batch::{Batch, Step};
use super::device::{AfterJournal, HALF_BYTES, HALF_BYTES_VIRTUAL, create_journal, journal_path, named, open_journal};
use super::journal::{Journal, Key};
use super::record::{self, ChainDigest, corrupt};
use crate::encoding::frozen::Frozen;
use crate::encoding::{EncodedVote, check_format, decode_entry, from_bytes, to_bytes};
use crate::files::sync_folder;
use crate::options::Disk;
use crate::random;
use crate::types::{Entry, LogId};
use bytes::Bytes;
use forge_event::codec::{frame, unframe};
use forge_network::PublicKey;
use openraft::entry::RaftEntry;
use redb::{Database, DatabaseError, Durability, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::{PoisonError, RwLock};
use std::{fs, io};

const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const META_VERSION: u8 = 1;
/// The version of the store's layout. The layout must not change, even when the cluster format does.
const STORE_FORMAT: u8 = 18;
const META_BYTES_MAX: usize = 4096;
/// Size of redb's page cache. It is small because recent entries are served from [`super::cache`].
const PAGE_CACHE_BYTES: usize = 8 << 20;

/// A position in the hash chain over the stored Raft entries: an entry's ID, and the chain's digest after that entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ChainEnd {
    #[serde(with = "crate::encoding::frozen")]
    pub log_id: Option<LogId>,
    pub digest: ChainDigest,
}

/// The node that the store belongs to.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    format: u8,
    node: u64,
}

/// Key in `META`: the node's public key.
const PUBLIC_KEY: &str = "public key";
/// Key in `META`: the sequence number of the last batch flushed from the journal.
const WRITTEN: &str = "written";

/// The journal's state as recorded in redb.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct JournalState {
    key: Key,
    /// Sequence number of the last batch that redb contains.
    flushed: u64,
}

/// The state recovered when opening a store.
#[derive(Default)]
pub struct Recovered {
    pub vote: Option<EncodedVote>,
    pub committed: Option<LogId>,
    /// The last purged record.
    pub purged: ChainEnd,
    /// The last record.
    pub tail: ChainEnd,
    /// The index of the first record, or the end index if there are none.
    pub first: u64,
}

/// The database, or `None` once it has been closed.
pub struct Table(RwLock<Option<Database>>);

/// The store's two redb tables, opened within one write transaction.
pub struct Change<'t> {
    log: redb::Table<'t, u64, &'static [u8]>,
    meta: redb::Table<'t, &'static str, &'static [u8]>,
}

impl Table {
    /// Opens the store, replays the journal into redb, and verifies every record. A store in a file must already exist;
    /// only a simulation's virtual disk is initialized here.
    ///
    /// # Errors
    /// On I/O errors, or if a file is missing, corrupt or belongs to another node.
    pub fn open(disk: &Disk, node: u64, public_key: Option<PublicKey>) -> io::Result<(Table, Journal, Recovered)> {
        let mut builder = Database::builder();
        builder.set_cache_size(PAGE_CACHE_BYTES);
        let (database, device, half_bytes) = match disk {
            Disk::File(path) => (open_file(&builder, path), open_journal(&journal_path(path)), HALF_BYTES),
            Disk::Backend(disk) => {
                let database = builder.create_with_backend(AfterJournal::on(disk.clone())?);
                (database.map_err(io::Error::other), Ok(disk.clone()), HALF_BYTES_VIRTUAL)
            }
        };
        let table = Table(RwLock::new(Some(database?)));
        // Check ownership before reading the journal, so that a foreign store is reported as such.
        let (JournalState { key, flushed }, written) = table.check_owner(node, public_key)?;
        let (journal, found) = Journal::open(device?, half_bytes, key, flushed, written)?;
        if let Some(last) = found.last() {
            let upto = last.number;
            let batches: Vec<Batch> = found.into_iter().map(|found| found.batch).collect();
            table.flush(&batches, upto)?;
        }
        let recovered = table.verify()?;
        Ok((table, journal, recovered))
    }

    /// Checks that the store belongs to this node, claiming it if it is new. Returns the recorded journal state,
    /// and the sequence number of the last batch that was flushed from the journal.
    ///
    /// # Errors
    /// `InvalidData` if the store belongs to another node, or `Unsupported` if it has a different format version.
    fn check_owner(&self, node: u64, public_key: Option<PublicKey>) -> io::Result<(JournalState, Option<u64>)> {
        // These are the values for a new store. The transaction replaces them with any that are already stored.
        let mut owner = Owner { format: STORE_FORMAT, node };
        let mut journal_state = JournalState { key: [0; 32], flushed: 0 };
        let mut owners_key = public_key;
        let mut last_journaled_batch = None;
        self.with_database(|database| {
            let transaction = database.begin_write().map_err(io::Error::other)?;
            {
                // Opening the table creates it if it is missing.
                transaction.open_table(LOG).map_err(io::Error::other)?;
                let mut meta = transaction.open_table(META).map_err(io::Error::other)?;
                match get_meta(&meta, "owner")? {
                    Some(stored) => {
                        owner = stored;
                        check_format("log store", owner.format, STORE_FORMAT)?;
                        journal_state = get_meta(&meta, "journal")?.unwrap_or(journal_state);
                        last_journaled_batch = get_meta(&meta, WRITTEN)?;
                    }
                    None => {
                        journal_state.key = random::draw();
                        write_meta(&mut meta, "owner", &owner)?;
                        write_meta(&mut meta, "journal", &journal_state)?;
                    }
                }
                match get_meta(&meta, PUBLIC_KEY)? {
                    Some(stored) => owners_key = Some(stored),
                    None => {
                        if owner.node == node
                            && let Some(public_key) = public_key
                        {
                            write_meta(&mut meta, PUBLIC_KEY, &public_key)?;
                        }
                    }
                }
            }
            transaction.commit().map_err(io::Error::other)
        })?;
        let bad = |text: String| Err(io::Error::new(io::ErrorKind::InvalidData, text));
        if owner.node != node {
            return bad(format!("the log store belongs to node {}, not node {node}", owner.node));
        }
        if public_key.is_some() && owners_key != public_key {
            return bad(format!(
                "the log store belongs to another node with ID {node}: its key does not match this data directory's key"
            ));
        }
        Ok((journal_state, last_journaled_batch))
    }

    /// Runs `work` on the database. Fails if the store has been closed.
    fn with_database<R>(&self, work: impl FnOnce(&Database) -> io::Result<R>) -> io::Result<R> {
        let guard = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let database = guard.as_ref().ok_or_else(|| io::Error::other("the log store is closed"))?;
        work(database)
    }

    /// Applies batches in one transaction. `upto` is the sequence number of the last one.
    ///
    /// # Errors
    /// If a batch is malformed, the journal's metadata is missing, or the transaction fails.
    pub fn flush(&self, batches: &[Batch], upto: u64) -> io::Result<()> {
        self.commit(|change| {
            for step in batches.iter().flat_map(Batch::steps) {
                match step? {
                    (Step::Vote(vote), _) => change.set("vote", &vote)?,
                    (Step::Put { index, .. }, record) => change.insert(index, record)?,
                    (Step::Truncate { first }, _) => change.truncate(first)?,
                    (Step::Purge { upto }, _) => change.purge(upto)?,
                    (Step::Ends { purged, tail, committed }, _) => {
                        change.set("edge", &purged)?;
                        change.set("tail", &tail)?;
                        if let Some(committed) = committed {
                            change.set("committed", &committed.to_plain())?;
                        }
                    }
                }
            }
            let journaled: Option<JournalState> = get_meta(&change.meta, "journal")?;
            let journaled = journaled.ok_or_else(|| io::Error::other("the log store has no journal metadata"))?;
            // A batch that bypassed the journal has no number.
            if let Some(written) = batches.iter().rev().find_map(Batch::number) {
                change.set(WRITTEN, &written)?;
            }
            change.set("journal", &JournalState { flushed: upto, ..journaled })
        })
    }

    /// Runs `changes` in one durable transaction.
    fn commit(&self, changes: impl FnOnce(&mut Change<'_>) -> io::Result<()>) -> io::Result<()> {
        self.with_database(|database| {
            let mut transaction = database.begin_write().map_err(io::Error::other)?;
            transaction.set_durability(Durability::Immediate).map_err(io::Error::other)?;
            {
                let mut change = Change::new(&transaction)?;
                changes(&mut change)?;
            }
            transaction.commit().map_err(io::Error::other)
        })
    }

    /// Reads and verifies the records in `first..end`. Stops after `bytes_max`, but returns at least one record unless
    /// `first` is missing.
    ///
    /// # Errors
    /// If the database cannot be read, or a record is corrupt.
    pub fn read(&self, first: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        self.with_database(|database| {
            let transaction = database.begin_read().map_err(io::Error::other)?;
            let log = transaction.open_table(LOG).map_err(io::Error::other)?;
            // The first record must continue the hash chain of its predecessor, if that is still stored.
            let mut previous_digest = None;
            if let Some(index) = first.checked_sub(1)
                && let Some(bytes) = log.get(index).map_err(io::Error::other)?
            {
                previous_digest = Some(record::digests(index, bytes.value())?.after);
            }
            let mut entries = Vec::new();
            let mut bytes = 0;
            for item in log.range(first..end).map_err(io::Error::other)? {
                let (key, value) = item.map_err(io::Error::other)?;
                let index = key.value();
                if index != first + entries.len() as u64 {
                    break;
                }
                let (entry, after) = decode_and_verify(index, value.value(), previous_digest)?;
                previous_digest = Some(after);
                bytes += value.value().len();
                entries.push(entry);
                if bytes >= bytes_max {
                    break;
                }
            }
            Ok(entries)
        })
    }

    /// Returns the chain digest after the record at `index`, if that record exists.
    ///
    /// # Errors
    /// If the database cannot be read, or a record is corrupt.
    pub fn digest_after(&self, index: u64) -> io::Result<Option<ChainDigest>> {
        self.with_database(|database| {
            let transaction = database.begin_read().map_err(io::Error::other)?;
            let log = transaction.open_table(LOG).map_err(io::Error::other)?;
            match log.get(index).map_err(io::Error::other)? {
                Some(bytes) => Ok(Some(record::digests(index, bytes.value())?.after)),
                None => Ok(None),
            }
        })
    }

    /// Returns the ID of the record at `index` and the chain digest after it.
    ///
    /// # Errors
    /// `InvalidData` if there is no such record.
    pub fn end_at(&self, index: u64) -> io::Result<ChainEnd> {
        // A read returns one record even with a limit of 0 bytes.
        let entries = self.read(index, index + 1, 0)?;
        let entry = entries.first().ok_or_else(|| corrupt(index, "record is missing"))?;
        let digest = self.digest_after(index)?.ok_or_else(|| corrupt(index, "record is missing"))?;
        Ok(ChainEnd { log_id: Some(entry.log_id), digest })
    }

    /// Verifies every record and the hash chain from end to end.
    fn verify(&self) -> io::Result<Recovered> {
        self.with_database(|database| {
            let transaction = database.begin_read().map_err(io::Error::other)?;
            let meta = transaction.open_table(META).map_err(io::Error::other)?;
            let log = transaction.open_table(LOG).map_err(io::Error::other)?;
            let mut recovered = Recovered {
                vote: get_meta(&meta, "vote")?,
                committed: get_meta(&meta, "committed")?.and_then(LogId::from_plain),
                purged: get_meta(&meta, "edge")?.unwrap_or_default(),
                ..Recovered::default()
            };
            let tail: ChainEnd = get_meta(&meta, "tail")?.unwrap_or_default();
            let mut verified_end = recovered.purged;
            let saved_commit = recovered.committed;
            recovered.first = verified_end.log_id.map_or(0, |purged| purged.index + 1);
            // The commit index can be saved before its entry, so it is valid only if that entry was purged, which is
            // checked here, or is present, which the loop checks.
            recovered.committed =
                saved_commit.filter(|commit| verified_end.log_id.is_some_and(|purged| commit.index <= purged.index));
            for item in log.range(..).map_err(io::Error::other)? {
                let (key, value) = item.map_err(io::Error::other)?;
                let index = key.value();
                if verified_end.log_id.is_some_and(|id| id.index + 1 != index) {
                    return Err(corrupt(index, "preceding records are missing"));
                }
                if verified_end.log_id.is_none() {
                    recovered.first = index;
                }
                let (entry, digest) = decode_and_verify(index, value.value(), Some(verified_end.digest))?;
                verified_end = ChainEnd { log_id: Some(entry.log_id), digest };
                if saved_commit == verified_end.log_id {
                    recovered.committed = saved_commit;
                }
            }
            if verified_end != tail {
                return Err(corrupt(
                    tail.log_id.map_or(0, |id| id.index),
                    "it does not match the recorded end of the log",
                ));
            }
            recovered.tail = tail;
            Ok(recovered)
        })
    }

    /// Closes the database. Subsequent calls fail.
    pub fn close(&self) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl<'t> Change<'t> {
    fn new(transaction: &'t WriteTransaction) -> io::Result<Self> {
        Ok(Change {
            log: transaction.open_table(LOG).map_err(io::Error::other)?,
            meta: transaction.open_table(META).map_err(io::Error::other)?,
        })
    }

    fn insert(&mut self, index: u64, record: &[u8]) -> io::Result<()> {
        self.log.insert(index, record).map_err(io::Error::other).map(drop)
    }

    /// Removes the records at and after `first`.
    fn truncate(&mut self, first: u64) -> io::Result<()> {
        self.log.retain_in(first.., |_, _| false).map_err(io::Error::other)
    }

    /// Removes the records up to and including `last`.
    fn purge(&mut self, last: u64) -> io::Result<()> {
        self.log.retain_in(..=last, |_, _| false).map_err(io::Error::other)
    }

    fn set<T: Serialize>(&mut self, key: &'static str, value: &T) -> io::Result<()> {
        write_meta(&mut self.meta, key, value)
    }
}

/// Opens the database file.
///
/// # Errors
/// `NotFound` if it is missing, because starting empty would forget votes and acknowledged entries. `ResourceBusy` if
/// another process has it open.
fn open_file(builder: &redb::Builder, path: &Path) -> io::Result<Database> {
    if !path.try_exists().map_err(|error| named(path, &error))? {
        return Err(io::Error::new(io::ErrorKind::NotFound, format!("{} is missing", path.display())));
    }
    builder.open(path).map_err(|error| match error {
        DatabaseError::DatabaseAlreadyOpen => {
            let text = format!("{} is in use: another process is running a node in this directory", path.display());
            io::Error::new(io::ErrorKind::ResourceBusy, text)
        }
        DatabaseError::Storage(redb::StorageError::Io(error)) => named(path, &error),
        other => io::Error::new(io::ErrorKind::InvalidData, format!("{}: {other}", path.display())),
    })
}

/// Creates an empty store. The database file is renamed into place last, so a crash never leaves a partial store.
///
/// # Errors
/// If `path` has no parent folder, or the database or its journal cannot be written.
pub fn create(path: &Path, node: u64, public_key: Option<PublicKey>) -> io::Result<()> {
    let folder = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(folder)?;
    let temporary = path.with_extension("new");
    // An interrupted attempt may have left the temporary file behind.
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let table = Table(RwLock::new(Some(Database::create(&temporary).map_err(io::Error::other)?)));
    // On a new store, this records the owner.
    table.check_owner(node, public_key)?;
    table.close();
    create_journal(&journal_path(path))?;
    fs::rename(&temporary, path)?;
    sync_folder(folder)
}

/// Decodes the record at `index` into its entry and the chain digest after it. The record must continue the chain from
/// `before`, if that is given.
fn decode_and_verify(index: u64, bytes: &[u8], before: Option<ChainDigest>) -> io::Result<(Entry, ChainDigest)> {
    let record = record::decode(index, bytes)?;
    if before.is_some_and(|before| before != record.before) {
        return Err(corrupt(index, "hash chain mismatch"));
    }
    let entry = decode_entry(&Bytes::copy_from_slice(record.entry)).map_err(|e| corrupt(index, &e.to_string()))?;
    if entry.log_id().index() != index {
        return Err(corrupt(index, "index mismatch"));
    }
    Ok((entry, record.after))
}

fn write_meta<T: Serialize>(
    meta: &mut redb::Table<'_, &'static str, &'static [u8]>,
    key: &'static str,
    value: &T,
) -> io::Result<()> {
    let bytes = frame(META_VERSION, &to_bytes(value));
    meta.insert(key, bytes.as_slice()).map_err(io::Error::other).map(drop)
}

fn get_meta<T: for<'a> Deserialize<'a>>(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &'static str,
) -> io::Result<Option<T>> {
    match meta.get(key).map_err(io::Error::other)? {
        Some(bytes) => read_meta(bytes.value(), key).map(Some),
        None => Ok(None),
    }
}

/// Decodes a value of the `META` table. `key` names it in errors.
fn read_meta<T: for<'a> Deserialize<'a>>(bytes: &[u8], key: &'static str) -> io::Result<T> {
    let bad = |reason: &str| io::Error::new(io::ErrorKind::InvalidData, format!("log store field {key:?}: {reason}"));
    let (version, payload, rest) = unframe(bytes, META_BYTES_MAX).map_err(|error| bad(&error.to_string()))?;
    if version != META_VERSION || !rest.is_empty() {
        return Err(bad("invalid frame"));
    }
    from_bytes(payload, key).map_err(|error| bad(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_in_another_format_is_rejected() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let disk = Disk::File(folder.path().join("raft.redb"));
        create(&folder.path().join("raft.redb"), 1, None).expect("create the store");
        let (table, ..) = Table::open(&disk, 1, None).expect("open the store");
        table.commit(|change| change.set("owner", &Owner { format: 2, node: 1 })).expect("commit");
        table.close();
        let error = Table::open(&disk, 1, None).map(drop).expect_err("the format is unsupported").to_string();
        assert!(error.contains("format version 2 (this build supports version "), "{error}");
    }
}
