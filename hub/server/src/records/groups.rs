//! Finds and totals the jobs of groups, which may be in the state or retired.

use crate::handle::retired::{Member, Reader};
use forge_adapters::faults::excerpt;
use forge_api::Problem;
use forge_api::group::{GroupId, GroupSummary};
use forge_event::{Credits, JobId, ProjectId};
use forge_projections::World;
use std::collections::BTreeMap;
use std::io;

/// Maximum number of a group's retired jobs that one request considers.
pub const MEMBERS_MAX: usize = 100_000;

/// Returns the 404 problem for an unknown group.
pub fn not_found(id: &str) -> Problem {
    Problem::not_found(format!("group {}", excerpt(id)))
}

/// The groups of one project.
pub struct Groups<'w> {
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

    /// Returns a group's jobs that have not retired.
    pub fn in_state(&self, group: GroupId) -> &[JobId] {
        self.in_state.get(&group).map_or(&[], Vec::as_slice)
    }

    /// Returns a group's jobs, oldest first. Of the retired ones, it has the newest [`MEMBERS_MAX`].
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
pub fn summary(members: &[Member]) -> GroupSummary {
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
