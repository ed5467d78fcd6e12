//! Runs a sample of a finished job's tasks again, and reports what differs.

use super::open;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::records::tasks::differences;
use axum::body::Body;
use axum::extract::Path;
use forge_api::Problem;
use forge_api::fields::Request;
use forge_api::job::Job;
use forge_api::recheck::{RecheckReport, RecheckRequest};

/// Submits a recheck: a job that runs a random sample of a finished job's successful tasks again.
///
/// They keep their numbers and seeds, and go to other agents than before where there are any. The recheck is charged like
/// any job, and changes nothing about the original or its agents. It cannot be retried, reused or depended on.
///
/// If the tasks could have side effects, the problem lists them in `side_effects`. Only its owner can recheck a Python
/// job, or one that has environment variables.
#[utoipa::path(post, path = "/v1/jobs/{id}/recheck", operation_id = "recheckJob", tag = "jobs", params(("id" = String, Path)),
    request_body = RecheckRequest, responses((status = 201, body = Job)), security(("key" = ["submit-jobs"])))]
pub async fn submit(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let (_, table) = open(&request, &id).await?;
    let options = RecheckRequest::read(&body).map_err(Problem::fields)?;
    let (committed, job) = request.submitter(&body)?.recheck(table.id, &table.job, &options).await?;
    Ok(request.created(&committed, Some(format!("/v1/jobs/{}", job.id)), &job))
}

/// Compares the tasks of a recheck with their first runs: files, fields, a command's stdout and a call's value.
#[utoipa::path(get, path = "/v1/jobs/{id}/recheck", operation_id = "getRecheckReport", tag = "jobs",
    params(("id" = String, Path, description = "The ID of the recheck, not that of the original job")),
    responses((status = 200, body = RecheckReport)), security(("key" = ["read-jobs"])))]
pub async fn report(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.wait_for_consistency().await?;
    let job = view.job(&request, &id)?;
    let report = differences::report(&request, &job).await?;
    Ok(view.json(job.get().index(), &report))
}
