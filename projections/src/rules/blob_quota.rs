//! A project that has used up its blob quota starts no task, and no new job that uses files, until it has room again.
//!
//! Work that has started may [exceed the quota](crate::tenants::Tenants::blob_room), so its uploads are rarely refused.
//! If a task's upload is refused, the task runs again. The rules read from the state whether the quota is used up, so
//! an agent cannot hold a job back by falsely reporting that it is.

use super::execution;
use crate::adapter::Adapters;
use crate::jobs::QuotaWait;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{JobId, ProjectId};

/// Stops or resumes a project's jobs, depending on whether the project's blob quota is used up. Call it after each of
/// the project's events, with the job that the event names.
pub(super) fn refresh(world: &mut World, project: ProjectId, job: Option<JobId>, adapters: &dyn Adapters) {
    let was_full = world.tenants[project].is_blob_quota_full;
    let room = world.tenants.blob_quota_left(project, None);
    let is_full = room.bytes == 0 || room.blobs == 0;
    // A change concerns all of the project's jobs. Otherwise only the event's own job may have to start waiting.
    if is_full != was_full {
        world.tenants.set_blob_quota_full(project, is_full);
        for id in Vec::from_iter(world.jobs.of_project_before(project, JobId(u64::MAX))) {
            refresh_job(world, id, adapters);
        }
    } else if is_full && let Some(id) = job {
        refresh_job(world, id, adapters);
    }
}

/// Starts or ends an unfinished job's wait for room in the blob quota, and tells the scheduler.
fn refresh_job(world: &mut World, id: JobId, adapters: &dyn Adapters) {
    let Some(job) = world.jobs.unfinished(id) else { return };
    let may_wait = execution::waits_for_blob_quota(world, id, adapters);
    let must_wait = may_wait && world.tenants[job.project()].is_blob_quota_full;
    if must_wait != job.blob_quota.is_awaited {
        world.jobs.set_blob_quota(id, QuotaWait { is_awaited: must_wait, changed: world.batch.index });
        world.scheduler.update_job(id, &world.jobs[id], &world.cluster);
    }
}
