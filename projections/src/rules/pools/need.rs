//! How many more machines of a pool the waiting work could use.
//!
//! The estimate reads the scheduler's queue, which omits jobs that are paused, out of credits, at a limit or waiting
//! for another job. Shards with equal needs are counted together, and the search is bounded. So the estimate can only
//! be too low, and the work that it misses is counted later, once the work ahead of it has started.
//!
//! A *slot* is the room to run one shard. Slots and machines are counted in millionths (`WHOLE`). A *sample* describes
//! a machine that a pool may start, either as one of its agents has offered it or as assumed from its settings. A
//! *competitor* is another pool with machines pending.
//!
//! The queue is indexed by *requirement class*, which is what a shard requires of an agent apart from amounts. A *queue
//! entry* is either a job's retries or its *untouched* shards, which have never been assigned. A `FreeCapacity` is a
//! set of machine sizes, one of which a shard has to fit.

use crate::agents::{Pool, PoolState, Sample};
use crate::demand::{Demand, Sharing};
use crate::jobs::Job;
use crate::rules::base::jobs::startable_shards;
use crate::rules::builtin::independence::demand_of_check;
use crate::rules::builtin::verifiers::Eligibility;
use crate::rules::execution;
use crate::rules::lifecycle::scheduling::assign::startable_count;
use crate::rules::tasks::verifiers;
use crate::scheduler::{FreeCapacity, JobWork, QueueEntry, ShardPosition};
use crate::world::World;
use alloc::borrow::Cow;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::{AgentId, DurationMs, Elapsed, EventIndex, JobId, ProjectId, ShardIndex};

/// The fixed-point value of one machine, or of one slot (the room to run one shard). Both are counted in millionths,
/// because short work needs only part of one.
const WHOLE: u64 = 1_000_000;
/// Bounds, in ms, on how much work there must be to justify running one more shard in parallel. The amount is the
/// pool's idle timeout, clamped to these bounds.
const WORTHWHILE_MS_MIN: u64 = 1;
const WORTHWHILE_MS_MAX: u64 = 60_000;
/// Maximum number of retries, and of groups of shards with equal needs, that are examined to estimate how many machines
/// a pool needs.
const ITEMS_SEEN_MAX: usize = 16_384;
/// Maximum number of requirement classes with suitable work that one estimate of a pool's need examines.
const REQUIREMENT_CLASSES_SEEN_MAX: usize = 64;
/// Maximum number of other pools whose pending machines are taken into account when estimating how many machines a pool
/// needs.
const COMPETITORS_SEEN_MAX: usize = 16;
/// Maximum number of one job's spot checks that one estimate of a pool's need examines.
const JOB_CHECKS_SEEN_MAX: usize = 64;
/// How long leases may stay paused, because the hub has lost contact with all agents, before a pool starts a machine.
/// The pause ends when the first agent connects.
const PAUSE_MAX: DurationMs = DurationMs(60_000);

/// How many machines a pool needs for the waiting work, in addition to its machines that already have work.
#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    /// The number of machines needed if no other pool takes any of the work.
    pub alone: u32,
    /// The number of machines still needed if the pending machines of other pools arrive first.
    pub shared: u32,
}

/// The number of shards to run in parallel, keyed by how many such shards fit on one machine.
#[derive(Default)]
struct Slots(BTreeMap<u64, u64>);

impl Slots {
    fn add(&mut self, per_machine: u64, slots: u64) {
        let sum = self.0.entry(per_machine).or_default();
        *sum = sum.saturating_add(slots);
    }

    fn machine_count(&self) -> u32 {
        let machines = self.0.iter().map(|(per_machine, slots)| slots.div_ceil(*per_machine));
        u32::try_from(machines.fold(0, u64::saturating_add).div_ceil(WHOLE)).unwrap_or(u32::MAX)
    }
}

/// Another pool that has machines pending.
struct Competitor<'w> {
    pool: &'w Pool,
    /// How many of the pool's pending machines have not been matched with waiting work yet.
    spare: u64,
    /// The pool's machine types that meet the requirements of the work that is currently being counted.
    samples: Vec<Cow<'w, Sample>>,
}

