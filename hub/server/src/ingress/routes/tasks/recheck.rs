//! Runs a sample of a finished job's tasks again, and reports on runs that disagree.

use super::open;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::records::tasks::disputes;
use axum::body::Body;
use axum::extract::Path;
use forge_api::Problem;
use forge_api::fields::Request;
use forge_api::job::Job;
use forge_api::recheck::{Disputes, RecheckReport, RecheckRequest};

/// Submits a recheck: a job that runs a random sample of a finished job's successful tasks again.
///
/// They keep their numbers and seeds, and go to another provider or else another agent, where there is one. The results
/// of an agent that is outvoted are marked within the project. The recheck is charged like any job.
/// It cannot be retried, reused or depended on.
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
    let report = disputes::report(&request, &job).await?;
    Ok(view.json(job.get().index(), &report))
}

/// Lists the tasks of a verified job or a recheck whose runs have disagreed, and says what differed.
#[utoipa::path(get, path = "/v1/jobs/{id}/disputes", operation_id = "listDisputes", tag = "jobs",
    params(("id" = String, Path)), responses((status = 200, body = Disputes)), security(("key" = ["read-jobs"])))]
pub async fn list_disputes(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let (view, table) = open(&request, &id).await?;
    let found = table.query(&request, disputes::list).await?;
    Ok(view.json(table.index, &found))
}
