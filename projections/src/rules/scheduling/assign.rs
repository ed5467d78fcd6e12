//! Assigning work: retries first, then speculative attempts, then new shards in fair-share order.

use crate::rules::decide::Decider;
use crate::rules::jobs::apply::startable_shards;
use crate::scheduler::{Retry, UnassignedRun};
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::*;

/// Maximum number of retries that one batch considers.
const RETRIES_SEEN_MAX: usize = 4096;
/// One batch considers this many of the oldest stragglers, and as many others.
const STRAGGLERS_SEEN_MAX: usize = 512;

pub fn assign_work(d: &mut Decider<'_>) {
    if d.world.scheduler.workers().any_ready() {
        assign_retries(d);
        assign_speculative(d);
        assign_new(d);
        // A job's last new shard may have gone to an agent that is known to be slow.
        assign_speculative(d);
    }
}

/// Leases shards to an agent.
pub fn assign(d: &mut Decider<'_>, job: JobId, agent: AgentId, shards: Runs, attempt: AttemptNumber, role: Role) {
    let world = &*d.world;
    let checks = shards
        .iter()
        .take_while(|_| !role.is_work())
        .filter_map(|shard| world.verification.spot_checks().get(job, shard));
    let unanswered = checks.map(|check| check.unanswered() as u32).max().unwrap_or(0);
    let deadline = world.at.after(world.scheduler.lease_duration(&world.jobs, job, agent, role, &shards, unanswered));
    let epoch = world.agents[agent].epoch;
    d.emit(ShardAssigned { job, agent, epoch, shards, attempt, role, deadline });
}

/// Returns the best eligible agent for a job, and how many of the job's shards it has room for.
fn place(world: &World, id: JobId, is_eligible: impl Fn(AgentId) -> bool) -> Option<(AgentId, u64)> {
    let job = &world.jobs[id];
    let agent = world.scheduler.best_agent(id, job, is_eligible)?;
    Some((agent, world.scheduler.workers()[agent].room_for(&job.submitted.requirements).into()))
}

/// Returns each agent's part if `count` shards of a job are spread evenly over the agents that have room.
fn even_share(world: &World, id: JobId, count: u64) -> u64 {
    count.div_ceil(world.scheduler.workers().ready_count(&world.jobs[id].submitted.requirements).max(1))
}

fn assign_retries(d: &mut Decider<'_>) {
    let ready: Vec<_> = d.world.scheduler.ready_retries(d.world.at).take(RETRIES_SEEN_MAX).collect();
    let (is_cut_short, mut ready) = (ready.len() == RETRIES_SEEN_MAX, ready.into_iter().peekable());
    while let Some((ready_at, job, shard)) = ready.next()
        && d.may_assign()
    {
        let world = &*d.world;
        let retry_of = |shard| world.scheduler.work(job).and_then(|work| work.retry(shard));
        let retry = retry_of(shard).expect("a ready retry belongs to an open job");
        let Some((agent, room)) =
            place(world, job, |id| world.at >= retry.avoids_until() || !retry.avoid.contains(&id))
        else {
            continue;
        };
        // Shards with the same history share an event.
        let is_alike = |other: &Retry| other.attempt == retry.attempt && other.avoid == retry.avoid;
        let mut shards = Runs::one(shard);
        while shards.count() < room.min(d.assignable)
            && let Some((.., next)) =
                ready.next_if(|next| (next.0, next.1) == (ready_at, job) && retry_of(next.2).is_some_and(is_alike))
        {
            shards.push(next);
        }
        let attempt = retry.attempt + 1;
        d.assignable -= shards.count();
        assign(d, job, agent, shards, attempt, Role::Work);
        // If nothing could be placed, the next batch could not place anything either until a fact frees leases.
        d.defer_if(is_cut_short);
    }
}

fn assign_new(d: &mut Decider<'_>) {
    let mut shapes: Vec<u32> = (0..d.world.scheduler.shape_count()).collect();
    while let Some((shape, project, job)) = next_in_line(d.world, &shapes)
        && d.may_assign()
    {
        let world = &*d.world;
        let Some((agent, room)) = place(world, job, |_| true) else {
            shapes.retain(|other| *other != shape);
            continue;
        };
        let unassigned = &world.scheduler.work(job).expect("a queued job is open").unassigned;
        let share = even_share(world, job, unassigned.iter().map(UnassignedRun::count).sum());
        let count = share.min(room).min(unassigned[0].count()).min(d.assignable).min(startable_shards(world, project));
        let first = unassigned[0].next;
        let attempt = world.verification.recalls().attempt_offset(job, first) + 1;
        d.assignable -= count;
        assign(d, job, agent, Runs::span(first, first + (count - 1) as u32), attempt, Role::Work);
    }
}