/// The working state of one estimate of how many machines a pool needs.
struct Count<'w> {
    world: &'w World,
    now: Elapsed,
    worthwhile_ms: u64,
    competitors: Vec<Competitor<'w>>,
    items_left: usize,
    /// How many more shards each job can usefully run in parallel, in millionths.
    job_slots: BTreeMap<JobId, u64>,
    /// How many more shards each project's quota lets it run in parallel, in millionths.
    project_slots: BTreeMap<ProjectId, u64>,
    alone: Slots,
    shared: Slots,
    /// Whether some work fits the pool's settings, but none of the machines that the pool has started so far. The pool
    /// then starts one machine at a time, in case the next one fits.
    needs_trial: bool,
}

/// Estimates how many more machines of pool `id` the waiting work could use.
pub(super) fn of(world: &World, id: EventIndex, now: Elapsed) -> Need {
    let pool = &world.agents.pools()[id];
    let others = world.agents.pools().iter().filter(|(other, _)| *other != id).map(|(_, pool)| pool);
    let is_of_known_size = |pool: &Pool| pool.spec.cpus.is_some() || !pool.samples.is_empty();
    let competitors = others
        .filter(|pool| pool.pending_count > 0 && pool.state() == PoolState::Active && is_of_known_size(pool))
        .map(|pool| Competitor { pool, spare: u64::from(pool.pending_count) * WHOLE, samples: Vec::new() });
    let mut estimate = Count {
        world,
        now,
        worthwhile_ms: pool.spec.idle_timeout.0.clamp(WORTHWHILE_MS_MIN, WORTHWHILE_MS_MAX),
        competitors: competitors.take(COMPETITORS_SEEN_MAX).collect(),
        items_left: ITEMS_SEEN_MAX,
        job_slots: BTreeMap::new(),
        project_slots: BTreeMap::new(),
        alone: Slots::default(),
        shared: Slots::default(),
        needs_trial: false,
    };
    estimate.add_queue(pool);
    // Even if no shards were counted, one machine is needed to find out whether the pool can start a suitable one, to
    // end a pause of all leases, or to carry out a spot check.
    let needs_one = estimate.needs_trial || could_end_pause(world, pool, now) || could_confirm(world, pool);
    let machines_min = if needs_one { 1 } else { 0 };
    Need {
        alone: estimate.alone.machine_count().max(machines_min),
        shared: estimate.shared.machine_count().max(machines_min),
    }
}

/// Returns whether work that a pool could run is stuck on lost agents, for which the hub would wait for days.
///
/// Leases are paused while the hub has lost contact with all agents, and the first agent to connect ends the pause.
fn could_end_pause(world: &World, pool: &Pool, now: Elapsed) -> bool {
    let scheduler = &world.scheduler;
    // Take one grant of each disconnected agent that still holds leases.
    let stuck_grants = scheduler.fleet().in_grace().filter_map(|agent| scheduler.leases().of(agent).first());
    world.agents.losses().paused_for(now) >= PAUSE_MAX
        && world.agents.connected_count() == 0
        && stuck_grants.take(REQUIREMENT_CLASSES_SEEN_MAX).any(|grant| {
            let job = world.jobs.unfinished(grant.job).filter(|job| !job.is_paused_or_over_quota());
            job.is_some_and(|job| !world.samples_for(pool, &job.demand(grant.shards.0[0].first)).is_empty())
        })
}

/// Returns whether a job waits for a spot check that a pool's machine could carry out, and no connected agent can.
fn could_confirm(world: &World, pool: &Pool) -> bool {
    let checks = world.verification.spot_checks();
    let jobs = checks.jobs().filter(|id| world.jobs.unfinished(*id).is_some_and(|job| !job.is_paused_or_over_quota()));
    for job in jobs.take(ITEMS_SEEN_MAX / JOB_CHECKS_SEEN_MAX) {
        // Find a check that the job cannot do without and that no agent is working on. The pool's provider must have no
        // result in it yet, and the pool's machines must be able to run it.
        let check_for_pool = checks.of_job(job).take(JOB_CHECKS_SEEN_MAX).find(|(shard, check)| {
            check.is_required
                && check.ready_at.is_some()
                && check.results().all(|result| world.agents[result.agent].provider != pool.provider)
                && !world.samples_for(pool, &demand_of_check(world, job, *shard)).is_empty()
        });
        let Some((_, check)) = check_for_pool else { continue };
        let eligibility = Eligibility::of(world, check);
        if !world.agents.connected().any(|id| eligibility.allows(id)) {
            return true;
        }
    }
    false
}

