//! The report that traces a finished job's result to the people, machines and payments behind it.

use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::records::audit;
use crate::records::shards::Listing;
use axum::extract::Path;
use forge_api::audit::JobAudit;
use forge_api::page::PageParams;
use forge_api::shard::ShardState;
use forge_event::Permission;

/// Traces a finished job's result to the people, machines and payments behind it.
///
/// The report has the figure, the submitter, who computed and who checked each shard, what each provider has earned,
/// and what a replay of the log does not cover. Its shards come in pages.
#[utoipa::path(get, path = "/v1/jobs/{id}/audit", operation_id = "auditJob", tag = "jobs",
    params(("id" = String, Path), PageParams),
    responses((status = 200, body = JobAudit)), security(("key" = ["read-jobs"])))]
pub async fn of_job(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let paging = PageRequest::parse(&request, &[], Direction::Ascending)?;
    let view = request.view().await?;
    let job = view.job(&request, &id)?;
    let history = &request.rest.history;
    let mut report = audit::summary(job.get())?;
    if paging.after.is_none() {
        report.payments = audit::payments(&request, history, &job, request.may(Permission::InspectAgents)).await?;
    }
    // A result owes nothing to the shards that a new plan has replaced.
    let states = (report.result.is_some() && !job.get().record.has_tasks()).then(|| vec![ShardState::Completed]);
    let listing = Listing { paging, states, only_begun: false, audience: request.audience() };
    audit::add_shards(&mut report, listing.page(&request, history, &job).await?);
    Ok(view.json(job.get().index(), &report))
}
