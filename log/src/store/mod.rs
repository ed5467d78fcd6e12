//! On-disk storage for the Raft log and this node's vote: a write-ahead journal in front of a redb database.
//!
//! Raft may acknowledge an entry only once the entry is durable, so every commit waits for an fsync. A redb transaction
//! writes about ten pages scattered across a growing file, which makes its fsync slow. Changes therefore go first to
//! the *journal*, a preallocated file with two halves of 4 MiB, where one write and one fsync make them durable. A
//! background thread later *flushes* them to redb, many at a time.
//!
//! A single writer takes the queued changes (appends, votes, truncations and purges) in the order that Raft requested
//! them, until it has 1,024 changes or 1 MiB of entries. It writes them to the journal as one numbered, checksummed
//! *write batch*, padded to a multiple of 4 KiB, and acknowledges them in order after the fsync. A write batch is not
//! an event batch, which is the payload of a single Raft entry.
//!
//! Before each write, the writer switches to the other half and starts flushing the half that it leaves, if either:
//!
//! * the current half has 1 MiB of write batches, not counting padding, and no flush is running; or
//! * the new write batch does not fit. The writer then first waits for any running flush.
//!
//! No timer starts a flush, so an idle store keeps its last changes in the journal until it is closed. A write batch
//! that is larger than a half goes straight to redb, after everything before it.
//!
//! # Example
//!
//! redb has write batches 1 to 40. The first half of the journal has 41 to 60, which total 1 MiB. The writer therefore
//! starts flushing 41 to 60, and writes 61 and 62 to the second half. The power fails before the flush has committed,
//! and in the middle of writing 62. On opening, the store reads from redb that 40 was the last write batch flushed,
//! scans both halves, and replays 41 to 61 into redb. Write batch 62 fails its checksum and is dropped, which is safe
//! because 62 was never acknowledged.
//!
//! If 50 were damaged as well, the store would refuse to open, because the intact 51 proves that 50 was acknowledged.
//! Damage to the newest write batch alone cannot be told from an interrupted write.
//!
//! # Invariants
//!
//! * An entry can be read as soon as it is appended, even before it is durable. It stays in memory at least until redb
//!   has it, and flushed entries are evicted only while the cache exceeds 32 MiB. The journal is read only on opening.
//! * A half of the journal is overwritten only after redb has durably committed all of its write batches.
//! * Every stored entry has a checksum, and a digest of all entries before it (`record.rs`). Both are verified on every
//!   read from redb, and for the whole log on opening. The digest detects a disk that returns stale but intact data.
//! * The commit index is saved only along with other changes, so it may be out of date after a restart.
//! * A failed write or a corrupt read stops the store and *poisons* it, by writing [`POISON_FILE`]. A poisoned store
//!   may have lost a vote or an acknowledged entry, so it is never opened again. For the same reason, a missing file is
//!   an error, and only [`create`] makes a new store on disk.
//! * A full disk would be such a failure, so [`Space`] has the log reject appends before the disk fills up, and keeps a
//!   reserve of 64 MiB for the writes that cannot wait.

mod batch;
mod cache;
mod device;
mod flusher;
mod journal;
mod reader;
pub mod record;
mod space;
mod table;
#[cfg(test)]
mod tests;
mod writer;

pub use space::Space;
pub use table::create;

use crate::disk_timer::DiskTimer;
use crate::encoding::EncodedVote;
use crate::files::{Files, RESERVE_FILE};
use crate::log::Fault;
use crate::options::{Executor, FsyncObserver, Options};
use crate::types::{Entry, LogId, Types, Vote, term_of};
use cache::LogCache;
use flusher::Flusher;
use openraft::EntryPayload;
use openraft::alias::LogIdOf;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use table::Table;
use tokio::sync::{mpsc, oneshot, watch};
use writer::{COMMANDS_MAX, Callback, Command, Writer};

/// Marker file written after a storage error. A poisoned store may have lost its vote or entries and is never reopened.
pub const POISON_FILE: &str = "poisoned";
/// How much of the marker file is included in the error message.
const POISON_BYTES_MAX: usize = 1024;

/// A handle to the store. Cheap to clone.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
    commands: mpsc::Sender<Command>,
}

/// How far the Raft log reaches: the index after the last written entry, and the index after the last committed entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogEnds {
    pub written: u64,
    pub committed: u64,
}

/// The state shared by the handles and the writer.
struct Shared {
    table: Table,
    memory: Mutex<State>,
    files: Arc<dyn Files>,
    space: Arc<Space>,
    ends: watch::Sender<LogEnds>,
    on_fsync: Option<FsyncObserver>,
    write_timer: Arc<DiskTimer>,
    fault: watch::Sender<Option<Fault>>,
    /// Set once an orderly close has written everything to disk.
    is_closed: AtomicBool,
}

