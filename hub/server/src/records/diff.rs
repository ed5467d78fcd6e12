//! Lists the changes between two states.

use super::Snapshot;
use super::paging::PageRequest;
use super::snapshot::JobScan;
use crate::bodies::{self, Subject};
use crate::budget::Meter;
use crate::handle::retired::{Ids, Reader, merge};
use forge_api::Problem;
use forge_api::diff::{Change, Diff};
use forge_event::ProjectId;
use forge_projections::World;
use std::io;
use std::sync::Arc;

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
            let mut position = 0;
            for subject in subjects(self.after.world(), &self.before, scan.store, self.project, self.sees_agents)? {
                let subject = subject?;
                // One change beyond the limit shows that there is another page.
                if changes.len() > self.paging.limit || meter.stop().is_cancelled() {
                    break;
                }
                if self.subject.as_ref().is_some_and(|only| subject.id() != *only) {
                    continue;
                }
                for change in self.changes(scan, subject)? {
                    // Both states are fixed across pages, so a change's position in the list is a stable key.
                    position += 1;
                    if self.paging.includes(position) {
                        changes.push((position, change));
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

/// Lists the subjects that may have changed since `before`: projects, jobs (newest first), providers, then agents.
fn subjects<'w>(
    after: &'w World,
    before: &'w World,
    retired: &Reader,
    project: Option<ProjectId>,
    sees_agents: bool,
) -> io::Result<Box<dyn Iterator<Item = io::Result<Subject>> + 'w>> {
    let is_selected = move |id: ProjectId| project.is_none_or(|selected| selected == id);
    let projects = after.tenants.projects().map(|(id, _)| id).filter(move |id| is_selected(*id));
    // List the jobs that are in either state, and those that were submitted and retired in between. Skip jobs that had
    // retired earlier: only their labels can have changed, and the old labels are not stored.
    let new_ids = before.head.events + 1..after.head.events + 1;
    let descending = true;
    let mut jobs: Vec<Ids<'w>> = retired.ids(&retired.classes(project)?, new_ids, descending)?;
    for world in [before, after] {
        let selected = world.jobs.iter().rev().filter(move |(_, job)| is_selected(job.project()));
        jobs.push(Box::new(selected.map(|(id, _)| Ok(id))));
    }
    let jobs = merge(jobs, descending).map(|id| id.map(Subject::Job));
    let projects_and_jobs = projects.map(Subject::Project).map(Ok).chain(jobs);
    if !sees_agents {
        return Ok(Box::new(projects_and_jobs));
    }
    let providers = after.agents.providers().map(|(id, _)| Ok(Subject::Provider(id)));
    let agents = after.agents.iter().map(|(id, _)| Ok(Subject::Agent(id)));
    Ok(Box::new(projects_and_jobs.chain(providers).chain(agents)))
}
