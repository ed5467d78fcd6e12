//! Lists and summaries of a project's jobs, which combine those in the state with the retired ones on disk.

use super::group_members::{self, Groups, MEMBERS_MAX};
use super::job_search::SearchText;
use crate::handle::retired::{Class, Ids, Member, Reader, merge};
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::view::{View, retired_problem};
use axum::http::StatusCode;
use forge_api::group::GroupId;
use forge_api::job::{Job, JobFilterParams, JobSummary};
use forge_api::page::{Page, PageParams};
use forge_api::text;
use forge_event::{Credits, DurationMs, JobId, KeyId, ProjectId, Timestamp, UserId};
use forge_projections::World;
use forge_projections::explain::Explainer;
use forge_projections::jobs::{Job as JobRecord, JobState};
use serde::Serialize;
use std::borrow::Cow;
use std::collections::{BTreeSet, HashSet};
use std::io;
use std::ops::Range;

/// Maximum number of retired jobs that one request reads. Only filters without an index can reach it.
const SCANNED_JOBS_MAX: usize = 100_000;
/// Maximum number of jobs that the groups on one page of a collapsed list stand for. Only their index entries are read.
const COLLAPSED_JOBS_MAX: usize = 5 * MEMBERS_MAX;

/// The filter parameters of a job list or summary.
struct JobFilter {
    project: ProjectId,
    states: Option<Vec<JobState>>,
    kind: Option<String>,
    name: Option<String>,
    name_prefix: Option<String>,
    search: Option<SearchText>,
    command: Option<SearchText>,
    file: Option<SearchText>,
    key: Option<KeyId>,
    /// The users that the owner filter matches. There can be several, because a removed user's name can be reused.
    owner: Option<Vec<UserId>>,
    /// The groups that the group filter matches. Several owners can each have a group of the same name.
    groups: Option<Vec<GroupId>>,
    labels: Vec<(String, String)>,
    created_after: Option<Timestamp>,
    created_before: Option<Timestamp>,
}

impl JobFilter {
    const PARAMETERS: [&'static str; 13] = [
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
    ];

    fn parse(request: &ApiRequest) -> Result<JobFilter, ApiError> {
        let project = request.project()?;
        // This call only rejects unknown kinds. The value is read below.
        request.parameter_list_of("kind", &request.hub().adapters().kinds())?;
        let states = request.parameter_list_of("state", &JobState::ALL.map(JobState::name))?;
        let owner = request.parameter("owner").map(|text| super::users::owners(request, project, text)).transpose()?;
        // `group` is an ID or a name. Group names are per user, so a name selects that group of each owner in the
        // filter, or the caller's group if the filter names no owner.
        let groups = request.parameter("group").map(|text| match text.parse() {
            Ok(id) => vec![id],
            Err(_) => owner
                .as_deref()
                .unwrap_or(request.user.as_slice())
                .iter()
                .map(|user| GroupId::new(*user, text))
                .collect(),
        });
        Ok(JobFilter {
            project,
            states: states
                .map(|names| JobState::ALL.into_iter().filter(|state| names.contains(&state.name())).collect()),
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
        })
    }

    /// Returns whether the indexes of retired jobs suffice to evaluate the filter, without reading any record.
    fn is_indexed(&self) -> bool {
        [&self.name, &self.name_prefix].into_iter().all(Option::is_none)
            && [&self.search, &self.command, &self.file].into_iter().all(Option::is_none)
            && self.key.is_none()
            && self.owner.is_none()
            && self.groups.is_none()
            && self.labels.is_empty()
    }

    fn matches_class(&self, kind: &str, state: JobState) -> bool {
        self.states.as_ref().is_none_or(|states| states.contains(&state))
            && self.kind.as_ref().is_none_or(|wanted| wanted == kind)
    }

    fn matches(&self, world: &World, id: JobId, job: &JobRecord) -> bool {
        let fact = &job.submitted;
        let name_starts_with = |prefix: &str| fact.name.as_ref().is_some_and(|name| name.starts_with(prefix));
        let owner = world.tenants.user_of(job.by.key);
        self.matches_class(&fact.kind, job.reported_state())
            && (self.name.is_none() || fact.name == self.name)
            && self.name_prefix.as_deref().is_none_or(name_starts_with)
            && self.key.is_none_or(|key| job.by.key == Some(key))
            && self.owner.as_deref().is_none_or(|owners| owner.is_some_and(|owner| owners.contains(&owner)))
            && self.groups.as_ref().is_none_or(|groups| GroupId::of(fact).is_some_and(|id| groups.contains(&id)))
            && self.labels.iter().all(|label| fact.labels.contains(label))
            && self.created_after.is_none_or(|time| job.created_at > time)
            && self.created_before.is_none_or(|time| job.created_at < time)
            && self.search.as_ref().is_none_or(|text| text.is_in_job(id, job, world.tenants.owner(job.by.key)))
            && self.command.as_ref().is_none_or(|text| text.is_in_command(job))
            && self.file.as_ref().is_none_or(|text| text.is_in_files(job))
    }

