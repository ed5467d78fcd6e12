//! The tables of the database of finished jobs, and the transactions that change them.
//!
//! Only [`JOBS`], [`SOURCES`], [`ROWS`], [`ATTEMPTS`], [`ADDITIONS`], [`BLOBS`] and the position are primary. The
//! other tables are indexes.
//!
//! A job can have millions of *rows*, the records of how its tasks ended, so they are never copied or deleted in one
//! step. A job that reuses results stores one row that refers to a whole range of an earlier job's rows. Rows that no
//! job refers to any more are purged a few at a time.

pub mod classes;
pub mod dump;

use super::{FILE, Member, Position};
use crate::cbor;
use classes::ClassTables;
use forge_api::group::GroupId;
use forge_event::codec::{frame, unframe};
use forge_event::{AttemptNumber, ShardIndex};
use forge_projections::jobs::Addition;
use forge_projections::{EndedAttempt, Relabelling, RetiredChange, RetiredJob, TaskBlob, TaskRow};
use redb::{Database, ReadableDatabase, ReadableTable, Table, TableDefinition, TableHandle, WriteTransaction};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;

/// The version byte of each stored record. It does not change with the cluster format, because records are kept across
/// upgrades: see [`cbor`].
const VERSION: u8 = 1;
/// A key of `BY_GROUP`: the project, the owner and the name's hash from the [`GroupId`], and the job's ID.
type GroupKey = (u64, u64, [u8; 5], u64);
type AttemptKey = (u64, ShardIndex, AttemptNumber);

pub const POSITION: TableDefinition<(), &[u8]> = TableDefinition::new("position");
/// Each finished job's record by its ID. The record is wrapped in a frame with a checksum, because redb does not verify
/// checksums when it reads.
pub const JOBS: TableDefinition<u64, &[u8]> = TableDefinition::new("jobs");
/// An index of the finished jobs by project, end time and ID, with which expired jobs are found.
pub const BY_END: TableDefinition<(u64, u64, u64), ()> = TableDefinition::new("by_end");
/// An index of the finished jobs by group. Each value is a checksummed [`Member`], which has what is needed to total
/// the group.
pub const BY_GROUP: TableDefinition<GroupKey, &[u8]> = TableDefinition::new("by_group");
/// The record of how each task ended (a checksummed `TaskRow`), by job and task number.
pub const ROWS: TableDefinition<(u64, u64), &[u8]> = TableDefinition::new("rows");
/// An index of tasks in order of completion: maps a job and a [`TaskRow::sequence`] to the task's number.
pub const BY_SEQUENCE: TableDefinition<(u64, u64), u64> = TableDefinition::new("by_sequence");
/// The checksummed record of each attempt that did not finish its task, by job, task and attempt number.
pub const ATTEMPTS: TableDefinition<AttemptKey, &[u8]> = TableDefinition::new("attempts");
/// The checksummed record of each request that added tasks to an open job, by job and the number of the first added
/// task.
pub const ADDITIONS: TableDefinition<(u64, u64), &[u8]> = TableDefinition::new("additions");
/// The checksummed record of each blob that belongs to a task, by its [`blob_key`].
pub const BLOBS: TableDefinition<BlobKey, &[u8]> = TableDefinition::new("blobs");
const BLOBS_BY_JOB: TableDefinition<(u64, [u8; 32], u64), ()> = TableDefinition::new("blobs_by_job");
/// Pairs of a job and one of its *sources*. A source is a job whose task results and blobs the first job uses: the job
/// itself, or an earlier job whose results it reuses.
pub const SOURCES: TableDefinition<(u64, u64), ()> = TableDefinition::new("sources");
/// The reverse index of `SOURCES`: each job that has task results, paired with a job that uses those results.
const USERS: TableDefinition<(u64, u64), ()> = TableDefinition::new("users");
/// The deleted jobs whose task results no other job uses any more. Those results are purged a few at a time.
const GARBAGE: TableDefinition<u64, ()> = TableDefinition::new("garbage");

/// The summary of each large job's task results, as far as they have been counted. This is only a cache, which may lag
/// or be missing.
pub const TALLIES: TableDefinition<u64, &[u8]> = TableDefinition::new("tallies");

