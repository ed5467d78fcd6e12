//! Assigning work: retries first, even before spot checks, then speculative attempts, then new shards in fair-share order.
//!
//! When shards do not fit, agents are withheld for them: those further back in line may not reserve anything there, or a
//! stream of small shards would starve a large one. Prefetched shards may still use the idle cores.

use super::crashes;
use super::retry::{candidates, failed_by};
use crate::demand::Demand;
use crate::rules::decide::Decider;
use crate::rules::jobs::apply::startable_shards;
use crate::rules::metering::{affordable_count, reserve_for};
use crate::rules::verification::outsiders;
use crate::scheduler::{Retry, Terms, UnassignedRun};
use crate::world::World;
use alloc::collections::{BTreeSet, BinaryHeap};
use alloc::vec::Vec;
use core::cell::{Cell, LazyCell};
use core::cmp::Reverse;
use forge_event::*;

/// Maximum number of retries that one batch considers.
const RETRIES_SEEN_MAX: usize = 4096;
/// One batch considers this many of the oldest stragglers, and as many others.
const STRAGGLERS_SEEN_MAX: usize = 512;
/// Maximum number of agents that a search passes over because they leave too soon.
const LEAVERS_SEEN_MAX: u32 = 256;
/// Maximum number of batches in one event, which lists each of them.
const BATCHES_MAX: u64 = 256;

/// Withholds agents for the new shards at the head of the line that do not fit, and returns those agents.
///
/// Spot checks, retries and speculative attempts are assigned before new shards, and would otherwise keep refilling them.
pub fn withhold_for_new(d: &mut Decider<'_>) -> BTreeSet<AgentId> {
    let world = &*d.world;
    let mut line = line_of(world, (0..world.scheduler.shape_count()).filter(|_| world.scheduler.workers().any_ready()));
    while let Some(Reverse((.., job))) = line.pop() {
        let unassigned = &world.scheduler.work(job).expect("a queued job is open").unassigned;
        let demand = &*world.jobs[job].demand(unassigned[0].next);
        if place(d, (job, unassigned[0].next), demand, |_| true).is_some() {
            break;
        }
        let waiting = unassigned.iter().map(UnassignedRun::count).sum();
        world.scheduler.workers().withhold(&mut d.withheld, demand, waiting, |_| true);
    }
    d.withheld.clone()
}

/// `withheld_for_new` is what [`withhold_for_new`] returned in this batch.
pub fn assign_work(d: &mut Decider<'_>, withheld_for_new: &BTreeSet<AgentId>) {
    if d.world.scheduler.workers().any_ready() {
        assign_speculative(d);
        // New shards withhold these agents again when it is their turn.
        d.withheld.retain(|id| !withheld_for_new.contains(id));
        assign_new(d);
        // A job's last new shard may have gone to an agent that is known to be slow.
        assign_speculative(d);
    }
}

/// Leases shards to an agent.
pub fn assign(d: &mut Decider<'_>, job: JobId, agent: AgentId, shards: Runs, attempt: AttemptNumber, role: Role) {
    assign_batches(d, job, agent, (shards, 1), attempt, role);
}

/// Leases batches of one size to an agent, given the first shard of each.
fn assign_batches(
    d: &mut Decider<'_>,
    job: JobId,
    agent: AgentId,
    (shards, batch_size): (Runs, u32),
    attempt: AttemptNumber,
    role: Role,
) {
    // Only one attempt at a shard is paid, so a speculative one needs no credits of its own.
    if role == Role::Work {
        reserve_for(d, job, shards.count());
    }
    let deadline = d.world.at.after(terms(d.world, job, agent, &shards, role).first_term());
    let epoch = d.world.agents[agent].epoch;
    d.emit(ShardAssigned { job, agent, epoch, shards, attempt, role, deadline, batch_size });
}

