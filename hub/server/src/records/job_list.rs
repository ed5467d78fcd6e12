//! Lists and summaries of a project's jobs. They combine the jobs in the state with the *retired* ones, which have
//! finished and moved to disk.

use super::groups::{self, Groups, MEMBERS_MAX};
use super::job_search::SearchText;
use super::paging::PageRequest;
use super::snapshot::JobScan;
use super::{FoundJob, Snapshot, on_thread};
use crate::requester::Requester;
use crate::retired::{Class, Ids, Member, Reader, Term, merge};
use forge_api::Problem;
use forge_api::group::GroupId;
use forge_api::job::{Job, JobSummary};
use forge_api::page::Page;
use forge_event::{Credits, DurationMs, JobId, KeyId, ProjectId, Timestamp, UserId};
use forge_projections::World;
use forge_projections::explain::{Explainer, Supplies};
use forge_projections::jobs::{Job as JobRecord, JobState};
use std::collections::{BTreeSet, HashSet};
use std::io;
use std::ops::Range;

/// Maximum number of finished jobs that one request reads from disk. Only filters that the index cannot answer reach
/// this limit.
const SCANNED_JOBS_MAX: usize = 100_000;
/// A page of a job list ends early once it has read this many finished jobs from disk that do not match the filter.
const SKIPPED_JOBS_MAX: usize = 10_000;
/// Maximum total number of jobs in the groups on one page, if the list shows each group as a single row (`collapse`).
/// Only the index entries of those jobs are read.
const COLLAPSED_JOBS_MAX: usize = 5 * MEMBERS_MAX;

/// Selects some of a project's jobs. A field that is `None` matches every job.
pub struct JobFilter {
    pub project: ProjectId,
    pub states: Option<Vec<JobState>>,
    pub kind: Option<String>,
    pub name: Option<String>,
    pub name_prefix: Option<String>,
    pub search: Option<SearchText>,
    pub command: Option<SearchText>,
    pub file: Option<SearchText>,
    pub key: Option<KeyId>,
    /// The users that the owner filter matches. There can be several, because a removed user's name can be reused.
    pub owner: Option<Vec<UserId>>,
    /// The groups that the group filter matches. Several owners can each have a group of the same name.
    pub groups: Option<Vec<GroupId>>,
    pub labels: Vec<(String, String)>,
    pub created_after: Option<Timestamp>,
    pub created_before: Option<Timestamp>,
    pub is_recalled: Option<bool>,
}

impl JobFilter {
    /// Returns the parts of the filter that the index of finished jobs can look up. Each condition is a list of index
    /// terms, such as a label or a name, and a job meets the condition if it has any of them.
    fn conditions(&self, world: &World) -> Vec<Vec<Term>> {
        let mut conditions = Vec::from_iter(self.labels.iter().map(|(name, value)| vec![Term::label(name, value)]));
        if let Some(name) = &self.name {
            conditions.push(vec![Term::name(name)]);
        }
        if let Some(key) = self.key {
            conditions.push(vec![Term::key(key)]);
        }
        if let Some(groups) = &self.groups {
            conditions.push(groups.iter().copied().map(Term::group).collect());
        }
        if let Some(owners) = &self.owner {
            let keys = owners.iter().flat_map(|owner| world.tenants.users().keys_of(*owner));
            conditions.push(keys.map(|(key, _)| Term::key(key)).collect());
        }
        if conditions.is_empty() {
            conditions.push(vec![Term::ANY]);
        }
        conditions
    }

    /// Returns whether the index of finished jobs on disk suffices to evaluate the filter, without reading any job's
    /// record.
    fn is_indexed(&self, world: &World) -> bool {
        self.name_prefix.is_none()
            && self.is_recalled.is_none()
            && [&self.search, &self.command, &self.file].into_iter().all(Option::is_none)
            && self.conditions(world).len() == 1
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
            && self.is_recalled.is_none_or(|wanted| world.verification.recalled_at(job).is_some() == wanted)
            && self.search.as_ref().is_none_or(|text| text.is_in_job(id, job, world.tenants.owner(job.by.key)))
            && self.command.as_ref().is_none_or(|text| text.is_in_command(job))
            && self.file.as_ref().is_none_or(|text| text.is_in_files(job))
    }