/// The tables with which format 1 has indexed the jobs.
const FORMAT_1_INDEX: [&str; 3] = ["by_class", "buckets", "classes"];

pub type BlobKey = ([u8; 32], u64, u64);

/// Returns the key of a blob's record: its digest, its job, and the index of the event that recorded an agent's upload.
/// That index is 0 if the blob did not come from an agent.
pub fn blob_key(blob: &TaskBlob) -> BlobKey {
    (blob.digest.0, blob.job.0, if blob.is_from_agent { blob.recorded.0 } else { 0 })
}

/// Returns the range of all keys that start with a job.
fn keys_of(job: u64) -> RangeInclusive<(u64, u64)> {
    (job, 0)..=(job, u64::MAX)
}

/// Returns the IDs of the jobs whose task results `job` uses, including its own, oldest first.
fn sources_of(sources: &impl ReadableTable<(u64, u64), ()>, job: u64) -> io::Result<Vec<u64>> {
    let entries = sources.range(keys_of(job)).map_err(failure)?;
    entries.map(|entry| entry.map(|(key, _)| key.value().1).map_err(failure)).collect()
}

/// Returns the task result under `key`, a job and a task that the index [`BY_SEQUENCE`] lists. A missing result means
/// that the database is corrupt.
pub fn listed_row(rows: &impl ReadableTable<(u64, u64), &'static [u8]>, key: (u64, u64)) -> io::Result<TaskRow> {
    let bytes =
        rows.get(key).map_err(failure)?.ok_or_else(|| corrupt("a task result that an index lists is missing"))?;
    decode(bytes.value())
}

/// Returns the error that reports corruption in the database.
pub fn corrupt(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{FILE} is corrupt ({reason})"))
}

/// Converts any of redb's errors.
pub fn failure(error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => io::Error::new(error.kind(), format!("{FILE}: {error}")),
        redb::Error::Corrupted(reason) => corrupt(reason),
        other => io::Error::other(format!("{FILE}: {other}")),
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    cbor::write(value, &mut bytes).expect("every record is serializable");
    frame(VERSION, &bytes)
}

/// Checks a frame and returns its payload.
fn payload(bytes: &[u8]) -> Result<&[u8], String> {
    match unframe(bytes, usize::MAX).map_err(|error| error.to_string())? {
        (VERSION, payload, _) => Ok(payload),
        (other, ..) => Err(format!("format version {other}, but this build supports version {VERSION}")),
    }
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    cbor::read(&mut payload(bytes)?)
}

/// Decodes a stored record, and reports a malformed one as corruption.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    parse(bytes).map_err(corrupt)
}

/// Creates the tables that the database lacks, indexes any jobs that it has, and returns the point in the log up to
/// which it is current.
///
/// Format 1 has another index. That stays until the first [`write()`], because its release takes over again if the
/// upgrade fails. That release does not update today's index, which is therefore rebuilt while both exist.
pub fn prepare(database: &Database) -> io::Result<Position> {
    let existing = Vec::from_iter(database.begin_read().map_err(failure)?.list_tables().map_err(failure)?);
    let exists = |name: &str| existing.iter().any(|table| table.name() == name);
    if exists(classes::CLASSES.name()) && !FORMAT_1_INDEX.into_iter().any(exists) {
        return position(database);
    }
    let (transaction, position) = begin(database)?;
    for table in [classes::BY_CLASS, classes::BUCKETS, classes::CLASSES] {
        transaction.delete_table(table).map_err(failure)?;
    }
    let mut tables = Tables::open(&transaction)?;
    for entry in tables.jobs.iter().map_err(failure)? {
        // A corrupt record is left for the scrubber, so that it does not cost the node all the others.
        if let Ok(record) = decode::<RetiredJob>(entry.map_err(failure)?.1.value()) {
            tables.classes.add(&record)?;
        }
    }
    drop(tables);
    commit(transaction, position)?;
    Ok(position)
}

/// Returns the point in the log up to which the database is current.
///
/// # Errors
/// If `jobs.redb` is unreadable or corrupt.
pub fn position(database: &Database) -> io::Result<Position> {
    position_in(&database.begin_read().map_err(failure)?.open_table(POSITION).map_err(failure)?)
}