impl Count<'_> {
    /// Counts the queued shards that the pool's machines could run, as far as the search limits allow.
    fn add_queue(&mut self, pool: &Pool) {
        let world = self.world;
        let queue = world.scheduler.queue();
        let mut classes_left = REQUIREMENT_CLASSES_SEEN_MAX;
        for class_number in queue.requirement_classes().referenced() {
            let requirement_class = &queue.requirement_classes()[class_number];
            let samples = world.samples_for(pool, requirement_class);
            let mut free_capacity = FreeCapacity::default();
            for sample in samples.iter() {
                free_capacity.add(sample.capacity());
            }
            let is_servable = |&(job, entry): &(JobId, QueueEntry)| {
                samples.iter().any(|sample| suits(sample, &world.jobs[job], entry))
            };
            let mut entries = queue.startable(class_number, &free_capacity).filter(is_servable).peekable();
            if samples.is_empty() || entries.peek().is_none() {
                continue;
            }
            // `add_entry` deducts what other pools can run, so it needs their machine types that suit this class.
            for competitor in &mut self.competitors {
                competitor.samples = world.samples_for(competitor.pool, requirement_class);
                competitor.samples.retain(|sample| competitor.pool.samples.is_likely(sample));
            }
            for (job, entry) in entries {
                self.add_entry(pool, job, entry, &samples, &free_capacity);
                if self.items_left == 0 {
                    return;
                }
            }
            // Only classes with suitable work count towards the limit, so unsuitable ones cannot hide the later
            // classes.
            classes_left -= 1;
            if classes_left == 0 {
                return;
            }
        }
    }

    /// Counts the shards of one entry of the queue that fit into `free_capacity`.
    ///
    /// `samples` has the pool's machines that suit the entry's requirement class, and `free_capacity` their sizes. The
    /// count goes into `self.alone` and `self.shared`.
    fn add_entry(
        &mut self,
        pool: &Pool,
        id: JobId,
        entry: QueueEntry,
        samples: &[Cow<'_, Sample>],
        free_capacity: &FreeCapacity,
    ) {
        let world = self.world;
        let job = &world.jobs[id];
        let work = world.scheduler.work(id).expect("a queued job is unfinished");
        for (first, count) in alike_shards(job, work, entry, free_capacity).take(self.items_left) {
            self.items_left -= 1;
            // Skip a task that waits to be checked if this provider's vote would not count.
            if !verifiers::welcomes(world, id, first, pool.provider) {
                continue;
            }
            let demand = work.demand(job, first);
            let Some(sample) = first_suitable(samples, job, entry, &demand) else { continue };
            // Only a machine that the pool is unlikely to start could run these shards, which justifies one trial at
            // most.
            if !pool.samples.is_likely(sample) {
                if !self.needs_trial {
                    self.needs_trial = self.take_slots(id, entry, 1) > 0;
                }
                continue;
            }
            let per_machine = slots_per_machine(sample, &demand);
            let mut parallelism = self.take_slots(id, entry, count);
            if parallelism == 0 {
                break;
            }
            self.alone.add(per_machine, parallelism);
            // Deduct what the other pools' pending machines can run. The rest is this pool's shared need.
            for competitor in &mut self.competitors {
                if let Some(sample) = first_suitable(&competitor.samples, job, entry, &demand) {
                    let per_machine = slots_per_machine(sample, &demand);
                    let covered = parallelism.min(competitor.spare * per_machine);
                    competitor.spare -= covered / per_machine;
                    parallelism -= covered;
                }
            }
            self.shared.add(per_machine, parallelism);
        }
    }

    /// Returns how many of `count` waiting shards may run in parallel, in millionths, and deducts that from what their
    /// job and their project are still allowed.
    fn take_slots(&mut self, id: JobId, entry: QueueEntry, count: u64) -> u64 {
        let world = self.world;
        let job_slots_left = self.job_slots.entry(id).or_insert_with(|| {
            let allowed = startable_count(world, id).saturating_mul(WHOLE);
            allowed.min(worthwhile_slots(world, id, self.worthwhile_ms, self.now))
        });
        let mut slots = (count * WHOLE).min(*job_slots_left);
        // Only first attempts are limited by the project's quota of running shards. Retries already count towards it.
        if entry == QueueEntry::Untouched {
            let project = world.jobs[id].project();
            let allowed = || startable_shards(world, project).saturating_mul(WHOLE);
            let project_slots_left = self.project_slots.entry(project).or_insert_with(allowed);
            slots = slots.min(*project_slots_left);
            *project_slots_left -= slots;
        }
        *job_slots_left -= slots;
        slots
    }
}

