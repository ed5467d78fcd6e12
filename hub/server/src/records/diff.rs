//! Lists the changes between two states.

use super::Snapshot;
use super::paging::PageRequest;
use super::snapshot::JobScan;
use crate::bodies::{self, Subject};
use crate::budget::Meter;
use crate::handle::retired::{Ids, Reader, merge};
use forge_api::Problem;
use forge_api::diff::{Change, Diff};
use forge_event::{JobId, ProjectId};
use forge_projections::World;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// The highest rank of a subject among those of its type. IDs are event indexes, which stay far below it.
const RANK_MAX: u64 = (1 << 56) - 1;
/// The number of page keys that each subject has, which is more than its compared fields.
const KEYS_PER_SUBJECT: u64 = 16;

/// A request for one page of changes.
pub struct Comparison {
    pub before: Arc<World>,
    pub after: Snapshot,
    /// The project to cover, or `None` for all.
    pub project: Option<ProjectId>,
    /// The ID of the only object to cover.
    pub subject: Option<String>,
    pub sees_agents: bool,
    pub paging: PageRequest,
}

impl Comparison {
    /// Returns the page. Blocks.
    pub fn page(&self, meter: &Meter) -> Result<Diff, Problem> {
        let mut changes = Vec::new();
        self.after.scan(|scan| {
            for subject in self.subjects(scan.store)? {
                let subject = subject?;
                // One change beyond the limit shows that there is another page.
                if changes.len() > self.paging.limit || meter.stop().is_cancelled() {
                    break;
                }
                if position(subject) < self.first_position()
                    || self.subject.as_ref().is_some_and(|only| subject.id() != *only)
                {
                    continue;
                }
                for (key, change) in (position(subject) * KEYS_PER_SUBJECT..).zip(self.changes(scan, subject)?) {
                    if self.paging.includes(key) {
                        changes.push((key, change));
                    }
                }
            }
            Ok(())
        })?;
        let page = self.paging.page_of(changes, self.after.index().0);
        Ok(Diff {
            from: bodies::log_position(&self.before),
            to: bodies::log_position(self.after.world()),
            data: page.data,
            next_page_token: page.next_page_token,
        })
    }

    /// Returns the position of the subject with which the previous page ended.
    fn first_position(&self) -> u64 {
        self.paging.after.unwrap_or(0) / KEYS_PER_SUBJECT
    }

    /// Returns the IDs of the jobs that were submitted between the two states, and may be on this page.
    fn new_job_ids(&self) -> Range<u64> {
        let first = self.before.head.events + 1;
        // A job's position falls by one as its ID rises by one.
        let newest_unlisted = position(Subject::Job(JobId(0))).saturating_sub(self.first_position());
        let last = self.after.index().0.min(newest_unlisted);
        match self.subject.as_deref().map(str::parse::<JobId>) {
            None => first..last + 1,
            Some(Ok(only)) => first.max(only.0)..last.min(only.0) + 1,
            Some(Err(_)) => 0..0,
        }
    }

    /// Lists the subjects that may have changed since `before`: projects, jobs (newest first), providers, then agents.
    fn subjects<'w>(&'w self, retired: &Reader) -> io::Result<Box<dyn Iterator<Item = io::Result<Subject>> + 'w>> {
        let before: &World = &self.before;
        let after: &World = self.after.world();
        let project = self.project;
        let is_selected = move |id: ProjectId| project.is_none_or(|selected| selected == id);
        let projects = after.tenants.projects().map(|(id, _)| id).filter(move |id| is_selected(*id));
        // List the jobs that are in either state, and those that were submitted and retired in between. Skip jobs that had
        // retired earlier: only their labels can have changed, and the old labels are not stored.
        let descending = true;
        let mut jobs: Vec<Ids<'w>> = retired.ids(&retired.classes(project)?, self.new_job_ids(), descending)?;
        for world in [before, after] {
            let selected = world.jobs.iter().rev().filter(move |(_, job)| is_selected(job.project()));
            jobs.push(Box::new(selected.map(|(id, _)| Ok(id))));
        }
        let jobs = merge(jobs, descending).map(|id| id.map(Subject::Job));
        let projects_and_jobs = projects.map(Subject::Project).map(Ok).chain(jobs);
        if !self.sees_agents {
            return Ok(Box::new(projects_and_jobs));
        }
        let providers = after.agents.providers().map(|(id, _)| Ok(Subject::Provider(id)));
        let agents = after.agents.iter().map(|(id, _)| Ok(Subject::Agent(id)));
        Ok(Box::new(projects_and_jobs.chain(providers).chain(agents)))
    }

    fn changes(&self, scan: &mut JobScan<'_>, subject: Subject) -> io::Result<Vec<Change>> {
        let mut after: &World = self.after.world();
        if let Subject::Job(id) = subject {
            match scan.job(id)? {
                Some(job) if job.record.updated.0 > self.before.head.events => after = job.world,
                _ => return Ok(Vec::new()),
            }
        }
        Ok(subject.changes(&self.before, after, self.after.hub.adapters()))
    }
}

/// Returns a number that grows along the list of subjects, so that a page can start without computing the earlier ones.
fn position(subject: Subject) -> u64 {
    let (section, rank) = match subject {
        Subject::Project(id) => (0, id.0),
        Subject::Job(id) => (1, RANK_MAX - id.0),
        Subject::Provider(id) => (2, id.0),
        Subject::Agent(id) => (3, id.0),
    };
    section * (RANK_MAX + 1) + rank
}
