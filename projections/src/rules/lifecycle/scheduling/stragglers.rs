//! Speculative attempts at shards that take much longer than their job's others.
//!
//! Such a shard is a *straggler*. It is given to a further agent as well, the attempts *race*, and the first result
//! wins. A *grant* is the leases from one `shard.assigned` event that their agent still holds. It is identified by that
//! agent, its *holder*, and by the index of that event, `assigned`. A shard's *demand* is what it requires of an agent.
//!
//! A shard that a CPU is computing does not have to be late if a GPU is free for it, because the GPU finishes it from
//! the start in less time than the CPU needs for the rest.

use super::assign::{assign, even_share, place, startable_count};
use crate::cluster::Deadline;
use crate::rules::base::decider::Decider;
use crate::rules::base::gpus::gpu_demand;
use crate::rules::base::leases::Assignment;
use crate::rules::lifecycle::outages;
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::{AgentId, AttemptNumber, EventIndex, JobId, Role, Runs, ShardIndex};

/// Limits the search for unusually slow shards (stragglers). One event batch considers this many of the oldest, plus a
/// random sample of the same size.
const STRAGGLERS_SEEN_MAX: usize = 512;

/// Why shards get a speculative attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// They have taken much longer than expected.
    Overdue,
    /// A CPU is computing them, and a GPU is free.
    FreeGpu,
}

/// Unusually slow shards from one assignment that have the same attempt number and must avoid the same agents, so that
/// they can be given to another agent together.
struct Stragglers {
    job: JobId,
    shards: Vec<ShardIndex>,
    /// The agents that must not get these shards again.
    excluded: Vec<AgentId>,
    last_attempt: AttemptNumber,
}

/// Returns the shards that may get a speculative attempt, among the overdue ones that the event `assigned` leased to
/// the agent `holder`.
///
/// The shards are grouped so that those of one group can share an assignment.
fn stragglers(world: &World, holder: AgentId, assigned: EventIndex, cause: Cause) -> Vec<Stragglers> {
    let Some(grant) = world.scheduler.leases().granted(holder, assigned) else { return Vec::new() };
    let job = grant.job;
    let Some(work) = world.scheduler.work(job) else { return Vec::new() };
    // A job that has a limit of concurrency gets no speculative attempts, even while it is below that limit.
    if world.jobs[job].concurrency_left().is_some() {
        return Vec::new();
    }
    let is_slow = cause == Cause::FreeGpu || world.scheduler.fleet()[holder].has_been_slow();
    let mut groups: Vec<Stragglers> = Vec::new();
    for shard in grant.shards.iter() {
        // A checkpoint shows that a long shard is making progress. Unless its agent is slow, it just needs time.
        let is_progressing = !is_slow && world.aggregation.partial_shards().checkpoint(job, shard).is_some();
        let history = work.history(shard);
        // Skip a shard that reserves more than its stage's demand, needs an agent to itself, or shares its lease with
        // other tasks.
        let needs_special_lease = history.raised.is_some() || history.runs_alone() || work.batch_of(shard).count() > 1;
        if is_progressing || needs_special_lease || !work.may_speculate(shard, grant.attempt) {
            continue;
        }
        let mut excluded = work.race(shard).map_or_else(|| alloc::vec![holder], |race| race.agents.clone());
        excluded.extend(&history.failed_attempts.failed_by);
        // The history does not cover an ordinary attempt that is still running, and the new attempt needs a higher
        // number than both.
        let last_attempt = history.last_attempt.max(grant.attempt);
        match groups.iter_mut().find(|group| group.excluded == excluded && group.last_attempt == last_attempt) {
            Some(group) => group.shards.push(shard),
            None => groups.push(Stragglers { job, shards: alloc::vec![shard], excluded, last_attempt }),
        }
    }
    groups
}