    /// Returns where to look for matching jobs in the index of finished jobs on disk: the index classes (sets of jobs
    /// with the same search term, project, kind and state), and the range of job IDs.
    fn narrow(&self, world: &World, retired: &Reader) -> io::Result<(Vec<Class>, Range<u64>)> {
        // Follow the condition that the fewest jobs meet. The others are checked against those jobs' records.
        let mut narrowest = Vec::new();
        let mut least_count = u64::MAX;
        for terms in self.conditions(world) {
            let mut classes = retired.classes_with(&terms, Some(self.project))?;
            classes.retain(|class| self.matches_class(&class.kind, class.state));
            let count = retired.estimated_count(&classes)?;
            if count < least_count {
                least_count = count;
                narrowest = classes;
            }
        }
        let mut ids = 0..world.head.events + 1;
        if let Some(time) = self.created_after {
            ids.start = retired.first_id_since(time.after(DurationMs(1)))?;
        }
        if let Some(time) = self.created_before {
            ids.end = ids.end.min(retired.first_id_since(time)?);
        }
        Ok((narrowest, ids))
    }

    /// Returns the IDs of the project's jobs that may match, whether they are in memory or on disk, starting after the
    /// job `after`.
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
        let mut sequences: Vec<Ids<'w>> = retired.ids(&classes, ids, descending)?;
        sequences.push(in_state);
        Ok(merge(sequences, descending))
    }
}

/// Returns how much reading a finished job from disk counts towards [`SCANNED_JOBS_MAX`]: 1, plus 1 for every 2 KiB of
/// its spec and input paths.
fn scan_weight(job: &JobRecord) -> usize {
    let path_bytes: usize = job.submitted.input_paths.iter().map(String::len).sum();
    1 + (job.submitted.spec.len() + path_bytes) / 2048
}

/// Returns a page of the matching jobs. With `collapses`, only the first matching job of each group is listed, with a
/// summary of the whole group.
pub async fn page(
    requester: &Requester,
    snapshot: Snapshot,
    filter: JobFilter,
    paging: PageRequest,
    collapses: bool,
) -> Result<Page<Job>, Problem> {
    run(requester, snapshot, filter, move |filter, scan| {
        Search { paging: &paging, filter, scan, scanned_count: 0 }.page(collapses)
    })
    .await
}

/// Counts the matching jobs, and totals their cost.
pub async fn summary(requester: &Requester, snapshot: Snapshot, filter: JobFilter) -> Result<JobSummary, Problem> {
    run(requester, snapshot, filter, |filter, scan| summarize(filter, scan.snapshot.world(), scan.store)).await
}

/// Runs `query` on a blocking thread. If the filter may have to read many jobs, it first waits for a permit, which
/// limits concurrent scans.
async fn run<T: Send + 'static>(
    requester: &Requester,
    snapshot: Snapshot,
    filter: JobFilter,
    query: impl FnOnce(&JobFilter, &mut JobScan<'_>) -> io::Result<T> + Send + 'static,
) -> Result<T, Problem> {
    let permit = if filter.is_indexed(snapshot.world()) {
        None
    } else {
        Some(requester.budget.admit_scan(Some(filter.project), requester.user).await)
    };
    on_thread(move || {
        let _permit = permit;
        snapshot.scan(|scan| query(&filter, scan))
    })
    .await
}

/// The search for one page of a list.
struct Search<'a, 's> {
    paging: &'a PageRequest,
    filter: &'a JobFilter,
    scan: &'a mut JobScan<'s>,
    /// The sum of [`scan_weight`] over the jobs that were read from disk but did not match the filter.
    scanned_count: usize,
}

