//! Stopping tasks, so that someone who is below their fair share does not have to wait for them.
//!
//! Ada's tasks hold all 8 CPUs of a machine, and may run for a month. Bob submits 100 tasks. The queue would give him
//! the next free CPU, but none comes free. If an operator has set a time, say 10 minutes, then after that time the hub
//! tells the agent to stop Ada's four youngest tasks. Each keeps its lease while it saves a checkpoint. When it has
//! ended, it returns to the queue, and one of Bob's tasks gets its CPU.
//!
//! The person who waits is the *claimant*, and a task that is stopped is a *victim*. [`Shares`] says who holds how
//! much, and what their share is.
//!
//! # Invariants
//!
//! * The claimant is below their share, and the victims' owners stay at or above theirs. A share is never zero, so
//!   nobody loses their last task.
//! * Victims are stopped only as a set that makes room for a waiting task on one agent. That agent takes no other work
//!   with a reservation until they have ended, and then the waiting job is served first.
//! * Preemption is rarely needed twice. The queue goes by past usage, and could give the CPU of Bob's finished task back
//!   to Ada. So while preemption is on, people below their share are served before everyone else.
//! * Steady demand causes no cycle. With tasks of different sizes, no division is exactly fair, and someone is always a
//!   little below their share. So a victim must have started before the waiting job became *overdue*. Whatever started
//!   later got resources that this job could not use, or was not owed. Each job has only so many possible victims.
//!
//! A job that has computed all of its shards may still wait for a spot check. Tasks are then stopped for that check in
//! the same way, on an agent that may carry it out.
//!
//! A victim may be larger than the task that it makes room for. Each batch works out again which further tasks will fit
//! into what is left over, and looks for more victims only for the rest.

use super::shares::{Amount, Backlog, Backlogs, Shares};
use super::{objections, revoke};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::candidates::candidates_for;
use crate::rules::base::decider::Decider;
use crate::rules::lifecycle::scheduling::assign::startable_count;
use crate::scheduler::{Grant, Person, PreemptionOrder};
use crate::verification::SpotCheck;
use crate::world::World;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::cmp::Reverse;
use forge_event::{
    AgentId, DurationMs, Elapsed, Features, GpuLoad, GpuSet, JobId, LeaseExpired, LeaseId, Phase, PreemptionOrdered,
    Resources, Role, Runs, SchedulingChanged, ShardIndex,
};

/// Maximum number of searches for tasks to preempt in one event batch. Each search makes room on one agent, and has to
/// examine all agents that could run the waiting task.
const SEARCHES_MAX: usize = 16;
/// Of one person's overdue jobs with the same demand, an event batch considers this many from the front of the queue,
/// and this many of the latest. The latest have the most possible victims, so if they find none, the others would not.
const OVERDUE_JOBS_MAX: usize = 16;
/// How long a preempted task gets beyond its grace period to begin its final upload. After that, its lease expires.
const STOPPING_TIME_MAX: DurationMs = DurationMs(600_000);

/// A function that returns the agents that could carry out a waiting spot check. It is passed in, because only the
/// rules for built-in kinds know which agent may check which result.
pub type Verifiers = fn(&World, &SpotCheck) -> Vec<AgentId>;

/// A lease that takes up part of an agent.
#[derive(Clone, Copy)]
struct Occupant {
    lease: LeaseId,
    size: Resources,
    gpus: GpuSet,
}

/// A user who is below their fair share, and for whose waiting job other users' tasks may be stopped.
#[derive(Clone, Copy)]
struct Claimant {
    person: Person,
    /// When the user's job had waited long enough for preemption. Tasks that were assigned after this time are not
    /// stopped for it.
    overdue_at: Elapsed,
}

/// A running task that may be preempted to make room for another user's work.
#[derive(Clone, Copy)]
struct Victim {
    occupant: Occupant,
    owner: Person,
    /// The work that is lost unless the task saves a checkpoint: the amount of resources that it holds, times its run
    /// time so far in milliseconds.
    loss: Amount,
}

