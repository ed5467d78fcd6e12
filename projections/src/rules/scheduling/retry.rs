//! Requeueing shards whose attempt ended without a result, and deciding when to give up on their job.

use crate::adapter::Adapter;
use crate::demand::Demand;
use crate::rules::decide::Decider;
use crate::rules::jobs::decide::{fail, fail_unless_misled};
use crate::rules::tasks;
use crate::rules::verification::outsiders::needs_confirmation;
use crate::scheduler::{AVOID_COUNT_MAX, is_excused};
use crate::world::World;
use alloc::borrow::Cow;
use alloc::vec::Vec;
use forge_event::*;

/// The default of `limits.max_attempts`.
pub const ATTEMPTS_MAX: u16 = 5;
/// A job fails when a shard reaches this attempt number for any reason. Higher numbers are left for spot checks.
pub const LAST_ATTEMPT: AttemptNumber = AttemptNumber::MAX / 2;
/// The number of attempts after which a permanent error fails the job, so that a single agent cannot fail it.
pub const PERMANENT_ATTEMPTS: u16 = 2;
/// The limit for attempts that find a disk full. They take about five minutes, in which other shards may free the space.
const FULL_DISK_ATTEMPTS_MAX: u16 = 16;
/// The codes for a result that the hub cannot check or store. They are permanent for every kind, but need corroboration
/// like any other, because an agent chooses the size of its result.
const OVERSIZED_RESULT: [FailureCode; 2] = [FailureCode::HubMemoryExceeded, FailureCode::BlobQuotaExceeded];
/// Maximum number of agents that are searched for one of another provider.
pub const AGENTS_SEEN_MAX: usize = 256;
/// Maximum number of requeued shards that a job may have at a time.
const RETRIES_MAX: u64 = 65_536;

/// Requeues the shards of all leases that ended without a result, unless their job has finished.
pub fn requeue_ended_leases(d: &mut Decider<'_>) {
    while let Some(ended) = d.world.batch.ended_leases.front().cloned() {
        match d.world.jobs.open(ended.requeue.job) {
            Some(_) => requeue(d, ended.requeue, ended.agent, ended.reported),
            None => drop(d.world.batch.ended_leases.pop_front()),
        }
    }
}

/// Requeues shards after an attempt by `agent`, and fails their job if they have failed too often. Tasks fail alone.
pub fn requeue(d: &mut Decider<'_>, e: ShardRequeued, agent: AgentId, reported: Option<Diagnostic>) {
    if d.world.jobs[e.job].tasks.is_some() {
        return tasks::attempts::requeue(d, e, agent, reported);
    }
    let id = e.job;
    let reason = e.reason;
    let attempt = e.attempt;
    let first = e.shards.0[0].first;
    let attempts = counted_attempts(d.world, id, &e.shards, attempt);
    let resumed = resumable(d.world, &e);
    d.emit(e.clone());
    resumed.into_iter().for_each(|resumed| d.emit(resumed));

    let world = &*d.world;
    let job = &d.world.jobs[id];
    let adapter = job.adapter(d.adapters);
    let is_permanent = |reported: &&Diagnostic| {
        !is_excused(reason)
            && would_recur(adapter, reported.code)
            && attempts >= PERMANENT_ATTEMPTS
            && is_corroborated(world, id, first)
    };
    let permanent = reported.as_ref().filter(is_permanent);
    // A client that sets its own limit of attempts wants to hear about any failure.
    let own_limit = job.submitted.limits.get::<u16>(JobLimit::MaxAttempts);
    let is_exhausted = !is_excused(reason)
        && attempts >= own_limit.unwrap_or(ATTEMPTS_MAX)
        && (own_limit.is_some() || is_widely_tried(world, id, first));
    let is_plan_in_doubt = world.verification.recalls().doubted_before(id, job.stage_number_of(first)).is_some();
    let retry_count = world.scheduler.work(id).map_or(0, |work| work.retry_count());

    if (permanent.is_some() || is_exhausted) && is_plan_in_doubt {
        d.emit(ShardSkipped { job: id, shards: e.shards });
    } else if let Some(last) = permanent.cloned() {
        fail_unless_misled(d, id, Failure::Permanent { shard: first, attempts, last });
    } else if reason == RequeueReason::DiskFull && fits_no_disk(world, id, first) {
        fail(d, id, Failure::Attempts { shard: first, attempts: FULL_DISK_ATTEMPTS_MAX, reason, last: reported });
    } else if is_exhausted && attempt < LAST_ATTEMPT {
        fail_unless_misled(d, id, Failure::Attempts { shard: first, attempts, reason, last: reported });
    } else if attempt >= LAST_ATTEMPT {
        fail(d, id, Failure::Attempts { shard: first, attempts, reason, last: reported });
    } else if retry_count > RETRIES_MAX {
        fail(d, id, Failure::TooManyRetries { count: retry_count, limit: RETRIES_MAX });
    }
}

