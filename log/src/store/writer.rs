//! The store's writer. It group-commits queued commands with one fsync, then acknowledges them in order.

use super::batch::{Batch, Step};
use super::flusher::{self, Flusher, PendingBatches};
use super::journal::{BLOCK_BYTES, Journal};
use super::record::ChainDigest;
use super::table::ChainEnd;
use super::{Shared, catch_panic};
use crate::encoding::{EncodedVote, entry_pieces};
use crate::options::WaitForDisk;
use crate::types::{Entry, LogId};
use openraft::entry::RaftEntry;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Capacity of the writer's queue.
pub const COMMANDS_MAX: usize = 4096;
/// Maximum number of commands per batch.
const BATCH_COMMANDS_MAX: usize = 1024;
/// The writer stops adding commands to a write batch once their entries have reached this size.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Approximate encoding overhead per command.
const STEP_BYTES: usize = 256;
/// A flush starts once the journal holds this much, excluding padding. Larger flushes would delay the journal's fsyncs,
/// and smaller ones would make redb commit too often.
const FLUSH_BYTES: usize = 1 << 20;

/// Called when the change is durable or has failed.
pub type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A request to the writer.
pub enum Command {
    Append {
        entries: Vec<Entry>,
        append: u64,
        done: Callback,
    },
    Vote {
        vote: EncodedVote,
        done: Callback,
    },
    /// Removes the entries at and after `first`.
    Truncate {
        first: u64,
        done: Callback,
    },
    /// Removes the entries up to and including `upto`.
    Purge {
        upto: LogId,
        done: Callback,
    },
    /// Writes nothing. It completes once all earlier commands are durable.
    Barrier {
        done: Callback,
    },
    /// Flushes everything to redb, then closes the store.
    Close(oneshot::Sender<()>),
}

impl Command {
    fn bytes(&self) -> usize {
        match self {
            Command::Append { entries, .. } => entries.iter().map(super::entry_bytes).sum(),
            _ => 0,
        }
    }
}

/// The single writer of the log store, which commits queued commands in groups.
pub struct Writer {
    shared: Arc<Shared>,
    journal: Journal,
    flusher: Flusher,
    /// The position of the records' hash chain after the last purged record. `tail` is the position after the last
    /// record.
    purged: ChainEnd,
    tail: ChainEnd,
    /// For each record that may not be in redb yet, the sequence number of its write batch and the hash chain's
    /// position after the record.
    unflushed: VecDeque<(u64, ChainEnd)>,
    /// The batches in the journal's current half.
    pending: PendingBatches,
}

impl Writer {
    pub fn new(
        shared: Arc<Shared>,
        journal: Journal,
        flusher: Flusher,
        (purged, tail): (ChainEnd, ChainEnd),
    ) -> Writer {
        Writer {
            shared,
            journal,
            flusher,
            purged,
            tail,
            unflushed: VecDeque::new(),
            pending: PendingBatches::default(),
        }
    }

    /// Runs until the store is closed or fails.
    pub fn run_on_thread(mut self, mut commands: mpsc::Receiver<Command>) {
        let timer = self.shared.write_timer.clone();
        while let Some(first) = commands.blocking_recv() {
            let batch = drain(first, &mut commands);
            let _timed = timer.start();
            if !self.write(batch) {
                break;
            }
        }
    }

    /// Like [`Writer::run_on_thread`], but as a task whose commits take virtual time.
    pub async fn run_inline(mut self, mut commands: mpsc::Receiver<Command>, wait_for_disk: WaitForDisk) {
        let timer = self.shared.write_timer.clone();
        while let Some(first) = commands.recv().await {
            let batch = drain(first, &mut commands);
            let _timed = timer.start();
            if !matches!(batch.last(), Some(Command::Close(_))) {
                wait_for_disk().await;
            }
            if !self.write(batch) {
                break;
            }
        }
    }

    /// Executes and acknowledges commands. Returns `false` if the store was closed or has failed.
    fn write(&mut self, batch: Vec<Command>) -> bool {
        let started = Instant::now();
        let error = match catch_panic(|| self.commit(&batch)) {
            Ok(entry_count) => {
                if let Some(count) = entry_count {
                    self.shared.observe_fsync(started.elapsed(), count);
                }
                match catch_panic(|| self.acknowledge(batch)) {
                    Ok(is_open) => return is_open,
                    Err(error) => error,
                }
            }
            Err(error) => {
                fail_all(batch, &error);
                error
            }
        };
        self.shared.fail(&format!("cannot write the log: {error}"));
        self.shared.table.close();
        false
    }

