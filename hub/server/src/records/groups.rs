//! Finds and totals the jobs of a group, both those in memory and the finished ones that have moved to disk (retired).

pub use crate::retired::Member;

use super::snapshot::JobScan;
use super::{Snapshot, job_files, on_thread};
use crate::budget::Meter;
use crate::requester::Requester;
use crate::retired::Reader;
use crate::storage::blobs::View;
use forge_api::group::{Group, GroupId, GroupSummary, JOBS_MAX};
use forge_api::{Code, Problem};
use forge_event::{Credits, JobId, ProjectId};
use forge_projections::World;
use forge_projections::adapter::Blobs;
use forge_projections::explain::Supplies;
use forge_projections::jobs::{Job, JobState};
use forge_spec::faults::excerpt;
use std::collections::BTreeMap;
use std::io;

/// Maximum number of a group's retired jobs (finished jobs that have moved to disk) that one request considers.
pub const MEMBERS_MAX: usize = 100_000;

/// Returns the 404 problem for an unknown group.
pub fn not_found(id: &str) -> Problem {
    Problem::not_found(format!("group {}", excerpt(id)))
}

/// Returns a group's jobs that have not ended.
pub fn active_jobs(snapshot: &Snapshot, project: ProjectId, id: GroupId) -> Vec<JobId> {
    let mut jobs = Groups::of(snapshot.world(), project).in_state(id).to_vec();
    jobs.retain(|job| !snapshot.world.jobs.has_ended(*job));
    jobs
}

/// Returns the jobs that a group has now, oldest first.
///
/// # Errors
/// 404 if it has none.
pub async fn members(requester: &Requester, project: ProjectId, id: GroupId) -> Result<Vec<Member>, Problem> {
    let permit = requester.budget.admit_scan(Some(project), requester.user).await;
    let snapshot = Snapshot::present(&requester.hub);
    let members = on_thread(move || {
        let _permit = permit;
        snapshot.scan(|scan| Groups::of(snapshot.world(), project).members(id, scan.store))
    })
    .await?;
    if members.is_empty() { Err(not_found(&id.to_string())) } else { Ok(members) }
}

/// Returns a group's table of parameters and results.
///
/// # Errors
/// If the group has no jobs or too many, or if a result cannot be read.
pub async fn table(
    requester: &Requester,
    snapshot: Snapshot,
    project: ProjectId,
    id: GroupId,
) -> Result<Group, Problem> {
    let build = move |view: View<'_>, meter: &Meter| -> Result<Group, Problem> {
        snapshot.scan(|scan| build_table(scan, project, id, &meter.watch(&view)))?
    };
    requester.run_with_blobs(project, None, build).await
}

/// Builds a group's table. The outer error is a failure to read the retired jobs.
fn build_table(
    scan: &mut JobScan<'_>,
    project: ProjectId,
    id: GroupId,
    blobs: &dyn Blobs,
) -> io::Result<Result<Group, Problem>> {
    let members = Groups::of(scan.snapshot.world(), project).members(id, scan.store)?;
    if members.is_empty() {
        return Ok(Err(not_found(&id.to_string())));
    }
    if members.len() > JOBS_MAX {
        let problem = Problem::new(Code::NotSupported, format!("the group has more than {JOBS_MAX} jobs"));
        return Ok(Err(problem.with_fix("list its jobs with the filter `group` instead, or delete some")));
    }
    let mut jobs = Vec::new();
    let mut supplies = Supplies::default();
    let mut warnings = BTreeMap::new();
    for member in members {
        let Some(job) = scan.job(member.id)? else { continue };
        let described = job.status_with(&mut supplies);
        let document = match document(job.id, job.record, blobs) {
            Ok(document) => document,
            Err(problem) => return Ok(Err(problem)),
        };
        let mut numbers = Vec::new();
        if let Some((document, format)) = document.zip(forge_adapters::result_format(&described.kind)) {
            numbers = (format.numbers)(&document, &job.record.submitted.spec).unwrap_or_default();
            let report = forge_api::report::of(&described, &document).unwrap_or_default();
            warnings.insert(described.id.clone(), report.warnings);
        }
        jobs.push((described, numbers));
    }
    let mut group = Group::of(jobs, scan.snapshot.index().0);
    for row in &mut group.rows {
        row.warnings = warnings.remove(&row.job).unwrap_or_default();
    }
    Ok(Ok(group))
}

