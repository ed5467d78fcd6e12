//! Serving the queue: new work and retries get agents in fair-share order.
//!
//! When shards do not fit, agents are withheld for them, or a stream of small shards would starve a large one. Work
//! further back in line may only *backfill* those agents: it has to end in time, or use resources that will be spare.
//!
//! The search has no limit. Instead, each miss narrows it to the sizes that the agents could still take, and the
//! queue's index skips everything else. The index knows nothing of time limits, though. So a pass tries only a limited
//! number of tasks that turn out to be too long for backfilling, and then looks just for those that fit what is spare.
//!
//! Terms:
//!
//! * A shard's *demand* is what it requires of an agent. Its *size* is its amounts of CPUs, memory and other resources,
//!   and its *requirement class* is the rest of the demand. The queue is indexed by requirement class.
//! * A queue entry stands for either some of a job's retries, or its *untouched* shards, which have had no attempt
//!   yet. A `QueuePosition` is an entry's rank in the queue, and a `ShardPosition` is a shard's rank within its entry,
//!   as the time at which it became ready and its index.
//! * A *miss* is a shard for which no agent was found.
//! * A *prefetched* shard is short, reserves nothing, and may wait in its agent's own queue.
//! * One lease can cover a *batch* of consecutive short tasks. That is unrelated to the event batch that is being
//!   decided.

use super::affinity::FreedCpus;
use super::assign::{assign, even_share, place, place_with_preferred_agent, startable_count, suits_job};
use super::objections;
use super::shares::Shares;
use crate::jobs::Job;
use crate::rules::base::candidates::Objection;
use crate::rules::base::decider::Decider;
use crate::rules::base::inquiry::Turn;
use crate::rules::base::jobs::startable_shards;
use crate::rules::base::leases::{Assignment, agents_to_withhold};
use crate::scheduler::{
    FreeCapacity, JobWork, Passed, QueueEntry, QueuePosition, RequirementClass, Scheduler, ShardPosition, Withheld,
};
use alloc::collections::{BTreeMap, BinaryHeap};
use alloc::vec::Vec;
use core::cmp::Reverse;
use forge_event::{AgentId, AttemptNumber, Elapsed, JobId, Resources, Role, Runs, ShardIndex};

/// Maximum number of leases in one assignment event if each lease covers a batch of tasks, because the event then has
/// to list every lease.
const BATCHES_MAX: u64 = 256;
/// Once this many of a job's tasks that need a second run for confirmation have found no agent, a pass over the queue
/// skips the remaining retries. Each of them would cost a search, and they all wait for the same few agents.
const UNPLACED_CHECKS_MAX: u32 = 64;
/// After this many shards of one requirement class (the same requirements apart from size) have found no agent, a pass
/// over the queue stops looking for *backfill*: tasks that would end before an agent is needed for the larger shard
/// that it is kept free for.
const BACKFILL_MISSES_MAX: usize = 128;

/// What one pass over the queue has learned about one requirement class, that is, about the shards whose requirements
/// differ only in their amounts of resources. Agents only get fuller during a pass, so this knowledge stays valid.
#[derive(Default)]
struct SearchState {
    /// The shard sizes for which an agent may still be found.
    free_capacity: FreeCapacity,
    /// The sizes of the shards that did not fit in this pass, and for which agents are now being kept free.
    blocked: Vec<Resources>,
    /// The queue entries that have no shard left to try.
    passed: Passed,
    /// The queue entries in which a shard did not fit, each with the position at which the search resumes.
    resume_at: BTreeMap<(JobId, QueueEntry), ShardPosition>,
    /// For each job, how many of its shards have found no agent in this pass.
    miss_counts: BTreeMap<JobId, u32>,
    /// The sum of `miss_counts`.
    miss_count: usize,
}

impl SearchState {
    fn unlimited() -> SearchState {
        SearchState { free_capacity: FreeCapacity::UNLIMITED, ..SearchState::default() }
    }