/// Returns the job with the lowest virtual time in the project with the lowest virtual time, over some shapes.
fn next_in_line(world: &World, shapes: &[u32]) -> Option<(u32, ProjectId, JobId)> {
    let fair_share = world.scheduler.fair_share();
    let heads = shapes.iter().filter_map(|&shape| {
        let (project_time, project) = fair_share.next_project(shape)?;
        let (job_time, job) = fair_share.jobs((shape, project)).next()?;
        Some((project_time, project, job_time, shape, job))
    });
    heads.min().map(|(_, project, _, shape, job)| (shape, project, job))
}

/// Straggling shards of one grant that have the same history.
struct Stragglers {
    job: JobId,
    shards: Vec<ShardIndex>,
    /// The agents that must not get them again.
    excluded: Vec<AgentId>,
    last_attempt: AttemptNumber,
}

/// Returns the shards of a straggling grant that may have a speculative attempt.
fn stragglers(world: &World, holder: AgentId, assigned: EventIndex) -> Vec<Stragglers> {
    let Some(grant) = world.scheduler.leases().granted(holder, assigned) else { return Vec::new() };
    let (job, speculation) = (grant.job, world.scheduler.speculation());
    let is_slow = world.scheduler.workers()[holder].has_been_slow();
    let mut groups: Vec<Stragglers> = Vec::new();
    for shard in grant.shards.iter() {
        // A checkpoint shows that a long shard is making progress. Unless its agent is slow, it just needs time.
        let is_progressing = !is_slow && world.aggregation.partial_shards().checkpoint(job, shard).is_some();
        if is_progressing || speculation.has_newer(job, shard, grant.attempt) || !speculation.has_room(job, shard) {
            continue;
        }
        let mut excluded = speculation.race(job, shard).map_or_else(|| alloc::vec![holder], |race| race.agents.clone());
        excluded.extend(
            world.scheduler.work(job).and_then(|work| work.retry(shard)).into_iter().flat_map(|retry| &retry.avoid),
        );
        let last_attempt = speculation.last_attempt(job, shard, grant.attempt);
        match groups.iter_mut().find(|group| group.excluded == excluded && group.last_attempt == last_attempt) {
            Some(group) => group.shards.push(shard),
            None => groups.push(Stragglers { job, shards: alloc::vec![shard], excluded, last_attempt }),
        }
    }
    groups
}

fn assign_speculative(d: &mut Decider<'_>) {
    let now = d.world.cluster.deadline(d.world.at);
    let mut full_shapes = BTreeSet::new();
    for (assigned, holder) in d.world.scheduler.speculation().stragglers(now, STRAGGLERS_SEEN_MAX, d.world.batch.seed())
    {
        for Stragglers { job, shards, excluded, last_attempt } in stragglers(d.world, holder, assigned) {
            let shape = d.world.scheduler.work(job).expect("only open jobs are watched").shape;
            let Some(attempt) = last_attempt.checked_add(1).filter(|_| !full_shapes.contains(&shape)) else { continue };
            let mut rest = &shards[..];
            while !rest.is_empty() && d.may_assign() {
                let world = &*d.world;
                // A dishonest agent responds instantly, and would win every race for a shard just taken away from it.
                let is_eligible = |id| {
                    !excluded.contains(&id)
                        && !world.scheduler.workers()[id].has_been_slow()
                        && !world.verification.trust()[id].is_suspect()
                };
                let Some((agent, room)) = place(world, job, is_eligible) else {
                    full_shapes.extend(place(world, job, |_| true).is_none().then_some(shape));
                    break;
                };
                let (portion, later) = rest.split_at(even_share(world, job, rest.len() as u64).min(room) as usize);
                d.assignable = d.assignable.saturating_sub(portion.len() as u64);
                assign(d, job, agent, Runs::ascending(portion.iter().copied()), attempt, Role::Speculative);
                rest = later;
            }
        }
    }
}
