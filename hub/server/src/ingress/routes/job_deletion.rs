//! Deleting a finished job.

use crate::bodies;
use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::extract::Path;
use forge_api::Problem;
use forge_event::{DurationMs, JobDeleted, Permission, Reach, Timestamp};
use forge_projections::World;
use serde_json::Value;

/// How long to wait for agents to sign the last results of a job that has only just ended.
pub(super) const SETTLE_TIMEOUT: DurationMs = DurationMs(5000);

/// Deletes a finished job with its result and its output files.
///
/// An output stays if it was also uploaded, or while another job holds it. The job's inputs and its ledger entries are
/// kept. Fails with `invalid_transition` while the job is unfinished.
#[utoipa::path(delete, path = "/v1/jobs/{id}", operation_id = "deleteJob", tag = "jobs", params(("id" = String, Path)),
    responses((status = 204, description = "The job was deleted")), security(("key" = ["change-jobs"])))]
pub async fn delete(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.wait_for_consistency().await?.with_job(&id)?;
    let found = view.find(|world| {
        if let Some(fact) = without_record(&request, world, &id) {
            return Ok((String::new(), fact));
        }
        let (job, record) = request.job(world, &id)?;
        let ended_at =
            record.ended_at.ok_or_else(|| Problem::from(forge_projections::rules::undeletable(job, record)))?;
        Ok((bodies::job_etag(job, record, world), JobDeleted { project: record.project(), job, ended_at }))
    });
    // Check whether this request repeats an earlier one only after looking up the job. In the other order, the earlier
    // request could delete the job between the two steps, and this one would get a 404.
    if let Some(index) = request.earlier_commit(&Value::Null)? {
        return Ok(response::no_content(index, true));
    }
    let (etag, fact) = found?;
    request.check_if_match(&etag)?;
    let wait = LongPoll { timeout: SETTLE_TIMEOUT, since: None };
    wait.until(&request, |world| world.jobs.get(fact.job).is_none() || world.jobs.is_settled(fact.job)).await;
    let committed = request.commit(&Value::Null, fact).await?;
    Ok(response::no_content(committed.index, committed.replayed))
}

/// Returns the deletion of a job that holds files but has no record, as after a recovery that lost its first deletion.
/// The job's owner is unknown, so the caller must be allowed to delete any job of the project.
fn without_record(request: &ApiRequest, world: &World, id: &str) -> Option<JobDeleted> {
    if request.credential().reach(Permission::ChangeJobs) < Reach::Everything {
        return None;
    }
    let job = id.parse().ok().filter(|job| world.jobs.may_be_retired(*job))?;
    let mut projects = world.tenants.project_ids().filter(|project| request.access.sees_project(*project));
    let project = projects.find(|project| world.tenants.blobs().is_holder(*project, job))?;
    Some(JobDeleted { project, job, ended_at: Timestamp(0) })
}
