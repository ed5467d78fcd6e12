//! The database of retired jobs, `jobs.redb`: the part of the state that grows with history, and so is kept on disk.
//!
//! A finished job *retires*, by default after ten minutes: it leaves the in-memory state, and its record moves here.
//! The database also has the *rows* of tasks, which say how each task ended, along with their ended attempts and the
//! records of their blobs, even while their job is running. Keeping all this in the state would make memory use,
//! snapshots and restarts grow with history. Every node builds its own database from the log, as a projection.
//!
//! Writing the database as each batch is applied would add an fsync to every batch. Applying a batch therefore only
//! queues its changes in memory, and a thread writes the queue once a second, in one transaction. A [`Reader`] lays the
//! queued changes over the database, so it sees them at once, and neither writes nor waits for a write. A crash loses
//! the queue, but the log can supply the changes again. Each transaction stores the database's *position*, the last
//! batch that it includes, and a batch is queued only if it directly follows the last one stored or queued.
//!
//! # Example
//!
//! A node that has retired many jobs takes a snapshot at event 8,000. Job 500 retires at event 9,000, and the thread
//! writes the queue up to event 9,200. Job 600 retires at event 9,300, and the node crashes before the next write.
//! After the restart, the state is at event 8,000 and the database at 9,200. The node replays the log, skips the
//! changes up to 9,200, and queues job 600 again. Until the replay reaches 9,000, job 500 is both in the state and in
//! the database, and the state's version counts: [`RetiredJobs::reinstate`] reads only the jobs that the given state
//! lacks.
//!
//! Had the file been deleted, the new database would be behind the snapshot, and would accept none of those batches.
//! The node would rebuild it at startup by replaying the whole log or, if that fails, copy it from a peer.
//!
//! # Limits and damage
//!
//! Once 32,768 changes or 64 MiB of rows are queued, the code that applies batches writes the queue itself. That slows
//! the log to the speed of the disk, and halts the node if the write fails. The thread, in contrast, retries a failed
//! write, and writes nothing while less than 32 MiB of disk space is free or the database awaits repair.
//!
//! Deleting a job hides it at once, but its rows are purged later, 4,096 per transaction, and only when no other job
//! reuses them. Every record has a checksum. A read that meets a corrupt record fails and sets the [`Condition`] to
//! damaged. The node keeps running, and replaces the file with a peer's copy or else with a replay of the log.
//!
//! # Invariants
//!
//! * The database is made durable before a snapshot is written, so it is never behind this node's snapshots, which do
//!   not contain it. A snapshot that is sent to a peer carries a dump of the database.
//! * The database with its queue may be ahead of any state that a caller has read. Read the state first and the
//!   database second, and expect rows, retirements and deletions that the state does not show yet.
//! * A change leaves the queue only once it is in the database, and readers copy the queue before they open the
//!   database, so no reader misses a change.
//! * The stored position never goes back, except when a recovery of the cluster has discarded events that the database
//!   includes. A database from another cluster, or whose position contradicts the log, halts the node.

mod damage;
mod export;
mod member;
mod reader;
mod recent;
mod tables;
mod term;
#[cfg(test)]
mod tests;

pub use damage::Condition;
pub use member::Member;
pub use reader::{Class, Ids, Reader, Rows, Totals, merge};
pub use term::Term;

use forge_event::{Abandonment, Digest, Head, JobId};
use forge_projections::{RetiredChange, RetiredJob, RowOutcome, TaskBlob, TaskRow, World};
use redb::backends::InMemoryBackend;
use redb::{Database, DatabaseError, StorageError};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tracing::{error, info};