/// The resources that will be in use on one agent once the tasks that are being preempted there have ended.
#[derive(Clone)]
struct Room {
    capacity: Resources,
    used: Resources,
    gpu_load: GpuLoad,
}

impl Room {
    fn of(world: &World, agent: AgentId) -> Room {
        let scheduler = &world.scheduler;
        let mut room =
            Room { capacity: scheduler.fleet()[agent].capacity, used: Resources::NONE, gpu_load: GpuLoad::default() };
        for (grant, each, count) in scheduler.in_use(agent) {
            let stopping_count = grant.leases().filter(|lease| scheduler.preemptions().is_ordered(*lease)).count();
            let staying_count = count.saturating_sub(stopping_count as u64);
            room.used = room.used.plus(each.times(staying_count));
            // A grant with GPUs has a single lease.
            if staying_count > 0 {
                room.gpu_load.add(grant.gpus, each);
            }
        }
        room
    }

    fn fits(&self, size: Resources) -> bool {
        let gpu_permille = self.gpu_load.largest_fit_permille(self.capacity);
        Resources { gpu_permille, ..self.capacity.minus(self.used) }.covers(size)
    }

    /// Adds a waiting task that fits.
    fn take(&mut self, size: Resources) {
        self.add(size, self.gpu_load.choose(self.capacity, size));
    }

    fn add(&mut self, size: Resources, gpus: GpuSet) {
        self.used = self.used.plus(size);
        self.gpu_load.add(gpus, size);
    }

    fn remove(&mut self, Occupant { size, gpus, .. }: Occupant) {
        self.used = self.used.minus(size);
        self.gpu_load.remove(gpus, size);
    }
}

/// Works out which tasks to stop, without changing the state.
struct Planner<'w> {
    world: &'w World,
    verifiers: Verifiers,
    shares: Shares,
    /// The future use of resources on each agent where tasks are being stopped, including the waiting tasks that will
    /// take their place.
    rooms: BTreeMap<AgentId, Room>,
    /// For each job, the number of its waiting shards for which earlier event batches are already making room.
    promised_counts: BTreeMap<JobId, u64>,
    orders: Vec<PreemptionOrdered>,
    searches_left: usize,
}

