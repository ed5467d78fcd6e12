//! Compares the states at two points in the log.

use crate::bodies::{self, Subject};
use crate::budget::Meter;
use crate::handle::retired::{Ids, Reader, merge};
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::view::{moment, retired_problem, state_at};
use crate::storage::past;
use axum::http::StatusCode;
use forge_api::Problem;
use forge_api::diff::{Change, Diff};
use forge_event::{EventIndex, Permission, ProjectId};
use forge_projections::{Adapters, World};
use std::io;

/// Maximum number of retired jobs that are in memory at a time.
const REINSTATED_JOBS_MAX: u64 = 1024;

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
    let view = request.view().await?.fixed();
    let before = state_at(&request.rest.past, request.key_project, request.user, from).await?;
    let after = match to {
        Some(to) => state_at(&request.rest.past, request.key_project, request.user, to).await?,
        None => view.read(|world| std::sync::Arc::new(world.clone())),
    };
    if before.head.events > after.head.events {
        return Err(Problem::bad_parameter("from", "must not be later than `to`").into());
    }
    paging.moment = Some(after.head.events);

    let sees_agents = request.may_see_agents();
    let subject = request.parameter("subject").map(String::from);
    let hub = request.hub().clone();
    let old_state = before.clone();
    let new_state = after.clone();
    // Each page computes the list of changes from its start, and skips those on earlier pages. Later pages are
    // therefore slower.
    let compare = move |meter: &Meter| {
        hub.retired().scan(|retired| {
            let mut states =
                States { before: &old_state, after: &new_state, reinstated: (*new_state).clone(), retired };
            let mut changes = Vec::new();
            let mut position = 0;
            for candidate in subjects(&new_state, &old_state, retired, project, sees_agents)? {
                let candidate = candidate?;
                // One change beyond the limit shows that there is another page.
                if changes.len() > paging.limit || meter.stop().is_cancelled() {
                    break;
                }
                if subject.as_ref().is_some_and(|subject| candidate.id() != *subject) {
                    continue;
                }
                for change in states.changes(candidate, hub.adapters())? {
                    // Both states are fixed across pages, so a change's position in the list is a stable key.
                    position += 1;
                    if paging.includes(position) {
                        changes.push((position, change));
                    }
                }
            }
            Ok(paging.page_of(changes, new_state.head.events))
        })
    };
    let page = request.run(request.key_project, compare).await?.map_err(retired_problem)?;
    if page.next_page_token.is_some() {
        request.rest.past.keep_state(after.clone());
    }
    let diff = Diff {
        from: bodies::log_position(&before),
        to: bodies::log_position(&after),
        data: page.data,
        next_page_token: page.next_page_token,
    };
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &diff), EventIndex(after.head.events))))
}

/// The two states that a diff compares.
struct States<'a> {
    before: &'a World,
    after: &'a World,
    /// `after` with some of the jobs that have retired from it.
    reinstated: World,
    retired: &'a Reader,
}

impl States<'_> {
    /// Returns a subject's changes between the two states, loading it from disk if it is a retired job.
    fn changes(&mut self, subject: Subject, adapters: &dyn Adapters) -> io::Result<Vec<Change>> {
        let Subject::Job(id) = subject else { return Ok(subject.changes(self.before, self.after, adapters)) };
        // `reinstated` is `after` plus the retired jobs loaded so far. Reset it now and then to bound its memory.
        if self.reinstated.jobs.count() >= self.after.jobs.count() + REINSTATED_JOBS_MAX {
            self.reinstated = self.after.clone();
        }
        if self.after.jobs.may_be_retired(id)
            && let Some(record) = self.retired.get(id)?
        {
            self.reinstated.reinstate(record);
        }
        let has_changed = self.reinstated.jobs.get(id).is_some_and(|job| job.updated.0 > self.before.head.events);
        Ok(if has_changed { subject.changes(self.before, &self.reinstated, adapters) } else { Vec::new() })
    }
}

/// Lists the subjects that may have changed since `before`: projects, jobs (newest first), providers, then agents.
fn subjects<'w>(
    after: &'w World,
    before: &'w World,
    retired: &Reader,
    project: Option<ProjectId>,
    sees_agents: bool,
) -> io::Result<Box<dyn Iterator<Item = io::Result<Subject>> + 'w>> {
    let is_selected = move |id: ProjectId| project.is_none_or(|selected| selected == id);
    let projects = after.tenants.projects().map(|(id, _)| id).filter(move |id| is_selected(*id));
    // List the jobs that are in either state, and those that were submitted and retired in between. Skip jobs that had
    // retired earlier: only their labels can have changed, and the old labels are not stored.
    let new_ids = before.head.events + 1..after.head.events + 1;
    let descending = true;
    let mut jobs: Vec<Ids<'w>> = retired.ids(&retired.classes(project)?, new_ids, descending)?;
    for world in [before, after] {
        let selected = world.jobs.iter().rev().filter(move |(_, job)| is_selected(job.project()));
        jobs.push(Box::new(selected.map(|(id, _)| Ok(id))));
    }
    let jobs = merge(jobs, descending).map(|id| id.map(Subject::Job));
    let projects_and_jobs = projects.map(Subject::Project).map(Ok).chain(jobs);
    if !sees_agents {
        return Ok(Box::new(projects_and_jobs));
    }
    let providers = after.agents.providers().map(|(id, _)| Ok(Subject::Provider(id)));
    let agents = after.agents.iter().map(|(id, _)| Ok(Subject::Agent(id)));
    Ok(Box::new(projects_and_jobs.chain(providers).chain(agents)))
}
