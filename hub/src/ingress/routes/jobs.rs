//! Submitting, listing and reading jobs.

use super::plan::{check_inputs, planned};
use crate::ingress::long_poll::LongPoll;
use crate::ingress::pagination::PageRequest;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::trace_context;
use crate::ingress::view::View;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use forge_api::job::{Job, JobFilterParams, JobSummary, WaitOutcome, WaitingCounts};
use forge_api::page::{Page, PageParams};
use forge_api::submit::{self, JobRequest};
use forge_api::{Code, Problem, text};
use forge_event::*;
use forge_projections::explain::Explainer;
use forge_projections::jobs::{Job as JobRecord, JobState};
use forge_projections::{Committed, World};
use serde_json::Value;
use std::collections::BTreeMap;

/// Submits a job.
#[utoipa::path(post, path = "/v1/jobs", operation_id = "submitJob", tag = "jobs", request_body = JobRequest,
    params(("wait" = Option<String>, Query, description = "Wait up to this long (at most 60s) for the job to finish"),
        ("until" = Option<String>, Query, description = "What to wait for")), responses((status = 201, body = Job)),
    security(("key" = ["jobs:write"])))]
pub async fn submit(request: ApiRequest, body: Body) -> ApiResult {
    let project = request.project()?;
    // Shed load before reading the body. Not with an Idempotency-Key, because a retry must get the original response.
    if !request.headers.contains_key("idempotency-key") {
        request.hub().read(|w| forge_projections::rules::check_project_limits(w, project, 0, true))?;
    }
    let body = request.json_body(body).await?;
    let wait = LongPoll::parse(&request)?;
    let submission = submit::read(&body, project, request.hub().adapters())?;
    if request.earlier_commit(&body)?.is_none() {
        check_inputs(&request, &submission).await?;
    }
    if let Some(expected) = &submission.expect_plan
        && request.earlier_commit(&body)?.is_none()
    {
        let digest = Digest::of(&planned(&request, &submission).await?.body).to_string();
        if !digest.trim_start_matches("blake3:").starts_with(expected.as_str()) {
            let detail = format!("expected plan blake3:{expected}, but the plan is now {digest}");
            let problem = Problem::new(Code::PlanChanged, detail);
            return Err(problem.with("expected", format!("blake3:{expected}")).with("actual", digest).into());
        }
    }
    let (committed, submitted) = submit_fact(&request, &body, &submission.fact).await?;
    let id = JobId::from_event(committed.index);
    let location = Some(format!("/v1/jobs/{id}"));
    let Some(wait) = wait else { return Ok(request.created(&committed, location, &submitted)) };
    let in_time = wait.until(&request, |w| is_final(w, id)).await;
    let view = View::present(request.hub());
    let body = view.read(|w| w.jobs.get(id).map(|j| view.job(id, j, w))).unwrap_or(submitted);
    let mut response = request.created(&committed, location, &with_meta(&body, in_time));
    response::set_header(response.headers_mut(), response::PREFERENCE_APPLIED, &wait.applied());
    Ok(response)
}

/// Commits a submission and returns the job as submitted. A retry gets the same job, regardless of later changes.
pub async fn submit_fact(
    request: &ApiRequest,
    body: &Value,
    fact: &JobSubmitted,
) -> Result<(Committed, Job), ApiError> {
    let mut fact = fact.clone();
    trace_context::add_to(&mut fact.labels, &request.headers);
    let committed = request.commit(body, fact.clone()).await?;
    let id = JobId::from_event(committed.index);
    let mut created_at = committed.at;
    if committed.replayed {
        request.hub().read(|w| {
            let Some(first) = w.jobs.get(id) else { return };
            created_at = first.created_at;
            // A retry has the same body but may carry a different span ID.
            trace_context::copy(&first.submitted.labels, &mut fact.labels);
        });
    }
    let job = Job::at_submission(id, &fact, created_at);
    Ok((committed, job))
}

pub fn is_final(world: &World, id: JobId) -> bool {
    world.jobs.get(id).is_some_and(|j| j.state.is_final())
}

fn with_meta(job: &Job, in_time: bool) -> Job {
    Job { meta: Some(WaitOutcome { timed_out: !in_time }), ..job.clone() }
}

/// The filter parameters of a job list or summary.
struct JobFilter<'r> {
    states: Option<Vec<&'r str>>,
    kind: Option<&'r str>,
    name: Option<&'r str>,
    name_prefix: Option<&'r str>,
    /// Lowercased.
    search: Option<String>,
    key: Option<KeyId>,
    labels: Vec<(&'r str, &'r str)>,
    created_after: Option<Timestamp>,
    created_before: Option<Timestamp>,
}

