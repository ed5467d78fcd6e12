//! Flushes journaled batches to redb, many per transaction.

use super::batch::Batch;
use super::{Shared, catch_panic};
use std::io;
use std::sync::{Arc, mpsc};
use std::thread;
use tokio::time::Instant;

/// Journaled batches that have not been flushed to redb, in order.
#[derive(Default)]
pub struct PendingBatches {
    pub batches: Vec<Batch>,
    /// Total size of the batches, excluding padding.
    pub bytes: usize,
    /// Sequence number of the last batch.
    pub upto: u64,
    /// Sequence number of the last append in the batches.
    pub append: u64,
}

/// Copies batches from the write-ahead journal to redb. It runs on a thread while the journal's other half fills up, or
/// inline in simulations.
pub enum Flusher {
    Thread { requests: mpsc::SyncSender<PendingBatches>, flushed: mpsc::Receiver<io::Result<u64>>, busy: bool },
    Caller,
}

impl Flusher {
    /// Starts the flush thread, which exits when this value is dropped.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn start(shared: Arc<Shared>) -> io::Result<Flusher> {
        // A capacity of one is enough, because the writer waits for each flush before it starts the next.
        let (requests, queue) = mpsc::sync_channel::<PendingBatches>(1);
        let (results, flushed) = mpsc::sync_channel(1);
        let run = move || {
            for pending in queue {
                let upto = pending.upto;
                let outcome = flush(&shared, pending);
                let has_failed = outcome.is_err();
                if results.send(outcome.map(|()| upto)).is_err() || has_failed {
                    break;
                }
            }
        };
        thread::Builder::new().name("forge-log-flush".into()).spawn(run)?;
        Ok(Flusher::Thread { requests, flushed, busy: false })
    }

    /// Waits for the running flush, if any, and returns the number of its last batch.
    ///
    /// # Errors
    /// If the flush failed, or the flush thread has stopped.
    pub fn wait(&mut self) -> io::Result<Option<u64>> {
        match self {
            Flusher::Thread { flushed, busy, .. } if *busy => {
                *busy = false;
                flushed.recv().unwrap_or_else(|_| Err(io::Error::other("the flush thread has stopped"))).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Like [`Flusher::wait`], but returns `None` immediately if the flush is still running.
    ///
    /// # Errors
    /// If the flush failed, or the flush thread has stopped.
    pub fn poll(&mut self) -> io::Result<Option<u64>> {
        let Flusher::Thread { flushed, busy, .. } = self else { return Ok(None) };
        match flushed.try_recv() {
            Ok(done) => {
                *busy = false;
                done.map(Some)
            }
            Err(mpsc::TryRecvError::Empty) => Ok(None),
            Err(mpsc::TryRecvError::Disconnected) => Err(io::Error::other("the flush thread has stopped")),
        }
    }

    /// Whether a flush has started whose outcome has not been collected yet.
    pub fn is_busy(&self) -> bool {
        matches!(self, Flusher::Thread { busy: true, .. })
    }

    /// Starts a flush; the previous one must have finished. Returns the last batch's number if it completes inline.
    ///
    /// # Errors
    /// If the flush thread has stopped, or an inline flush fails.
    pub fn start_flush(&mut self, shared: &Shared, pending: PendingBatches) -> io::Result<Option<u64>> {
        match self {
            Flusher::Thread { requests, busy, .. } => {
                *busy = true;
                requests.send(pending).map_err(|_| io::Error::other("the flush thread has stopped"))?;
                Ok(None)
            }
            Flusher::Caller => {
                let upto = pending.upto;
                flush(shared, pending)?;
                Ok(Some(upto))
            }
        }
    }
}

/// Writes batches to redb. An error fails the store immediately, because the writer may be idle and not notice.
///
/// # Errors
/// If the transaction fails or panics.
pub fn flush(shared: &Shared, pending: PendingBatches) -> io::Result<()> {
    let started = Instant::now();
    let done = catch_panic(|| shared.table.flush(&pending.batches, pending.upto));
    match &done {
        Ok(()) => {
            // A flush adds no entries to the log, hence the count of zero.
            shared.observe_fsync(started.elapsed(), 0);
            shared.flushed(pending.append);
        }
        Err(error) => shared.fail(&format!("cannot flush the journal to redb: {error}")),
    }
    done
}