/// Name of the database file within the data directory.
pub const FILE: &str = "jobs.redb";
/// Size of redb's page cache.
const PAGE_CACHE_BYTES: usize = 8 << 20;
/// Time between writes of the queued changes.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// With less free disk space than this, the writer thread leaves changes in the queue. They are then written only when
/// a snapshot needs them or the queue is full.
const FREE_BYTES_MIN: u64 = 32 << 20;
/// Once this many changes are queued, the code that applies events writes them to disk itself, instead of leaving that
/// to the writer thread. That slows the log down to the speed of the disk.
const QUEUED_MAX: usize = 32_768;
/// Once the queued task results reach this size, the code that applies events writes them to disk itself, instead of
/// leaving that to the writer thread.
const QUEUED_ROW_BYTES_MAX: usize = 64 << 20;
/// Maximum number of records of deleted jobs that one transaction removes from the database. Other writes wait for that
/// transaction.
const PURGED_ROWS_MAX: usize = 4096;
/// Maximum number of transactions that remove the records of deleted jobs, between two writes of the queue. Other
/// writes can run during the `PURGE_PAUSE` after each.
const PURGES_MAX: usize = 8;
const PURGE_PAUSE: Duration = Duration::from_millis(20);

/// How far into the log the database of finished jobs is up to date: the cluster's ID, and the last batch that it
/// includes.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
struct Position {
    cluster: Digest,
    head: Head,
}

/// The changes to the database of finished jobs that have been applied in memory, but not yet written to disk.
#[derive(Clone, Debug, Default)]
struct Queue {
    /// The point in the log that the database reaches once these changes are written.
    position: Position,
    /// The queued changes, oldest first, each with the index of the last event of its batch.
    changes: VecDeque<(u64, RetiredChange)>,
    /// The sum of [`row_bytes`] over `changes`.
    row_bytes: usize,
    /// The changes up to this event have been dropped from the queue, because the database has them.
    dropped_upto: u64,
}

impl Queue {
    fn at(position: Position) -> Queue {
        Queue { position, dropped_upto: position.head.events, ..Queue::default() }
    }

    fn push(&mut self, events: u64, change: RetiredChange) {
        self.row_bytes += row_bytes(&change);
        self.changes.push_back((events, change));
    }

    /// Updates the queue after the database has been replaced with one that is current up to `position`, dropping the
    /// changes that the new database already has.
    fn advance(&mut self, position: Position) {
        self.drop_upto(position.head.events);
        if position.head.events > self.position.head.events {
            self.position = position;
        }
    }

    /// Drops the changes of the batches up to event `events`.
    fn drop_upto(&mut self, events: u64) {
        self.dropped_upto = events;
        let count = self.changes.partition_point(|(last, _)| *last <= events);
        self.row_bytes -= self.changes.drain(..count).map(|(_, change)| row_bytes(&change)).sum::<usize>();
    }
}

/// Returns the approximate memory use of the task results, attempts or added tasks in a change. Other changes count as
/// 0.
fn row_bytes(change: &RetiredChange) -> usize {
    if let RetiredChange::AddAttempt(attempt) = change {
        let text_bytes = attempt.reported.as_ref().map_or(0, |reported| reported.text.len());
        return size_of_val(&**attempt) + text_bytes + attempt.result.as_ref().map_or(0, |result| result.len());
    }
    if let RetiredChange::AddAddition(addition) = change {
        return size_of_val(&**addition) + addition.spec_patch.len() + addition.plan_body.len();
    }
    let RetiredChange::AddRows(rows) = change else { return 0 };
    let heap_bytes = |row: &TaskRow| match &row.outcome {
        RowOutcome::Cancelled => 0,
        RowOutcome::Result(result) => result.len(),
        RowOutcome::Abandoned(Abandonment::Reported(reported) | Abandonment::InPlace(_, Some(reported))) => {
            reported.text.len()
        }
        RowOutcome::Abandoned(_) => 0,
    };
    rows.iter().map(|row| size_of::<TaskRow>() + size_of_val(&row.confirmed_by[..]) + heap_bytes(row)).sum()
}