/// Returns the terms on which shards of one stage would be leased to an agent now.
pub(super) fn terms(world: &World, job: JobId, agent: AgentId, shards: &Runs, role: Role) -> Terms {
    let overruns = if role.is_work() {
        world.scheduler.work(job).and_then(|work| work.retry(shards.0[0].first)).map(|retry| retry.overruns)
    } else {
        let checks = shards.iter().filter_map(|shard| world.verification.spot_checks().get(job, shard));
        checks.map(|check| check.unanswered() as u32).max()
    };
    world.scheduler.terms(&world.jobs, (job, shards), agent, role, overruns.unwrap_or(0))
}

/// Returns whether a shard may go to an agent that is possibly being kept free for another.
pub fn may_use(world: &World, withheld: &BTreeSet<AgentId>, id: AgentId, demand: &Demand) -> bool {
    let worker = &world.scheduler.workers()[id];
    // An agent whose window is full is not considered for being withheld, so it must not take reservations either.
    worker.reservation_for(demand) == Resources::NONE || !withheld.contains(&id) && worker.free_leases() > 0
}

/// Returns the best eligible agent for a shard of a job, and how many such shards it has room for.
///
/// It prefers an agent that stays for all of a task's time limit, and then one that stays as long as its job's tasks
/// take. For a decisive shard that no agent has failed, it prefers an idle anchor, whose result needs no confirmation.
pub(super) fn place(
    d: &Decider<'_>,
    (id, shard): (JobId, ShardIndex),
    demand: &Demand,
    is_eligible: impl Fn(AgentId) -> bool,
) -> Option<(AgentId, u64)> {
    let world = &*d.world;
    let job = &world.jobs[id];
    let passed_over = Cell::new(0);
    let acceptable = LazyCell::new(|| outsiders::acceptable_builds(d, id, demand));
    let has_builds = |agent| match job.is_unpinned() {
        true => acceptable.contains(&outsiders::builds_of(world, job, agent)),
        false => job.builds.iter().all(|build| world.agents[agent].capabilities.software.contains(build)),
    };
    let is_usable = |agent| may_use(world, &d.withheld, agent, demand) && is_eligible(agent) && has_builds(agent);
    let stays_for =
        |agent, time| world.scheduler.workers()[agent].leaves_at.is_none_or(|at| world.at.after(time) <= at);
    let best_staying = |time| {
        world.scheduler.best_agent((id, job, shard), demand, |agent| {
            is_usable(agent)
                && (stays_for(agent, time) || passed_over.replace(passed_over.get() + 1) > LEAVERS_SEEN_MAX)
        })
    };
    let best = world.scheduler.best_agent((id, job, shard), demand, is_usable)?;
    let agent = match job.time_limit(shard).filter(|limit| !stays_for(best, *limit)) {
        Some(limit) => best_staying(limit).or_else(|| best_staying(job.task_times.typical())).unwrap_or(best),
        None if job.is_decisive(shard)
            && !job.is_critical()
            && !world.agents[best].anchor
            && failed_by(world, id, shard).is_empty() =>
        {
            let workers = world.scheduler.workers();
            let is_idle = |id| {
                workers[id].room_for(demand) > 0 && workers[id].is_idle_for(demand) && !workers[id].has_been_slow()
            };
            world
                .agents
                .anchors()
                .find(|id| is_idle(*id) && workers.meets(*id, demand) && is_usable(*id))
                .unwrap_or(best)
        }
        None => best,
    };
    Some((agent, world.scheduler.workers()[agent].room_for(demand).into()))
}

/// Returns how many more leases a job's credits and its limit of concurrency allow.
pub fn startable_count(world: &World, id: JobId) -> u64 {
    affordable_count(world, id).min(world.jobs[id].concurrency_room().unwrap_or(u64::MAX))
}

/// Returns each agent's part if `count` shards are spread evenly over the agents that have room.
fn even_share(world: &World, demand: &Demand, count: u64) -> u64 {
    count.div_ceil(world.scheduler.workers().ready_count(demand).max(1))
}

