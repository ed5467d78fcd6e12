//! Lists and summaries of a project's jobs.

use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{ApiError, ApiResult};
use crate::records::job_list::{self, JobFilter};
use crate::records::job_search::SearchText;
use forge_api::group::GroupId;
use forge_api::job::{Job, JobFilterParams, JobSummary};
use forge_api::page::{Page, PageParams};
use forge_api::text;
use forge_event::{EventIndex, KeyId};
use forge_projections::jobs::JobState;

const FILTERS: [&str; 14] = [
    "state",
    "kind",
    "name",
    "name_prefix",
    "search",
    "command",
    "file",
    "group",
    "collapse",
    "key",
    "owner",
    "created_after",
    "created_before",
    "recalled",
];

fn parse_filter(request: &ApiRequest) -> Result<JobFilter, ApiError> {
    let project = request.project()?;
    // This call only rejects unknown kinds. The value is read below.
    request.parameter_list_of("kind", &request.hub().adapters().kinds())?;
    let states = request.parameter_choices("state", &JobState::ALL, JobState::name)?;
    let owner = request.parameter("owner").map(|text| super::users::owners(request, project, text)).transpose()?;
    // `group` is an ID or a name. Group names are per user, so a name selects that group of each owner in the
    // filter, or the caller's group if the filter names no owner.
    let groups = request.parameter("group").map(|text| match text.parse() {
        Ok(id) => vec![id],
        Err(_) => {
            owner.as_deref().unwrap_or(request.user.as_slice()).iter().map(|user| GroupId::new(*user, text)).collect()
        }
    });
    Ok(JobFilter {
        project,
        states,
        kind: request.parameter("kind").map(String::from),
        name: request.parameter("name").map(String::from),
        name_prefix: request.parameter("name_prefix").map(String::from),
        search: request.parameter("search").map(SearchText::new),
        command: request.parameter("command").map(SearchText::new),
        file: request.parameter("file").map(SearchText::new),
        key: request.parse_parameter("key", |text| match text {
            "self" => Ok(request.key),
            id => id.parse::<KeyId>().map_err(|_| "expected an API key ID such as k9, or `self`"),
        })?,
        owner,
        groups,
        labels: request.parameters_with_prefix("label.").map(|(name, value)| (name.into(), value.into())).collect(),
        created_after: request.parse_parameter("created_after", text::time)?,
        created_before: request.parse_parameter("created_before", text::time)?,
        is_recalled: request.parse_parameter("recalled", str::parse::<bool>)?,
    })
}

/// Lists jobs, newest first.
///
/// A search by name, label, owner or text reads a limited number of jobs per request, so a page can be short or empty
/// and still have a `next_page_token`.
#[utoipa::path(get, path = "/v1/jobs", operation_id = "listJobs", tag = "jobs",
    params(JobFilterParams, PageParams,
        ("collapse" = Option<bool>, Query, description = "List only the first matching job of each group, with the totals of its whole group in `group.summary`")),
    responses((status = 200, body = Page<Job>)), security(("key" = ["read-jobs"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let filter = parse_filter(&request)?;
    let paging = PageRequest::parse(&request, &FILTERS, Direction::Descending)?;
    let collapses = request.parse_parameter("collapse", str::parse::<bool>)?.unwrap_or(false);
    let view = request.view().await?;
    let page = job_list::page(&request, view.snapshot(), filter, paging, collapses).await?;
    Ok(view.json(EventIndex(page.as_of_index), &page))
}

/// Counts jobs by state, kind and waiting reason, and totals their cost.
#[utoipa::path(get, path = "/v1/jobs/summary", operation_id = "summarizeJobs", tag = "jobs",
    params(JobFilterParams),
    responses((status = 200, body = JobSummary)), security(("key" = ["read-jobs"])))]
pub async fn summary(request: ApiRequest) -> ApiResult {
    let filter = parse_filter(&request)?;
    let view = request.view().await?;
    let summary = job_list::summary(&request, view.snapshot(), filter).await?;
    Ok(view.json(EventIndex(summary.as_of_index), &summary))
}