#[derive(Debug, Default)]
struct Shared {
    /// `None` if the database is in memory.
    path: Option<PathBuf>,
    /// Opened on demand, because redb has to be reopened after an I/O error such as a full disk.
    database: Mutex<Option<Arc<Database>>>,
    /// Held during a write, so that the stored position never goes back.
    writing: Mutex<()>,
    queue: Mutex<Queue>,
    alarm: damage::Alarm,
}

/// A node's database of *retired* jobs, which have finished and left the state in memory, and of the results of tasks.
/// Cheap to clone. The default is an empty database in memory.
///
/// Methods that return an [`io::Result`] may block, and fail if the database is corrupt or cannot be read or written.
#[derive(Clone, Debug, Default)]
pub struct RetiredJobs(Arc<Shared>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Turns a panic into an error, because redb panics on some corrupt pages.
fn guarded<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(tables::corrupt("a database page is malformed")))
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(PAGE_CACHE_BYTES);
    builder
}

/// Converts a failure to open the database. A truncated file counts as corrupt, not as an I/O error.
fn open_error(path: &Path, error: DatabaseError) -> io::Error {
    match error {
        DatabaseError::DatabaseAlreadyOpen => {
            let text = format!("{} is in use: another process is running a node in this directory", path.display());
            io::Error::new(ErrorKind::ResourceBusy, text)
        }
        DatabaseError::Storage(StorageError::Io(error)) if error.kind() != ErrorKind::UnexpectedEof => {
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        }
        other => tables::corrupt(other),
    }
}

impl RetiredJobs {
    /// Opens the database in a data directory. If it is missing or corrupt, an empty one takes its place, which
    /// `CommittedWorld::rebuild_retired` then fills.
    ///
    /// # Errors
    /// `ResourceBusy` if another process has it open, or any other I/O error.
    pub fn open(dir: &Path) -> io::Result<RetiredJobs> {
        RetiredJobs::open_file(dir.join(FILE))
    }