impl<'w> Planner<'w> {
    fn new(world: &'w World, backlogs: &Backlogs<'w>, verifiers: Verifiers) -> Planner<'w> {
        let mut planner = Planner {
            world,
            verifiers,
            shares: Shares::of(world, backlogs),
            rooms: BTreeMap::new(),
            promised_counts: BTreeMap::new(),
            orders: Vec::new(),
            searches_left: SEARCHES_MAX,
        };
        let orders = world.scheduler.preemptions().orders();
        let promises = BTreeSet::from_iter(orders.map(|(_, order)| (order.agent, order.for_job, order.for_shard)));
        for (agent, job, shard) in promises {
            let room = planner.rooms.entry(agent).or_insert_with(|| Room::of(world, agent));
            // The job may have ended or been paused since.
            let Some(backlog) = backlogs.of_job(world, job) else { continue };
            let demand = world.scheduler.work(job).expect("the job has a backlog").demand(&world.jobs[job], shard);
            let needed = world.scheduler.fleet()[agent].needed_for(&demand);
            if room.fits(needed) {
                room.take(needed);
                planner.shares.grant(backlog.person, planner.shares.amount(demand.resources()));
                *planner.promised_counts.entry(job).or_default() += 1;
            }
        }
        planner
    }

    /// Plans which tasks to stop so that as many of a job's waiting tasks fit as its owner's fair share allows. Returns
    /// `false` if no tasks can be found to stop for one of them.
    fn make_room(&mut self, backlog: &Backlog<'_>, overdue_at: Elapsed) -> bool {
        let Backlog { job, person, ref demand, .. } = *backlog;
        let size = demand.resources();
        let promised_count = self.promised_counts.get(&job).copied().unwrap_or(0);
        let mut shards = startable_shards(self.world, backlog, promised_count + self.shares.owed_count(person, size));
        shards.drain(..shards.len().min(promised_count as usize));
        if shards.is_empty() {
            return true;
        }
        let claimant = Claimant { person, overdue_at };
        let agents = usable_agents(self.world, backlog, self.verifiers);
        loop {
            // Use the room that is being made already.
            for (agent, needed) in &agents {
                while !shards.is_empty()
                    && let Some(room) = self.rooms.get_mut(agent).filter(|room| room.fits(*needed))
                {
                    room.take(*needed);
                    self.shares.grant(person, self.shares.amount(size));
                    shards.pop_front();
                }
            }
            let Some(&shard) = shards.front().filter(|_| self.searches_left > 0) else { return true };

            let options =
                agents.iter().filter_map(|&(agent, needed)| Some((agent, self.victims(agent, needed, claimant)?)));
            // Prefer the people who are furthest above their share, and then the least loss.
            let badness = |victims: &[Victim]| {
                let least_excess = victims.iter().map(|victim| self.shares.excess(victim.owner)).min();
                (Reverse(least_excess), victims.iter().fold(0, |sum: Amount, victim| sum.saturating_add(victim.loss)))
            };
            let Some((agent, victims)) = options.min_by_key(|(_, victims)| badness(victims)) else { return false };
            self.searches_left -= 1;
            for victim in victims {
                self.stop(agent, victim, (job, shard));
            }
        }
    }

    fn stop(
        &mut self,
        agent: AgentId,
        Victim { occupant, owner, .. }: Victim,
        (for_job, for_shard): (JobId, ShardIndex),
    ) {
        self.rooms.entry(agent).or_insert_with(|| Room::of(self.world, agent)).remove(occupant);
        self.shares.subtract_held(owner, self.shares.amount(occupant.size));
        let LeaseId { job, shard, attempt } = occupant.lease;
        self.orders.push(PreemptionOrdered { job, agent, shard, attempt, for_job, for_shard });
    }

    /// Returns the tasks to stop on one agent so that a waiting task that needs `needed` fits there. Returns `None` if
    /// stopping the tasks that may be stopped for `claimant` would not be enough, or if the task fits already.
    fn victims(&self, agent: AgentId, needed: Resources, claimant: Claimant) -> Option<Vec<Victim>> {
        let mut candidates = self.stoppable(agent, claimant);
        if candidates.is_empty() {
            return None;
        }
        let room = self.rooms.get(&agent).cloned().unwrap_or_else(|| Room::of(self.world, agent));
        // The task fits already, so something other than a lack of room keeps it from this agent.
        if room.fits(needed) {
            return None;
        }
        candidates
            .sort_by_key(|victim| (Reverse(self.shares.excess(victim.owner)), victim.loss, victim.occupant.lease));
        // A task that holds nothing of what is lacking would only use up what may be taken from its owner.
        let lacks_only_gpus = room.fits(Resources { gpu_permille: 0, ..needed });
        candidates.retain(|victim| !lacks_only_gpus || victim.occupant.size.gpu_permille > 0);

        // Small tasks can use up what may be taken from their owner without making enough room, where a large one would
        // have done. So if the preferred order fails, start with the largest.
        let (mut room, mut victims) = self.take_until_fits(&candidates, &room, needed, claimant).or_else(|| {
            candidates.sort_by_key(|victim| Reverse(self.shares.amount(victim.occupant.size)));
            self.take_until_fits(&candidates, &room, needed, claimant)
        })?;
        // A large victim can make earlier, small ones unnecessary. Spare those, starting with the most valuable.
        victims.reverse();
        victims.retain(|victim| {
            room.add(victim.occupant.size, victim.occupant.gpus);
            let is_needed = !room.fits(needed);
            if is_needed {
                room.remove(victim.occupant);
            }
            is_needed
        });
        Some(victims)
    }

    /// Picks tasks to stop from `candidates`, in order, until `needed` fits. A task is skipped if stopping it would
    /// take its owner below their fair share.
    ///
    /// Returns the agent's use of resources without the picked tasks, and those tasks. Returns `None` if `needed` never
    /// fits.
    fn take_until_fits(
        &self,
        candidates: &[Victim],
        room: &Room,
        needed: Resources,
        claimant: Claimant,
    ) -> Option<(Room, Vec<Victim>)> {
        let mut room = room.clone();
        let mut shares = self.shares.clone();
        let mut victims = Vec::new();
        for &victim in candidates {
            let amount = shares.amount(victim.occupant.size);
            if amount <= shares.takeable(victim.owner, claimant.person) {
                shares.subtract_held(victim.owner, amount);
                room.remove(victim.occupant);
                victims.push(victim);
            }
            if room.fits(needed) {
                return Some((room, victims));
            }
        }
        None
    }

    /// Returns the tasks on an agent that may each be stopped to make room for `claimant`, the user who is waiting.
    fn stoppable(&self, agent: AgentId, claimant: Claimant) -> Vec<Victim> {
        let world = self.world;
        let mut victims = Vec::new();
        for grant in world.scheduler.leases().of(agent) {
            let Some(owner) = world.scheduler.queue().person_of(grant.job) else { continue };
            let amount = self.shares.amount(grant.reserved);
            if amount == 0
                || amount > self.shares.takeable(owner, claimant.person)
                || grant.assigned_at.elapsed > claimant.overdue_at
            {
                continue;
            }
            let loss = amount.saturating_mul(grant.age(world.elapsed()).0.into());
            let is_planned = |lease: &LeaseId| self.orders.iter().any(|order| order.lease() == *lease);
            for lease in grant.leases().filter(|lease| may_stop(world, grant, *lease) && !is_planned(lease)) {
                victims.push(Victim {
                    occupant: Occupant { lease, size: grant.reserved, gpus: grant.gpus },
                    owner,
                    loss,
                });
            }
        }
        victims
    }
}

