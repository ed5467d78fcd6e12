//! Retrying the shards of a built-in kind. The result needs every shard, so giving up on one fails the job.
//!
//! A shard is *resumed* if its next attempt starts from a checkpoint. `reported` is the agent's own account of a
//! failure, if it has sent one. An error is *permanent* if it would recur however often the attempt was repeated.
//!
//! A job runs in *stages*, and the shards of each are *planned* from the results of the earlier ones. If one of those
//! results is wrong, a later shard may be impossible to compute. Such a result is *recalled*, and computed again.

use super::{checkpoints, independence, suspect_inputs};
use crate::demand::Demand;
use crate::rules::base::candidates::{candidates, crash_testers};
use crate::rules::base::decider::Decider;
use crate::rules::base::history::amend_history;
use crate::rules::base::jobs::fail;
use crate::rules::base::retries::{
    FailureKind, LAST_ATTEMPT, PERMANENT_ATTEMPTS, has_reached_limit, is_permanent, may_fit_elsewhere,
};
use crate::scheduler::ShardState;
use crate::world::World;
use forge_event::{
    AgentId, AttemptLimit, Diagnostic, Failure, FailureCode, JobId, Resources, Runs, ShardIndex, ShardReportedFailed,
    ShardRequeued, ShardSkipped,
};

/// Requeues shards after an attempt by `agent`, and fails their job if one of them has reached a limit.
pub fn requeue(d: &mut Decider<'_>, e: ShardRequeued, agent: AgentId, reported: Option<Diagnostic>) {
    // Work out which shards resume before the requeue is applied, because that changes what is known about them.
    let resumed = checkpoints::resumable(&d.world, &e);
    d.emit(e.clone());
    for decision in resumed {
        d.emit(decision);
    }

    // A shard that did not fit on the agent's disk is retried whatever the limits say, if a larger agent could run it.
    if may_fit_elsewhere(&d.world, &e, agent, reported.as_ref()) {
        return;
    }
    let is_permanent = is_permanent(d.world.jobs[e.job].adapter(d.adapters), reported.as_ref());
    // Each agent has its own view of a volume, so one agent's word about a file there is not enough.
    let depends_on_agent = reported.as_ref().is_some_and(|reported| reported.code.is_about_a_volume_file());
    let failure = FailureKind { is_permanent, depends_on_agent };
    let is_exhausted =
        |shard: &ShardIndex| e.attempt >= LAST_ATTEMPT || has_reached_limit(&d.world, &e, *shard, failure);
    let shards = Runs::ascending(e.shards.iter().filter(is_exhausted));
    if !shards.is_empty() {
        fail_job(d, ShardRequeued { shards, ..e }, reported, failure);
    }
}

/// Fails a job because some of its shards have used up their attempts. If the shards may be failing because their stage
/// was planned from wrong results, those results are checked or recomputed first.
fn fail_job(d: &mut Decider<'_>, e: ShardRequeued, reported: Option<Diagnostic>, kind: FailureKind) {
    let ShardRequeued { job, shards, reason, attempt } = e;
    let shard = shards.0[0].first;
    // The limit that the last attempt counts against. `Attempts` is the one for ordinary failures.
    let limit = reason.ending().limit;
    let attempts = d.world.scheduler.history(job, shard).count(limit);
    let failure = match reported {
        Some(last) if kind.is_permanent && attempts >= PERMANENT_ATTEMPTS => {
            Failure::Permanent { shard, attempts, last }
        }
        last => Failure::Attempts { shard, attempts, reason, last },
    };
    let stage = d.world.jobs[job].stage_number_of(shard);
    // Only ordinary failures are put down to a wrong plan. `LAST_ATTEMPT` is a hard cap on attempts of any kind.
    if limit != AttemptLimit::Attempts || attempt >= LAST_ATTEMPT {
        fail(d, job, failure);
    } else if d.world.verification.recalls().doubted_before(job, stage).is_some() {
        // Results from which this stage was planned have been recalled, so these shards may come from a wrong plan.
        // Skip them. Their stage is planned again once the recalled results have been recomputed.
        d.emit(ShardSkipped { job, shards });
    } else {
        // If the plan rests on unconfirmed results, those are checked before the job fails.
        suspect_inputs::fail_unless_misled(d, job, failure);
    }
}

/// Doubles the memory or disk space that the next attempts at some shards reserve, if they have run out of it. Returns
/// whether any of the shards gets more.
pub fn raise_reservation(world: &mut World, e: &ShardReportedFailed) -> bool {
    let exhausted_resource: fn(&mut Resources) -> &mut u64 = match e.code {
        FailureCode::OutOfMemory => |resources| &mut resources.memory_bytes,
        FailureCode::DiskLimit => |resources| &mut resources.disk_bytes,
        _ => return false,
    };
    let mut is_raised = false;
    for shard in e.shards.iter() {
        let Some(work) = world.scheduler.work(e.job) else { break };
        let mut resources = work.demand(&world.jobs[e.job], shard).resources();
        // Reserve no more than leaves enough agents to confirm the shard's result.
        let bytes_max = independence::confirmable_capacity(world, (e.job, shard), e.agent, |mut capacity| {
            *exhausted_resource(&mut capacity)
        });
        let bytes = exhausted_resource(&mut resources);
        // The failure may come from a spot check whose result has since been recalled. Such a shard has no history to
        // amend.
        let is_recalled = *work.state(shard) == ShardState::Untouched;
        // A reservation of zero cannot be doubled, and one at the maximum cannot grow.
        if (1..bytes_max).contains(bytes) && !is_recalled {
            *bytes = bytes.saturating_mul(2).min(bytes_max);
            amend_history(world, e.job, shard, |history| history.raised = Some(resources));
            is_raised = true;
        }
    }
    is_raised
}

/// Returns a function that says whether an agent seems to be stalling a requeued shard, by running out of time or
/// repeatedly disconnecting, while another agent could run the shard.
///
/// Such an agent is avoided. In a busy cluster, often only the agent that has just lost the shard has room for it, and
/// it would otherwise get the shard back forever.
pub fn stalling_agents(world: &World, (id, shard): (JobId, ShardIndex), demand: &Demand) -> impl Fn(AgentId) -> bool {
    let fleet = world.scheduler.fleet();
    let failed_attempts = &world.scheduler.history(id, shard).failed_attempts;
    // The stallers are the agents that failed the shard, if it has ever run out of time, and those that disconnected
    // with it more than once. They count only if the shard would reserve resources on them.
    let is_staller = move |agent| {
        failed_attempts.stallers().any(|staller| staller == agent)
            && fleet[agent].reservation_for(demand) != Resources::NONE
    };
    let has_alternative = failed_attempts.stallers().any(is_staller) && {
        // A shard that is suspected of crashing agents may go only to one whose crash would count as evidence.
        let may_test_crash = crash_testers(world, id, shard);
        candidates(world, id, shard).any(|agent| !is_staller(agent) && may_test_crash(agent))
    };
    move |agent| has_alternative && is_staller(agent)
}