/// Returns the waiting shards of a queue entry that fit into `free_capacity`, in groups with equal needs. Each item is
/// a group's first shard and its number of shards.
fn alike_shards(
    job: &Job,
    work: &JobWork,
    entry: QueueEntry,
    free_capacity: &FreeCapacity,
) -> impl Iterator<Item = (ShardIndex, u64)> {
    // Only an `Untouched` entry has runs of shards. The 0 starts the search at the job's first shard.
    let first_run =
        if entry == QueueEntry::Untouched { work.untouched().first_fitting(0, free_capacity) } else { None };
    let runs = core::iter::successors(first_run, move |run| {
        work.untouched().first_fitting(run.last.checked_add(1)?, free_capacity)
    });
    // Only the leading shards of a run that have equal needs are counted, which can only understate the need. Each
    // retry, below, is a group of one.
    let untouched = runs.map(move |run| {
        let stage = job.stage_of(run.first).expect("queued shards are planned");
        (run.first, run.count().min(stage.needs.alike_count(stage.local(run.first))))
    });
    untouched.chain(work.retries(entry, ShardPosition::default(), free_capacity).map(|(_, shard)| (shard, 1)))
}

/// Returns whether a machine meets the conditions of a queue entry that are not part of its demand, such as a minimum
/// lifetime.
fn suits(sample: &Sample, job: &Job, entry: QueueEntry) -> bool {
    let stays = match entry {
        QueueEntry::Retries { stay_min, .. } => sample.stays_for(stay_min),
        QueueEntry::Untouched => true,
    };
    stays && (sample.is_assumed || job.builds().iter().all(|build| sample.capabilities.software.contains(build)))
}

/// Returns the first machine that can run a shard.
fn first_suitable<'s>(
    samples: &'s [Cow<'_, Sample>],
    job: &Job,
    entry: QueueEntry,
    demand: &Demand,
) -> Option<&'s Sample> {
    let size = demand.resources();
    samples.iter().map(|sample| &**sample).find(|sample| sample.capacity().covers(size) && suits(sample, job, entry))
}

/// Returns how many shards a suitable machine runs at a time.
fn slots_per_machine(sample: &Sample, demand: &Demand) -> u64 {
    if demand.sharing == Sharing::Exclusive { 1 } else { sample.capacity().count_of(demand.resources()).into() }
}

/// Returns how many more of a job's shards are worth running in parallel, in millionths, if each parallel slot has to
/// get at least `worthwhile_ms` of work.
///
/// `u64::MAX` means that there is no limit.
fn worthwhile_slots(world: &World, id: JobId, worthwhile_ms: u64, now: Elapsed) -> u64 {
    let job = &world.jobs[id];
    let grants = || world.scheduler.leases().of_job(id);
    let lease_ms = execution::typical_lease_ms(world, id);
    // Each lease is long enough to justify a slot of its own. A job whose run time is unknown is treated likewise.
    if lease_ms >= worthwhile_ms {
        return u64::MAX;
    }
    let mut busy_by_agent: BTreeMap<AgentId, u64> = BTreeMap::new();
    let mut overdue_count = 0;
    for (agent, grant) in grants() {
        if grant.age(now).0 > 2 * worthwhile_ms {
            overdue_count += grant.shards.count();
        } else {
            // Count at most one busy lease per CPU of the agent. Any others were sent ahead, and are not running yet.
            let agent_busy_count = busy_by_agent.entry(agent).or_default();
            *agent_busy_count =
                (*agent_busy_count + grant.shards.count()).min(world.scheduler.fleet()[agent].capacity.cpus.into());
        }
    }
    let busy_count: u64 = busy_by_agent.values().sum();
    // Most leases are overdue, so the estimated run time is useless: either the first results were not typical, or the
    // job's agents are stalling. Put no limit on the job's parallelism.
    if overdue_count > busy_count {
        return u64::MAX;
    }
    // Divide the remaining work into slots of `worthwhile_ms` each, and subtract the slots that are already busy.
    let lease_count = job.queued_count().div_ceil(job.batch_size().max(1).into()) + busy_count;
    let parallelism_per_lease = lease_ms.max(1) * WHOLE / worthwhile_ms;
    (lease_count * parallelism_per_lease).saturating_sub(busy_count * WHOLE)
}