/// Returns whether an attempt is of a sort that can be preempted, whoever owns it.
fn may_stop(world: &World, grant: &Grant, lease: LeaseId) -> bool {
    let scheduler = &world.scheduler;
    let job = &world.jobs[lease.job];
    let work = scheduler.work(lease.job).expect("the job has an owner in the queue");
    // Only tasks are preempted, because shards of built-in kinds are short. A task that runs in its user's own folder
    // is exempt, because it must not run a second time.
    job.has_tasks()
        && job.in_place().is_none()
        && grant.role == Role::Work
        && work.race(lease.shard).is_none()
        && !grant.parked.contains(lease.shard)
        && scheduler.attempts().phase(lease) < Phase::Delivering
        && !scheduler.preemptions().is_ordered(lease)
}

/// Returns the agents on which tasks could be preempted for a job: those that could take its next shard or spot check
/// if they had room, and whose release can stop a single task. Each agent comes with the resources that the shard would
/// need there.
fn usable_agents(world: &World, backlog: &Backlog<'_>, verifiers: Verifiers) -> Vec<(AgentId, Resources)> {
    let Backlog { job, ref demand, check, .. } = *backlog;
    let fleet = world.scheduler.fleet();
    let suitable = if let Some(check) = check {
        verifiers(world, check)
    } else {
        let shard = world.scheduler.work(job).and_then(|work| work.next_shard()).expect("the job has a backlog");
        let objection_to = objections::objections(world, (job, shard), demand);
        candidates_for(world, Cow::Borrowed(demand)).filter(|agent| objection_to(*agent).is_none()).collect()
    };
    let is_usable = |&agent: &AgentId| {
        let features = &world.agents[agent].capabilities.features;
        features.as_ref().is_some_and(|features| features.contains(Features::PREEMPT))
            && fleet[agent].leases_left(demand.consent.is_some()) > 0
            && fleet[agent].shortage.is_none()
    };
    suitable.into_iter().filter(is_usable).map(|agent| (agent, fleet[agent].needed_for(demand))).collect()
}