impl<'r> JobFilter<'r> {
    const PARAMETERS: [&'static str; 8] =
        ["state", "kind", "name", "name_prefix", "search", "key", "created_after", "created_before"];

    fn parse(request: &'r ApiRequest) -> Result<JobFilter<'r>, ApiError> {
        request.parameter_list_of("kind", &request.hub().adapters().kinds())?;
        Ok(JobFilter {
            states: request.parameter_list_of("state", &JobState::ALL.map(JobState::name))?,
            kind: request.parameter("kind"),
            name: request.parameter("name"),
            name_prefix: request.parameter("name_prefix"),
            search: request.parameter("search").map(str::to_lowercase),
            key: request.parse_parameter("key", |text| match text {
                "self" => Ok(request.key),
                id => id.parse::<KeyId>().map_err(|_| "expected an API key ID such as k9, or `self`"),
            })?,
            labels: request.parameters_with_prefix("label.").collect(),
            created_after: request.parse_parameter("created_after", text::time)?,
            created_before: request.parse_parameter("created_before", text::time)?,
        })
    }

    /// Whether the filter matches only active jobs.
    fn wants_open(&self) -> bool {
        let is_final = |name: &&str| JobState::ALL.into_iter().any(|state| state.is_final() && state.name() == *name);
        self.states.as_ref().is_some_and(|states| !states.iter().any(is_final))
    }

    /// Whether this job, and therefore every earlier one, is too old to match.
    fn is_past(&self, job: &JobRecord) -> bool {
        self.created_after.is_some_and(|time| job.created_at <= time)
    }

    fn matches(&self, id: JobId, job: &JobRecord) -> bool {
        let fact = &job.submitted;
        let has =
            |(name, value): &(&str, &str)| fact.labels.iter().any(|(n, v)| (n.as_str(), v.as_str()) == (*name, *value));
        self.states.as_ref().is_none_or(|states| states.contains(&job.reported_state().name()))
            && self.kind.is_none_or(|kind| kind == fact.kind)
            && self.name.is_none_or(|name| fact.name.as_deref() == Some(name))
            && self.name_prefix.is_none_or(|start| fact.name.as_ref().is_some_and(|name| name.starts_with(start)))
            && self.key.is_none_or(|key| job.by.key == Some(key))
            && self.labels.iter().all(has)
            && self.created_after.is_none_or(|time| job.created_at > time)
            && self.created_before.is_none_or(|time| job.created_at < time)
            && self.search.as_ref().is_none_or(|text| is_found(text, id, fact))
    }
}

/// Whether `text` is the job's ID, one of its labels (`team=ocean`) or a string value in its spec, or a substring of
/// its name, kind or a label.
fn is_found(text: &str, id: JobId, fact: &JobSubmitted) -> bool {
    let has = |field: &str| field.to_lowercase().contains(text);
    let has_label = |label: String| if text.contains('=') { label.to_lowercase() == text } else { has(&label) };
    fact.name.as_deref().is_some_and(has)
        || has(&fact.kind)
        || fact.labels.iter().any(|(name, value)| has_label(format!("{name}={value}")))
        || id.to_string() == text
        || str::from_utf8(&fact.spec).is_ok_and(|spec| spec.to_lowercase().contains(&format!(":\"{text}\"")))
}

/// Lists jobs, newest first.
#[utoipa::path(get, path = "/v1/jobs", operation_id = "listJobs", tag = "jobs",
    params(JobFilterParams, PageParams),
    responses((status = 200, body = Page<Job>)), security(("key" = ["jobs:read"])))]
pub async fn list(request: ApiRequest) -> ApiResult {
    let project = request.project()?;
    let paging = PageRequest::parse(&request, &JobFilter::PARAMETERS, true)?;
    let filter = JobFilter::parse(&request)?;
    // Search a fixed view so that a long scan does not block the log.
    let view = request.view().await?.fixed();
    view.respond(|world| {
        let shown = |(id, job): (JobId, &JobRecord)| filter.matches(id, job).then(|| (id.0, view.job(id, job, world)));
        if !paging.descending {
            let first = JobId(paging.after.map_or(0, |after| after.saturating_add(1)));
            let jobs = world.jobs.of_project_from(project, first).map(|id| (id, &world.jobs[id]));
            return Ok(paging.page_of(jobs.filter_map(shown), world.head.events));
        }
        let jobs = newest_first(world, project, paging.after.map(JobId), &filter);
        Ok(paging.page_of(jobs.filter_map(shown), world.head.events))
    })
}