/// Returns the result document of a job of a built-in kind that has succeeded.
fn document(id: JobId, job: &Job, blobs: &dyn Blobs) -> Result<Option<Vec<u8>>, Problem> {
    if job.state != JobState::Succeeded || job.has_tasks() {
        return Ok(None);
    }
    let Some(result) = &job.result else { return Ok(None) };
    let document = blobs.ensure_wanted().and_then(|()| job_files::document(result, blobs)).map_err(|fault| {
        Problem::new(Code::BlobStoreUnavailable, format!("failed to read the result of {id}: {}", fault.detail))
    })?;
    Ok(Some(document))
}

/// The groups of one project.
pub(super) struct Groups<'w> {
    world: &'w World,
    project: ProjectId,
    in_state: BTreeMap<GroupId, Vec<JobId>>,
}

impl<'w> Groups<'w> {
    /// Indexes a project's jobs in `world` by their group.
    pub fn of(world: &'w World, project: ProjectId) -> Groups<'w> {
        let mut in_state: BTreeMap<GroupId, Vec<JobId>> = BTreeMap::new();
        for id in world.jobs.of_project_from(project, JobId(0)) {
            if let Some(group) = GroupId::of(&world.jobs[id].submitted) {
                in_state.entry(group).or_default().push(id);
            }
        }
        Groups { world, project, in_state }
    }

    /// Returns the jobs of a group that are still in the state in memory, that is, have not been moved to disk.
    fn in_state(&self, group: GroupId) -> &[JobId] {
        self.in_state.get(&group).map_or(&[], Vec::as_slice)
    }

    /// Returns a group's jobs, oldest first. Of the finished jobs that have moved to disk, only the newest
    /// [`MEMBERS_MAX`] are included.
    ///
    /// # Errors
    /// If `jobs.redb` is unreadable or corrupt.
    pub fn members(&self, group: GroupId, retired: &Reader) -> io::Result<Vec<Member>> {
        let jobs = &self.world.jobs;
        let stored = retired.members(self.project, group, 0..self.world.head.events + 1)?;
        let mut members: Vec<Member> = stored.rev().take(MEMBERS_MAX).collect::<io::Result<_>>()?;
        // The database of retired jobs may be ahead of this state, so skip jobs that have not retired from it.
        members.retain(|member| jobs.may_be_retired(member.id));
        members.extend(self.in_state(group).iter().map(|id| Member::of(*id, &jobs[*id])));
        members.sort_by_key(|member| member.id);
        Ok(members)
    }
}

/// Totals the jobs of a group, which are in the order of their submission.
pub(super) fn summary(members: &[Member]) -> GroupSummary {
    // As in the group's table, a job shares a row with its retries, and the latest one determines its state.
    let mut row_of = BTreeMap::new();
    let mut states = BTreeMap::new();
    for member in members {
        let row = member.retry_of.and_then(|earlier| row_of.get(&earlier).copied()).unwrap_or(member.id);
        row_of.insert(member.id, row);
        states.insert(row, member.state);
    }
    let mut by_state = BTreeMap::new();
    for state in states.into_values() {
        *by_state.entry(state).or_default() += 1;
    }
    // The group has ended only if all of its jobs have.
    let ends: Option<Vec<_>> = members.iter().map(|member| member.ended_at).collect();
    GroupSummary {
        by_state,
        credits_spent: Credits(members.iter().map(|member| member.charged).sum()).to_string(),
        created_at: members.first().map(|first| first.created_at).unwrap_or_default().to_string(),
        ended_at: ends.into_iter().flatten().max().map(|at| at.to_string()),
    }
}
