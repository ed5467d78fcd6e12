//! How a job's estimate of its final result has changed as more of its shards finished.

use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::records::convergence::estimates;
use axum::extract::Path;
use forge_api::convergence::Convergence;

/// Returns how a job's estimate of its final result has developed, after 1, 2, 4, … shard results.
///
/// The series is empty for job kinds that give no estimate while they run. It is also empty if the job's first events
/// have been pruned from the log, or were written before the cluster's last upgrade.
#[utoipa::path(get, path = "/v1/jobs/{id}/convergence", operation_id = "getJobConvergence", tag = "jobs",
    params(("id" = String, Path)), responses((status = 200, body = Convergence)), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.view().await?;
    let (job, record, index) = view.find_job(&request, &id, |job| Ok((job.id, job.record.clone(), job.index())))?;
    let data = estimates(&request, &request.rest.history, job, &record, index).await?;
    Ok(view.json(index, &Convergence { data, as_of_index: index.0 }))
}
