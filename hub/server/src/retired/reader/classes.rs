//! Finds and totals the finished jobs on disk through their index, without reading their records.

use super::super::Term;
use super::super::recent::Entries;
use super::super::tables::classes::{BUCKET_IDS, BUCKETS, BY_CLASS, CLASSES, ClassKey, Sums};
use super::super::tables::{corrupt, failure};
use super::{Ids, Reader};
use forge_event::{Credits, JobId, ProjectId};
use forge_projections::jobs::JobState;
use forge_projections::{RetiredJob, World};
use redb::{ReadableTable, TableDefinition};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

/// One section of the index of finished jobs: the jobs of a project that have the same kind, the same final state, and
/// one search term (such as a name or a label) in common. Each class is listed and counted separately.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Class {
    term: Term,
    pub project: ProjectId,
    pub kind: String,
    pub state: JobState,
}

impl Class {
    /// Returns the index classes that a job is in, one for each of its search terms.
    fn of(RetiredJob { job, .. }: &RetiredJob) -> Vec<Class> {
        let class = |term| Class { term, project: job.project(), kind: job.submitted.kind.clone(), state: job.state };
        Term::of(job).into_iter().map(class).collect()
    }

    fn has(&self, RetiredJob { job, .. }: &RetiredJob) -> bool {
        job.project() == self.project
            && job.state == self.state
            && job.submitted.kind == self.kind
            && Term::of(job).contains(&self.term)
    }

    fn key(&self, number: u64) -> ClassKey<'_> {
        (self.term.0, self.project.0, &self.kind, self.state as u8, number)
    }
}

/// A number of jobs and their cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    pub count: u64,
    pub charged: Credits,
}