    /// Returns the index classes and the range of IDs to search for matching jobs that have retired from `world`.
    fn narrow(&self, world: &World, retired: &Reader) -> io::Result<(Vec<Class>, Range<u64>)> {
        let mut classes = retired.classes(Some(self.project))?;
        classes.retain(|class| self.matches_class(&class.kind, class.state));
        let mut ids = 0..world.head.events + 1;
        if let Some(time) = self.created_after {
            ids.start = retired.first_id_since(time.after(DurationMs(1)))?;
        }
        if let Some(time) = self.created_before {
            ids.end = ids.end.min(retired.first_id_since(time)?);
        }
        Ok((classes, ids))
    }

    /// Returns the retired jobs that may match, from the narrowest index that applies.
    fn retired_ids(
        &self,
        retired: &Reader,
        classes: &[Class],
        ids: Range<u64>,
        descending: bool,
    ) -> io::Result<Vec<Ids<'static>>> {
        let groups = match &self.groups {
            Some(groups) if !classes.is_empty() => groups,
            _ => return retired.ids(classes, ids, descending),
        };
        let of_group = |group: &GroupId| -> io::Result<Ids<'static>> {
            let found =
                retired.members(self.project, *group, ids.clone())?.map(|member| member.map(|member| member.id));
            Ok(if descending { Box::new(found.rev()) } else { Box::new(found) })
        };
        groups.iter().map(of_group).collect()
    }

    /// Returns the ids of the project's jobs that may match, in the state or retired, starting after the job `after`.
    fn candidates<'w>(
        &self,
        world: &'w World,
        retired: &Reader,
        after: Option<u64>,
        descending: bool,
    ) -> io::Result<impl Iterator<Item = io::Result<JobId>> + use<'w>> {
        let (classes, ids) = self.narrow(world, retired)?;
        let (in_state, ids): (Ids<'w>, _) = if descending {
            let end = after.unwrap_or(u64::MAX);
            (Box::new(world.jobs.of_project_before(self.project, JobId(end)).map(Ok)), ids.start..ids.end.min(end))
        } else {
            let first = after.map_or(0, |after| after.saturating_add(1));
            (Box::new(world.jobs.of_project_from(self.project, JobId(first)).map(Ok)), ids.start.max(first)..ids.end)
        };
        let mut sequences: Vec<Ids<'w>> = self.retired_ids(retired, &classes, ids, descending)?;
        sequences.push(in_state);
        Ok(merge(sequences, descending))
    }
}

/// Returns how much a retired job counts towards [`SCANNED_JOBS_MAX`]: once, and again for every 2 KiB to search.
fn scan_weight(job: &JobRecord) -> usize {
    let path_bytes: usize = job.submitted.input_paths.iter().map(String::len).sum();
    1 + (job.submitted.spec.len() + path_bytes) / 2048
}

/// Runs `query` on a thread, with a pinned state so that it does not block the log, and responds with the result.
async fn respond<T: Serialize + Send + 'static>(
    request: &ApiRequest,
    filter: JobFilter,
    query: impl FnOnce(&JobFilter, &View, &World, &Reader) -> io::Result<T> + Send + 'static,
) -> ApiResult {
    let view = request.view().await?.fixed();
    let permit = if filter.is_indexed() {
        None
    } else {
        Some(request.rest.permit_long_read(Some(filter.project), request.user).await)
    };
    let retired = request.hub().retired().clone();
    let respond = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let body = view.read(|world| retired.scan(|reader| query(&filter, &view, world, reader)))?;
        Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &body), view.index())))
    });
    Ok(respond.await.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(retired_problem)?)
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
    let filter = JobFilter::parse(&request)?;
    let paging = PageRequest::parse(&request, &JobFilter::PARAMETERS, Direction::Descending)?;
    let collapses = request.parse_parameter("collapse", str::parse::<bool>)?.unwrap_or(false);
    respond(&request, filter, move |filter, view, world, retired| {
        let groups = collapses.then(|| Groups::of(world, filter.project));
        Scan { paging: &paging, filter, world, retired, scanned_count: 0 }.page(view, groups.as_ref())
    })
    .await
}

/// The search for one page of a list.
struct Scan<'a> {
    paging: &'a PageRequest,
    filter: &'a JobFilter,
    world: &'a World,
    retired: &'a Reader,
    /// The sum of [`scan_weight`] over the records that have been read.
    scanned_count: usize,
}