impl Search<'_, '_> {
    fn page(mut self, collapses: bool) -> io::Result<Page<Job>> {
        let Search { paging, filter, .. } = self;
        let world: &World = self.scan.snapshot.world();
        let store = self.scan.store;
        let groups = if collapses { Some(Groups::of(world, filter.project)) } else { None };
        let mut found = Vec::new();
        let mut seen_groups = BTreeSet::new();
        // The members of the groups seen so far, which get no row of their own.
        let mut collapsed_jobs = HashSet::new();
        let mut supplies = Supplies::default();
        let mut stopped_at = None;
        for id in filter.candidates(world, store, paging.after, paging.descending)? {
            let id = id?;
            if collapsed_jobs.contains(&id.0) {
                continue;
            }
            if let Some(matching) = self.matching(id)? {
                let mut job = matching.status_with(&mut supplies);
                if let Some(groups) = &groups
                    && let Some(group) = GroupId::of(&matching.record.submitted)
                {
                    if seen_groups.insert(group) {
                        let members = groups.members(group, store)?;
                        collapsed_jobs.extend(members.iter().map(|member| member.id.0));
                        if let Some(membership) = &mut job.group
                            && !self.was_listed(&members)?
                        {
                            membership.summary = Some(groups::summary(&members));
                            found.push((id.0, job));
                        }
                    }
                } else {
                    found.push((id.0, job));
                }
            }
            let is_exhausted = self.scanned_count >= SKIPPED_JOBS_MAX || collapsed_jobs.len() >= COLLAPSED_JOBS_MAX;
            if found.len() > paging.limit || is_exhausted {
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

    /// Returns a job if it matches the filter.
    fn matching(&mut self, id: JobId) -> io::Result<Option<FoundJob<'_>>> {
        let is_retired = self.scan.snapshot.world.jobs.may_be_retired(id);
        let Some(job) = self.scan.job(id)? else { return Ok(None) };
        if self.filter.matches(job.world, id, job.record) {
            return Ok(Some(job));
        }
        if is_retired {
            self.scanned_count += scan_weight(job.record);
        }
        Ok(None)
    }

    /// Returns whether an earlier page has listed a group. Returns `false` if finding out would exceed the scan limit.
    fn was_listed(&mut self, members: &[Member]) -> io::Result<bool> {
        for member in members {
            // A member that the paging excludes precedes this page. If it matches, it has already stood for the group.
            if !self.paging.includes(member.id.0)
                && self.scanned_count < SCANNED_JOBS_MAX
                && self.matching(member.id)?.is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Counts the matching jobs by state, kind and reason for waiting, and totals their cost. If the index cannot answer
/// the filter, the finished jobs on disk are read newest first, up to [`SCANNED_JOBS_MAX`].
fn summarize(filter: &JobFilter, world: &World, retired: &Reader) -> io::Result<JobSummary> {
    let mut summary = JobSummary { as_of_index: world.head.events, ..JobSummary::default() };
    let mut spent = Credits(0);
    let mut add = |kind: &str, state: JobState, count: u64, charged: u128| {
        summary.total += count;
        spent.0 += charged;
        *summary.by_state.entry(state).or_default() += count;
        *summary.by_kind.entry(kind.into()).or_default() += count;
    };
    let mut supplies = Supplies::default();
    let jobs = world.jobs.of_project_from(filter.project, JobId(0)).map(|id| (id, &world.jobs[id]));
    for (id, job) in jobs.filter(|(id, job)| filter.matches(world, *id, job)) {
        add(&job.submitted.kind, job.reported_state(), 1, job.charged);
        if let Some(why) = Explainer(world).waiting(id, job, &mut supplies) {
            let counts = summary.waiting.entry(why.code).or_default();
            counts.jobs += 1;
            counts.shards += job.queued_count();
        }
    }
    let (classes, ids) = filter.narrow(world, retired)?;
    if filter.is_indexed(world) {
        for (class, totals) in retired.totals(world, classes, ids)? {
            add(&class.kind, class.state, totals.count, totals.charged.0);
        }
    } else {
        let mut scanned_count = 0;
        let descending = true;
        for id in merge(retired.ids(&classes, ids, descending)?, descending) {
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
