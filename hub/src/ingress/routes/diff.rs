//! Compares the states at two points in the log.

use crate::budget::Meter;
use crate::ingress::pagination::PageRequest;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::view::{moment, state_at};
use crate::ingress::work;
use crate::storage::past;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::diff::{Diff, LogPosition, Subject};
use forge_event::*;
use forge_projections::World;

/// Lists the changes between two points in the log.
///
/// Covers the project's jobs and credits, or the whole cluster with `audit:read`.
#[utoipa::path(get, path = "/v1/diff", operation_id = "getDiff", tag = "log",
    params(("from" = String, Query, description = "A log index, date or RFC 3339 timestamp"),
        ("to" = Option<String>, Query, description = "Same format as `from`. Default: now"),
        ("subject" = Option<String>, Query, description = "ID of a project, job, provider or agent"),
        ("limit" = Option<u32>, Query), ("page_token" = Option<String>, Query)),
    responses((status = 200, body = Diff)), security(("key" = ["jobs:read"]), ("key" = ["audit:read"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    let mut paging = PageRequest::parse(&request, &["from", "to", "subject"], false)?;
    let from = request.parse_parameter("from", moment)?;
    let from =
        from.ok_or_else(|| Problem::bad_parameter("from", "required; expected a log index, date or timestamp"))?;
    let to = request.parse_parameter("to", moment)?;
    // The log may have grown since the first page.
    let to = paging.moment.map(|index| past::Moment::Event(EventIndex(index))).or(to);
    let project = match request.has_scope(Scope::AuditRead) && request.parameter("project").is_none() {
        true => None,
        false => Some(request.project()?),
    };
    let view = request.view().await?.fixed();
    let before = state_at(&request.rest.past, request.key_project, from).await?;
    let after = match to {
        Some(to) => state_at(&request.rest.past, request.key_project, to).await?,
        None => view.read(|world| std::sync::Arc::new(world.clone())),
    };
    if before.head.events > after.head.events {
        return Err(Problem::bad_parameter("from", "must not be later than `to`").into());
    }
    paging.moment = Some(after.head.events);
    let (sees_agents, subject) = (request.may_see_agents(), request.parameter("subject").map(String::from));
    let (hub, from, to) = (request.hub().clone(), before.clone(), after.clone());
    // Later pages are slow because all earlier changes are recomputed.
    let compare = move |meter: &Meter| {
        let subjects = subjects(&to, &from, project, sees_agents).take_while(|_| !meter.stop().is_cancelled());
        let subjects = subjects.filter(|one| subject.as_ref().is_none_or(|subject| one.id() == *subject));
        let changes = subjects.flat_map(|one| one.changes(&from, &to, hub.adapters()));
        // Both states are fixed across pages, so a change's position in the list is a stable key.
        let changes = (1..).zip(changes).filter(|(position, _)| paging.includes(*position));
        paging.page_of(changes, to.head.events)
    };
    let page = work::run(&request, request.key_project, compare).await?;
    if page.next_page_token.is_some() {
        request.rest.past.keep_state(after.clone());
    }
    let diff = Diff {
        from: LogPosition::of(&before),
        to: LogPosition::of(&after),
        data: page.data,
        next_page_token: page.next_page_token,
    };
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &diff), EventIndex(after.head.events))))
}

/// Lists the subjects that may have changed since `before`: projects, jobs (newest first), providers, then agents.
fn subjects<'w>(
    after: &'w World,
    before: &'w World,
    project: Option<ProjectId>,
    sees_agents: bool,
) -> impl Iterator<Item = Subject> + 'w {
    let is_own = move |id: ProjectId| project.is_none_or(|own| own == id);
    let projects = after.tenants.projects().map(|(id, _)| id).filter(move |id| is_own(*id));
    let jobs = after.jobs.iter().rev().filter(move |(_, job)| is_own(job.project()));
    let jobs = jobs.filter(|(_, job)| job.updated.0 > before.head.events).map(|(id, _)| id);
    let providers = after.agents.providers().map(|(id, _)| id).filter(move |_| sees_agents);
    let agents = after.agents.iter().map(|(id, _)| id).filter(move |_| sees_agents);
    let projects = projects.map(Subject::Project).chain(jobs.map(Subject::Job));
    projects.chain(providers.map(Subject::Provider)).chain(agents.map(Subject::Agent))
}