/// Returns whether a failure with this code would recur however often the attempt was repeated.
pub fn would_recur(adapter: &dyn Adapter, code: FailureCode) -> bool {
    adapter.is_permanent(code) || OVERSIZED_RESULT.contains(&code) || code == FailureCode::BlobLost
}

/// Returns how many of the attempts up to `last` count against shards: not speculative ones, excused ones or those before
/// a recall.
pub fn counted_attempts(world: &World, job: JobId, shards: &Runs, last: AttemptNumber) -> AttemptNumber {
    let first = shards.0[0].first;
    let work = world.scheduler.work(job).expect("only shards of open jobs are requeued");
    let excused = shards.iter().map(|shard| work.excused_count(shard)).min().unwrap_or(0);
    let speculative = world.scheduler.speculation().speculative_count(job, first);
    last.saturating_sub(world.verification.recalls().attempt_offset(job, first) + excused + speculative)
}

/// Returns the decisions that resume those shards whose interrupted attempt left a checkpoint.
fn resumable(world: &World, e: &ShardRequeued) -> Vec<ShardResumed> {
    let recall = world.verification.recalls().of_job(e.job);
    let resume = |shard| {
        let partial = world.aggregation.partial_shards().get(e.job, shard)?;
        let checkpoint = partial.checkpoint.as_ref().filter(|checkpoint| checkpoint.attempt == e.attempt)?;
        let from = partial.cells_done + checkpoint.cells;
        let is_usable = e.reason.leaves_checkpoints() && !recall.is_some_and(|recall| recall.is_orphaned(shard));
        // Part of a shard cannot be confirmed.
        let is_usable = is_usable
            && !candidates(world, e.job, shard)
                .take(AGENTS_SEEN_MAX)
                .any(|id| needs_confirmation(world, (e.job, shard), id));
        is_usable.then_some(ShardResumed { job: e.job, shard, agent: checkpoint.agent, attempt: e.attempt, from })
    };
    e.shards.iter().filter_map(resume).collect()
}

/// Returns the agents that recently failed a shard.
pub fn failed_by(world: &World, job: JobId, shard: ShardIndex) -> &[AgentId] {
    world.scheduler.work(job).and_then(|work| work.retry(shard)).map_or(&[], |retry| &retry.avoid)
}

/// Returns the connected agents that can be given a shard, now or later.
pub fn candidates(world: &World, job: JobId, shard: ShardIndex) -> impl Iterator<Item = AgentId> {
    let demand = world.scheduler.work(job).expect("the job is open and admitted").demand(&world.jobs[job], shard);
    candidates_for(world, demand)
}

/// Returns the connected agents that can be given a shard with this demand, now or later.
pub fn candidates_for<'w>(world: &'w World, demand: Cow<'w, Demand>) -> impl Iterator<Item = AgentId> {
    world.agents.connected().filter(move |id| {
        world.agents[*id].accepts_work()
            && world.scheduler.workers().meets(*id, &demand)
            && world.verification.trust()[*id].lease_limit() > 0
    })
}

/// Returns whether agents of two providers have failed a shard, or no second provider is available. Otherwise one
/// provider's agents could collude to fail other people's jobs.
fn is_corroborated(world: &World, job: JobId, shard: ShardIndex) -> bool {
    let failed = failed_by(world, job, shard);
    let provider = |id: AgentId| world.agents[id].provider;
    let Some(first) = failed.first().map(|id| provider(*id)) else { return true };
    failed.iter().any(|id| provider(*id) != first) || !has_other_provider(world, job, shard, first)
}

/// Returns whether an agent of another provider could run a shard.
pub(super) fn has_other_provider(world: &World, job: JobId, shard: ShardIndex, provider: ProviderId) -> bool {
    candidates(world, job, shard).take(AGENTS_SEEN_MAX).any(|id| world.agents[id].provider != provider)
}

/// Returns whether enough agents have failed a shard to blame the shard: as many as are remembered, or all there are.
///
/// One broken machine gets the same shard again and again while the others are busy, and must not fail everyone's jobs.
/// Agents that are excluded from the job are known to be broken, so they do not count.
pub fn is_widely_tried(world: &World, job: JobId, shard: ShardIndex) -> bool {
    let failed = failed_by(world, job, shard);
    let demand = world.jobs[job].demand(shard);
    is_corroborated(world, job, shard)
        && (failed.iter().filter(|id| !demand.excludes(**id)).count() >= AVOID_COUNT_MAX
            || candidates(world, job, shard).all(|id| failed.contains(&id)))
}

/// Returns whether a shard has found disks full for so long, and on so many agents, that it should be given up.
pub fn fits_no_disk(world: &World, job: JobId, shard: ShardIndex) -> bool {
    let retry = world.scheduler.work(job).and_then(|work| work.retry(shard));
    retry.is_some_and(|retry| retry.full_disk_count >= FULL_DISK_ATTEMPTS_MAX) && is_widely_tried(world, job, shard)
}
