//! The changes that are queued but not yet in the database of finished jobs, indexed so that a reader can combine them
//! with the tables on disk.

use super::tables::{BlobKey, blob_key};
use forge_event::{JobId, ShardIndex};
use forge_projections::jobs::Addition;
use forge_projections::{EndedAttempt, RetiredChange, RetiredJob, TaskBlob, TaskRow};
use std::collections::BTreeMap;
use std::io;
use std::iter::once;
use std::ops::Range;
use std::sync::Arc;

/// A sorted sequence of records, which are read as it is consumed.
pub type Entries<T> = Box<dyn DoubleEndedIterator<Item = io::Result<T>>>;

/// The records that have changed, under the keys that they have in the database. `None` marks a removal.
#[derive(Default)]
pub struct Recent {
    pub jobs: BTreeMap<u64, Option<Arc<RetiredJob>>>,
    pub rows: BTreeMap<(u64, u64), TaskRow>,
    pub by_sequence: BTreeMap<(u64, u64), u64>,
    pub attempts: BTreeMap<(JobId, ShardIndex), BTreeMap<u64, Arc<EndedAttempt>>>,
    pub additions: BTreeMap<(u64, u64), Arc<Addition>>,
    pub blobs: BTreeMap<BlobKey, Option<TaskBlob>>,
}

impl Recent {
    /// Applies a change. `stored_job` reads a job's record from the database.
    pub fn apply(&mut self, change: RetiredChange, stored_job: impl Fn(JobId) -> io::Result<Option<RetiredJob>>) {
        match change {
            RetiredChange::Add(record) => drop(self.jobs.insert(record.id.0, Some(record))),
            RetiredChange::RemoveJob(job) => drop(self.jobs.insert(job.0, None)),
            RetiredChange::Relabel(change) => {
                let record = match self.jobs.get(&change.job.0) {
                    Some(recent) => Ok(recent.as_deref().cloned()),
                    None => stored_job(change.job),
                };
                // An unreadable record must fail only the queries that need it.
                if let Ok(Some(record)) = record {
                    self.jobs.insert(change.job.0, Some(record.relabelled(&change).into()));
                }
            }
            RetiredChange::AddRows(rows) => {
                for row in rows.iter() {
                    if let Some(replaced) = self.rows.insert((row.job.0, row.task.into()), row.clone()) {
                        self.by_sequence.remove(&(row.job.0, replaced.sequence));
                    }
                    self.by_sequence.insert((row.job.0, row.sequence), row.task.into());
                }
            }
            RetiredChange::AddAttempt(attempt) => {
                let lease = attempt.lease;
                self.attempts.entry((lease.job, lease.shard)).or_default().insert(lease.attempt.into(), attempt);
            }
            RetiredChange::AddAddition(addition) => {
                self.additions.insert((addition.job.0, addition.tasks.first.into()), addition);
            }
            RetiredChange::AddBlob(blob) => drop(self.blobs.entry(blob_key(&blob)).or_insert(Some(blob))),
            RetiredChange::RemoveBlob(job, digest, upload) => {
                self.blobs.insert((digest.0, job.0, upload.0), None);
            }
            // The link from a job to the job whose results it reuses only decides what is purged, so readers ignore it.
            RetiredChange::AddSource { .. } => {}
        }
    }

    /// Reads a range of an index that is ordered by job ID, with the queued changes applied. `stored` reads the index
    /// on disk, and `entry_of` returns a changed job's entry in that index, or `None` if it has none.
    pub fn over_index<T: 'static>(
        &self,
        ids: Range<u64>,
        entry_of: impl Fn(&RetiredJob) -> Option<T>,
        stored: impl Fn(Range<u64>) -> io::Result<Entries<T>> + 'static,
    ) -> Entries<T> {
        let changed = self.jobs.range(ids.start..).map(|(id, record)| (*id, record.as_deref().and_then(&entry_of)));
        overlay(ids, changed, stored)
    }
}

/// Returns the records in a range of `keys`, with pending changes applied. `stored` reads a range from disk. `changed`
/// lists the changes in ascending order of their keys, from the start of the range: each replaces the stored record, or
/// removes it if it is `None`.
pub fn overlay<T: 'static>(
    keys: Range<u64>,
    changed: impl Iterator<Item = (u64, Option<T>)>,
    stored: impl Fn(Range<u64>) -> io::Result<Entries<T>> + 'static,
) -> Entries<T> {
    // Each stretch is a range without changes, and the changed record that follows it.
    let mut stretches = Vec::new();
    let mut start = keys.start;
    for (key, record) in changed.take_while(|(key, _)| *key < keys.end) {
        stretches.push((start..key, record));
        start = key + 1;
    }
    stretches.push((start..keys.end, None));
    Box::new(stretches.into_iter().flat_map(move |(unchanged, record)| {
        let before = if unchanged.is_empty() { None } else { Some(or_error(stored(unchanged))) };
        before.into_iter().flatten().chain(record.map(Ok))
    }))
}

/// Turns a failure to start reading into a sequence with only that error.
pub fn or_error<T: 'static>(entries: io::Result<Entries<T>>) -> Entries<T> {
    entries.unwrap_or_else(|error| Box::new(once(Err(error))))
}