    /// Opens or creates the database at `path`, moving a corrupt one aside, and starts its writer thread.
    fn open_file(path: PathBuf) -> io::Result<RetiredJobs> {
        let open = || {
            let database = builder().create(&path).map_err(|error| open_error(&path, error))?;
            Ok((tables::prepare(&database)?, database))
        };
        let (position, database) = match guarded(open) {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                let aside = path.with_extension("corrupt");
                error!(%error, moved_to = %aside.display(), "the database of retired jobs is corrupt; moving it aside, \
                    so that it can be rebuilt");
                std::fs::rename(&path, aside)?;
                open()?
            }
            opened => opened?,
        };
        path.parent().map_or(Ok(()), forge_log::files::sync_folder)?;
        let shared = Arc::new(Shared {
            path: Some(path),
            database: Mutex::new(Some(Arc::new(database))),

            queue: Mutex::new(Queue::at(position)),
            ..Shared::default()
        });
        let weak = Arc::downgrade(&shared);
        std::thread::Builder::new().name("forge-retired".into()).spawn(move || write_regularly(&weak))?;
        Ok(RetiredJobs(shared))
    }

    /// Simulates a crash: returns the database as a node would find it afterwards, without the changes that were only
    /// queued.
    ///
    /// # Errors
    /// See [`RetiredJobs`].
    pub fn after_crash(&self) -> io::Result<RetiredJobs> {
        let database = lock(&self.0.database).clone();
        let position = match &database {
            Some(database) => tables::position(database)?,
            None => Position::default(),
        };
        Ok(RetiredJobs(Arc::new(Shared {
            path: self.0.path.clone(),
            database: Mutex::new(database),
            queue: Mutex::new(Queue::at(position)),
            ..Shared::default()
        })))
    }

    /// Returns the database, opening it if it is closed.
    fn database(&self) -> io::Result<Arc<Database>> {
        let mut slot = lock(&self.0.database);
        if let Some(database) = &*slot {
            return Ok(database.clone());
        }
        let database = match &self.0.path {
            // Use `open`, not `create`: an empty database must not take the place of one that has disappeared.
            Some(path) => builder().open(path).map_err(|error| open_error(path, error))?,
            None => builder().create_with_backend(InMemoryBackend::new()).map_err(io::Error::other)?,
        };
        tables::prepare(&database)?;
        Ok(slot.insert(Arc::new(database)).clone())
    }

    /// Returns the record of a finished job that has moved to this database, or `None` if there is none. The job may
    /// have moved here later than the state that the caller has read.
    ///
    /// # Errors
    /// See [`RetiredJobs`].
    pub fn get(&self, id: JobId) -> io::Result<Option<RetiredJob>> {
        let concerns_job = |change: &RetiredChange| match change {
            RetiredChange::Add(record) => record.id == id,
            RetiredChange::Relabel(change) => change.job == id,
            RetiredChange::RemoveJob(job) => *job == id,
            _ => false,
        };
        self.watched(|| self.reader_with(concerns_job)?.get(id))
    }

    /// Returns a reader of the database on disk alone, without the queued changes.
    fn stored(&self) -> io::Result<Reader> {
        self.reader_with(|_| false)
    }

    /// Returns a reader of the database and of each queued change that `is_relevant`.
    fn reader_with(&self, is_relevant: impl Fn(&RetiredChange) -> bool) -> io::Result<Reader> {
        // Read the queue before the database. A change leaves the queue only once it is in the database, so it is
        // certain to be found in one of the two.
        let queued = lock(&self.0.queue).changes.iter().filter(|(_, change)| is_relevant(change)).cloned().collect();
        Reader::new(&*self.database()?, queued, self.0.alarm.clone())
    }

    /// Searches the records that say which tasks have uploaded or used the blob `digest`, and returns the first one
    /// that `is_wanted` accepts.
    ///
    /// # Errors
    /// See [`RetiredJobs`].
    pub fn find_blob(
        &self,
        digest: &Digest,
        mut is_wanted: impl FnMut(&TaskBlob) -> bool,
    ) -> io::Result<Option<TaskBlob>> {
        let concerns_blob = |change: &RetiredChange| match change {
            RetiredChange::AddBlob(TaskBlob { digest: changed, .. }) | RetiredChange::RemoveBlob(_, changed, _) => {
                changed == digest
            }
            _ => false,
        };
        self.watched(|| {
            for blob in self.reader_with(concerns_blob)?.blobs(digest)? {
                let blob = blob?;
                if is_wanted(&blob) {
                    return Ok(Some(blob));
                }
            }
            Ok(None)
        })
    }

    /// Calls `visit` with every undamaged record of a blob that belongs to a task, in the order of the blobs' digests.
    ///
    /// # Errors
    /// As for [`RetiredJobs::scan`].
    pub fn visit_blobs(&self, visit: impl FnMut(TaskBlob) -> io::Result<()>) -> io::Result<()> {
        self.scan(|reader| reader.visit_blobs(visit))
    }

    /// Loads into `world` each job in `ids` that has finished and moved from that state to this database, so that
    /// queries on `world` find it. See [`World::reinstate`].
    ///
    /// # Errors
    /// See [`RetiredJobs`].
    pub fn reinstate(&self, world: &mut World, ids: &[JobId]) -> io::Result<()> {
        for id in ids {
            if world.jobs.may_be_retired(*id)
                && let Some(record) = self.get(*id)?
            {
                world.reinstate(record);
            }
        }
        Ok(())
    }

    /// Runs a query on a consistent view of the database and its queued changes. A long query belongs on a blocking
    /// thread.
    ///
    /// The view includes all finished jobs and task results that had been applied to any state read before this call.
    ///
    /// # Errors
    /// Any error from `query`, or see [`RetiredJobs`].
    pub fn scan<T>(&self, query: impl FnOnce(&Reader) -> io::Result<T>) -> io::Result<T> {
        self.watched(|| query(&self.reader_with(|_| true)?))
    }

    /// Caches the summary (tally) of a job's task results until the job is deleted, so that the results need not be
    /// read again. Does nothing if the database is damaged or the disk is nearly full.
    ///
    /// # Errors
    /// See [`RetiredJobs`].
    pub fn store_tally(&self, job: JobId, tally: &impl Serialize) -> io::Result<()> {
        if self.is_damaged() || self.is_short_of_space() {
            return Ok(());
        }
        let _writing = lock(&self.0.writing);
        self.change(|database| tables::store_tally(database, job.0, tally))
    }

    /// Returns the number of the log's events that the database includes, counting the queued changes.
    pub(crate) fn event_count(&self) -> u64 {
        lock(&self.0.queue).position.head.events
    }

    fn queued_count(&self) -> usize {
        lock(&self.0.queue).changes.len()
    }

    /// Queues the changes that the last applied event batch makes to this node's database of finished jobs.
    ///
    /// `before` is the end of the log before that batch, and `world` is the state after it. The batch is skipped if the
    /// database already has it, or if the database is so far behind the log that it has to be rebuilt. Only the batch
    /// that records a disaster recovery may cause I/O.
    ///
    /// # Errors
    /// `InvalidData` if the database was built from a different log.
    pub(crate) fn record(&self, before: Head, world: &World) -> io::Result<()> {
        if world.cluster.incarnation().0 == world.head.events + 1 {
            // This batch records a recovery. The projection may be ahead of the surviving log, if it came with a
            // snapshot from the old leader. In that case, undo the changes of the events that were lost.
            let Position { cluster, head } = lock(&self.0.queue).position;
            if cluster == world.genesis && (before.events + 1..world.head.events).contains(&head.events) {
                self.rewind(Position { cluster, head: before })?;
            }
        }

        let mut queue = lock(&self.0.queue);
        let Position { cluster, head } = queue.position;
        // `head` is where the projection ends. If that is within this batch, it must be exactly the batch's end.
        let ends_in_batch =
            head.events == world.head.events || (before.events + 1..world.head.events).contains(&head.events);
        let is_other_cluster = head.events > 0 && cluster != world.genesis;
        let has_diverged = ends_in_batch && head != world.head;
        if is_other_cluster || has_diverged {
            let text = format!("{FILE} was built from a different log; delete it, and the node will rebuild it");
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        if head.events == before.events {
            queue.position = Position { cluster: world.genesis, head: world.head };
            world.retired_changes().iter().for_each(|change| queue.push(world.head.events, change.clone()));
        }
        Ok(())
    }

    /// Rolls the database back to `position`, after a disaster recovery has discarded later events. Removes the jobs
    /// and the task results that were added since, which requires reading every job. Deletions and changes of labels
    /// are not undone, and a task result that has been replaced does not come back.
    fn rewind(&self, position: Position) -> io::Result<()> {
        self.write_durably()?;
        let _writing = lock(&self.0.writing);
        self.change(|database| tables::rewind(database, position))?;
        lock(&self.0.queue).position = position;
        Ok(())
    }

    /// Aligns the database with a state that was loaded from a snapshot. If that state has never had finished jobs or
    /// task results on disk, the database simply advances to it, and need not be rebuilt from the log.
    ///
    /// # Errors
    /// As for [`RetiredJobs::record`].
    pub(crate) fn adopt(&self, world: &World) -> io::Result<()> {
        let own_head = lock(&self.0.queue).position.head;
        let can_skip_ahead = !world.has_records_on_disk() && own_head.events < world.head.events;
        // A state that was loaded has no changes, so this only checks or advances the position.
        self.record(if can_skip_ahead { own_head } else { world.head }, world)
    }

    /// Writes the queued changes if there are too many of them.
    pub(crate) fn flush_if_full(&self) -> io::Result<()> {
        let row_bytes = lock(&self.0.queue).row_bytes;
        if self.queued_count() >= QUEUED_MAX || row_bytes >= QUEUED_ROW_BYTES_MAX {
            self.write_durably()
        } else {
            Ok(())
        }
    }

    /// Writes the queued changes to disk, so that the database includes at least the events up to `head`. Fails if
    /// those events have not been applied to it.
    pub(crate) fn sync(&self, head: Head) -> io::Result<()> {
        if self.event_count() < head.events {
            return Err(io::Error::other(format!("{FILE} is behind the log and has not been rebuilt yet")));
        }
        self.write_durably()
    }

    /// Makes the queued changes durable, and drops them from the queue.
    fn write_durably(&self) -> io::Result<()> {
        let _writing = lock(&self.0.writing);
        let Queue { position, changes, .. } = lock(&self.0.queue).clone();
        self.change(|database| tables::write(database, position, &changes))?;
        lock(&self.0.queue).drop_upto(position.head.events);
        Ok(())
    }

    /// Removes some of the task records of deleted jobs, and returns whether there were any. It does not reopen a
    /// closed database.
    fn purge(&self) -> io::Result<bool> {
        let _writing = lock(&self.0.writing);
        if lock(&self.0.database).is_none() {
            return Ok(false);
        }
        self.change(|database| tables::purge(database, PURGED_ROWS_MAX))
    }

    /// Runs a write transaction. After a failure, the file is closed so that the next access reopens it.
    fn change<T>(&self, write: impl FnOnce(&Database) -> io::Result<T>) -> io::Result<T> {
        self.watched(|| write(&*self.database()?)).inspect_err(|_| self.release())
    }

    /// Returns whether a write might fail for lack of space, which would close the database under its readers.
    fn is_short_of_space(&self) -> bool {
        let Some(Ok(disk)) = self.0.path.as_ref().map(rustix::fs::statvfs) else { return false };
        disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN
    }

    fn release(&self) {
        if self.0.path.is_some() {
            lock(&self.0.database).take();
        }
    }

    /// Writes what is queued, and unlocks the file.
    pub(crate) fn close(&self) {
        if self.0.path.is_some()
            && self.queued_count() > 0
            && let Err(error) = self.write_durably()
        {
            error!(%error, "failed to write finished jobs to disk; they will be recovered from the log at the next \
                start");
        }
        let _writing = lock(&self.0.writing);
        self.release();
    }

    /// Replaces the database's contents with a dump, unless the database is already at least as recent as the dump.
    pub(crate) fn import(&self, dump: &mut dyn Read) -> io::Result<()> {
        let _writing = lock(&self.0.writing);
        let position = self.change(|database| tables::dump::import(database, dump))?;
        lock(&self.0.queue).advance(position);
        Ok(())
    }
}

/// The writer thread: writes queued changes and removes the task records of deleted jobs, until the database is
/// dropped. Failed writes are retried.
fn write_regularly(shared: &Weak<Shared>) {
    let mut is_failing = false;
    loop {
        std::thread::sleep(WRITE_INTERVAL);
        let Some(jobs) = shared.upgrade().map(RetiredJobs) else { return };
        if matches!(jobs.condition(), Condition::Damaged(_)) || jobs.is_short_of_space() {
            continue;
        }
        for _ in 0..PURGES_MAX {
            match jobs
                .purge()
                .inspect_err(|error| error!(%error, "failed to remove the task records of deleted jobs from disk"))
            {
                // There may be more to purge.
                Ok(true) => std::thread::sleep(PURGE_PAUSE),
                Ok(false) | Err(_) => break,
            }
        }
        if jobs.queued_count() == 0 {
            continue;
        }
        let written = jobs.write_durably();
        match &written {
            Err(error) if !is_failing => {
                error!(%error, "failed to write finished jobs to disk; keeping them in memory and retrying")
            }
            Ok(()) if is_failing => info!("finished jobs are being written to disk again"),
            _ => {}
        }
        is_failing = written.is_err();
    }
}