    /// Writes all commands as one batch. Returns the number of entries, or `None` if there was nothing to write.
    fn commit(&mut self, commands: &[Command]) -> io::Result<Option<usize>> {
        let bytes: usize = commands.iter().map(|command| command.bytes() + STEP_BYTES).sum();
        let mut batch = Batch::with_capacity(bytes + BLOCK_BYTES);
        let mut entry_count = 0;
        let mut last_append = self.pending.append;
        for command in commands {
            match command {
                Command::Vote { vote, .. } => batch.push(&Step::Vote(*vote)),
                Command::Append { entries, append, .. } => {
                    entries.iter().for_each(|entry| self.put(&mut batch, entry));
                    entry_count += entries.len();
                    last_append = *append;
                }
                Command::Truncate { first, .. } => self.truncate(&mut batch, *first)?,
                Command::Purge { upto, .. } => self.purge(&mut batch, *upto)?,
                Command::Barrier { .. } | Command::Close(_) => {}
            }
        }
        if batch.is_empty() {
            return Ok(None);
        }
        // The commit index is saved only along with other writes. An outdated value merely slows down the next startup.
        let committed = self.shared.state().log.committed;
        batch.push(&Step::Ends { purged: self.purged, tail: self.tail, committed });
        self.persist(batch, last_append)?;
        Ok(Some(entry_count))
    }

    /// Makes a batch durable. `append` is the sequence number of its last append.
    fn persist(&mut self, mut batch: Batch, append: u64) -> io::Result<()> {
        let flushed = self.flusher.poll()?;
        self.forget_flushed(flushed);
        let is_flush_due = self.pending.bytes >= FLUSH_BYTES && !self.flusher.is_busy();
        if is_flush_due || !self.journal.has_room(&batch) {
            self.flush_half()?;
        }
        // This batch's number, up to which the next flush will reach.
        let upto = self.journal.next();
        if self.journal.has_room(&batch) {
            self.journal.write(&mut batch)?;
            self.pending.bytes += batch.written().len();
            self.pending.batches.push(batch);
            self.pending.upto = upto;
            self.pending.append = append;
            return Ok(());
        }
        // The batch exceeds half of the journal, so it goes straight to redb once everything before it is flushed.
        self.wait_for_flush()?;
        self.journal.skip();
        self.pending.upto = upto;
        self.pending.append = append;
        let bytes = batch.written().len();
        flusher::flush(&self.shared, PendingBatches { batches: vec![batch], bytes, upto, append })?;
        self.forget_flushed(Some(upto));
        Ok(())
    }

    /// Starts flushing the journal's current half and switches to the other one.
    fn flush_half(&mut self) -> io::Result<()> {
        self.wait_for_flush()?;
        let upto = self.pending.upto;
        let append = self.pending.append;
        let batches = std::mem::take(&mut self.pending.batches);
        let bytes = std::mem::take(&mut self.pending.bytes);
        if !batches.is_empty() {
            // Free disk space first: unlike the journal, redb's file grows, and a failed write is fatal.
            self.shared.space.make_room();
            let flushed = self.flusher.start_flush(&self.shared, PendingBatches { batches, bytes, upto, append })?;
            self.forget_flushed(flushed);
            self.journal.switch_half();
        }
        Ok(())
    }

    /// Flushes everything to redb and waits for completion.
    fn flush_all(&mut self) -> io::Result<()> {
        self.flush_half()?;
        self.wait_for_flush()
    }

    fn wait_for_flush(&mut self) -> io::Result<()> {
        let upto = self.flusher.wait()?;
        self.forget_flushed(upto);
        Ok(())
    }

    /// Forgets the chain digests of the batches up to number `upto`, which redb now has.
    fn forget_flushed(&mut self, upto: Option<u64>) {
        while let Some((batch, _)) = self.unflushed.front()
            && Some(*batch) <= upto
        {
            self.unflushed.pop_front();
        }
    }