pub fn position_in(table: &impl ReadableTable<(), &'static [u8]>) -> io::Result<Position> {
    table.get(()).map_err(failure)?.map_or(Ok(Position::default()), |bytes| decode(bytes.value()))
}

/// Starts a write transaction, and returns it with the point in the log up to which the database is current.
fn begin(database: &Database) -> io::Result<(WriteTransaction, Position)> {
    let mut transaction = database.begin_write().map_err(failure)?;
    // Enable redb's quick repair. Without it, opening the database after a crash would read the whole file.
    transaction.set_quick_repair(true);
    let stored = position_in(&transaction.open_table(POSITION).map_err(failure)?)?;
    Ok((transaction, stored))
}

fn commit(transaction: WriteTransaction, position: Position) -> io::Result<()> {
    transaction.open_table(POSITION).map_err(failure)?.insert((), encode(&position).as_slice()).map_err(failure)?;
    transaction.commit().map_err(failure)
}

/// Applies those of `changes` that the database does not have yet, which brings it to `position`.
pub fn write(database: &Database, position: Position, changes: &VecDeque<(u64, RetiredChange)>) -> io::Result<()> {
    let (transaction, stored) = begin(database)?;
    for name in FORMAT_1_INDEX {
        transaction.delete_table(TableDefinition::<(), ()>::new(name)).map_err(failure)?;
    }
    let mut tables = Tables::open(&transaction)?;
    for (_, change) in changes.iter().filter(|(events, _)| *events > stored.head.events) {
        // A row, blob, addition or attempt registers its job as its own source, so that the data is purged once
        // neither it nor any job that reuses it is left.
        match change {
            RetiredChange::Add(record) => tables.add(record, &encode(&**record))?,
            RetiredChange::Relabel(change) => tables.relabel(change)?,
            RetiredChange::AddRows(rows) => {
                if let Some(first) = rows.first() {
                    tables.add_source(first.job.0, first.job.0)?;
                }
                for row in rows.iter() {
                    if let Some(origin) = row.origin {
                        tables.add_source(row.job.0, origin.job.0)?;
                    }
                    tables.add_row(row, &encode(row))?;
                }
            }
            RetiredChange::AddSource { job, source } => tables.add_source(job.0, source.0)?,
            RetiredChange::AddBlob(blob) => {
                tables.add_source(blob.job.0, blob.job.0)?;
                tables.add_blob(blob, &encode(blob))?;
            }
            RetiredChange::AddAddition(addition) => {
                tables.add_source(addition.job.0, addition.job.0)?;
                tables.add_addition(addition, &encode(&**addition))?;
            }
            RetiredChange::RemoveBlob(job, digest, upload) => tables.remove_blob((digest.0, job.0, upload.0))?,
            RetiredChange::AddAttempt(attempt) => {
                tables.add_source(attempt.lease.job.0, attempt.lease.job.0)?;
                tables.add_attempt(attempt, &encode(&**attempt))?;
            }
            RetiredChange::RemoveJob(job) => {
                tables.remove(job.0)?;
                tables.remove_sources(job.0)?;
            }
        }
    }
    drop(tables);
    commit(transaction, position)
}

/// Caches the summary (tally) of a job's task results. Does nothing if the database has no task records of the job,
/// because the summary would then never be removed.
pub fn store_tally(database: &Database, job: u64, tally: &impl Serialize) -> io::Result<()> {
    let (transaction, position) = begin(database)?;
    let mut tables = Tables::open(&transaction)?;
    if tables.sources.get((job, job)).map_err(failure)?.is_some() {
        tables.tallies.insert(job, encode(tally).as_slice()).map_err(failure)?;
    }
    drop(tables);
    commit(transaction, position)
}

/// Removes up to `count_max` task results and other records of deleted jobs that no job uses any more, and returns
/// whether there were any.
pub fn purge(database: &Database, count_max: usize) -> io::Result<bool> {
    let garbage = database.begin_read().map_err(failure)?.open_table(GARBAGE).map_err(failure)?;
    if garbage.first().map_err(failure)?.is_none() {
        return Ok(false);
    }
    drop(garbage);
    let (transaction, position) = begin(database)?;
    let mut tables = Tables::open(&transaction)?;
    for _ in 0..count_max {
        let Some(job) = tables.garbage.first().map_err(failure)?.map(|(job, _)| job.value()) else { break };
        // Each round removes one record, rows first. A job leaves the garbage list once it has none left.
        match tables.last_row(job)? {
            Some((sequence, task)) => tables.remove_row(job, sequence, task)?,
            None if tables.remove_one_blob(job)?
                || tables.remove_one_attempt(job)?
                || tables.remove_one_addition(job)? => {}
            None => drop(tables.garbage.remove(job).map_err(failure)?),
        }
    }
    drop(tables);
    commit(transaction, position).map(|()| true)
}