/// Returns up to `count_max` of a job's next shards that could start at once, and that have the same demand.
fn startable_shards(world: &World, backlog: &Backlog<'_>, count_max: u64) -> VecDeque<ShardIndex> {
    let job = &world.jobs[backlog.job];
    let work = world.scheduler.work(backlog.job).expect("the job has a backlog");
    // A pool's machine is about to arrive, which is better than losing work.
    if count_max == 0 || world.pools_for(&backlog.demand).any(|pool| pool.is_live() && pool.pending_count > 0) {
        return VecDeque::new();
    }
    if let Some(check) = backlog.check {
        return VecDeque::from([check.result.lease.shard]);
    }
    let count_max =
        count_max.min(backlog.count).min(startable_count(world, backlog.job)).min(world.scheduler.starts_left(job));
    let untouched = work.untouched().runs().flat_map(|run| run.first..=run.last);
    let is_ready = |shard| work.wait(shard).is_none_or(|wait| wait.ready_at <= world.elapsed());
    let shards = work.requeued().chain(untouched).take(count_max.min(world.scheduler.start_window()) as usize);
    shards.take_while(|shard| is_ready(*shard) && work.demand(job, *shard) == backlog.demand).collect()
}

/// Returns the time from which tasks may be preempted for work that has waited since `waiting_since`: when it has
/// waited for `after`, but not before preemption was turned on.
fn overdue_at(world: &World, waiting_since: Elapsed, after: DurationMs) -> Elapsed {
    waiting_since.after(after).max(world.scheduler.preemptions().set_at)
}

/// Returns the first time at which work can have begun to wait without being overdue now.
fn earliest_recent_wait(world: &World, after: DurationMs) -> Elapsed {
    Elapsed((world.elapsed().0 + 1).saturating_sub(after.0))
}

/// Returns when the next job becomes overdue.
fn next_overdue_at(world: &World, backlogs: &Backlogs<'_>, after: DurationMs) -> Option<Elapsed> {
    let recent = earliest_recent_wait(world, after);
    let of_lines = backlogs.lines.iter().filter_map(|(line, _)| backlogs.claims.first_wait_from(line, recent));
    let of_checks = backlogs.checks.iter().map(|check| check.waiting_since).filter(|since| *since >= recent);
    Some(of_lines.chain(of_checks).min()?.after(after))
}

/// Returns the overdue jobs for which to look for victims, in the order of the queue.
fn overdue_jobs<'w>(planner: &Planner<'w>, backlogs: &Backlogs<'w>, after: DurationMs) -> Vec<Backlog<'w>> {
    let world = planner.world;
    let queue = world.scheduler.queue();
    let recent = earliest_recent_wait(world, after);
    // The jobs for which room is being made already must not hide the others.
    let count_max = world.scheduler.search_limit(OVERDUE_JOBS_MAX) + planner.promised_counts.len();
    let mut jobs = BTreeSet::from_iter(backlogs.checks.iter().map(|check| check.job));
    for (line, _) in &backlogs.lines {
        if planner.shares.owed_count(line.person, line.demand.resources()) == 0 {
            continue;
        }
        let latest = Vec::from_iter(backlogs.claims.waiting_before(line, recent).take(count_max));
        if let Some(job) = latest.first() {
            let is_in_line = |job: &JobId| backlogs.claims.waiting(*job).is_some_and(|it| it.line == **line);
            jobs.extend(queue.leading_siblings(*job, count_max).filter(is_in_line));
        }
        jobs.extend(latest);
    }
    let waiting = jobs.into_iter().filter_map(|job| backlogs.of_job(world, job));
    let mut overdue = Vec::from_iter(waiting.filter(|backlog| backlog.waiting_since < recent));
    overdue.sort_by_cached_key(|backlog| queue.position_of(backlog.job));
    overdue
}