    /// Adds an entry's record to `batch`, and extends the hash chain.
    fn put(&mut self, batch: &mut Batch, entry: &Entry) {
        let (head, rest) = entry_pieces(entry);
        let after = batch.put(entry.index(), &self.tail.digest, (&head, rest));
        self.tail = ChainEnd { log_id: Some(entry.log_id), digest: after };
        self.unflushed.push_back((self.journal.next(), self.tail));
    }

    /// Adds the removal of the entries from `first` onwards to `batch`, and rewinds the hash chain.
    fn truncate(&mut self, batch: &mut Batch, first: u64) -> io::Result<()> {
        if self.tail.log_id.is_none_or(|last| last.index < first) {
            return Ok(());
        }
        batch.push(&Step::Truncate { first });
        let kept_count = self.first_unflushed().map_or(0, |first_unflushed| first.saturating_sub(first_unflushed));
        self.unflushed.truncate(usize::try_from(kept_count).unwrap_or(usize::MAX));
        let log_start = self.purged.log_id.map_or(0, |id| id.index + 1);
        // The chain now ends at the last remaining entry, which is either unflushed, purged or in redb.
        self.tail = match self.unflushed.back() {
            Some((_, end)) => *end,
            None if first <= log_start => self.purged,
            None => self.shared.table.end_at(first - 1)?,
        };
        Ok(())
    }

    /// Adds the removal of the entries up to and including `upto` to `batch`, and moves the chain's start there.
    fn purge(&mut self, batch: &mut Batch, upto: LogId) -> io::Result<()> {
        // If a snapshot replaced the whole log, the chain continues from the current tail.
        let digest = self.digest_after(upto.index)?.unwrap_or(self.tail.digest);
        batch.push(&Step::Purge { upto: upto.index });
        self.purged = ChainEnd { log_id: Some(upto), digest };
        if self.tail.log_id.is_none_or(|last| last.index <= upto.index) {
            self.tail = self.purged;
        }
        while self.first_unflushed().is_some_and(|first| first <= upto.index) {
            self.unflushed.pop_front();
        }
        Ok(())
    }

    fn first_unflushed(&self) -> Option<u64> {
        self.unflushed.front().and_then(|(_, end)| end.log_id).map(|id| id.index)
    }

    /// Returns the chain digest after a record, whether or not it has been flushed.
    fn digest_after(&self, index: u64) -> io::Result<Option<ChainDigest>> {
        match self.first_unflushed().and_then(|first| index.checked_sub(first)) {
            Some(offset) => Ok(self.unflushed.get(offset as usize).map(|(_, end)| end.digest)),
            None => self.shared.table.digest_after(index),
        }
    }

    /// Acknowledges the commands in order. Returns `false` after a `Close`.
    fn acknowledge(&mut self, commands: Vec<Command>) -> io::Result<bool> {
        for command in commands {
            match command {
                Command::Append { done, .. }
                | Command::Vote { done, .. }
                | Command::Truncate { done, .. }
                | Command::Purge { done, .. }
                | Command::Barrier { done } => done(Ok(())),
                Command::Close(closed) => {
                    self.flush_all()?;
                    self.shared.is_closed.store(true, Ordering::SeqCst);
                    self.shared.table.close();
                    // The caller may have stopped waiting.
                    let _ = closed.send(());
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

/// Collects queued commands up to the batch limits. A `Close` always ends the batch.
fn drain(first: Command, commands: &mut mpsc::Receiver<Command>) -> Vec<Command> {
    let mut bytes = first.bytes();
    let mut batch = vec![first];
    while batch.len() < BATCH_COMMANDS_MAX
        && bytes < BATCH_BYTES_MAX
        && !matches!(batch.last(), Some(Command::Close(_)))
        && let Ok(next) = commands.try_recv()
    {
        bytes += next.bytes();
        batch.push(next);
    }
    batch
}

/// Reports `error` to the sender of each command.
fn fail_all(batch: Vec<Command>, error: &io::Error) {
    for command in batch {
        match command {
            Command::Append { done, .. }
            | Command::Vote { done, .. }
            | Command::Truncate { done, .. }
            | Command::Purge { done, .. }
            | Command::Barrier { done } => done(Err(io::Error::new(error.kind(), error.to_string()))),
            // Dropping the sender tells the caller that the store has stopped.
            Command::Close(_) => {}
        }
    }
}
