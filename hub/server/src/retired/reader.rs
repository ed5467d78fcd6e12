//! Queries over the database of finished jobs and of task *rows*, the records of how each task ended. No query reads
//! more than it returns, apart from a bounded number of index entries.

mod classes;

pub use classes::{Class, Totals};

use super::Member;
use super::damage::Alarm;
use super::recent::{Entries, Recent, or_error, overlay};
use super::tables::{
    ADDITIONS, ATTEMPTS, BLOBS, BY_END, BY_GROUP, BY_SEQUENCE, JOBS, POSITION, ROWS, SOURCES, TALLIES, blob_key,
    corrupt, decode, dump, failure, listed_row, position_in,
};
use forge_api::group::GroupId;
use forge_event::{AttemptNumber, Digest, JobId, ProjectId, ShardIndex, Timestamp};
use forge_projections::jobs::Addition;
use forge_projections::{EndedAttempt, RetiredChange, RetiredJob, TaskBlob, TaskRow};
use redb::{Database, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable};
use std::collections::BTreeMap;
use std::io;
use std::iter::Peekable;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

/// A sequence of job ids, in ascending or descending order.
pub type Ids<'a> = Box<dyn Iterator<Item = io::Result<JobId>> + 'a>;

/// A sequence of task results (rows), one for each task, which are read from disk as the iterator is consumed.
pub type Rows = Box<dyn Iterator<Item = io::Result<TaskRow>>>;

/// A sequence of task results (rows) as they are stored, where one record may cover a range of tasks.
type StoredRows = Entries<TaskRow>;

/// A consistent view of the database of finished jobs and task results, including the changes that are only queued. It
/// may be ahead of any given state. All methods block, and fail if the database is corrupt or cannot be read.
pub struct Reader {
    pub(super) transaction: ReadTransaction,
    jobs: ReadOnlyTable<u64, &'static [u8]>,
    recent: Arc<Recent>,
    alarm: Alarm,
}

impl Reader {
    /// Combines the database with the `queued` changes, each of which comes with the last event of its batch.
    pub(super) fn new(database: &Database, mut queued: Vec<(u64, RetiredChange)>, alarm: Alarm) -> io::Result<Reader> {
        let transaction = database.begin_read().map_err(failure)?;
        if !queued.is_empty() {
            let stored = position_in(&transaction.open_table(POSITION).map_err(failure)?)?;
            queued.retain(|(events, _)| *events > stored.head.events);
        }
        let jobs = transaction.open_table(JOBS).map_err(failure)?;
        let reader = Reader { jobs, transaction, recent: Arc::default(), alarm };
        let mut recent = Recent::default();
        for (_, change) in queued {
            recent.apply(change, |id| reader.stored_job(id));
        }
        Ok(Reader { recent: recent.into(), ..reader })
    }