/// Starts speculative attempts: gives each unusually slow shard to another agent as well, and the first result wins.
pub fn assign_speculative(d: &mut Decider<'_>) {
    if !d.world.scheduler.fleet().any_ready() {
        return;
    }
    if d.world.scheduler.fleet().any_ready_uses_gpus() {
        assign_for(d, Cause::FreeGpu);
    }
    assign_for(d, Cause::Overdue);
}

/// Returns whether the leases that the event `assigned` gave to `holder` call for speculative attempts for this cause.
fn applies(d: &Decider<'_>, cause: Cause, holder: AgentId, assigned: EventIndex) -> bool {
    let Some(grant) = d.world.scheduler.leases().granted(holder, assigned) else { return false };
    match cause {
        // A grant that is late because of an outage of the hub would be no faster on another agent.
        Cause::Overdue => !outages::may_have_held_up(d, grant),
        Cause::FreeGpu => {
            let shard = grant.shards.0[0].first;
            !d.world.scheduler.fleet().has_free_gpu(holder)
                && d.world.scheduler.work(grant.job).is_some()
                && gpu_demand(d, (grant.job, shard), &d.world.jobs[grant.job].demand(shard)).is_some()
        }
    }
}

fn assign_for(d: &mut Decider<'_>, cause: Cause) {
    // Only grants that become overdue by this time on the lease clock, which stops during outages, are considered.
    let due_by = match cause {
        Cause::Overdue => d.world.cluster.deadline(d.world.at),
        Cause::FreeGpu => Deadline(u64::MAX),
    };
    let mut unplaceable_demands = BTreeSet::new();
    let grants = d
        .sample(STRAGGLERS_SEEN_MAX, |count, random| d.world.scheduler.speculation().stragglers(due_by, count, random));
    for (assigned, holder) in grants {
        if !applies(d, cause, holder, assigned) {
            continue;
        }
        for Stragglers { job, shards, excluded, last_attempt } in stragglers(&d.world, holder, assigned, cause) {
            // If the code below panics, this job is suspected of having caused the panic.
            d.working_on(job);
            // The shards come from one grant and none needs a special lease, so the first one's demand stands for all.
            let demand = d.world.jobs[job].demand(shards[0]).into_owned();
            let demand = if cause == Cause::FreeGpu { demand.on_gpus() } else { demand };
            let Some(attempt) = last_attempt.checked_add(1) else { continue };
            if unplaceable_demands.contains(&demand) {
                continue;
            }
            let mut rest = &shards[..];
            // Check each time that the job still gets leases, because an earlier speculative attempt may have left it
            // short of credits.
            while !rest.is_empty() && d.world.scheduler.work(job).is_some_and(|work| !work.is_paused) && d.may_assign()
            {
                let world = &*d.world;
                // Suspect (quarantined or removed) agents get no speculative attempts. A dishonest one can answer
                // instantly, and would win back every shard that has just been taken away from it.
                let is_eligible = |id| {
                    let is_faster = match cause {
                        Cause::Overdue => !world.scheduler.fleet()[id].has_been_slow(),
                        Cause::FreeGpu => world.scheduler.fleet().has_free_gpu(id),
                    };
                    is_faster && !excluded.contains(&id) && !world.verification.trust()[id].is_suspect()
                };
                let Some((agent, room)) = place(d, (job, rest[0]), &demand, is_eligible) else {
                    // If no agent at all can take this demand, skip the search for later stragglers that have it too.
                    if place(d, (job, rest[0]), &demand, |_| true).is_none() {
                        unplaceable_demands.insert(demand);
                    }
                    break;
                };
                let count = even_share(world, &demand, rest.len() as u64).min(room).min(startable_count(world, job));
                if count == 0 {
                    break;
                }
                let (portion, later) = rest.split_at(count as usize);
                d.assignable = d.assignable.saturating_sub(portion.len() as u64);
                let shards = Runs::ascending(portion.iter().copied());
                assign(d, Assignment { job, agent, shards, batch_size: 1, attempt, role: Role::Speculative });
                rest = later;
            }
        }
    }
}
