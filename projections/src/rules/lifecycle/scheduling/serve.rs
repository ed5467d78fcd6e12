//! Serving the queue: new work and retries get agents in fair-share order.
//!
//! When shards do not fit, agents are withheld for them: work further back in line may not reserve anything there, or a
//! stream of small shards would starve a large one. Prefetched shards may still use the idle CPUs.
//!
//! The search has no limit. Instead, each miss narrows it to the sizes that the remaining agents could still take, and
//! the queue's index skips everything else.
//!
//! Terms:
//!
//! * A shard's *demand* is what it requires of an agent. Its *size* is its amounts of CPUs, memory and other resources,
//!   and its *shape* is the rest of the demand. The queue is indexed by shape.
//! * A queue entry is one *part* of a job: either some retries, or the *untouched* shards, which have had no attempt
//!   yet. A `Place` is an entry's rank in the queue, and a `Position` is a shard's rank within its entry, as the time
//!   at which it became ready and its index.
//! * A *miss* is a shard for which no agent was found.
//! * A *prefetched* shard is short, reserves nothing, and may wait in its agent's own queue.
//! * One lease can cover a *batch* of consecutive short tasks. That is unrelated to the event batch that is being
//!   decided.

use super::affinity::FreedCpus;
use super::assign::{assign, even_share, place, place_with_preferred_agent, startable_count, suits_job};
use super::objections;
use crate::rules::base::candidates::Objection;
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::startable_shards;
use crate::rules::base::leases::{Assignment, agents_to_withhold};
use crate::scheduler::{Part, Passed, Place, Position, Room, Shape};
use alloc::collections::{BTreeMap, BinaryHeap};
use alloc::vec::Vec;
use core::cmp::Reverse;
use forge_event::{AgentId, AttemptNumber, Elapsed, JobId, Resources, Role, Runs};

/// Maximum number of batches in one event, which lists each of them.
const BATCHES_MAX: u64 = 256;
/// A pass leaves a job's other retries once this many that await a verdict have found no agent. Each of them
/// costs a search, and they wait for the same few agents.
const UNPLACED_CHECKS_MAX: u32 = 64;

/// What one pass over the queue has learned about one shape (a demand without its size). Agents only get fuller during
/// a pass, so this stays valid.
#[derive(Default)]
struct SearchState {
    /// The shard sizes for which an agent may still be found.
    room: Room,
    /// The sizes of the shards that did not fit in this pass, and for which agents are now being kept free.
    blocked: Vec<Resources>,
    /// The queue entries that have no shard left to try.
    passed: Passed,
    /// The queue entries in which a shard did not fit, each with the position at which the search resumes.
    resume_at: BTreeMap<(JobId, Part), Position>,
    /// How often that has happened to each job.
    miss_counts: BTreeMap<JobId, u32>,
}

impl SearchState {
    /// Returns where the search within a part of a job goes on.
    fn start_of(&self, job: JobId, part: Part) -> Position {
        self.resume_at.get(&(job, part)).copied().unwrap_or_default()
    }
}

/// Which shards a pass over the queue may assign.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// The pass stops at the first shard that has had no attempt yet.
    RetriesOnly,
    Everything,
}

/// What the queue's next entry gets.
enum Offer {
    /// Leases of `batch_size` shards each, which start with `shards`.
    Leases { agent: AgentId, shards: Runs, batch_size: u32, attempt: AttemptNumber },
    /// No agent has room for this size, so these agents are kept free for it.
    Withhold { agents: Vec<AgentId>, size: Resources, resume_at: Option<Position> },
    /// The queue entry has no shard that can start now.
    Nothing,
}

/// Serves the queue, and calls `cut_in` before the first untouched shard is assigned.
///
/// `cut_in` assigns spot checks and speculative attempts, which have no place in the queue. They must not be starved by
/// new work, but may not take the agents that the work at the head of the line is waiting for.
pub fn serve_queue(d: &mut Decider<'_>, cut_in: impl FnOnce(&mut Decider<'_>)) {
    let is_complete = pass(d, Scope::RetriesOnly);
    let withheld_for_queue = d.withheld.clone();
    let index_before_cut_in = d.world.batch.index;
    cut_in(d);
    // A second pass is needed if the first stopped early, or if `cut_in` has emitted any event.
    if !is_complete || d.world.batch.index != index_before_cut_in {
        // Release the agents that the first pass kept free for large shards. The second pass starts from the head of
        // the queue, and withholds them again when it reaches those shards.
        d.withheld.retain(|id| !withheld_for_queue.contains(id));
        pass(d, Scope::Everything);
    }
}