/// Rolls the database back to `position` in the log, by removing the jobs and the task records that were added after
/// it.
pub fn rewind(database: &Database, position: Position) -> io::Result<()> {
    let (transaction, _) = begin(database)?;
    let mut tables = Tables::open(&transaction)?;
    let mut retired_later = Vec::new();
    for entry in tables.jobs.iter().map_err(failure)? {
        let record: RetiredJob = decode(entry.map_err(failure)?.1.value())?;
        if record.retired.0 > position.head.events {
            retired_later.push(record.id.0);
        }
    }
    for id in retired_later {
        tables.remove(id)?;
    }

    let is_later = |bytes: &[u8]| decode::<TaskBlob>(bytes).is_ok_and(|blob| blob.recorded.0 > position.head.events);
    tables.blobs.retain(|_, bytes| !is_later(bytes)).map_err(failure)?;
    let is_later =
        |bytes: &[u8]| decode::<EndedAttempt>(bytes).is_ok_and(|attempt| attempt.recorded.0 > position.head.events);
    tables.attempts.retain(|_, bytes| !is_later(bytes)).map_err(failure)?;
    let is_later =
        |bytes: &[u8]| decode::<Addition>(bytes).is_ok_and(|addition| addition.recorded.0 > position.head.events);
    tables.additions.retain(|_, bytes| !is_later(bytes)).map_err(failure)?;

    let job_sources = tables.sources.iter().map_err(failure)?.map(|entry| entry.map(|(key, _)| key.value()));
    let job_sources: Vec<(u64, u64)> = job_sources.collect::<Result<_, _>>().map_err(failure)?;
    for (job, source) in job_sources {
        // A job's ID is the index of its submission, so this job did not exist yet at `position`.
        if job > position.head.events {
            tables.remove_sources(job)?;
            continue;
        }
        while let Some((sequence, task)) = tables.last_row(source)?
            && listed_row(&tables.rows, (source, task))?.recorded.0 > position.head.events
        {
            tables.remove_row(source, sequence, task)?;
        }
    }
    drop(tables);
    commit(transaction, position)
}

/// The tables within a write transaction.
struct Tables<'t> {
    jobs: Table<'t, u64, &'static [u8]>,
    classes: ClassTables<'t>,
    by_end: Table<'t, (u64, u64, u64), ()>,
    by_group: Table<'t, GroupKey, &'static [u8]>,
    rows: Table<'t, (u64, u64), &'static [u8]>,
    by_sequence: Table<'t, (u64, u64), u64>,
    attempts: Table<'t, AttemptKey, &'static [u8]>,
    additions: Table<'t, (u64, u64), &'static [u8]>,
    sources: Table<'t, (u64, u64), ()>,
    users: Table<'t, (u64, u64), ()>,
    garbage: Table<'t, u64, ()>,
    blobs: Table<'t, BlobKey, &'static [u8]>,
    blobs_by_job: Table<'t, (u64, [u8; 32], u64), ()>,
    tallies: Table<'t, u64, &'static [u8]>,
}

