//! Finds the jobs and uploads that can be deleted.

use super::{Snapshot, on_thread, read_with};
use crate::handle::Hub;
use crate::retired::Reader;
use forge_api::Problem;
use forge_event::{BlobDeleted, Event, JobDeleted, JobId, ProjectId, Timestamp};
use forge_projections::World;
use std::collections::BTreeMap;
use std::io;

/// Maximum number of a project's finished jobs on disk, and separately of its uploads, that one pass of retention
/// deletes, so that projects take turns.
pub const EXPIRED_MAX: usize = 256;

/// Returns the events that delete expired data: the jobs that ended, and the uploads that were last used, no later than
/// their project's time in `cutoffs`.
pub async fn due(snapshot: Snapshot, cutoffs: BTreeMap<ProjectId, Timestamp>) -> Result<Vec<Event>, Problem> {
    on_thread(move || snapshot.scan(|scan| expired(snapshot.world(), scan.store, &cutoffs))).await
}

fn expired(world: &World, retired: &Reader, cutoffs: &BTreeMap<ProjectId, Timestamp>) -> io::Result<Vec<Event>> {
    let mut deletions: Vec<Event> = Vec::new();
    let dependencies = world.jobs.dependencies();
    let is_unneeded = |job: JobId| dependencies.dependents(job).next().is_none();
    for (ended_at, job) in world.jobs.settled().filter(|(_, job)| is_unneeded(*job)) {
        let project = world.jobs[job].project();
        if cutoffs.get(&project).is_some_and(|cutoff| ended_at <= *cutoff) {
            deletions.push(JobDeleted { project, job, ended_at }.into());
        }
    }
    for (&project, &cutoff) in cutoffs {
        // Jobs that others depend on cannot be deleted, so read enough extra jobs to get past them.
        let needed_max = world.jobs.load(project).dependency_count as usize;
        let jobs = retired.ended_by(project, cutoff, EXPIRED_MAX + needed_max)?.into_iter();
        let jobs = jobs.filter(|(_, job)| world.jobs.get(*job).is_none() && is_unneeded(*job)).take(EXPIRED_MAX);
        deletions.extend(jobs.map(|(ended_at, job)| Event::from(JobDeleted { project, job, ended_at })));
        // A recovery can leave jobs that hold files but have no record. They go last when a project is deleted.
        let has_leftovers = world.tenants.project(project).is_none() && world.tenants.blobs().usage(project).count > 0;
        if has_leftovers && retired.ended_by(project, cutoff, 1)?.is_empty() {
            let holders = world.tenants.blobs().footprints(project).into_keys();
            let jobs = holders.filter(|job| world.jobs.may_be_retired(*job)).take(EXPIRED_MAX);
            deletions.extend(jobs.map(|job| Event::from(JobDeleted { project, job, ended_at: Timestamp(0) })));
        }
        let unused = world.tenants.blobs().unused(project).take_while(|(used_at, _)| *used_at <= cutoff);
        deletions.extend(unused.take(EXPIRED_MAX).map(|(_, digest)| Event::from(BlobDeleted { project, digest })));
    }
    Ok(deletions)
}

/// Returns the event that deletes `job` if it still references files although its record is gone, and otherwise `None`.
/// Such a job remains if a disaster recovery loses the event that first deleted it.
pub fn leftover(hub: &Hub, job: JobId) -> Result<Option<JobDeleted>, Problem> {
    read_with(hub, &[job], |world| {
        if !world.jobs.may_be_retired(job) {
            return None;
        }
        let project =
            world.tenants.project_ids().find(|project| world.tenants.blobs().has_references(*project, job))?;
        Some(JobDeleted { project, job, ended_at: Timestamp(0) })
    })
}
