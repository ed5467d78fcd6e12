//! The index of the finished jobs on disk. A *term* is something that jobs are searched by, such as a name or a label.
//! A *class* is the set of a project's jobs with the same term, kind and final state.
//!
//! A job is in one class for each of its terms. Every class lists its jobs and keeps their totals.

use super::super::Term;
use super::failure;
use forge_projections::RetiredJob;
use redb::{ReadableTable, Table, TableDefinition, WriteTransaction};
use std::io;

/// The number of job ids, which are event indexes, that one entry of [`BUCKETS`] covers.
pub const BUCKET_IDS: u64 = 1 << 16;

/// A key in the tables that index finished jobs: search term, project, kind, final state, and a last part that depends
/// on the table. It is a job ID in `BY_CLASS`, the number of a block of IDs in `BUCKETS`, and 0 in `CLASSES`.
pub type ClassKey<'k> = ([u8; 16], u64, &'k str, u8, u64);
/// A number of jobs, and the micro-credits that they were charged.
pub type Sums = (u64, u128);

/// An index of the finished jobs by search term, project, kind, final state and ID. Each value is a count of 1 and the
/// job's charge.
pub const BY_CLASS: TableDefinition<ClassKey<'static>, Sums> = TableDefinition::new("by_term");
/// The number and the cost of the finished jobs with the same search term, project, kind and final state, for every
/// block of [`BUCKET_IDS`] IDs.
pub const BUCKETS: TableDefinition<ClassKey<'static>, Sums> = TableDefinition::new("term_buckets");
/// The number and the cost of all finished jobs with the same search term, project, kind and final state. The last part
/// of the key is always 0.
pub const CLASSES: TableDefinition<ClassKey<'static>, Sums> = TableDefinition::new("term_totals");

/// Returns a job's keys in [`BY_CLASS`].
pub fn keys(RetiredJob { id, job, .. }: &RetiredJob) -> Vec<ClassKey<'_>> {
    let key = |term: Term| (term.0, job.project().0, job.submitted.kind.as_str(), job.state as u8, id.0);
    Term::of(job).into_iter().map(key).collect()
}

/// The three tables that index finished jobs, opened within a write transaction.
pub struct ClassTables<'t> {
    by_class: Table<'t, ClassKey<'static>, Sums>,
    buckets: Table<'t, ClassKey<'static>, Sums>,
    classes: Table<'t, ClassKey<'static>, Sums>,
}

impl<'t> ClassTables<'t> {
    pub fn open(transaction: &'t WriteTransaction) -> io::Result<ClassTables<'t>> {
        Ok(ClassTables {
            by_class: transaction.open_table(BY_CLASS).map_err(failure)?,
            buckets: transaction.open_table(BUCKETS).map_err(failure)?,
            classes: transaction.open_table(CLASSES).map_err(failure)?,
        })
    }

    pub fn add(&mut self, record: &RetiredJob) -> io::Result<()> {
        for key in keys(record) {
            self.adjust_sums(key, |(count, charged)| (count + 1, charged + record.job.charged))?;
        }
        Ok(())
    }

    pub fn remove(&mut self, record: &RetiredJob) -> io::Result<()> {
        for key in keys(record) {
            self.adjust_sums(key, |(count, charged)| (count - 1, charged - record.job.charged))?;
        }
        Ok(())
    }

    /// Removes a job from the index by scanning all of it. This is needed if the job's record is corrupt, so that its
    /// keys are unknown.
    pub fn remove_unknown(&mut self, id: u64) -> io::Result<()> {
        let mut found = Vec::new();
        for (key, sums) in self.by_class.iter().map_err(failure)?.map_while(Result::ok) {
            let (term, project, kind, state, job) = key.value();
            if job == id {
                found.push((term, project, kind.to_owned(), state, sums.value().1));
            }
        }
        for (term, project, kind, state, job_charged) in found {
            let key = (term, project, kind.as_str(), state, id);
            self.adjust_sums(key, |(count, charged)| (count - 1, charged - job_charged))?;
        }
        Ok(())
    }

    /// Updates the job count and the cost in the three tables that total a job: `BY_CLASS`, `BUCKETS` and `CLASSES`. An
    /// entry whose count reaches 0 is removed.
    fn adjust_sums(
        &mut self,
        (term, project, kind, state, id): ClassKey<'_>,
        change: impl Fn(Sums) -> Sums,
    ) -> io::Result<()> {
        // The tables have one entry per job, per bucket of IDs and per class, so their keys differ in the last part.
        let tables = [(&mut self.by_class, id), (&mut self.buckets, id / BUCKET_IDS), (&mut self.classes, 0)];
        for (table, number) in tables {
            let key = (term, project, kind, state, number);
            let (count, charged) = change(table.get(key).map_err(failure)?.map_or((0, 0), |sums| sums.value()));
            if count == 0 {
                table.remove(key).map_err(failure)?;
            } else {
                table.insert(key, (count, charged)).map_err(failure)?;
            }
        }
        Ok(())
    }
}