    /// Records that a shard of the queue entry `missed` has found no agent. The search goes on at `resume_at` within
    /// that entry or, if that is `None`, with the next entry.
    fn record_miss(&mut self, missed: QueuePosition, resume_at: Option<ShardPosition>) {
        *self.miss_counts.entry(missed.job).or_default() += 1;
        self.miss_count += 1;
        if let Some(position) = resume_at {
            self.resume_at.insert((missed.job, missed.entry), position);
        } else {
            self.passed.add(missed);
        }
    }

    /// Returns where the search within one of a job's queue entries goes on.
    fn start_of(&self, job: JobId, entry: QueueEntry) -> ShardPosition {
        self.resume_at.get(&(job, entry)).copied().unwrap_or_default()
    }
}

/// How far a pass has got in the queue.
///
/// The queue is indexed by requirement class, so the cursor searches each class separately and merges the results.
struct QueueCursor {
    /// The requirement classes that may still have a queue entry to serve, each with a lower bound on the position of
    /// that entry.
    classes: BinaryHeap<Reverse<(QueuePosition, RequirementClass)>>,
    searches: BTreeMap<RequirementClass, SearchState>,
}

impl QueueCursor {
    /// Starts at the head of the queue, and leaves out the classes for which no agent has room.
    fn new(scheduler: &Scheduler) -> QueueCursor {
        let demands = scheduler.queue().requirement_classes();
        let servable = demands.referenced().filter(|class| scheduler.fleet().any_ready_for(&demands[*class]));
        let classes = servable.map(|class| Reverse((QueuePosition::default(), class))).collect();
        QueueCursor { classes, searches: BTreeMap::new() }
    }

    /// Returns the first entry in the queue for which an agent may still be found, and its class.
    ///
    /// The same entry is returned again until it is served or its class's search has passed it.
    fn next_entry(&mut self, scheduler: &Scheduler) -> Option<(RequirementClass, QueuePosition)> {
        while scheduler.fleet().any_ready() {
            let Reverse((_, class)) = self.classes.pop()?;
            let search = self.search_of(class);
            if search.free_capacity.is_empty() {
                continue;
            }
            let Some(next) = scheduler.queue().first(class, &search.free_capacity, &search.passed) else { continue };
            // The class's key was only a lower bound. Put the class back at its true position, and return its entry
            // only if no other class can have an earlier one.
            let is_first = self.classes.peek().is_none_or(|Reverse((other_bound, _))| next <= *other_bound);
            self.classes.push(Reverse((next, class)));
            if is_first {
                return Some((class, next));
            }
        }
        None
    }

    fn search_of(&mut self, class: RequirementClass) -> &mut SearchState {
        self.searches.entry(class).or_insert_with(SearchState::unlimited)
    }

    /// Makes the pass search a requirement class again from the head of the queue, and forget what it has learned about
    /// that class.
    fn restart(&mut self, class: RequirementClass) {
        self.searches.remove(&class);
        self.classes.push(Reverse((QueuePosition::default(), class)));
    }
}

/// Which shards a pass over the queue may assign.
enum Scope<'a> {
    /// Only as many shards as it takes to bring each user up to their fair share.
    BelowShare(&'a mut Shares),
    /// The pass stops at the first shard that has had no attempt yet.
    RetriesOnly,
    Everything,
}

/// What the scheduler can do for the next entry in the queue: grant leases, keep agents free for it, or nothing.
enum Offer {
    /// Leases on `agent`, each of which covers `batch_size` consecutive shards. `shards` has the first shard of each
    /// lease.
    Leases { agent: AgentId, shards: Runs, batch_size: u32, attempt: AttemptNumber },
    /// No agent has room for this size, so these agents are kept free for it.
    Withhold { agents: Vec<(AgentId, Withheld)>, size: Resources, resume_at: Option<ShardPosition> },
    /// The queue entry has no shard that can start now.
    Nothing,
}