/// Iterates over a project's jobs older than `before`, newest first. Most jobs are old and finished, so iteration
/// stops as soon as no remaining job can match the filter.
fn newest_first<'w>(
    world: &'w World,
    project: ProjectId,
    before: Option<JobId>,
    filter: &JobFilter,
) -> impl Iterator<Item = (JobId, &'w JobRecord)> {
    let only_open = filter.wants_open() && before.is_none();
    let mut open_left = if only_open { world.jobs.load(project).open_count } else { u64::MAX };
    let jobs = world.jobs.of_project_before(project, before.unwrap_or(JobId(u64::MAX)));
    jobs.map(|id| (id, &world.jobs[id])).map_while(move |(id, job)| {
        let is_over = open_left == 0 || filter.is_past(job);
        open_left -= u64::from(!is_over && job.ended.is_none());
        (!is_over).then_some((id, job))
    })
}

/// Counts jobs by state, kind and waiting reason, and totals their cost.
#[utoipa::path(get, path = "/v1/jobs/summary", operation_id = "summarizeJobs", tag = "jobs",
    params(JobFilterParams),
    responses((status = 200, body = JobSummary)), security(("key" = ["jobs:read"])))]
pub async fn summary(request: ApiRequest) -> ApiResult {
    let project = request.project()?;
    let filter = JobFilter::parse(&request)?;
    let view = request.view().await?.fixed();
    view.respond(|world| {
        let (mut states, mut kinds, mut total, mut spent) = (BTreeMap::new(), BTreeMap::new(), 0u64, Credits(0));
        let (mut reasons, mut waiting) = (Explainer(world).waiting_reasons(), BTreeMap::new());
        let jobs = newest_first(world, project, None, &filter);
        for (id, job) in jobs.filter(|(id, job)| filter.matches(*id, job)) {
            total += 1;
            spent.0 += job.charged;
            *states.entry(job.reported_state()).or_insert(0u64) += 1;
            *kinds.entry(job.submitted.kind.as_str()).or_insert(0u64) += 1;
            if let Some(reason) = reasons.of(id, job) {
                let counts: &mut WaitingCounts = waiting.entry(reason).or_default();
                counts.jobs += 1;
                counts.shards += job.queued_count();
            }
        }
        Ok(JobSummary {
            total,
            by_state: states,
            by_kind: kinds.into_iter().map(|(kind, count)| (kind.into(), count)).collect(),
            credits_spent: spent.to_string(),
            waiting,
            as_of_index: world.head.events,
        })
    })
}

/// Returns a job, optionally waiting for it to change or finish.
#[utoipa::path(get, path = "/v1/jobs/{id}", operation_id = "getJob", tag = "jobs",
    params(("id" = String, Path), ("wait" = Option<String>, Query, description = "Wait up to this long (at most 60s) for the job to finish. Cannot be combined with `at`"),
        ("until" = Option<String>, Query, description = "What to wait for"),
        ("since" = Option<u64>, Query, description = "With `wait`, respond on any change after this log index")),
    responses((status = 200, body = Job), (status = 304, description = "Not modified")), security(("key" = ["jobs:read"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let wait = LongPoll::parse(&request)?;
    let view = request.view().await?;
    let number = view.find(|w| request.job(w, &id).map(|(id, _)| id))?;
    let mut in_time = true;
    if let Some(wait) = wait {
        if view.is_past() {
            return Err(Problem::bad_parameter("wait", "cannot be combined with `at`").into());
        }
        let changed = |w: &World| match wait.since {
            Some(since) => w.jobs.get(number).is_some_and(|j| Job::last_change(j, w).0 > since),
            None => is_final(w, number),
        };
        in_time = wait.until(&request, changed).await;
        request.recheck_key()?;
    }
    let adapters = request.hub().adapters();
    let shown = |n: JobId, j: &JobRecord, w: &World| explained(n, j, w, &view).with_details(n, j, w, adapters);
    let read = |w: &World| request.job(w, &id).map(|(n, j)| (w.head.events, Job::etag(n, j, w), shown(n, j, w)));
    let (index, etag, job) = view.find(read)?;
    let body = || match wait {
        Some(_) => response::json(StatusCode::OK, &with_meta(&job, in_time)),
        None => response::json(StatusCode::OK, &job),
    };
    // The ETag follows the log, so that `If-Match` works on a running job. Its progress does not, so it is never "not
    // modified".
    let conditions = if job.progress.running > 0 { &HeaderMap::new() } else { &request.headers };
    let mut response = response::conditional(conditions, &etag, body);
    if let Some(wait) = wait {
        response::set_header(response.headers_mut(), response::PREFERENCE_APPLIED, &wait.applied());
    }
    Ok(view.mark(response::with_log_index(response, EventIndex(index))))
}

/// Like [`Job::of`], but with the more precise waiting reason from the scheduler's explanation.
pub fn explained(id: JobId, known: &JobRecord, world: &World, view: &View) -> Job {
    let mut job = view.job(id, known, world);
    if let (Some(reason), Some(why)) = (&mut job.waiting_reason, Explainer(world).job(id, false)) {
        reason.code = why.reason;
        reason.text = why.headline;
    }
    job
}