struct State {
    log: LogCache,
    /// Number of appends so far.
    appends: u64,
    /// Index of the last installed snapshot.
    installed: Option<u64>,
}

impl LogStore {
    /// Opens and verifies a store made by [`create`], and starts its writer. Fatal errors are sent to `fault`.
    ///
    /// # Errors
    /// `NotFound` if a file is missing, `ResourceBusy` if another process has the store open, `Unsupported` if it has
    /// a different format version, and `InvalidData` if it is poisoned, corrupt or belongs to another node.
    pub fn open(options: &Options, fault: watch::Sender<Option<Fault>>) -> io::Result<LogStore> {
        // A store that has failed leaves a poison file with the reason, and must not be opened again.
        match options.files.read_at(POISON_FILE, 0, POISON_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
            Ok(reason) => {
                let text = format!(
                    "the log store may have lost data, and is poisoned by an earlier storage error: {}",
                    String::from_utf8_lossy(&reason)
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
        }
        // Opening the database writes to it, which fails on a full disk. If there is a file of reserved space, start
        // the space monitor first, because it releases part of that reserve when necessary.
        let open_space = || Arc::new(Space::new(options.files.clone(), options.reserve_bytes));
        let has_reserve = options.files.length(RESERVE_FILE).is_ok_and(|bytes| bytes > 0);
        let space = if has_reserve { Some(open_space()) } else { None };
        let (table, journal, recovered) =
            catch_panic(|| Table::open(&options.disk, options.node.0, options.public_key))?;
        let mut log = LogCache::default();
        log.vote = recovered.vote.map(Vote::from);
        log.committed = recovered.committed;
        log.purged = recovered.purged.log_id;
        log.last = recovered.tail.log_id;
        log.first = recovered.first;
        let space = space.unwrap_or_else(open_space);
        let shared = Arc::new(Shared {
            table,
            ends: watch::Sender::new(LogEnds { written: log.end(), committed: 0 }),
            memory: Mutex::new(State { log, appends: 0, installed: None }),
            files: options.files.clone(),
            space,
            on_fsync: options.on_fsync.clone(),
            write_timer: Arc::default(),
            fault,
            is_closed: AtomicBool::new(false),
        });
        let (commands, receiver) = mpsc::channel(COMMANDS_MAX);
        let ends = (recovered.purged, recovered.tail);
        match &options.executor {
            Executor::Threads => {
                let writer = Writer::new(shared.clone(), journal, Flusher::start(shared.clone())?, ends);
                let thread = std::thread::Builder::new().name("forge-log-writer".into());
                thread.spawn(move || writer.run_on_thread(receiver))?;
            }
            Executor::Inline { wait_for_disk } => {
                let writer = Writer::new(shared.clone(), journal, Flusher::Caller, ends);
                tokio::spawn(writer.run_inline(receiver, wait_for_disk.clone()));
            }
        }
        Ok(LogStore { shared, commands })
    }

    /// Returns the monitor of free disk space.
    pub fn space(&self) -> Arc<Space> {
        self.shared.space.clone()
    }

    /// Returns the timer that measures how long the store's writes to disk take.
    pub fn write_timer(&self) -> Arc<DiskTimer> {
        self.shared.write_timer.clone()
    }

    /// Subscribes to the end indices of the written and the committed entries.
    pub fn ends(&self) -> watch::Receiver<LogEnds> {
        self.shared.ends.subscribe()
    }

    /// Returns the index after the last entry that this node has, in its log or in a snapshot.
    pub fn end(&self) -> u64 {
        let state = self.shared.state();
        state.log.end().max(state.installed.map_or(0, |index| index + 1))
    }

    /// Returns whether a leader's entry `id` conflicts with an entry that this node knows to be committed. Always
    /// `false` if the leader's `vote` is from an earlier term. Raft rules out such a conflict unless a majority has
    /// lost data.
    pub fn is_contradicted_by(&self, vote: &Vote, id: &LogId) -> bool {
        let state = self.shared.state();
        let is_current = state.log.vote.is_none_or(|own| own.leader_id.term <= vote.leader_id.term);
        is_current && state.log.committed.is_some_and(|own| id.index <= own.index && term_of(id) > term_of(&own))
    }

    /// The index of the last purged entry.
    pub fn purged(&self) -> Option<u64> {
        self.shared.state().log.purged.map(|id| id.index)
    }

    /// Whether all entries from `index` onwards are available, rather than purged or replaced by a snapshot.
    pub fn holds_from(&self, index: u64) -> bool {
        let state = self.shared.state();
        let last_replaced = state.log.purged.map(|id| id.index).max(state.installed);
        // Entries up to an installed snapshot count only if the log still has all of them from `index` to the snapshot.
        // A log that stops short of the snapshot may end in entries that were never committed.
        last_replaced.is_none_or(|last_replaced| {
            last_replaced < index || (state.log.first <= index && last_replaced < state.log.end())
        })
    }

    /// Notes that a snapshot has replaced the entries up to `index`, which are about to be purged.
    pub fn installed(&self, index: u64) {
        self.shared.state().installed = Some(index);
    }

    /// Stops the store because another part of the log failed, and marks it as poisoned so that it is never reopened.
    pub fn fail(&self, what: &str) {
        self.shared.fail(what);
    }

    /// Waits until all queued writes are durable.
    ///
    /// # Errors
    /// If the store has failed or been closed.
    pub async fn wait_durable(&self) -> io::Result<()> {
        self.queue_and_wait(|done| Command::Barrier { done }).await
    }

    /// Completes all queued writes, then closes the files.
    pub async fn close(&self) {
        let (closed, done) = oneshot::channel();
        if self.commands.send(Command::Close(closed)).await.is_ok() {
            // An error means that the writer has already stopped and closed the files.
            let _ = done.await;
        }
    }

    async fn queue(&self, command: Command) -> io::Result<()> {
        self.commands.send(command).await.map_err(|_| io::Error::other("the log store has stopped"))
    }

    /// Queues the command that `command` builds around a callback, and waits until it is durable.
    async fn queue_and_wait(&self, command: impl FnOnce(Callback) -> Command) -> io::Result<()> {
        let (done, outcome) = oneshot::channel();
        let callback = Box::new(move |result| {
            // Raft may have stopped waiting.
            let _ = done.send(result);
        });
        self.queue(command(callback)).await?;
        outcome.await.unwrap_or_else(|_| Err(io::Error::other("the log store has stopped")))
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that redb has the entries of all appends up to `append`.
    fn flushed(&self, append: u64) {
        self.state().log.flushed(append);
    }

    /// Checks the free disk space after an fsync, and reports the fsync to the observer.
    fn observe_fsync(&self, took: Duration, entries: usize) {
        self.space.check();
        if let Some(observe) = &self.on_fsync {
            observe(took, entries);
        }
    }

    /// Reports a fatal error, and writes the poison file that keeps the store from being reopened.
    ///
    /// After an orderly close this does nothing. A task that outlives the store gets errors, but the data is intact.
    fn fail(&self, what: &str) {
        if self.is_closed.load(Ordering::SeqCst) {
            return tracing::debug!(what, "the log store was used after it was closed");
        }
        let is_first_fault = self.fault.send_if_modified(|fault| {
            let is_first_fault = fault.is_none();
            if is_first_fault {
                *fault = Some(Fault { what: what.into() });
            }
            is_first_fault
        });
        if is_first_fault {
            tracing::error!(what, "the log store failed");
            // Free the reserve in case the disk is full. If this fails, so does the next step, which logs the error.
            let _ = self.files.reserve(0);
            let marked = self.files.create(POISON_FILE).and_then(|mut file| {
                file.write(what.as_bytes())?;
                file.finish()
            });
            if let Err(error) = marked {
                tracing::error!(%error, "failed to write the `poisoned` file that keeps the failed log store from \
                    being reopened");
            }
        }
    }
}

/// Converts a panic in redb into an error.
fn catch_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(io::Error::other("the storage engine panicked")))
}

/// Approximate size of an entry's payload.
fn entry_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(payload) => payload.0.len(),
        _ => 64,
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.shared.state();
        Ok(LogState { last_purged_log_id: state.log.purged, last_log_id: state.log.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let encoded = EncodedVote::from(vote);
        self.queue_and_wait(|done| Command::Vote { vote: encoded, done }).await?;
        self.shared.state().log.vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.shared.state().log.committed = committed;
        self.shared.ends.send_modify(|ends| ends.committed = committed.map_or(0, |id| id.index() + 1));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Types>>> {
        Ok(self.shared.state().log.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        // Cache the entries, so that they can be read at once. They are tagged with this append's sequence number, so
        // that the cache keeps them until redb has them.
        let (append, end) = {
            let mut state = self.shared.state();
            state.appends += 1;
            let append = state.appends;
            for entry in &entries {
                state.log.push(entry.clone(), append);
            }
            (append, state.log.end())
        };
        self.shared.ends.send_modify(|ends| ends.written = end);
        let done = Box::new(move |result| callback.io_completed(result));
        self.queue(Command::Append { entries, append, done }).await
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let first = last.as_ref().map_or(0, |id| id.index() + 1);
        {
            let mut state = self.shared.state();
            if first >= state.log.end() {
                return Ok(());
            }
            state.log.truncate_after(last);
        }
        self.shared.ends.send_modify(|ends| ends.written = first);
        self.queue_and_wait(|done| Command::Truncate { first, done }).await
    }

    async fn purge(&mut self, upto: LogIdOf<Types>) -> io::Result<()> {
        self.shared.state().log.purge(upto);
        self.queue_and_wait(|done| Command::Purge { upto, done }).await
    }
}