/// Assigns waiting shards to agents in the order of the queue, and calls `cut_in` before any shard gets its first
/// attempt.
///
/// `cut_in` assigns spot checks and speculative attempts, which have no place in the queue. They must not be starved by
/// new work, but may not take the agents that the work at the head of the line is waiting for.
pub fn serve_queue(d: &mut Decider<'_>, cut_in: impl FnOnce(&mut Decider<'_>)) {
    let withheld_earlier = d.withheld.clone();
    let is_complete = pass(d, Scope::RetriesOnly);
    let withheld_for_queue = d.withheld.clone();
    let index_before_cut_in = d.world.batch.index;
    cut_in(d);
    // A second pass is needed if the first stopped early, or if `cut_in` has emitted any event.
    if !is_complete || d.world.batch.index != index_before_cut_in {
        // Release the agents that the first pass kept free for large shards. The second pass starts from the head of
        // the queue, and withholds them again when it reaches those shards.
        d.withheld.retain(|id, _| withheld_earlier.contains_key(id) || !withheld_for_queue.contains_key(id));
        pass(d, Scope::Everything);
    }
}

/// Assigns shards only to users who are below their fair share, in the order of the queue, and adds what they get to
/// `shares`.
pub(super) fn serve_below_share(d: &mut Decider<'_>, shares: &mut Shares) {
    pass(d, Scope::BelowShare(shares));
}

/// Gives a job one lease on an agent out of turn, if the job is waiting and its next shard fits there.
pub(super) fn serve_one(d: &mut Decider<'_>, job: JobId, agent: AgentId) {
    let Some(position) = d.world.scheduler.queue().position_of(job) else { return };
    let is_over_quota = position.entry == QueueEntry::Untouched && startable_shards(&d.world, position.project) == 0;
    d.working_on(job);
    if !is_over_quota
        && d.may_assign()
        && let Offer::Leases { agent, shards, batch_size, attempt } =
            offer(d, &SearchState::unlimited(), (job, position.entry), 1, |id| id == agent)
    {
        d.assignable -= shards.count();
        d.note_turn(Turn::RoomWasMade);
        assign(d, Assignment { job, agent, shards, batch_size, attempt, role: Role::Work });
    }
}

/// Returns the resources that a job's next shard needs, and how many such shards would bring the job's owner up to
/// their fair share.
fn owed(d: &Decider<'_>, shares: &Shares, next: QueuePosition) -> (Resources, u64) {
    let work = d.world.scheduler.work(next.job).expect("a queued job is unfinished");
    let demand = work.demand(&d.world.jobs[next.job], work.next_shard().expect("a queued job has a waiting shard"));
    (demand.resources(), shares.owed_count((next.project, next.owner), demand.resources()))
}

