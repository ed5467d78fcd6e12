//! The retry policy: requeueing shards and tasks whose attempt ended without a result, and deciding when to give up.
//!
//! [`RequeueReason::ending`] says which limit an attempt counts against.

use super::crashes;
use crate::adapter::Adapter;
use crate::demand::Demand;
use crate::rules::base::decider::Decider;
use crate::rules::builtin::outsiders::needs_confirmation;
use crate::rules::lifecycle::jobs::decide::{fail, fail_unless_misled};
use crate::rules::tasks;
use crate::scheduler::AVOID_COUNT_MAX;
use crate::world::World;
use alloc::borrow::Cow;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::{
    Abandonment, AgentId, AttemptLimit, AttemptNumber, Diagnostic, Failure, FailureCode, JobId, JobLimit, ProviderId,
    RequeueReason, Runs, ShardAbandoned, ShardIndex, ShardRequeued, ShardResumed, ShardSkipped,
};

/// The default of `limits.agent_retries`.
const AGENT_RETRIES_DEFAULT: u16 = 4;
/// A job fails when a shard reaches this attempt number for any reason. Higher numbers are left for spot checks.
pub const LAST_ATTEMPT: AttemptNumber = AttemptNumber::MAX / 2;
/// The number of attempts after which a permanent error fails the job, so that a single agent cannot fail it.
const PERMANENT_ATTEMPTS: u16 = 2;

/// The codes for a result that the hub cannot check or store. They are permanent for every kind, but need corroboration
/// like any other, because an agent chooses the size of its result.
const OVERSIZED_RESULT: [FailureCode; 2] = [FailureCode::HubMemoryExceeded, FailureCode::BlobQuotaExceeded];

/// Requeues the shards of all leases that ended without a result, unless their job has finished.
pub fn requeue_ended_leases(d: &mut Decider<'_>) {
    // Applying `shard.requeued` removes its entry from the front of the list.
    while let Some(ended) = d.world.scheduler.first_ended_lease().cloned() {
        requeue(d, ended.requeue, ended.agent, ended.reported);
    }
}

/// Requeues shards after an attempt by `agent`, and gives up on those that have reached a limit.
///
/// A task then fails alone, whereas a shard of a built-in kind fails its job.
pub fn requeue(d: &mut Decider<'_>, e: ShardRequeued, agent: AgentId, reported: Option<Diagnostic>) {
    d.working_on(e.job);
    // Work out which shards resume before the requeue is applied, because that changes what is known about them.
    let resumed = resumable(&d.world, &e);
    d.emit(e.clone());
    for decision in resumed {
        d.emit(decision);
    }

    if tasks::in_place::forbids_repeat(&d.world, &e, reported.as_ref()) {
        let cause = Abandonment::InPlace(e.reason, reported);
        return d.emit(ShardAbandoned { job: e.job, agent, shards: e.shards, cause });
    }
    let lacked_disk = reported.as_ref().is_some_and(|reported| reported.code == FailureCode::InputsTooLarge);
    if lacked_disk && e.attempt < LAST_ATTEMPT && has_larger_disk(&d.world, &e, agent) {
        return;
    }
    let job = &d.world.jobs[e.job];
    let is_permanent = reported.as_ref().is_some_and(|reported| would_recur(job.adapter(d.adapters), reported.code));
    let shards = Runs::ascending(e.shards.iter().filter(|shard| is_exhausted(&d.world, &e, *shard, is_permanent)));
    if shards.is_empty() {
        return;
    }
    let exhausted = ShardRequeued { shards, ..e };
    if job.has_tasks() {
        tasks::attempts::abandon(d, exhausted, agent, reported);
    } else {
        fail_job(d, exhausted, reported, is_permanent);
    }
}

/// Returns whether the shards that `e` has requeued could go to an agent with more disk space than `agent`, on which
/// they have not failed yet.
fn has_larger_disk(world: &World, e: &ShardRequeued, agent: AgentId) -> bool {
    let shard = e.shards.0[0].first;
    let disk_bytes = |id: AgentId| world.scheduler.workers()[id].capacity.disk_bytes;
    // Similar machines differ a little in their free space, and are not all worth trying.
    let larger_bytes = disk_bytes(agent).saturating_add(disk_bytes(agent) / 8);
    let failed = failed_by(world, e.job, shard);
    candidates(world, e.job, shard).any(|id| disk_bytes(id) > larger_bytes && !failed.contains(&id))
}

/// Returns whether a shard that `e` has requeued gets no further attempt.
fn is_exhausted(world: &World, e: &ShardRequeued, shard: ShardIndex, is_permanent: bool) -> bool {
    let job = &world.jobs[e.job];
    let history = world.scheduler.history(e.job, shard);
    match e.reason.ending().limit {
        _ if e.attempt >= LAST_ATTEMPT => true,
        // The task has a result already, which is judged once nobody else can be asked.
        _ if !tasks::witnesses::camps(world, e.job, shard).is_empty() => false,
        _ if e.reason == RequeueReason::Revoked => crashes::kills_its_machines(world, e.job, shard),
        limit @ AttemptLimit::Shortages => history.has_reached(limit) && is_widely_tried(world, e.job, shard),
        limit @ AttemptLimit::Attempts => {
            let count = history.count(limit);
            let own_limit = job.submitted.limits.get::<u16>(JobLimit::AgentRetries);
            let is_at_limit = count > own_limit.unwrap_or(AGENT_RETRIES_DEFAULT);
            let is_hopeless = is_permanent && count >= PERMANENT_ATTEMPTS;
            // Whether a client's program can start depends on the machine, so one agent's failure says little.
            let depends_on_agent =
                job.has_tasks() && matches!(e.reason, RequeueReason::Failed | RequeueReason::Rejected);
            // Unless the failure depends on the agent, a limit set by the client applies exactly, and a permanent error
            // only needs corroboration.
            let is_certain =
                (is_at_limit && own_limit.is_some()) || (is_hopeless && is_corroborated(world, e.job, shard));
            if is_certain && !depends_on_agent {
                return true;
            }
            (is_at_limit || is_hopeless) && is_widely_tried(world, e.job, shard)
        }
        // The other limits are checked before an attempt ends, where they determine the reason for its end.
        _ => false,
    }
}