    /// Returns the record of a finished job that has moved to this database, or `None` if there is none.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn get(&self, id: JobId) -> io::Result<Option<RetiredJob>> {
        match self.recent.jobs.get(&id.0) {
            Some(recent) => Ok(recent.as_deref().cloned()),
            None => self.stored_job(id),
        }
    }

    /// Returns the cached summary of a job's task results that was last [stored](super::RetiredJobs::store_tally), or
    /// `None` if there is none or it cannot be read.
    pub fn tally<T: serde::de::DeserializeOwned>(&self, job: JobId) -> Option<T> {
        let table = self.transaction.open_table(TALLIES).ok()?;
        let bytes = table.get(job.0).ok()??;
        decode(bytes.value()).ok()
    }

    fn stored_job(&self, id: JobId) -> io::Result<Option<RetiredJob>> {
        self.jobs.get(id.0).map_err(failure)?.map(|bytes| decode(bytes.value())).transpose()
    }

    /// Returns the records that say which jobs' tasks have uploaded the blob `digest`, newest job first. Some of the
    /// jobs may have been deleted.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn blobs(&self, digest: &Digest) -> io::Result<impl Iterator<Item = io::Result<TaskBlob>> + use<>> {
        let table = self.transaction.open_table(BLOBS).map_err(failure)?;
        let digest = digest.0;
        let recent = self.recent.clone();
        let mut job = u64::MAX;
        let added = recent.blobs.range((digest, 0, 0)..(digest, job, 0)).filter_map(|(_, blob)| *blob);
        let mut unreturned_records = Vec::from_iter(added);
        let mut next = move || -> io::Result<Option<TaskBlob>> {
            while unreturned_records.is_empty() {
                // Step back to the next older job that has the blob. Keys are ordered by digest, then by job.
                let last = table.range((digest, 0, 0)..(digest, job, 0)).map_err(failure)?.next_back();
                let Some(last) = last else { return Ok(None) };
                let (key, _) = last.map_err(failure)?;
                (_, job, _) = key.value();
                // Read at most two records per job, because a million tasks may upload the same blob. The first two
                // include the record of its use as an added task's input, if any, and the oldest upload by an agent.
                for entry in table.range((digest, job, 0)..(digest, job + 1, 0)).map_err(failure)? {
                    let (key, bytes) = entry.map_err(failure)?;
                    if !matches!(recent.blobs.get(&key.value()), Some(None)) {
                        unreturned_records.push(decode(bytes.value())?);
                    }
                    if unreturned_records.len() == 2 {
                        break;
                    }
                }
            }
            Ok(unreturned_records.pop())
        };
        Ok(std::iter::from_fn(move || next().transpose()))
    }

    /// Calls `visit` with every undamaged record of a blob that belongs to a task, in the order of the blobs' digests.
    pub(super) fn visit_blobs(&self, mut visit: impl FnMut(TaskBlob) -> io::Result<()>) -> io::Result<()> {
        let mut skip = |error| {
            self.alarm.note(&error);
            Ok(())
        };
        let mut added = self.recent.blobs.values().flatten().copied().peekable();
        dump::blobs(&self.transaction, &mut skip, |stored| {
            while let Some(blob) = added.next_if(|blob| blob.digest < stored.digest) {
                visit(blob)?;
            }
            let is_removed = matches!(self.recent.blobs.get(&blob_key(&stored)), Some(None));
            if is_removed { Ok(()) } else { visit(stored) }
        })?;
        added.try_for_each(visit)
    }

    /// Returns whether a job has task results that may be read. A deleted job has none, although its results stay on
    /// disk while other jobs reuse them.
    fn has_rows(&self, job: JobId) -> io::Result<bool> {
        if let Some(None) = self.recent.jobs.get(&job.0) {
            return Ok(false);
        }
        if self.recent.rows.range((job.0, 0)..(job.0 + 1, 0)).next().is_some() {
            return Ok(true);
        }
        let sources = self.transaction.open_table(SOURCES).map_err(failure)?;
        Ok(sources.get((job.0, job.0)).map_err(failure)?.is_some())
    }

    /// Returns the record of how a task ended (its row), or `None` if the task has not finished. The job itself may be
    /// active or finished.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn row(&self, job: JobId, task: ShardIndex) -> io::Result<Option<TaskRow>> {
        self.rows(job, task.into()..u64::from(task) + 1, false)?.next().transpose()
    }

    /// Returns the results (rows) of the finished tasks in a range of a job's tasks, ordered by task. `0..u64::MAX`
    /// scans them all.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn rows(&self, job: JobId, tasks: Range<u64>, descending: bool) -> io::Result<Rows> {
        if tasks.is_empty() || !self.has_rows(job)? {
            return Ok(Box::new(std::iter::empty()));
        }
        let table = Rc::new(self.transaction.open_table(ROWS).map_err(failure)?);
        let stored = covering(&table, &self.recent, job, tasks.clone())?;
        let task_number = |row: &TaskRow| row.task.into();
        Ok(each_task(self.resolved(stored, tasks.clone(), task_number)?, tasks, task_number, descending))
    }

    /// Returns a job's task results (rows) in order of completion, for a range of positions in that order
    /// ([`TaskRow::sequence`]). A result that is added later has a higher position than all of these, so `last +
    /// 1..u64::MAX` resumes after position `last`.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn rows_by_completion(&self, job: JobId, sequences: Range<u64>, descending: bool) -> io::Result<Rows> {
        Ok(each_task(self.stored_rows(job, sequences.clone())?, sequences, |row| row.sequence, descending))
    }

    /// Like [`Reader::rows_by_completion`], but returns the records as they are stored, where one may cover several
    /// tasks. The first record may start before the range.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn stored_rows(&self, job: JobId, sequences: Range<u64>) -> io::Result<StoredRows> {
        if sequences.is_empty() || !self.has_rows(job)? {
            return Ok(Box::new(std::iter::empty()));
        }
        let index = self.transaction.open_table(BY_SEQUENCE).map_err(failure)?;
        let table = self.transaction.open_table(ROWS).map_err(failure)?;
        let keys = floor(&index, &self.recent.by_sequence, job.0, sequences.start)?..(job.0, sequences.end);
        let entries = index.range_owned(keys.clone()).map_err(failure)?;
        let rows = entries.map(move |entry| {
            let (key, task) = entry.map_err(failure)?;
            listed_row(&table, (key.value().0, task.value()))
        });
        // A queued row replaces the stored row of its task.
        let recent = self.recent.clone();
        let rows =
            rows.filter(move |row| !matches!(row, Ok(row) if recent.rows.contains_key(&(job.0, u64::from(row.task)))));
        let later = self.recent.by_sequence.range(keys).map(|(_, task)| Ok(self.recent.rows[&(job.0, *task)].clone()));
        self.resolved(Box::new(rows.chain(Vec::from_iter(later))), sequences, |row| row.sequence)
    }

    /// Replaces each stored record that only refers to a range of reused results with those results, which it reads
    /// from the earlier job. It reads only the results whose `key` (a task number or a position in the order of
    /// completion) is in `wanted`.
    fn resolved(&self, stored: StoredRows, wanted: Range<u64>, key: fn(&TaskRow) -> u64) -> io::Result<StoredRows> {
        let table = Rc::new(self.transaction.open_table(ROWS).map_err(failure)?);
        let recent = self.recent.clone();
        let resolve = move |row: TaskRow| -> io::Result<StoredRows> {
            let Some(origin) = row.origin else { return Ok(Box::new(std::iter::once(Ok(row)))) };
            // Maps a bound of `wanted` to the earlier job's task number, clamped to the tasks that this row covers.
            let original_task =
                |bound: u64| u64::from(origin.task) + bound.saturating_sub(key(&row)).min(row.batch.count());
            let originals =
                covering(&table, &recent, origin.job, original_task(wanted.start)..original_task(wanted.end))?;
            Ok(Box::new(originals.map(move |original| {
                row.resolve(original?).ok_or_else(|| corrupt("the record of a reused task result is missing"))
            })))
        };
        let rows = stored.flat_map(move |row| or_error(row.and_then(&resolve)));
        Ok(Box::new(rows.inspect(self.alarm.watcher())))
    }

    /// Returns the record of the request that added `task` to an open job, or `None` if no such task has been added to
    /// the job.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn addition(&self, job: JobId, task: ShardIndex) -> io::Result<Option<Addition>> {
        let table = self.transaction.open_table(ADDITIONS).map_err(failure)?;
        let key = floor(&table, &self.recent.additions, job.0, task.into())?;
        let addition = match self.recent.additions.get(&key) {
            Some(recent) => Some(Addition::clone(recent)),
            None => {
                let found = table.get(key).map_err(failure)?;
                found.map(|bytes| decode::<Addition>(bytes.value())).inspect(self.alarm.watcher()).transpose()?
            }
        };
        Ok(addition.filter(|addition| task <= addition.tasks.last))
    }

    /// Returns a task's ended attempts, oldest first.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn attempts(&self, job: JobId, task: ShardIndex) -> io::Result<Entries<EndedAttempt>> {
        let table = self.transaction.open_table(ATTEMPTS).map_err(failure)?;
        let stored = move |numbers: Range<u64>| -> io::Result<Entries<EndedAttempt>> {
            let key = |number| (job.0, task, number as AttemptNumber);
            let entries = table.range_owned(key(numbers.start)..=key(numbers.end - 1)).map_err(failure)?;
            Ok(Box::new(entries.map(|entry| decode(entry.map_err(failure)?.1.value()))))
        };
        let recent = self.recent.attempts.get(&(job, task)).into_iter().flatten();
        let changed = recent.map(|(number, attempt)| (*number, Some(EndedAttempt::clone(attempt))));
        Ok(Box::new(overlay(0..u64::from(AttemptNumber::MAX) + 1, changed, stored).inspect(self.alarm.watcher())))
    }

    /// Returns the latest of a task's ended attempts that `is_wanted` accepts. The attempt that finished the task is
    /// usually not among them, because it is stored as the task's result instead.
    pub fn last_attempt(
        &self,
        job: JobId,
        task: ShardIndex,
        is_wanted: impl Fn(&EndedAttempt) -> bool,
    ) -> io::Result<Option<EndedAttempt>> {
        for attempt in self.attempts(job, task)?.rev() {
            let attempt = attempt?;
            if is_wanted(&attempt) {
                return Ok(Some(attempt));
            }
        }
        Ok(None)
    }

    /// Converts a time into a bound on job IDs: the jobs in this database with at least the returned ID were created at
    /// or after `time`, and those with a lower ID before it.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn first_id_since(&self, time: Timestamp) -> io::Result<u64> {
        let last = self.jobs.last().map_err(failure)?.map_or(0, |(id, _)| id.value());
        // A binary search. Ids have gaps, so each step looks at the first job at or after the middle.
        let mut low = 0;
        let mut high = last + 1;
        while low < high {
            let middle = u64::midpoint(low, high);
            let next = self.jobs.range(middle..).map_err(failure)?.next().transpose().map_err(failure)?;
            match next.map(|(_, bytes)| decode::<RetiredJob>(bytes.value())).transpose()? {
                Some(record) if record.job.created_at < time => low = record.id.0 + 1,
                _ => high = middle,
            }
        }
        let earlier = self.recent.jobs.values().flatten().filter(|record| record.job.created_at < time);
        Ok(earlier.map(|record| record.id.0 + 1).fold(low, u64::max))
    }

    /// Returns the jobs of a project's group within `ids`, oldest first.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn members(
        &self,
        project: ProjectId,
        group: GroupId,
        ids: Range<u64>,
    ) -> io::Result<impl DoubleEndedIterator<Item = io::Result<Member>> + use<>> {
        let table = self.transaction.open_table(BY_GROUP).map_err(failure)?;
        let stored = move |ids: Range<u64>| -> io::Result<Entries<Member>> {
            let key = |id: u64| (project.0, group.owner.0, group.hash, id);
            let entries = table.range_owned(key(ids.start)..key(ids.end)).map_err(failure)?;
            Ok(Box::new(entries.map(|entry| decode(entry.map_err(failure)?.1.value()))))
        };
        let entry_of = |RetiredJob { id, job, .. }: &RetiredJob| {
            let is_member = job.project() == project && GroupId::of(&job.submitted) == Some(group);
            if is_member { Some(Member::of(*id, job)) } else { None }
        };
        Ok(self.recent.over_index(ids, entry_of, stored))
    }

    /// Returns up to `limit` of a project's jobs that ended at or before `time` with their end times, oldest first.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn ended_by(&self, project: ProjectId, time: Timestamp, limit: usize) -> io::Result<Vec<(Timestamp, JobId)>> {
        let table = self.transaction.open_table(BY_END).map_err(failure)?;
        let entries = table.range((project.0, 0, 0)..=(project.0, time.0, u64::MAX)).map_err(failure)?;
        let mut jobs = Vec::new();
        for entry in entries.take(limit.saturating_add(self.recent.jobs.len())) {
            let (key, _) = entry.map_err(failure)?;
            let (_, ended_at, id) = key.value();
            if !self.recent.jobs.contains_key(&id) {
                jobs.push((Timestamp(ended_at), JobId(id)));
            }
        }
        for record in self.recent.jobs.values().flatten() {
            let ended_at = record.job.ended_at.unwrap_or_default();
            if record.job.project() == project && ended_at <= time {
                jobs.push((ended_at, record.id));
            }
        }
        jobs.sort_unstable();
        jobs.truncate(limit);
        Ok(jobs)
    }
}