pub fn assign_retries(d: &mut Decider<'_>) {
    if !d.world.scheduler.workers().any_ready() {
        return;
    }
    let ready: Vec<_> = d.world.scheduler.ready_retries(d.world.at).take(RETRIES_SEEN_MAX).collect();
    let is_cut_short = ready.len() == RETRIES_SEEN_MAX;
    let mut ready = ready.into_iter().peekable();
    while let Some((ready_at, job, shard)) = ready.next()
        && d.may_assign()
    {
        let world = &*d.world;
        // An earlier assignment of this batch may have taken the job's last credits.
        let affordable @ 1.. = startable_count(world, job) else { continue };
        let work = world.scheduler.work(job).expect("a ready retry belongs to an open job");
        let retry = work.retry(shard).expect("the backoff queue lists only retries");
        let demand = work.demand(&world.jobs[job], shard);
        // Shards with the same demand and history share an event.
        let is_alike = |&(at, of, other): &(Timestamp, JobId, ShardIndex)| {
            (at, of) == (ready_at, job)
                && work.retry(other).is_some_and(|other| other.has_history_of(retry))
                && work.demand(&world.jobs[job], other) == demand
                && world.jobs[job].time_limit(other) == world.jobs[job].time_limit(shard)
        };
        let is_witness = |id| !retry.is_suspect() || crashes::is_witness(world, (job, shard), retry, id);
        // Room for a reservation is rare, except on the agent that has just lost the shard. If that agent is stalling, it
        // would get the shard back for ever, so the shard waits for any other that could run it.
        let workers = world.scheduler.workers();
        let is_staller = |id| {
            retry.stallers().any(|staller| staller == id) && workers[id].reservation_for(&demand) != Resources::NONE
        };
        let has_alternative = retry.stallers().any(is_staller)
            && candidates(world, job, shard).any(|id| !is_staller(id) && is_witness(id));
        let is_suitable = |id| is_witness(id) && !(has_alternative && is_staller(id));
        let is_avoided = |id| world.at < retry.avoids_until() && retry.avoid.contains(&id);
        let Some((agent, room)) = place(d, (job, shard), &demand, |id| !is_avoided(id) && is_suitable(id)) else {
            let count = 1 + core::iter::from_fn(|| ready.next_if(is_alike)).count() as u64;
            workers.withhold(&mut d.withheld, &demand, count, |id| !is_avoided(id) && is_suitable(id));
            continue;
        };
        let mut shards = Runs::one(shard);
        while shards.count() < room.min(d.assignable).min(affordable)
            && let Some((.., next)) = ready.next_if(is_alike)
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
    let mut line = line_of(d.world, 0..d.world.scheduler.shape_count());
    // Each assignment advances virtual times, so the line is then formed anew, without the shapes that did not fit.
    let shape_count = d.world.scheduler.shape_count();
    let mut unplaceable = BTreeSet::new();
    while let Some(Reverse((_, project, _, shape, job))) = line.pop()
        && d.may_assign()
    {
        let world = &*d.world;
        let unassigned = &world.scheduler.work(job).expect("a queued job is open").unassigned;
        let first = unassigned[0].next;
        let waiting = unassigned.iter().map(UnassignedRun::count).sum();
        let stage = world.jobs[job].stage_of(first).expect("queued shards are planned");
        let demand = &*stage.demand_of(first);
        let Some((agent, room)) = place(d, (job, first), demand, |_| true) else {
            unplaceable.insert(shape);
            world.scheduler.workers().withhold(&mut d.withheld, demand, waiting, |_| true);
            continue;
        };
        let share = even_share(world, demand, waiting);
        let alike = share.min(unassigned[0].count()).min(stage.needs.alike_count(stage.local(first)));
        let per_core = share.div_ceil(world.scheduler.workers()[agent].capacity.cores.into());
        let size = alike.min(per_core).min(world.jobs[job].batch_size().into()) as u32;
        let count = (alike / u64::from(size))
            .min(if size > 1 { room.min(BATCHES_MAX) } else { room })
            .min(d.assignable)
            .min(startable_shards(world, project));
        // A job is queued only while its escrow covers at least one more task.
        let count = count.min(startable_count(world, job));
        let attempt = world.verification.recalls().attempt_offset(job, first) + 1;
        d.assignable -= count;
        let shards = match size {
            1 => Runs::span(first, first + (count - 1) as u32),
            _ => Runs::ascending((0..count as u32).map(|at| first + at * size)),
        };
        assign_batches(d, job, agent, (shards, size), attempt, Role::Work);
        line = line_of(d.world, (0..shape_count).filter(|shape| !unplaceable.contains(shape)));
    }
}

/// The next job of one shape: its project's virtual time, the project, its owner's and its own, the shape and the job.
type NextJob = (u128, ProjectId, [u128; 2], u32, JobId);

/// Returns the next job of each of these shapes, with the one to serve first on top.
fn line_of(world: &World, shapes: impl Iterator<Item = u32>) -> BinaryHeap<Reverse<NextJob>> {
    let fair_share = world.scheduler.fair_share();
    let heads = shapes.filter_map(|shape| {
        let (project_time, project) = fair_share.next_project(shape)?;
        let (job_time, job) = fair_share.jobs((shape, project)).next()?;
        Some(Reverse((project_time, project, job_time, shape, job)))
    });
    heads.collect()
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
    let job = grant.job;
    let speculation = world.scheduler.speculation();
    if world.jobs[job].concurrency_room().is_some() {
        return Vec::new();
    }
    let is_slow = world.scheduler.workers()[holder].has_been_slow();
    let mut groups: Vec<Stragglers> = Vec::new();
    for shard in grant.shards.iter() {
        // A checkpoint shows that a long shard is making progress. Unless its agent is slow, it just needs time.
        let is_progressing = !is_slow && world.aggregation.partial_shards().checkpoint(job, shard).is_some();
        let retry = world.scheduler.work(job).and_then(|work| work.retry(shard));
        let has_room = !speculation.has_newer(job, shard, grant.attempt) && speculation.has_room(job, shard);
        let needs_more = world.scheduler.work(job).is_some_and(|work| {
            work.task_history(shard).memory_bytes.is_some() || work.is_raised(shard) || work.batch_of(shard).count() > 1
        });
        if is_progressing || !has_room || needs_more || retry.is_some_and(Retry::is_suspect) {
            continue;
        }
        let mut excluded = speculation.race(job, shard).map_or_else(|| alloc::vec![holder], |race| race.agents.clone());
        excluded.extend(retry.into_iter().flat_map(|retry| &retry.avoid));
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
    let mut unplaceable = BTreeSet::new();
    for (assigned, holder) in d.world.scheduler.speculation().stragglers(now, STRAGGLERS_SEEN_MAX, d.world.batch.seed())
    {
        for Stragglers { job, shards, excluded, last_attempt } in stragglers(d.world, holder, assigned) {
            let demand = d.world.jobs[job].demand(shards[0]).into_owned();
            let Some(attempt) = last_attempt.checked_add(1).filter(|_| !unplaceable.contains(&demand)) else {
                continue;
            };
            let mut rest = &shards[..];
            // An earlier speculative attempt may have starved the job, whose grants are then no longer watched.
            while !rest.is_empty() && d.world.scheduler.work(job).is_some_and(|work| !work.is_paused) && d.may_assign()
            {
                let world = &*d.world;
                // A dishonest agent responds instantly, and would win every race for a shard just taken away from it.
                let is_eligible = |id| {
                    !excluded.contains(&id)
                        && !world.scheduler.workers()[id].has_been_slow()
                        && !world.verification.trust()[id].is_suspect()
                };
                let Some((agent, room)) = place(d, (job, rest[0]), &demand, is_eligible) else {
                    unplaceable.extend(place(d, (job, rest[0]), &demand, |_| true).is_none().then_some(demand));
                    break;
                };
                let (portion, later) = rest.split_at(even_share(world, &demand, rest.len() as u64).min(room) as usize);
                d.assignable = d.assignable.saturating_sub(portion.len() as u64);
                assign(d, job, agent, Runs::ascending(portion.iter().copied()), attempt, Role::Speculative);
                rest = later;
            }
        }
    }
}