/// Goes through the queue in order, and assigns the shards that `scope` allows. Returns `false` if a pass for retries
/// only has stopped early, because it has reached shards that are waiting for their first attempt.
fn pass(d: &mut Decider<'_>, mut scope: Scope<'_>) -> bool {
    if !d.world.scheduler.fleet().any_ready() {
        return true;
    }
    let mut cursor = QueueCursor::new(&d.world.scheduler);
    let mut freed = FreedCpus::new(&d.world, d.decisions());
    while let Some((class, next)) = cursor.next_entry(&d.world.scheduler)
        && d.may_assign()
    {
        // If the code below panics, this job gets the blame.
        d.working_on(next.job);
        let search = cursor.search_of(class);
        let (size, count_max) = match &scope {
            Scope::BelowShare(shares) => owed(d, shares, next),
            Scope::RetriesOnly | Scope::Everything => (Resources::NONE, u64::MAX),
        };
        if count_max == 0 {
            search.passed.add_owner(next);
            continue;
        }
        let offer = offer(d, search, (next.job, next.entry), count_max, |_| true);
        // Starting a Python worker is slow. So a job whose workers have just become idle on the chosen agent may take
        // it out of turn, within the limit that `affinity` sets. `next` then stays first in line. Such a job gets
        // untouched shards, which a pass that serves only retries must not assign.
        let affinity_offer = match offer {
            Offer::Leases { agent, .. } if matches!(scope, Scope::Everything) => {
                offer_freed_cpus(d, &mut freed, agent, next.job)
            }
            _ => None,
        };
        let (job, offer) = affinity_offer.unwrap_or((next.job, offer));
        match offer {
            Offer::Leases { .. } if next.entry == QueueEntry::Untouched && matches!(scope, Scope::RetriesOnly) => {
                return false;
            }
            Offer::Leases { agent, shards, batch_size, attempt } => {
                let turn = if let Scope::BelowShare(shares) = &mut scope {
                    shares.grant((next.project, next.owner), shares.amount(size) * u128::from(shards.count()));
                    Turn::BelowShare
                } else if job == next.job {
                    Turn::Queue
                } else {
                    Turn::WarmWorkers
                };
                d.note_turn(turn);
                let assignment = Assignment { job, agent, shards, batch_size, attempt, role: Role::Work };
                assign_from_queue(d, &mut cursor, assignment);
            }
            Offer::Withhold { agents, size, resume_at } => {
                if !agents.is_empty() {
                    search.blocked.push(size);
                }
                d.withheld.extend(agents);
                search.record_miss(next, resume_at);
                narrow(d, search, class);
            }
            Offer::Nothing => search.passed.add(next),
        }
    }
    true
}

/// Restricts the search in a requirement class to the shard sizes that some agent can still take, so that the queue
/// skips all others.
fn narrow(d: &Decider<'_>, search: &mut SearchState, class: RequirementClass) {
    let scheduler = &d.world.scheduler;
    let demand = &scheduler.queue().requirement_classes()[class];
    // Only tasks need consent, and only they have time limits.
    let tries_time_limits =
        demand.consent.is_some() && search.miss_count <= scheduler.search_limit(BACKFILL_MISSES_MAX);
    let earliest_end = if tries_time_limits { Some(d.world.elapsed()) } else { None };
    search.free_capacity = scheduler.fleet().free_capacity(demand, &d.withheld, &search.blocked, earliest_end);
}

/// Assigns shards, and tells the cursor if their job is now waiting with a new requirement class.
///
/// That happens if the job's next unassigned shards belong to another stage, or were held back by its retries.
fn assign_from_queue(d: &mut Decider<'_>, cursor: &mut QueueCursor, assignment: Assignment) {
    let job = assignment.job;
    // A job's untouched shards are its last queue entry, so `last` returns their class if the job has that entry.
    let class_before = d.world.scheduler.queue().requirement_classes_of(job).last();
    d.assignable -= assignment.shards.count();
    assign(d, assignment);
    let class_after = d.world.scheduler.queue().requirement_classes_of(job).last();
    if class_after != class_before
        && let Some(class) = class_after
    {
        cursor.restart(class);
    }
}

/// Works out what one entry of the queue gets, without assigning anything yet: up to `count_max` leases on an agent
/// that `is_wanted` accepts, within the limits of the job and of the event batch.
fn offer(
    d: &Decider<'_>,
    search: &SearchState,
    (job, entry): (JobId, QueueEntry),
    count_max: u64,
    is_wanted: impl Fn(AgentId) -> bool,
) -> Offer {
    match (count_max.min(assignable_count(d, job)), entry) {
        (0, _) => Offer::Nothing,
        (count_max, QueueEntry::Untouched) => offer_untouched(d, search, job, count_max, is_wanted),
        (count_max, QueueEntry::Retries { .. }) => offer_retries(d, search, (job, entry), count_max, is_wanted),
    }
}