/// Returns the greatest key `(job, n)` with `n <= number` in the table or in `recent`, or `(job, number)` if there is
/// none. One stored record can cover a range of tasks, so a scan for `number` has to start at that key.
fn floor<V: redb::Value, R>(
    table: &ReadOnlyTable<(u64, u64), V>,
    recent: &BTreeMap<(u64, u64), R>,
    job: u64,
    number: u64,
) -> io::Result<(u64, u64)> {
    let keys = (job, 0)..=(job, number);
    let last_stored = table.range(keys.clone()).map_err(failure)?.next_back().transpose().map_err(failure)?;
    let last_recent = recent.range(keys).next_back().map(|(key, _)| *key);
    Ok(last_stored.map(|(key, _)| key.value()).max(last_recent).unwrap_or((job, number)))
}

/// Splits stored task results, each of which may cover a range of tasks, into one per task. Keeps those whose `key` is
/// in `wanted`.
fn each_task(
    stored: impl DoubleEndedIterator<Item = io::Result<TaskRow>> + 'static,
    wanted: Range<u64>,
    key: fn(&TaskRow) -> u64,
    descending: bool,
) -> Rows {
    let rows = stored.flat_map(|row| -> StoredRows {
        match row {
            Ok(row) => Box::new(row.each_task().map(Ok)),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    });
    let rows = rows.filter(move |row| match row {
        Ok(row) => wanted.contains(&key(row)),
        Err(_) => true,
    });
    if descending { Box::new(rows.rev()) } else { Box::new(rows) }
}

/// Returns the stored results that cover a range of a job's tasks. The first may begin before the range.
fn covering(
    table: &Rc<ReadOnlyTable<(u64, u64), &'static [u8]>>,
    recent: &Recent,
    job: JobId,
    tasks: Range<u64>,
) -> io::Result<StoredRows> {
    if tasks.is_empty() {
        return Ok(Box::new(std::iter::empty()));
    }
    let (_, first) = floor(table, &recent.rows, job.0, tasks.start)?;
    let added =
        recent.rows.range((job.0, first)..(job.0, tasks.end)).map(|((_, task), row)| (*task, Some(row.clone())));
    let table = table.clone();
    Ok(overlay(first..tasks.end, added, move |tasks| {
        let entries = table.range_owned((job.0, tasks.start)..(job.0, tasks.end)).map_err(failure)?;
        Ok(Box::new(entries.map(|entry| decode(entry.map_err(failure)?.1.value()))))
    }))
}

/// Merges sequences that are all in the same order into one without duplicates. Errors are passed on at once.
pub fn merge(sequences: Vec<Ids<'_>>, descending: bool) -> impl Iterator<Item = io::Result<JobId>> {
    let mut sequences: Vec<Peekable<Ids<'_>>> = sequences.into_iter().map(Iterator::peekable).collect();
    std::iter::from_fn(move || {
        if let Some(error) = sequences.iter_mut().find_map(|ids| ids.next_if(Result::is_err)) {
            return Some(error);
        }
        let heads = sequences.iter_mut().filter_map(|ids| ids.peek()?.as_ref().ok().copied());
        let next = if descending { heads.max() } else { heads.min() }?;
        // Advance every sequence that starts with this ID, which removes the duplicates.
        for ids in &mut sequences {
            ids.next_if(|id| id.as_ref().is_ok_and(|id| *id == next));
        }
        Some(Ok(next))
    })
}
