//! The tasks that have just been assigned, and have not been seen to start, fit into twice the window, apart from
//! each project's first few. No task moves while the window is full.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, EventIndex, LeaseId, Phase, Role};
use forge_projections::World;
use forge_projections::scheduler::{Grant, STARTING_TIME_MAX};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct StartsArePaced {
    granted: BTreeSet<LeaseId>,
    /// The assignments from the queue. The others duplicate a straggler, or give a returning agent its tasks back.
    queued: BTreeSet<EventIndex>,
}

/// Counts the starting tasks of the grants for which `is_counted` holds, without the scheduler's index.
pub(super) fn starting_count(world: &World, is_counted: impl Fn(&Grant) -> bool) -> u64 {
    let grants = world.scheduler.leases().iter().map(|(_, grant)| grant).filter(|grant| {
        is_counted(grant) && world.jobs[grant.job].has_tasks() && grant.age(world.elapsed()) < STARTING_TIME_MAX
    });
    grants.flat_map(Grant::leases).filter(|lease| world.scheduler.attempts().phase(*lease) < Phase::Building).count()
        as u64
}

impl Invariant for StartsArePaced {
    fn name(&self) -> &'static str {
        "starts_are_paced"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            if let Event::MoveRequested(e) = event {
                let has_room = world.jobs.get(e.job).is_none_or(|job| world.scheduler.starts_left(job) > 0);
                ensure(has_room, || format!("{} is to move, although its job's starts are paced", e.lease()))?;
            }
            let Event::ShardAssigned(e) = event else { continue };
            let leases = Vec::from_iter(e.shards.iter().map(|shard| LeaseId { job: e.job, shard, attempt: e.attempt }));
            if e.role == Role::Work && !self.granted.contains(&leases[0]) {
                self.queued.insert(index);
            }
            self.granted.extend(leases);
        }
        let count = starting_count(world, |grant| self.queued.contains(&grant.assigned));
        let window = world.scheduler.start_window();
        let projects =
            BTreeSet::from_iter(world.scheduler.leases().iter().map(|(_, grant)| world.jobs[grant.job].project()));
        let first_few_count = projects.len().saturating_sub(1) as u64 * world.scheduler.project_starts_min();
        ensure(count <= 2 * window + first_few_count, || {
            format!("{count} tasks are starting, with a window of {window}")
        })
    }
}