/// Goes through the queue in order. Returns `false` if it has stopped at untouched shards that it may not assign.
fn pass(d: &mut Decider<'_>, scope: Scope) -> bool {
    if !d.world.scheduler.workers().any_ready() {
        return true;
    }
    let shapes = d.world.scheduler.queue().shapes();
    let servable = shapes.referenced().filter(|shape| d.world.scheduler.workers().any_ready_for(&shapes[*shape]));
    // A heap of the servable shapes, each keyed by a lower bound on the queue position of its next entry.
    let mut shape_heap: BinaryHeap<_> = servable.map(|shape| Reverse((Place::default(), shape))).collect();
    // A search state records how far this pass has searched one shape, and what room is left for it.
    let mut searches: BTreeMap<Shape, SearchState> = BTreeMap::new();
    let mut freed = FreedCpus::new(&d.world, d.decisions());
    while let Some(Reverse((_, shape))) = shape_heap.pop()
        && d.world.scheduler.workers().any_ready()
    {
        let search = searches.entry(shape).or_insert(SearchState { room: Room::UNLIMITED, ..SearchState::default() });
        if search.room.is_empty() {
            continue;
        }

        let Some(next) = d.world.scheduler.queue().first(shape, &search.room, &search.passed) else { continue };
        // The key was only a lower bound. Put the shape back at its true position, and serve it only if it is still
        // first.
        let is_first = shape_heap.peek().is_none_or(|Reverse((other_bound, _))| next <= *other_bound);
        shape_heap.push(Reverse((next, shape)));
        if !is_first {
            continue;
        }
        if !d.may_assign() {
            break;
        }

        let Place { job, part, .. } = next;
        d.working_on(job);
        let offer = offer(d, search, job, part);
        // A job whose warm workers have just freed CPUs on the chosen agent may take that agent instead.
        let affinity_offer = match offer {
            Offer::Leases { agent, .. } if scope == Scope::Everything => offer_freed_cpus(d, &mut freed, agent, job),
            _ => None,
        };
        let (job, offer) = affinity_offer.unwrap_or((job, offer));
        match offer {
            Offer::Leases { .. } if part == Part::Untouched && scope == Scope::RetriesOnly => return false,
            Offer::Leases { agent, shards, batch_size, attempt } => {
                let last_shape = d.world.scheduler.queue().shapes_of(job).last();
                d.assignable -= shards.count();
                assign(d, Assignment { job, agent, shards, batch_size, attempt, role: Role::Work });
                // The assignment may have put the job into the queue under a new shape: its next unassigned shards may
                // belong to another stage, or have been held back by its retries. Search that shape from the start.
                if let Some(new_shape) =
                    d.world.scheduler.queue().shapes_of(job).last().filter(|new_shape| Some(*new_shape) != last_shape)
                {
                    searches.remove(&new_shape);
                    shape_heap.push(Reverse((Place::default(), new_shape)));
                }
            }
            Offer::Withhold { agents, size, resume_at } => {
                if !agents.is_empty() {
                    search.blocked.push(size);
                }
                d.withheld.extend(agents);
                *search.miss_counts.entry(job).or_default() += 1;
                match resume_at {
                    Some(position) => drop(search.resume_at.insert((job, part), position)),
                    None => search.passed.add(next),
                }
                let scheduler = &d.world.scheduler;
                search.room =
                    scheduler.workers().room(&scheduler.queue().shapes()[shape], &d.withheld, &search.blocked);
            }
            Offer::Nothing => search.passed.add(next),
        }
    }
    true
}