/// Returns how many leases a job may get now, if there are agents for them.
///
/// The limits are the job's credits and concurrency, the number of tasks that may be starting at once (`starts_left`),
/// and the number of shards that the event batch may still assign.
fn assignable_count(d: &Decider<'_>, job: JobId) -> u64 {
    let scheduler = &d.world.scheduler;
    let starts_left = scheduler.starts_left(&d.world.jobs[job]);
    if starts_left == 0
        && let Some(expiry) = scheduler.next_start_expiry()
    {
        // A task that is slow to start stops counting after a while. That causes no event, so the leader has to be
        // woken in order to assign more.
        d.wake_at(d.world.clocks().date_of(expiry));
    }
    startable_count(&d.world, job).min(starts_left).min(d.assignable)
}

/// Lets a job reuse the CPUs that it has just freed on an agent, ahead of the job that is `first` in line. Returns that
/// job and the leases that it gets.
///
/// This applies to jobs with *warm workers*: Python processes that stay alive between tasks, and would have to load the
/// job's code and data again if another job took their CPUs. `freed` counts the leases that such jobs have just
/// completed. Each job that is tried uses up its count for this agent.
fn offer_freed_cpus(d: &Decider<'_>, freed: &mut FreedCpus, agent: AgentId, first: JobId) -> Option<(JobId, Offer)> {
    while let Some((job, count)) = freed.take_job(&d.world, agent, first) {
        // This job is not the one that the pass has reached, so it gets a fresh search. The offer is limited to
        // `agent`, where the job's workers are.
        let search = SearchState::unlimited();
        if let offer @ Offer::Leases { .. } = offer(d, &search, (job, QueueEntry::Untouched), count, |id| id == agent) {
            return Some((job, offer));
        }
    }
    None
}

/// Finds an agent for up to `count_max` leases of a job's next shards that have had no attempt yet.
///
/// Only agents for which `is_wanted` holds are chosen. If none has room, the offer names the agents to keep free for
/// these shards.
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
    // Untouched shards have no time at which they became ready, so only the index in their position matters.
    let (_, from) = search.start_of(id, QueueEntry::Untouched);
    // A run is a range of consecutive shards.
    let Some(run) = work.untouched().first_fitting(from, &search.free_capacity) else { return Offer::Nothing };
    let first = run.first;
    let stage = job.stage_of(first).expect("queued shards are planned");
    let demand = &*stage.demand_of(first);
    let Some((agent, fitting_count)) = place(d, (id, first), demand, is_wanted) else {
        let is_eligible = suits_job(d, (id, first), demand);
        let agents = agents_to_withhold(d, demand, work.untouched().shard_count(), &search.blocked, is_eligible);
        // The shards of a run start in order, so the search goes on with the next run, whose shards may be smaller.
        let resume_at = run.last.checked_add(1).map(|next| (Elapsed::default(), next));
        return Offer::Withhold { agents, size: demand.resources(), resume_at };
    };

    // The agent gets at most its even share of the shards, in batches small enough to spread over its CPUs.
    let share = even_share(world, demand, work.untouched().shard_count());
    // Shards can share an assignment only if they are consecutive and need the same resources.
    let mut alike_count = share.min(run.count()).min(stage.needs.alike_count(stage.local(first)));
    // A shard whose blocks another agent has kept is placed separately.
    if stage.kept_bytes > 0 {
        let may_follow = |shard| world.scheduler.keeper((id, job, shard)).is_none_or(|keeper| keeper == agent);
        let following = (first + 1..=run.last).take_while(|shard| may_follow(*shard));
        alike_count = alike_count.min(1 + following.count() as u64);
    }
    let shards_per_cpu = share.div_ceil(world.scheduler.fleet()[agent].capacity.cpus.into());
    let batch_size = alike_count.min(shards_per_cpu).min(job.batch_size().into()) as u32;
    // The hub limits how many tasks may be starting at once, and a task that waits in a busy agent's queue counts as
    // starting. So a busy agent must not use up the part of that limit that idle agents could use.
    let idle_count = u64::from(world.scheduler.fleet()[agent].idle_count_for(demand));
    let fitting_count = fitting_count.min(idle_count.max(even_share(world, demand, world.scheduler.starts_left(job))));
    let lease_count = (alike_count / u64::from(batch_size))
        .min(fitting_count)
        .min(count_max)
        .min(startable_shards(world, job.project()));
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