impl<'t> Tables<'t> {
    fn open(transaction: &'t WriteTransaction) -> io::Result<Tables<'t>> {
        Ok(Tables {
            jobs: transaction.open_table(JOBS).map_err(failure)?,
            classes: ClassTables::open(transaction)?,
            by_end: transaction.open_table(BY_END).map_err(failure)?,
            by_group: transaction.open_table(BY_GROUP).map_err(failure)?,
            rows: transaction.open_table(ROWS).map_err(failure)?,
            by_sequence: transaction.open_table(BY_SEQUENCE).map_err(failure)?,
            attempts: transaction.open_table(ATTEMPTS).map_err(failure)?,
            additions: transaction.open_table(ADDITIONS).map_err(failure)?,
            sources: transaction.open_table(SOURCES).map_err(failure)?,
            users: transaction.open_table(USERS).map_err(failure)?,
            garbage: transaction.open_table(GARBAGE).map_err(failure)?,
            blobs: transaction.open_table(BLOBS).map_err(failure)?,
            blobs_by_job: transaction.open_table(BLOBS_BY_JOB).map_err(failure)?,
            tallies: transaction.open_table(TALLIES).map_err(failure)?,
        })
    }

    /// Stores a retired job's record, and adds it to the indexes and totals.
    fn add(&mut self, record: &RetiredJob, encoded: &[u8]) -> io::Result<()> {
        self.jobs.insert(record.id.0, encoded).map_err(failure)?;
        self.by_end.insert(end_key(record), ()).map_err(failure)?;
        if let Some(key) = group_key(record) {
            self.by_group.insert(key, encode(&Member::of(record.id, &record.job)).as_slice()).map_err(failure)?;
        }
        self.classes.add(record)
    }

    /// Changes a retired job's labels. A corrupt record is left for the repair, so that it does not block other writes.
    fn relabel(&mut self, change: &Relabelling) -> io::Result<()> {
        let stored = self.jobs.get(change.job.0).map_err(failure)?.map(|bytes| decode::<RetiredJob>(bytes.value()));
        let Some(Ok(record)) = stored else { return Ok(()) };
        let record = record.relabelled(change);
        self.remove(record.id.0)?;
        self.add(&record, &encode(&record))
    }

    /// Removes a retired job's record, if there is one, along with its part in the indexes and totals.
    fn remove(&mut self, id: u64) -> io::Result<()> {
        let removed = self.jobs.remove(id).map_err(failure)?.map(|bytes| decode::<RetiredJob>(bytes.value()));
        let record = match removed {
            None => return Ok(()),
            Some(Ok(record)) => record,
            Some(Err(_)) => return self.remove_from_indexes(id),
        };
        self.by_end.remove(end_key(&record)).map_err(failure)?;
        if let Some(key) = group_key(&record) {
            self.by_group.remove(key).map_err(failure)?;
        }
        self.classes.remove(&record)
    }

    /// Removes a job whose record is corrupt from the indexes and totals. Its keys are unknown, so this scans them.
    fn remove_from_indexes(&mut self, id: u64) -> io::Result<()> {
        self.by_end.retain(|(_, _, job), ()| job != id).map_err(failure)?;
        self.by_group.retain(|(_, _, _, job), _| job != id).map_err(failure)?;
        self.classes.remove_unknown(id)
    }

    /// Stores a task's result. It replaces any earlier result of the same task, which a verified job may have
    /// withdrawn.
    fn add_row(&mut self, row: &TaskRow, encoded: &[u8]) -> io::Result<()> {
        let task = u64::from(row.task);
        let replaced = self.rows.insert((row.job.0, task), encoded).map_err(failure)?;
        match replaced.map(|bytes| decode::<TaskRow>(bytes.value())) {
            None => {}
            Some(Ok(replaced)) => drop(self.by_sequence.remove((row.job.0, replaced.sequence)).map_err(failure)?),
            Some(Err(_)) => {
                self.by_sequence.retain_in(keys_of(row.job.0), |_, listed| listed != task).map_err(failure)?
            }
        }
        self.by_sequence.insert((row.job.0, row.sequence), task).map(drop).map_err(failure)
    }

    /// Records a job's blob. If several requests that add tasks to the job bring the same blob, the first record is
    /// kept.
    fn add_blob(&mut self, blob: &TaskBlob, encoded: &[u8]) -> io::Result<()> {
        let key @ (digest, job, upload) = blob_key(blob);
        if self.blobs.get(key).map_err(failure)?.is_none() {
            self.blobs.insert(key, encoded).map_err(failure)?;
            self.blobs_by_job.insert((job, digest, upload), ()).map_err(failure)?;
        }
        Ok(())
    }

    /// Removes one of a job's blobs. Returns `false` if there are none left.
    fn remove_one_blob(&mut self, job: u64) -> io::Result<bool> {
        let first = self.blobs_by_job.range((job, [0; 32], 0)..(job + 1, [0; 32], 0)).map_err(failure)?.next();
        let first = first.transpose().map_err(failure)?.map(|(key, _)| key.value());
        let Some((_, digest, upload)) = first else { return Ok(false) };
        self.remove_blob((digest, job, upload))?;
        Ok(true)
    }

    fn remove_blob(&mut self, key @ (digest, job, upload): BlobKey) -> io::Result<()> {
        self.blobs_by_job.remove((job, digest, upload)).map_err(failure)?;
        self.blobs.remove(key).map(drop).map_err(failure)
    }

    fn add_attempt(&mut self, attempt: &EndedAttempt, encoded: &[u8]) -> io::Result<()> {
        self.attempts.insert(attempt_key(attempt), encoded).map(drop).map_err(failure)
    }

    /// Removes one of a job's attempts. Returns `false` if there are none left.
    fn remove_one_attempt(&mut self, job: u64) -> io::Result<bool> {
        let first = self.attempts.range((job, 0, 0)..(job + 1, 0, 0)).map_err(failure)?.next();
        let Some(key) = first.transpose().map_err(failure)?.map(|(key, _)| key.value()) else { return Ok(false) };
        self.attempts.remove(key).map_err(failure)?;
        Ok(true)
    }

    fn add_addition(&mut self, addition: &Addition, encoded: &[u8]) -> io::Result<()> {
        self.additions.insert(addition_key(addition), encoded).map(drop).map_err(failure)
    }

    /// Removes the record of one request that added tasks to a job. Returns `false` if there are none left.
    fn remove_one_addition(&mut self, job: u64) -> io::Result<bool> {
        let first = self.additions.range(keys_of(job)).map_err(failure)?.next();
        let Some(key) = first.transpose().map_err(failure)?.map(|(key, _)| key.value()) else { return Ok(false) };
        self.additions.remove(key).map_err(failure)?;
        Ok(true)
    }

    /// Returns the job's most recently stored task result, as its position in the order of completion and its task
    /// number.
    fn last_row(&self, job: u64) -> io::Result<Option<(u64, u64)>> {
        let Some(last) = self.by_sequence.range(keys_of(job)).map_err(failure)?.next_back() else { return Ok(None) };
        let (key, task) = last.map_err(failure)?;
        let (_, sequence) = key.value();
        Ok(Some((sequence, task.value())))
    }

    fn remove_row(&mut self, job: u64, sequence: u64, task: u64) -> io::Result<()> {
        self.rows.remove((job, task)).map_err(failure)?;
        self.by_sequence.remove((job, sequence)).map(drop).map_err(failure)
    }

    /// Records that `job` uses the task results and blobs of the job `source`, which keeps them from being purged.
    fn add_source(&mut self, job: u64, source: u64) -> io::Result<()> {
        if self.sources.get((job, source)).map_err(failure)?.is_none() {
            self.sources.insert((job, source), ()).map_err(failure)?;
            self.users.insert((source, job), ()).map_err(failure)?;
            self.garbage.remove(source).map_err(failure)?;
        }
        Ok(())
    }

    /// Records that a deleted job uses no task results any more, neither its own nor reused ones. Results that no other
    /// job uses are marked for purging.
    fn remove_sources(&mut self, job: u64) -> io::Result<()> {
        self.tallies.remove(job).map_err(failure)?;
        for source in sources_of(&self.sources, job)? {
            self.sources.remove((job, source)).map_err(failure)?;
            self.users.remove((source, job)).map_err(failure)?;
            if self.users.range(keys_of(source)).map_err(failure)?.next().is_none() {
                self.garbage.insert(source, ()).map_err(failure)?;
            }
        }
        Ok(())
    }
}

fn group_key(RetiredJob { id, job, .. }: &RetiredJob) -> Option<GroupKey> {
    GroupId::of(&job.submitted).map(|group| (job.project().0, group.owner.0, group.hash, id.0))
}

fn end_key(RetiredJob { id, job, .. }: &RetiredJob) -> (u64, u64, u64) {
    (job.project().0, job.ended_at.unwrap_or_default().0, id.0)
}

fn attempt_key(EndedAttempt { lease, .. }: &EndedAttempt) -> AttemptKey {
    (lease.job.0, lease.shard, lease.attempt)
}

fn addition_key(addition: &Addition) -> (u64, u64) {
    (addition.job.0, addition.tasks.first.into())
}
