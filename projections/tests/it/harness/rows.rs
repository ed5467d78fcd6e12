//! A model of the rows in the projection on disk, checked against the state after every batch of every test.

use forge_event::{Digest, EventIndex, JobId, ReusedRange, RowOrigin, ShardIndex};
use forge_projections::jobs::{Job, JobState};
use forge_projections::scheduler::ShardState;
use forge_projections::{RetiredChange, TaskRow, World};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Rows {
    tables: BTreeMap<JobId, BTreeMap<ShardIndex, TaskRow>>,
    /// The rows of all tasks that have run, including those of deleted jobs.
    originals: BTreeMap<(JobId, ShardIndex), TaskRow>,
    last_sequence: u64,
    /// The records of tasks' blobs, including those of deleted jobs.
    pub blobs: BTreeSet<(JobId, Digest, EventIndex)>,
}

impl Rows {
    /// Returns a job's rows by task.
    pub fn of(&self, job: JobId) -> impl Iterator<Item = &TaskRow> {
        self.tables.get(&job).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns a range for each of a job's tasks that has succeeded, as a retry records them.
    pub fn succeeded(&self, job: JobId) -> Vec<ReusedRange> {
        let range = |row: &TaskRow| {
            let (job, task) = row.ran_as();
            ReusedRange { tasks: row.batch, origin: RowOrigin { job, task, described_by: row.described_by() } }
        };
        self.of(job).filter(|row| row.has_succeeded).map(range).collect()
    }

    /// Applies the changes of the last batch, and checks that every job's counts agree with its rows.
    pub fn record(&mut self, world: &World) {
        for change in world.retired_changes() {
            match change {
                RetiredChange::AddBlob(blob) => drop(self.blobs.insert((blob.job, blob.digest, blob.recorded))),
                RetiredChange::RemoveBlob(job, digest, upload) => {
                    assert!(self.blobs.remove(&(*job, *digest, *upload)), "an upload should be removed only once")
                }
                RetiredChange::AddAttempt(_) | RetiredChange::AddSource { .. } => {}
                RetiredChange::AddRows(rows) => {
                    rows.iter().cloned().flat_map(TaskRow::each_task).for_each(|row| self.add(&row))
                }
                RetiredChange::RemoveJob(job) => drop(self.tables.remove(job)),
                RetiredChange::Add(retired) => self.drop_withdrawn(retired.id, &retired.job, world),
                RetiredChange::Relabel(_) | RetiredChange::AddAddition(_) => {}
            }
        }
        for (id, job) in world.jobs.iter().filter(|(_, job)| job.has_tasks() && job.shard_count > 0) {
            self.drop_withdrawn(id, job, world);
            let count = |has_succeeded| self.of(id).filter(|row| row.has_succeeded == has_succeeded).count() as u64;
            let succeeded = count(true);
            let failed = count(false);
            assert_eq!(
                (job.task_counts().succeeded, job.task_counts().failed + job.task_counts().cancelled),
                (succeeded, failed),
                "rows of {id}"
            );
            let may_go_on = failed == 0 || !job.is_complete();
            assert!(job.ended.is_some() || may_go_on, "{id} should have failed");
            assert!(job.ended.is_some() || job.folded_count == succeeded + failed, "{id} has a task without a row");
            assert!(job.state != JobState::Succeeded || succeeded == job.shard_count, "{id} succeeded too easily");
        }
    }

    /// Forgets the rows that a verified job has recalled, or has ended without showing.
    fn drop_withdrawn(&mut self, id: JobId, job: &Job, world: &World) {
        if job.withholds_results()
            && let Some(table) = self.tables.get_mut(&id)
        {
            table.retain(|task, row| match world.scheduler.work(id) {
                Some(work) => *work.state(*task) == ShardState::Done,
                None => job.ended.is_none() || job.shows(row),
            });
        }
    }

    fn add(&mut self, row: &TaskRow) {
        assert!(row.sequence > self.last_sequence, "rows should be numbered in order");
        self.last_sequence = row.sequence;
        let row = if row.origin.is_some() {
            row.resolve(self.originals[&row.ran_as()].clone()).expect("the origin should have run the task")
        } else {
            self.originals.insert(row.ran_as(), row.clone());
            row.clone()
        };
        let earlier = self.tables.entry(row.job).or_default().insert(row.task, row);
        assert_eq!(earlier, None, "a task should get another row only after a recall");
    }
}
