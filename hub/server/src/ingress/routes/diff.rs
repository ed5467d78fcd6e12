//! Compares the states at two points in the log.

use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::ingress::view::{moment, state_at};
use crate::records::Snapshot;
use crate::records::diff::Comparison;
use crate::storage::past;
use forge_api::Problem;
use forge_api::diff::Diff;
use forge_event::{EventIndex, Permission};

/// Lists the changes between two points in the log.
///
/// Covers the project's jobs and credits, or the whole cluster with `audit:read`.
#[utoipa::path(get, path = "/v1/diff", operation_id = "getDiff", tag = "log",
    params(("from" = String, Query, description = "A log index, date or RFC 3339 timestamp"),
        ("to" = Option<String>, Query, description = "Same format as `from`. Default: now"),
        ("subject" = Option<String>, Query, description = "ID of a project, job, provider or agent"),
        ("limit" = Option<u32>, Query), ("page_token" = Option<String>, Query)),
    responses((status = 200, body = Diff)), security(("key" = ["compare-states"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    let mut paging = PageRequest::parse(&request, &["from", "to", "subject"], Direction::Ascending)?;
    let from = request.parse_parameter("from", moment)?;
    let from =
        from.ok_or_else(|| Problem::bad_parameter("from", "required; expected a log index, date or timestamp"))?;
    let to = request.parse_parameter("to", moment)?;
    // Later pages use the end point in their page token, because the log may have grown since the first page.
    let to = paging.moment.map(|index| past::Moment::Event(EventIndex(index))).or(to);
    let project = if request.may(Permission::ReadLog) && request.parameter("project").is_none() {
        None
    } else {
        Some(request.project()?)
    };
    let view = request.view().await?;
    let before = state_at(&request.rest.past, request.key_project, request.user, from).await?;
    let after = match to {
        Some(to) => {
            Snapshot::past(request.hub(), state_at(&request.rest.past, request.key_project, request.user, to).await?)
        }
        None => view.snapshot(),
    };
    if before.head.events > after.index().0 {
        return Err(Problem::bad_parameter("from", "must not be later than `to`").into());
    }
    paging.moment = Some(after.index().0);

    let sees_agents = request.may_see_agents();
    let subject = request.parameter("subject").map(String::from);
    let comparison = Comparison { before, after: after.clone(), project, subject, sees_agents, paging };
    let diff = request.run(request.key_project, move |meter| comparison.page(meter)).await??;
    if diff.next_page_token.is_some() {
        request.rest.past.keep_state(after.world().clone());
    }
    Ok(view.json(after.index(), &diff))
}