/// Fails the job of a built-in kind because of shards that have reached a limit, unless a wrong plan may be the cause.
fn fail_job(d: &mut Decider<'_>, e: ShardRequeued, reported: Option<Diagnostic>, is_permanent: bool) {
    let ShardRequeued { job, shards, reason, attempt } = e;
    let shard = shards.0[0].first;
    let limit = reason.ending().limit;
    let attempts = d.world.scheduler.history(job, shard).count(limit);
    let failure = match reported {
        Some(last) if is_permanent && attempts >= PERMANENT_ATTEMPTS => Failure::Permanent { shard, attempts, last },
        last => Failure::Attempts { shard, attempts, reason, last },
    };
    let stage = d.world.jobs[job].stage_number_of(shard);
    if limit != AttemptLimit::Attempts || attempt >= LAST_ATTEMPT {
        fail(d, job, failure);
    } else if d.world.verification.recalls().doubted_before(job, stage).is_some() {
        // An earlier stage is in doubt, so these shards may come from a wrong plan. Skip them for now.
        d.emit(ShardSkipped { job, shards });
    } else {
        fail_unless_misled(d, job, failure);
    }
}

/// Returns whether a failure with this code would recur however often the attempt was repeated.
fn would_recur(adapter: &dyn Adapter, code: FailureCode) -> bool {
    adapter.is_permanent(code) || OVERSIZED_RESULT.contains(&code) || code == FailureCode::BlobLost
}

/// Returns the decisions that resume those shards whose interrupted attempt left a checkpoint.
fn resumable(world: &World, e: &ShardRequeued) -> Vec<ShardResumed> {
    let recall = world.verification.recalls().of_job(e.job);
    let resume = |shard| {
        let partial = world.aggregation.partial_shards().get(e.job, shard)?;
        let checkpoint = partial.checkpoint.as_ref().filter(|checkpoint| checkpoint.attempt == e.attempt)?;
        let from = partial.cells_done + checkpoint.cells;
        if !e.reason.leaves_checkpoints() || recall.is_some_and(|recall| recall.is_orphaned(shard)) {
            return None;
        }
        // Do not resume the shard if any eligible agent's result would need confirmation, because a result for part of
        // a shard cannot be confirmed. That need depends only on an agent's provider and on whether it is an anchor, so
        // one agent of each combination is tested.
        let mut tested_combinations = BTreeSet::new();
        for id in candidates(world, e.job, shard) {
            let agent = &world.agents[id];
            if tested_combinations.insert((agent.provider, agent.anchor))
                && needs_confirmation(world, (e.job, shard), id)
            {
                return None;
            }
        }
        Some(ShardResumed { job: e.job, shard, agent: checkpoint.agent, attempt: e.attempt, from })
    };
    e.shards.iter().filter_map(resume).collect()
}

/// Returns the agents that recently failed a shard.
pub fn failed_by(world: &World, job: JobId, shard: ShardIndex) -> &[AgentId] {
    &world.scheduler.history(job, shard).setbacks.failed_by
}

/// Returns the connected agents that can be given a shard, now or later.
pub fn candidates(world: &World, job: JobId, shard: ShardIndex) -> impl Iterator<Item = AgentId> {
    let demand = world.scheduler.work(job).expect("the job is unfinished and admitted").demand(&world.jobs[job], shard);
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

/// Returns the provider of `agents` if they all have the same one, although another provider could run the shard too.
///
/// These agents' reports are then not enough, because they could collude to fail other people's jobs.
pub(super) fn uncorroborated(world: &World, job: JobId, shard: ShardIndex, agents: &[AgentId]) -> Option<ProviderId> {
    let provider = world.agents[*agents.first()?].provider;
    let has_other_provider = |id: AgentId| world.agents[id].provider != provider;
    let have_one_provider = !agents.iter().copied().any(has_other_provider);
    if have_one_provider && candidates(world, job, shard).any(has_other_provider) { Some(provider) } else { None }
}

fn is_corroborated(world: &World, job: JobId, shard: ShardIndex) -> bool {
    uncorroborated(world, job, shard, failed_by(world, job, shard)).is_none()
}

/// Returns whether enough agents have failed a shard to blame the shard: as many as its history can record, or all
/// eligible agents.
///
/// One broken machine gets the same shard again and again while the others are busy, and must not fail everyone's jobs.
/// Agents that are excluded from the job are known to be broken, so they do not count.
fn is_widely_tried(world: &World, job: JobId, shard: ShardIndex) -> bool {
    let failed = failed_by(world, job, shard);
    let demand = world.jobs[job].demand(shard);
    let has_failed = |id| failed.contains(&id) || world.scheduler.history(job, shard).claims.of(id).is_some();
    is_corroborated(world, job, shard)
        && (failed.iter().filter(|id| !demand.excludes(**id)).count() >= AVOID_COUNT_MAX
            || candidates(world, job, shard).all(has_failed))
}