impl<'a> Scan<'a> {
    /// Returns the page. With `groups`, the first matching job of each group stands for all of its jobs.
    fn page(mut self, view: &View, groups: Option<&Groups<'_>>) -> io::Result<Page<Job>> {
        let Scan { paging, filter, world, retired, .. } = self;
        let mut found = Vec::new();
        let mut seen_groups = BTreeSet::new();
        // The members of the groups seen so far, which get no row of their own.
        let mut collapsed_jobs = HashSet::new();
        let mut stopped_at = None;
        for id in filter.candidates(world, retired, paging.after, paging.descending)? {
            let id = id?;
            if collapsed_jobs.contains(&id.0) {
                continue;
            }
            if let Some(world_with_job) = self.state_with_match(id)? {
                let mut job = view.job(id, &world_with_job.jobs[id], &world_with_job);
                if let Some(groups) = groups
                    && let Some(group) = GroupId::of(&world_with_job.jobs[id].submitted)
                {
                    if seen_groups.insert(group) {
                        let members = groups.members(group, retired)?;
                        collapsed_jobs.extend(members.iter().map(|member| member.id.0));
                        if let Some(membership) = &mut job.group
                            && !self.was_listed(&members)?
                        {
                            membership.summary = Some(group_members::summary(&members));
                            found.push((id.0, job));
                        }
                    }
                } else {
                    found.push((id.0, job));
                }
            }
            if found.len() > paging.limit || self.is_exhausted() || collapsed_jobs.len() >= COLLAPSED_JOBS_MAX {
                stopped_at = Some(id);
                break;
            }
        }

        let mut page = paging.page_of(found, world.head.events);
        // A scan that stopped at a limit may leave the page short. The next page then continues from that point.
        if page.next_page_token.is_none() {
            page.next_page_token = stopped_at.map(|id| paging.token(id.0));
        }
        Ok(page)
    }

    fn is_exhausted(&self) -> bool {
        self.scanned_count >= SCANNED_JOBS_MAX
    }

    /// Returns a state that has the job, if the job matches the filter.
    fn state_with_match(&mut self, id: JobId) -> io::Result<Option<Cow<'a, World>>> {
        let world = self.world;
        if let Some(job) = world.jobs.get(id) {
            return Ok(if self.filter.matches(world, id, job) { Some(Cow::Borrowed(world)) } else { None });
        }
        let Some(record) = self.retired.get(id)? else { return Ok(None) };
        self.scanned_count += scan_weight(&record.job);
        if !self.filter.matches(world, id, &record.job) {
            return Ok(None);
        }
        let mut world_with_job = world.clone();
        world_with_job.reinstate(record);
        Ok(Some(Cow::Owned(world_with_job)))
    }

    /// Returns whether an earlier page has listed a group. Returns `false` if finding out would exceed the scan limit.
    fn was_listed(&mut self, members: &[Member]) -> io::Result<bool> {
        for member in members {
            // A member that the paging excludes precedes this page. If it matches, it has already stood for the group.
            if !self.paging.includes(member.id.0) && !self.is_exhausted() && self.state_with_match(member.id)?.is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Counts jobs by state, kind and waiting reason, and totals their cost.
#[utoipa::path(get, path = "/v1/jobs/summary", operation_id = "summarizeJobs", tag = "jobs",
    params(JobFilterParams),
    responses((status = 200, body = JobSummary)), security(("key" = ["read-jobs"])))]
pub async fn summary(request: ApiRequest) -> ApiResult {
    respond(&request, JobFilter::parse(&request)?, |filter, _, world, retired| summarize(filter, world, retired)).await
}

/// Counts the matching jobs by state, kind and reason for waiting, and totals their cost. If the filter has no index,
/// it reads retired jobs newest first, up to [`SCANNED_JOBS_MAX`].
fn summarize(filter: &JobFilter, world: &World, retired: &Reader) -> io::Result<JobSummary> {
    let mut summary = JobSummary { as_of_index: world.head.events, ..JobSummary::default() };
    let mut spent = Credits(0);
    let mut add = |kind: &str, state: JobState, count: u64, charged: u128| {
        summary.total += count;
        spent.0 += charged;
        *summary.by_state.entry(state).or_default() += count;
        *summary.by_kind.entry(kind.into()).or_default() += count;
    };
    let mut reasons = Explainer(world).waiting_reasons();
    let jobs = world.jobs.of_project_from(filter.project, JobId(0)).map(|id| (id, &world.jobs[id]));
    for (id, job) in jobs.filter(|(id, job)| filter.matches(world, *id, job)) {
        add(&job.submitted.kind, job.reported_state(), 1, job.charged);
        if let Some(reason) = reasons.of(id, job) {
            let counts = summary.waiting.entry(reason).or_default();
            counts.jobs += 1;
            counts.shards += job.queued_count();
        }
    }
    let (classes, ids) = filter.narrow(world, retired)?;
    if filter.is_indexed() {
        for (class, totals) in retired.totals(world, classes, ids)? {
            add(&class.kind, class.state, totals.count, totals.charged.0);
        }
    } else {
        let mut scanned_count = 0;
        let descending = true;
        for id in merge(filter.retired_ids(retired, &classes, ids, descending)?, descending) {
            let id = id?;
            let Some(record) = retired.get(id)? else { continue };
            // A job that is still in the state has been counted above.
            if world.jobs.get(id).is_some() {
                continue;
            }
            if scanned_count >= SCANNED_JOBS_MAX {
                summary.complete_after = Some(record.job.created_at.to_string());
                break;
            }
            scanned_count += scan_weight(&record.job);
            if filter.matches(world, id, &record.job) {
                add(&record.job.submitted.kind, record.job.state, 1, record.job.charged);
            }
        }
    }
    Ok(JobSummary { credits_spent: spent.to_string(), unlimited: world.is_unlimited(filter.project), ..summary })
}