impl Reader {
    /// Returns index classes (sets of jobs with the same project, kind and final state) that together contain each job
    /// in the database exactly once. They cover one project, or all projects if `project` is `None`.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn classes(&self, project: Option<ProjectId>) -> io::Result<Vec<Class>> {
        self.classes_with(&[Term::ANY], project)
    }

    /// Like [`Reader::classes`], but returns the index classes of the jobs that have any of the search `terms`, such as
    /// a name or a label.
    pub fn classes_with(&self, terms: &[Term], project: Option<ProjectId>) -> io::Result<Vec<Class>> {
        let (first, end) = project.map_or((0, u64::MAX), |project| (project.0, project.0 + 1));
        let table = self.transaction.open_table(CLASSES).map_err(failure)?;
        let mut classes = BTreeSet::new();
        for &term in terms {
            for entry in table.range((term.0, first, "", 0, 0)..(term.0, end, "", 0, 0)).map_err(failure)? {
                let (key, _) = entry.map_err(failure)?;
                let (_, project, kind, state_number, _) = key.value();
                let state = JobState::ALL.into_iter().find(|candidate| *candidate as u8 == state_number);
                let state = state.ok_or_else(|| corrupt("unknown job state"))?;
                classes.insert(Class { term, project: ProjectId(project), kind: kind.into(), state });
            }
        }
        for record in self.recent.jobs.values().flatten() {
            if project.is_none_or(|project| record.job.project() == project) {
                classes.extend(Class::of(record).into_iter().filter(|class| terms.contains(&class.term)));
            }
        }
        Ok(Vec::from_iter(classes))
    }

    /// Returns roughly how many jobs are in these sections of the index. Changes that are not yet written to disk are
    /// not counted.
    pub fn estimated_count(&self, classes: &[Class]) -> io::Result<u64> {
        let mut total = 0;
        for class in classes {
            let (count, _) = self.sum(CLASSES, class, 0..1)?;
            total += count;
        }
        Ok(total)
    }

    /// Returns one sequence of job IDs for each of these sections of the index, limited to the range `ids`.
    /// [`merge`](super::merge) combines the sequences.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn ids(&self, classes: &[Class], ids: Range<u64>, descending: bool) -> io::Result<Vec<Ids<'static>>> {
        let of_class = |class: &Class| -> io::Result<Ids<'static>> {
            let table = self.transaction.open_table(BY_CLASS).map_err(failure)?;
            let indexed = class.clone();
            let stored = move |ids: Range<u64>| -> io::Result<Entries<JobId>> {
                let entries = table.range_owned(indexed.key(ids.start)..indexed.key(ids.end)).map_err(failure)?;
                Ok(Box::new(entries.map(|entry| Ok(JobId(entry.map_err(failure)?.0.value().4)))))
            };
            let entry_of = |record: &RetiredJob| if class.has(record) { Some(record.id) } else { None };
            let found = self.recent.over_index(ids.clone(), entry_of, stored);
            Ok(if descending { Box::new(found.rev()) } else { Box::new(found) })
        };
        classes.iter().map(of_class).collect()
    }

    /// Returns the number and the cost of the jobs in each of these sections of the index, limited to the range `ids`.
    /// Jobs that `world` still has in memory are not counted, and sections without any job are left out.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn totals(&self, world: &World, classes: Vec<Class>, ids: Range<u64>) -> io::Result<BTreeMap<Class, Totals>> {
        // A job's ID is the index of its submission, so `world` knows no job beyond its last event.
        let ids = ids.start..ids.end.min(world.head.events + 1);
        let mut totals = BTreeMap::new();
        for class in classes {
            let (count, charged) = if ids.start == 0 {
                // Start from the class's total, which is a single entry, and subtract the jobs after the range.
                let (all_count, all_charged) = self.sum(CLASSES, &class, 0..1)?;
                let (later_count, later_charged) = self.sum_ids(&class, ids.end..u64::MAX)?;
                (all_count - later_count, all_charged - later_charged)
            } else {
                self.sum_ids(&class, ids.clone())?
            };
            totals.insert(class, Totals { count, charged: Credits(charged) });
        }
        // The sums are wrong about a job that has changed since they were stored, and about one that is still in
        // `world`, because the database may be ahead of that state. Take each of those out, and count it afresh.
        let unretired = world.jobs.iter().map(|(id, _)| id.0);
        let suspects = BTreeSet::from_iter(unretired.chain(self.recent.jobs.keys().copied()));
        for id in suspects.into_iter().filter(|id| ids.contains(id)).map(JobId) {
            if let Some(stored) = self.stored_job(id)? {
                for class in Class::of(&stored) {
                    let Some(totals) = totals.get_mut(&class) else { continue };
                    totals.count -= 1;
                    totals.charged.0 -= stored.job.charged;
                }
            }
            if world.jobs.get(id).is_none()
                && let Some(current) = self.get(id)?
            {
                for class in Class::of(&current) {
                    let Some(totals) = totals.get_mut(&class) else { continue };
                    totals.count += 1;
                    totals.charged.0 += current.job.charged;
                }
            }
        }
        totals.retain(|_, totals| totals.count > 0);
        Ok(totals)
    }

    /// Returns the number and the total charge of the jobs within `ids` in one section of the index. It uses the stored
    /// totals for whole blocks of `BUCKET_IDS` IDs, and adds the jobs at either end one by one.
    fn sum_ids(&self, class: &Class, ids: Range<u64>) -> io::Result<Sums> {
        let buckets = ids.start.div_ceil(BUCKET_IDS)..ids.end / BUCKET_IDS;
        if buckets.is_empty() {
            return self.sum(BY_CLASS, class, ids);
        }
        let (count_before, charged_before) = self.sum(BY_CLASS, class, ids.start..buckets.start * BUCKET_IDS)?;
        let (count_after, charged_after) = self.sum(BY_CLASS, class, buckets.end * BUCKET_IDS..ids.end)?;
        let (count, charged) = self.sum(BUCKETS, class, buckets)?;
        Ok((count_before + count + count_after, charged_before + charged + charged_after))
    }

    /// Adds up the job counts and charges that `table` stores for one section of the index, over the keys whose last
    /// part is in `numbers`.
    fn sum(
        &self,
        table: TableDefinition<ClassKey<'static>, Sums>,
        class: &Class,
        numbers: Range<u64>,
    ) -> io::Result<Sums> {
        if numbers.is_empty() {
            return Ok((0, 0));
        }
        let table = self.transaction.open_table(table).map_err(failure)?;
        let mut total_count = 0;
        let mut total_charged = 0;
        for entry in table.range(class.key(numbers.start)..class.key(numbers.end)).map_err(failure)? {
            let (_, sums) = entry.map_err(failure)?;
            let (count, charged) = sums.value();
            total_count += count;
            total_charged += charged;
        }
        Ok((total_count, total_charged))
    }
}