/// Works out what one entry of the queue gets, within the limits of its job and of the batch.
fn offer(d: &Decider<'_>, search: &SearchState, job: JobId, part: Part) -> Offer {
    match (assignable_count(d, job), part) {
        (0, _) => Offer::Nothing,
        (count_max, Part::Untouched) => offer_untouched(d, search, job, count_max, |_| true),
        (count_max, Part::Retries { .. }) => offer_retries(d, search, job, part, count_max),
    }
}

/// Returns how many leases a job may get now, if there are agents for them.
///
/// The limits are the job's credits and concurrency, the number of tasks that may be starting at once (`start_room`),
/// and the number of shards that the event batch may still assign.
fn assignable_count(d: &Decider<'_>, job: JobId) -> u64 {
    let scheduler = &d.world.scheduler;
    let start_room = scheduler.start_room(&d.world.jobs[job]);
    if start_room == 0
        && let Some(expiry) = scheduler.next_start_expiry()
    {
        d.wake_at(d.world.clocks().date_of(expiry));
    }
    startable_count(&d.world, job).min(start_room).min(d.assignable)
}

/// Lets a job reuse the CPUs that it has just freed on an agent, ahead of the job that is `first` in line. Returns that
/// job and the leases that it gets.
///
/// This applies to jobs with *warm workers*: Python processes that stay alive between tasks, and would have to load the
/// job's code and data again if another job took their CPUs. `freed` counts the leases that such jobs have just
/// completed. Each job that is tried uses up its count for this agent.
fn offer_freed_cpus(d: &Decider<'_>, freed: &mut FreedCpus, agent: AgentId, first: JobId) -> Option<(JobId, Offer)> {
    while let Some((job, count)) = freed.take_job(&d.world, agent, first) {
        let search = SearchState { room: Room::UNLIMITED, ..SearchState::default() };
        let count_max = count.min(assignable_count(d, job));
        if count_max > 0
            && let offer @ Offer::Leases { .. } = offer_untouched(d, &search, job, count_max, |id| id == agent)
        {
            return Some((job, offer));
        }
    }
    None
}

/// Finds an agent for up to `count_max` leases of a job's next untouched shards.
///
/// Only agents for which `is_wanted` holds are chosen. If none has room, the offer names the agents to withhold.
fn offer_untouched(
    d: &Decider<'_>,
    search: &SearchState,
    id: JobId,
    count_max: u64,
    is_wanted: impl Fn(AgentId) -> bool,
) -> Offer {
    let world = &*d.world;
    let job = &world.jobs[id];
    let work = world.scheduler.work(id).expect("a queued job is unfinished");
    let (_, from) = search.start_of(id, Part::Untouched);
    // A run is a range of consecutive shards.
    let Some(run) = work.untouched().first_fitting(from, &search.room) else { return Offer::Nothing };
    let first = run.first;
    let stage = job.stage_of(first).expect("queued shards are planned");
    let demand = &*stage.demand_of(first);
    let Some((agent, room)) = place(d, (id, first), demand, is_wanted) else {
        let is_eligible = suits_job(d, (id, first), demand);
        let agents = agents_to_withhold(d, demand, work.untouched().shard_count(), &search.blocked, is_eligible);
        let resume_at = run.last.checked_add(1).map(|next| (Elapsed::default(), next));
        return Offer::Withhold { agents, size: demand.resources(), resume_at };
    };

    // The agent gets at most its even share of the shards, in batches small enough to spread over its CPUs.
    let share = even_share(world, demand, work.untouched().shard_count());
    // Shards can share an assignment only if they are consecutive and need the same resources.
    let alike_count = share.min(run.count()).min(stage.needs.alike_count(stage.local(first)));
    let shards_per_cpu = share.div_ceil(world.scheduler.workers()[agent].capacity.cpus.into());
    let batch_size = alike_count.min(shards_per_cpu).min(job.batch_size().into()) as u32;
    // A task that waits on a busy agent counts as starting, so it must not use up a start that an idle agent could
    // have.
    let idle_count = u64::from(world.scheduler.workers()[agent].idle_count_for(demand));
    let room = room.min(idle_count.max(even_share(world, demand, world.scheduler.start_room(job))));
    let lease_count =
        (alike_count / u64::from(batch_size)).min(room).min(count_max).min(startable_shards(world, job.project()));
    // The event lists only the first shard of each lease.
    let shards = match batch_size {
        1 => Runs::span(first, first + (lease_count - 1) as u32),
        _ => Runs::ascending(
            (0..lease_count.min(BATCHES_MAX) as u32).map(|batch_index| first + batch_index * batch_size),
        ),
    };
    // This is attempt 1, unless the shards' results were recalled. Their attempts are then numbered after earlier ones.
    let attempt = world.verification.recalls().attempt_offset(id, first) + 1;
    Offer::Leases { agent, shards, batch_size, attempt }
}

