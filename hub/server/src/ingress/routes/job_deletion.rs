//! Deleting a finished job.

use crate::ingress::long_poll::LongPoll;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::records::expiry;
use axum::extract::Path;
use forge_api::Problem;
use forge_event::{DurationMs, JobDeleted, Permission, Reach};
use forge_projections::aggregation::SIGNATURE_WAIT;
use serde_json::Value;

/// How long a request to delete a job waits if the job has only just ended. In that time, the agents either sign the
/// job's last results, or the hub voids the results that stay unsigned. The request timeouts of `forge-client` and of
/// the Python client have to be at least this long.
pub(super) const SETTLE_TIMEOUT: DurationMs = DurationMs(SIGNATURE_WAIT.0 + 5000);

/// Deletes a finished job with its result and its output files.
///
/// An output file is kept if it was also uploaded directly, or while another job references it. The job's inputs and
/// its ledger entries are kept. Fails with `invalid_transition` while the job is unfinished.
#[utoipa::path(delete, path = "/v1/jobs/{id}", operation_id = "deleteJob", tag = "jobs",
    extensions(("x-request-kind" = json!("long"))),
    params(("id" = String, Path)),
    responses((status = 204, description = "The job was deleted")), security(("key" = ["change-jobs"])))]
pub async fn delete(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.wait_for_consistency().await?;
    let mut found = view.find_job(&request, &id, |job| {
        let undeletable = || Problem::from(forge_projections::rules::undeletable(job.id, job.record));
        let ended_at = job.record.ended_at.ok_or_else(undeletable)?;
        Ok((job.etag(), JobDeleted { project: job.record.project(), job: job.id, ended_at }))
    });
    // After a recovery, a job may still reference files although it has no record. Its owner is then unknown, so the
    // caller must be allowed to delete any job of its project.
    if found.is_err()
        && request.credential().reach(Permission::ChangeJobs) >= Reach::Everything
        && let Ok(job) = id.parse()
        && let Some(fact) = expiry::leftover(request.hub(), job)?
        && request.access.sees_project(fact.project)
    {
        found = Ok((String::new(), fact));
    }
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