/// Finds an agent for the next retry in a queue entry, and for up to `count_max - 1` others that are just like it.
fn offer_retries(
    d: &Decider<'_>,
    search: &SearchState,
    (id, entry): (JobId, QueueEntry),
    count_max: u64,
    is_wanted: impl Fn(AgentId) -> bool,
) -> Offer {
    let world = &*d.world;
    let job = &world.jobs[id];
    let work = world.scheduler.work(id).expect("a queued job is unfinished");
    let from = search.start_of(id, entry);
    let mut retries = work.retries(entry, from, &search.free_capacity).peekable();
    let Some(&(ready_at, first)) = retries.peek() else { return Offer::Nothing };
    let demand = &*work.demand(job, first);
    let stay_min = work.history(first).stay_min;
    let stays = |agent| world.scheduler.fleet()[agent].stays_for(stay_min, world.elapsed());
    // Retries that need a longer-lived agent can wait for days, so skip the whole entry if there is no such agent.
    // The query asks for a single agent that stays, whatever the shard's size and whichever sizes are blocked.
    if stay_min.0 > 0 {
        let (agents, _) = world.scheduler.fleet().large_enough(&demand.requirement_class(), &[], 1, stays);
        if agents.is_empty() {
            return Offer::Nothing;
        }
    }

    // `alike` yields the first retry, and those directly after it that can share its assignment.
    let first_key = assignment_key(job, work, first);
    let is_alike = |&(at, shard): &ShardPosition| at == ready_at && assignment_key(job, work, shard) == first_key;
    let alike = core::iter::from_fn(|| retries.next_if(is_alike)).map(|(_, shard)| shard);

    let objection_to = objections::of_retry(world, (id, first), demand);
    let may_retry = |agent| {
        let objection = objection_to(agent);
        if let Some(Objection::AvoidedUntil(at)) = objection {
            // This objection lapses without an event, so the leader has to be woken to try the agent again.
            d.wake_at(at);
        }
        objection.is_none() && is_wanted(agent)
    };
    let preferred = place_with_preferred_agent(d, (id, first), demand, may_retry);
    if let Some((agent, fitting_count)) = preferred.or_else(|| place(d, (id, first), demand, may_retry)) {
        let shards = Runs::ascending(alike.take(fitting_count.min(count_max) as usize));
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
    // there is none to withhold and this is not the first miss, size is not the problem, so skip all retries that are
    // like this one explicitly.
    let skips_all_alike = agents.is_empty() && !search.resume_at.is_empty();
    let last = if skips_all_alike { alike.last().unwrap_or(first) } else { first };
    Offer::Withhold { agents, size: demand.resources(), resume_at: last.checked_add(1).map(|next| (ready_at, next)) }
}

/// Returns everything about a retry that decides its agent and its lease. Only retries with equal keys can share an
/// assignment.
fn assignment_key<'a>(job: &Job, work: &'a JobWork, shard: ShardIndex) -> impl PartialEq + use<'a> {
    let history = work.history(shard);
    let attempt_numbers = (history.last_attempt, history.attempt_number(history.last_attempt));
    let avoids_until = work.wait(shard).map(|wait| wait.avoids_until);
    let reports = history.reports.iter().map(|report| (report.agent(), report.kind, report.attempt_count));
    let choice_of_agent = (avoids_until, history.preferred_agent, Vec::from_iter(reports), &history.failed_attempts);
    let needs = (job.time_limit(shard), work.time_left(job, shard), work.demand(job, shard).resources());
    (attempt_numbers, choice_of_agent, needs)
}