/// Finds an agent for the next retry of a part, and for up to `count_max - 1` others that are just like it.
fn offer_retries(d: &Decider<'_>, search: &SearchState, id: JobId, part: Part, count_max: u64) -> Offer {
    let world = &*d.world;
    let job = &world.jobs[id];
    let work = world.scheduler.work(id).expect("a queued job is unfinished");
    let from = search.start_of(id, part);
    let mut retries = work.retries(part, from, &search.room).peekable();
    let Some(&(ready_at, first)) = retries.peek() else { return Offer::Nothing };
    let demand = &*work.demand(job, first);
    let stay_min = work.history(first).stay_min;
    let stays = |agent| world.scheduler.workers()[agent].stays_for(stay_min, world.elapsed());
    // Retries that need a longer-lived agent can wait for days, so skip the whole entry if there is no such agent.
    if stay_min.0 > 0 && world.scheduler.workers().closest_to_room(&demand.shape(), 1, &[], 1, stays).is_empty() {
        return Offer::Nothing;
    }

    // Retries can share an assignment only if they agree in everything that decides their agent and their lease.
    let assignment_key = |shard| {
        let history = work.history(shard);
        let avoids_until = work.wait(shard).map(|wait| wait.avoids_until);
        let numbers = (history.last_attempt, history.attempt_number(history.last_attempt));
        let reports =
            Vec::from_iter(history.reports.iter().map(|report| (report.agent(), report.kind, report.attempt_count)));
        let agents = (avoids_until, history.preferred_agent, reports);
        (numbers, &history.setbacks, agents, job.time_limit(shard), work.demand(job, shard).resources())
    };
    let first_key = assignment_key(first);
    // `alike` yields the first retry, and those directly after it that are just like it.
    let is_alike = |&(at, shard): &Position| at == ready_at && assignment_key(shard) == first_key;
    let alike = core::iter::from_fn(|| retries.next_if(is_alike)).map(|(_, shard)| shard);

    let objection_to = objections::of_retry(world, (id, first), demand);
    let may_retry = |agent| {
        let objection = objection_to(agent);
        if let Some(Objection::AvoidedUntil(at)) = objection {
            d.wake_at(at);
        }
        objection.is_none()
    };
    let preferred = place_with_preferred_agent(d, (id, first), demand, may_retry);
    if let Some((agent, room)) = preferred.or_else(|| place(d, (id, first), demand, may_retry)) {
        let shards = Runs::ascending(alike.take(room.min(count_max) as usize));
        return Offer::Leases { agent, shards, batch_size: 1, attempt: work.history(first).last_attempt + 1 };
    }
    // A task with votes is being run again to check an earlier outcome. See `UNPLACED_CHECKS_MAX`.
    if work.history(first).reports.has_votes() && search.miss_counts.get(&id) >= Some(&UNPLACED_CHECKS_MAX) {
        return Offer::Nothing;
    }
    let suits_job = suits_job(d, (id, first), demand);
    let is_eligible = |agent| may_retry(agent) && suits_job(agent);
    let agents = agents_to_withhold(d, demand, work.requeued_count(), &search.blocked, is_eligible);
    // Normally, agents are withheld for a shard that does not fit, and the search then skips retries of that size. If
    // there is none to withhold and this is not the first miss, the obstacle is not size, so skip all retries that are
    // like this one explicitly.
    let skips_all_alike = agents.is_empty() && !search.resume_at.is_empty();
    let last = if skips_all_alike { alike.last().unwrap_or(first) } else { first };
    Offer::Withhold { agents, size: demand.resources(), resume_at: last.checked_add(1).map(|next| (ready_at, next)) }
}