/// Orders running tasks to stop, to make room for users who are below their fair share and have waited too long. Call
/// it after everything that fits has been assigned.
pub fn preempt(d: &mut Decider<'_>, verifiers: Verifiers) {
    let world = &*d.world;
    let claims = world.scheduler.claims();
    let Some(after) = world.scheduler.preemptions().after.filter(|_| claims.is_contested()) else { return };
    let backlogs = Backlogs::of(world, claims);
    if let Some(due) = next_overdue_at(world, &backlogs, after) {
        d.wake_at(world.clocks().date_of(due));
    }
    if !world.cluster.accepts_work() {
        return;
    }

    let mut planner = Planner::new(world, &backlogs, verifiers);
    let overdue = overdue_jobs(&planner, &backlogs, after);
    // A search that has failed would fail again for the same person's jobs with that demand, unless they have become
    // overdue later and so have more possible victims.
    let mut failed_searches = BTreeMap::new();
    for backlog in &overdue {
        let due = overdue_at(world, backlog.waiting_since, after);
        // Each spot check has its own verifiers, so its search says nothing about another.
        let key = (backlog.person, &backlog.demand, backlog.check.map(|_| backlog.job));
        if failed_searches.get(&key).is_none_or(|tried| due > *tried) && !planner.make_room(backlog, due) {
            failed_searches.insert(key, due);
        }
    }
    let Planner { orders, searches_left, .. } = planner;
    d.defer_if(searches_left == 0);
    // Stopping only some of the tasks that are in a waiting task's way would be of no use, so either all orders are
    // made or none.
    if !orders.is_empty() && !d.is_full() {
        orders.into_iter().for_each(|order| d.emit(order));
    }
}

/// Returns whether preemption would make room for a job's next shard, if it were on and the job had waited long enough.
pub fn could_make_room(world: &World, job: JobId) -> bool {
    let scheduler = &world.scheduler;
    let after = scheduler.preemptions().after;
    let claims = if after.is_some() { scheduler.claims().clone() } else { scheduler.count_claims(&world.jobs) };
    let backlogs = Backlogs::of(world, &claims);
    let Some(backlog) = backlogs.of_job(world, job) else { return false };
    let mut planner = Planner { searches_left: 1, ..Planner::new(world, &backlogs, |_, _| Vec::new()) };
    let due = after.map_or(world.elapsed(), |after| overdue_at(world, backlog.waiting_since, after));
    planner.make_room(&backlog, due);
    !planner.orders.is_empty()
}

/// Expires the leases of preempted tasks that their agents have not stopped in time. That counts as a failure of the
/// agent.
pub fn expire_ignored(d: &mut Decider<'_>) {
    for (lease @ LeaseId { job, shard, attempt }, PreemptionOrder { agent, due, .. }) in
        Vec::from_iter(d.world.scheduler.preemptions().orders())
    {
        // An upload that is under way has a timeout of its own, and so has an agent that is away.
        let is_delivering = d.world.scheduler.attempts().phase(lease) == Phase::Delivering;
        if is_delivering
            || d.world.agents[agent].session.is_none()
            || !d.world.scheduler.preemptions().is_ordered(lease)
        {
            continue;
        }
        if due > d.world.elapsed() {
            d.wake_at(d.world.clocks().date_of(due));
        } else if !d.is_full() {
            d.emit(LeaseExpired { job, agent, shards: Runs::one(shard), attempt });
            revoke::after_ending(d, job);
        }
    }
}

/// Records that an agent is being told to stop a task.
pub fn ordered(world: &mut World, e: &PreemptionOrdered) {
    let job = &world.jobs[e.job];
    world.batch.record_cause(job.updated);
    let grace_period = job.tasks().expect("only tasks are preempted").policy.metering.grace_period;
    let due = world.elapsed().after(grace_period).after(STOPPING_TIME_MAX);
    world.scheduler.order_preemption(
        e.lease(),
        PreemptionOrder { agent: e.agent, for_job: e.for_job, for_shard: e.for_shard, due },
    );
}

/// Checks the setting for preemption.
pub fn admit_setting(e: &SchedulingChanged) -> Admitted {
    ensure(e.preempt_after.is_none_or(|after| after <= SchedulingChanged::PREEMPT_AFTER_MAX), || {
        Rejection::out_of_range("/preempt_after", "must be at most 30d")
    })
}
