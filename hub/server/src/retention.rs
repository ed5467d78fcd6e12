//! On the leader, deletes the jobs and uploads whose retention period has passed, and all those of deleted projects.
//!
//! This is a task rather than a rule, because only the projection on disk knows when retired jobs ended. It merely
//! proposes: the rules admit each deletion only if it is due.

use crate::blocking::spawn_blocking;
use crate::handle::Hub;
use forge_event::{BlobDeleted, Event, JobDeleted, JobId, ProjectId, Timestamp};
use forge_projections::tenants::UNCLAIMED_TIME_MAX;
use forge_projections::{Command, World};
use futures::StreamExt;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{debug, error};

/// The shortest pause after a pass that deleted nothing.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause after a pass that deleted nothing is at least this multiple of the pass's duration, which bounds the load.
const PAUSE_FACTOR: u32 = 20;
/// The pause after the projection could not be read.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);
/// Maximum number of a project's retired jobs, and of its uploads, that one pass deletes, so that projects take turns.
const EXPIRED_MAX: usize = 256;
/// Maximum number of deletions that await their commit.
const IN_FLIGHT_MAX: usize = 64;

/// Deletes expired jobs and uploads periodically, until the future is dropped.
pub async fn run(hub: Hub) {
    loop {
        let started = Instant::now();
        match delete_expired(&hub).await {
            // Pause in proportion to the time taken, so that fruitless passes use only a small share of a CPU.
            Ok(0) => sleep(PAUSE_MIN.max(started.elapsed() * PAUSE_FACTOR)).await,
            Ok(deleted) => {
                debug!(deleted, "deleted expired jobs and blobs");
                // A pass that reached the limit may have left more to delete, so the next one starts at once.
                if deleted < EXPIRED_MAX {
                    sleep(PAUSE_MIN).await;
                }
            }
            Err(error) => {
                error!(%error, "failed to look for expired jobs");
                sleep(FAILURE_PAUSE).await;
            }
        }
    }
}

/// Makes one pass over the projects, and returns how many deletions were committed. The next pass retries the others.
async fn delete_expired(hub: &Hub) -> io::Result<usize> {
    if !hub.is_leader() {
        return Ok(0);
    }
    let world = hub.read(World::clone);
    let now = world.cluster.timeline().confirmed(hub.clock().now().max(world.at));
    // A project's cutoff is the time up to which its jobs and uploads have expired, if any can have.
    let cutoff = |project| {
        if world.tenants.project(project).is_none() {
            // The project has been deleted, so everything that it owns has expired.
            return Some((project, Timestamp(u64::MAX)));
        }
        let cutoff = Timestamp(now.0.checked_sub(world.retention_of(project)?.0)?);
        // After a restore or recovery, nothing expires until a full retention period has passed.
        if world.has_expired(project, cutoff, now) { Some((project, cutoff)) } else { None }
    };
    let cutoffs: BTreeMap<ProjectId, Timestamp> = world.tenants.project_ids().filter_map(cutoff).collect();

    let unclaimed = world.tenants.blobs().unclaimed().take_while(|(since, _)| since.after(UNCLAIMED_TIME_MAX) <= now);
    let unclaimed: Vec<Event> =
        unclaimed.take(EXPIRED_MAX).map(|(_, (project, digest))| BlobDeleted { project, digest }.into()).collect();
    if cutoffs.is_empty() && unclaimed.is_empty() {
        return Ok(0);
    }

    let reader = hub.clone();
    let expired = spawn_blocking(move || expired(&reader, &world, &cutoffs)).await.map_err(io::Error::other)??;
    let deletions = futures::stream::iter([expired, unclaimed].concat())
        .map(|event| hub.command_as_leader(Command::Fact(event.into())));
    let outcomes: Vec<bool> = deletions.buffer_unordered(IN_FLIGHT_MAX).map(|outcome| outcome.is_ok()).collect().await;
    Ok(outcomes.into_iter().filter(|was_deleted| *was_deleted).count())
}

/// Returns the deletions of the jobs that ended, and the uploads that were last used, by their project's cutoff.
fn expired(hub: &Hub, world: &World, cutoffs: &BTreeMap<ProjectId, Timestamp>) -> io::Result<Vec<Event>> {
    let mut deletions: Vec<Event> = Vec::new();
    let dependencies = world.jobs.dependencies();
    let is_unneeded = |job: JobId| dependencies.dependents(job).next().is_none();
    for (ended_at, job) in world.jobs.settled().filter(|(_, job)| is_unneeded(*job)) {
        let project = world.jobs[job].project();
        if cutoffs.get(&project).is_some_and(|cutoff| ended_at <= *cutoff) {
            deletions.push(JobDeleted { project, job, ended_at }.into());
        }
    }
    hub.retired().scan(|retired| {
        for (&project, &cutoff) in cutoffs {
            // Jobs that others depend on cannot be deleted, so read enough extra jobs to get past them.
            let needed_max = world.jobs.load(project).dependency_count as usize;
            let jobs = retired.ended_by(project, cutoff, EXPIRED_MAX + needed_max)?.into_iter();
            let jobs = jobs.filter(|(_, job)| world.jobs.get(*job).is_none() && is_unneeded(*job)).take(EXPIRED_MAX);
            deletions.extend(jobs.map(|(ended_at, job)| Event::from(JobDeleted { project, job, ended_at })));
            // A recovery can leave jobs that hold files but have no record. They go last when a project is deleted.
            let has_leftovers =
                world.tenants.project(project).is_none() && world.tenants.blobs().usage(project).count > 0;
            if has_leftovers && retired.ended_by(project, cutoff, 1)?.is_empty() {
                let holders = world.tenants.blobs().footprints(project).into_keys();
                let jobs = holders.filter(|job| world.jobs.may_be_retired(*job)).take(EXPIRED_MAX);
                deletions.extend(jobs.map(|job| Event::from(JobDeleted { project, job, ended_at: Timestamp(0) })));
            }
            let unused = world.tenants.blobs().unused(project).take_while(|(used_at, _)| *used_at <= cutoff);
            deletions.extend(unused.take(EXPIRED_MAX).map(|(_, digest)| Event::from(BlobDeleted { project, digest })));
        }
        Ok(())
    })?;
    Ok(deletions)
}
