//! How the events of a job's life cycle affect the subsystems.
//!
//! Calls to `execution` do what differs between built-in kinds and tasks.
//!
//! An *open* job accepts further tasks, and a *retired* job has finished and left the state. A job's *valid* stages are
//! those that have not been discarded. A result is *unchecked* unless a spot check has confirmed it, and an *anchor* is
//! an agent that the operator trusts.

use super::funding;
use crate::adapter::{Adapters, Plan, Reliance};
use crate::jobs::{Job, JobState, Stage};
use crate::rules::base::agents;
use crate::rules::base::jobs::enforce_shard_quota;
use crate::rules::execution;
use crate::verification::{ordered_checks_percent, quoted_checks_percent};
use crate::world::{Relabelling, RetiredChange, World};
use alloc::collections::BTreeSet;
use forge_event::{
    AgentId, EffectFailed, EventIndex, Failure, JobAdmitted, JobCancelled, JobChange, JobChanged, JobFailed, JobId,
    JobReduced, JobSubmitted, JobSucceeded, ProviderId, RequestOrigin, StagePlanned,
};

/// Adds a submitted job to the state.
pub fn submitted(world: &mut World, by: Option<&RequestOrigin>, e: &JobSubmitted, adapters: &dyn Adapters) {
    let adapter = Job::adapter_of(e, adapters);
    let price_version = world.ledger.prices().map_or(0, |table| table.version);
    // For each input, the name that its blob has now, if it has one.
    let input_names =
        e.inputs.iter().map(|digest| world.tenants.blobs().get(e.project, digest)?.name.clone()).collect();
    world.jobs.submit(e, input_names, by.copied().unwrap_or_default(), adapter, price_version, world.now());
    world.tenants.count_submission(e.project, world.at);
    let id = JobId::from_event(world.batch.index);
    let blobs = world.tenants.blobs_mut();
    blobs.reference_inputs(e.project, id, &e.inputs);
    blobs.set_manifest_unread(e.project, id, adapter.manifest(&e.spec).is_some());
}

/// Applies a client's changes to a job, which may already have moved from the state to disk.
pub fn changed(world: &mut World, e: &JobChanged) {
    let Some(job) = world.jobs.get(e.job) else {
        // The job has retired, so each node applies the change to its own record on disk.
        let relabelling =
            Relabelling { job: e.job, changes: e.changes[..].into(), index: world.batch.index, at: world.at };
        return world.batch.retired_changes.push(RetiredChange::Relabel(relabelling));
    };
    let was_open = job.accepts_tasks();
    // Running attempts get the difference between the old time limit and the new one, so they are extended before the
    // job's limit changes.
    for change in &e.changes {
        if let JobChange::TimeLimit(limit) = change {
            execution::time_limit_raised(world, e.job, *limit);
        }
    }
    world.jobs.change(e, world.batch.index);
    if world.jobs[e.job].ended.is_some() {
        return;
    }
    // If the change has closed the job and all of its tasks have finished, it can end now.
    if was_open {
        world.jobs.conclude(e.job, world.batch.index);
    }
    // The change may have paused or resumed the job or changed its priority, which the queue has to reflect.
    world.scheduler.update_job(e.job, &world.jobs[e.job], &world.cluster);
}

/// Applies the failure of work that the leader did for a job, such as planning a stage. The job is marked to fail later
/// in the same event batch.
pub fn effect_failed(world: &mut World, e: &EffectFailed) {
    let job = e.effect.job();
    world.jobs.end_effect(job);
    let failure = Failure::Effect(e.effect, e.failure.clone());
    world.jobs.request_failure(job, failure, world.batch.index);
}

/// Adds a planned stage to its job.
///
/// The stage then waits for funding, and none of its shards is queued yet.
pub fn planned(world: &mut World, e: &StagePlanned, adapters: &dyn Adapters) {
    let job = &world.jobs[e.job];
    let adapter = job.adapter(adapters);
    let spec = &job.submitted.spec;
    let project = job.project();
    let plan = Plan { shard_count: e.shards.count(), body: e.plan_body.clone(), last: e.last };
    let shard_cost_ns = adapter.shard_cost_ns(spec, &plan);
    let mut demand = world.demand_of(&job.submitted, adapter);
    if demand.permissions().is_none() {
        demand.providers = world.providers_of(e.job);
    }
    // If the job is pinned to certain builds of its software, the stage's agents need those builds too.
    demand.required.software.extend_from_slice(job.builds());
    // How much the job relies on each of the stage's results, which determines how they are verified.
    let reliance = Reliance::of(adapter, spec, &plan);
    let verify = job.submitted.verify;
    let has_only_anchors = world.agents.iter().all(|(_, agent)| agent.anchor);
    let stage = Stage {
        shards: e.shards,
        plan_body: e.plan_body[..].into(),
        planned: world.batch.index,
        last: e.last,
        discarded: false,
        accumulator_bytes: execution::accumulator_bytes_max(adapter, spec, &plan),
        needs: execution::shard_needs(world, job, adapter, &plan).into(),
        kept_bytes: adapter.reducer().map_or(0, |reducer| reducer.kept_bytes(spec, &plan.body)),
        added: None,
        submitter: job.by.key,
        reliance,
        // Anchors are trusted, so with no other agents the price includes only the checks that the client ordered.
        checks_percent: if has_only_anchors {
            ordered_checks_percent(verify)
        } else {
            quoted_checks_percent(verify, reliance)
        },
        shard_cost_ns,
        demand: demand.for_stage(adapter.shard_resources(spec, &plan), shard_cost_ns).into(),
    };
    world.ledger.add_stage((e.job, e.stage), adapter.shard_costs(spec, &plan));
    world.jobs.add_stage(e.job, stage);
    // Planning has read the manifest that lists the job's further inputs, if it has one.
    world.tenants.blobs_mut().set_manifest_unread(project, e.job, false);
    // Forget which shards were recalled and run again before this plan.
    world.verification.recalls_mut().clear_shards(e.job);
    // The job may now be first in its project's queue for credits.
    funding::refresh(world, project);
}

/// Hands an admitted job's first stage to the scheduler.
pub fn admitted(world: &mut World, e: &JobAdmitted) {
    let now = world.now();
    // The job is first marked as admitted in its own record. The scheduler then learns of it and of its user, and only
    // then can queue its shards.
    world.jobs.admit(e.job, now);
    let job = &world.jobs[e.job];
    world.scheduler.add_job(e.job, job, world.tenants.user_of(job.by.key).unwrap_or_default());
    let (_, stage) = job.current_stage();
    world.scheduler.queue_first_stage(e.job, job, stage.shards, world.batch.index, world.elapsed());
    world.batch.record_cause(stage.planned);
    execution::job_admitted(world, e.job);
}

/// Records a job's result document, and the agents whose unchecked results went into it.
pub fn reduced(world: &mut World, e: &JobReduced) {
    let stages = world.jobs[e.job].valid_stages();
    let accumulators = world.aggregation.accumulators();
    let unchecked_agents: BTreeSet<AgentId> =
        stages.flat_map(|(stage, _)| accumulators.unchecked_agents((e.job, stage))).collect();
    world.jobs.set_result(e, unchecked_agents.into_iter().collect(), world.batch.index);
}

/// Finishes a job that has succeeded.
///
/// It also records how many providers have contributed, and whether a result that needed confirmation lacks it.
pub fn succeeded(world: &mut World, e: &JobSucceeded) {
    let job = &world.jobs[e.job];
    let accumulators = world.aggregation.accumulators();
    // The agents behind tasks are in the scheduler's records, and those of a built-in kind are in the accumulators.
    let machines = world.scheduler.track_records().contributors(e.job);
    let mut providers: BTreeSet<ProviderId> = machines.map(|agent| world.agents[agent].provider).collect();
    let mut is_unconfirmed = false;
    for (number, stage) in job.valid_stages() {
        for agent in accumulators.contributors((e.job, number)) {
            if !world.verification.trust().is_removed(agent) {
                providers.insert(world.agents[agent].provider);
            }
        }
        // The job is unconfirmed if a stage that needs confirmation has an unchecked result from an agent that is not
        // an anchor.
        if !is_unconfirmed && job.is_decisive(stage.shards.first) {
            is_unconfirmed = accumulators.unchecked_agents((e.job, number)).any(|agent| !world.agents[agent].anchor);
        }
    }
    world.verification.job_succeeded(e.job, job, providers.len() as u32, is_unconfirmed);
    world.batch.record_cause(job.result.as_ref().map(|result| result.reduced));
    finish(world, e.job, JobState::Succeeded, None);
}

/// Finishes a job that has failed.
pub fn failed(world: &mut World, e: &JobFailed) {
    // Find the event that caused the failure. Only state that is built by applying events is used, so a follower, which
    // makes no decisions, reports the same cause as the leader.
    let pending = world.jobs.pending_failures().iter().find(|pending| pending.job == e.job);
    let attempt_end = world.scheduler.last_requeue_cause(e.job);
    let cause = pending.map(|pending| pending.cause).or_else(|| match *e.failure {
        Failure::Deadline(_) => None,
        Failure::Unconfirmed | Failure::NotReproducible(_) => Some(world.jobs[e.job].updated),
        Failure::Tasks { .. } | Failure::TasksNotStarted { .. } => world.jobs.tasks_failed_at(e.job).or(attempt_end),
        Failure::Dependency { .. } => world.jobs.dependencies().unmet(e.job).map(|unmet| unmet.ended),
        Failure::Credits { .. }
        | Failure::NoPrice(_)
        | Failure::TaskTooLarge(..)
        | Failure::AccumulatorQuota { .. } => world.jobs[e.job].stages.last().map(|stage| stage.planned),
        _ => attempt_end,
    });
    // Without another cause, name the job's submission, whose event index is the job's ID.
    world.batch.record_cause(cause.unwrap_or(EventIndex(e.job.0)));
    finish(world, e.job, JobState::Failed, Some(Failure::clone(&e.failure)));
}

/// Finishes a job that was cancelled.
pub fn cancelled(world: &mut World, e: &JobCancelled) {
    // If the job's owner has been removed from the project, `removal` is the event that did so.
    let removal = world.tenants.users_mut().remove_orphan(e.job);
    let request = world.jobs.cancel_requests().iter().find(|(_, request)| request.job == e.job);
    // The cause is a client's request, the removal of the job's owner, or the outcome of its tasks.
    let requested = request.map(|(index, _)| *index);
    world.batch.record_cause(requested.or(removal).or(world.jobs.tasks_failed_at(e.job)));
    finish(world, e.job, JobState::Cancelled, Some(Failure::Cancelled(e.reason.clone())));
}

/// Moves a job to a final state, and frees everything that it holds except its leases and its reserved credits, which
/// later decisions release.
fn finish(world: &mut World, id: JobId, state: JobState, error: Option<Failure>) {
    let project = world.jobs[id].project();
    // If the job's owner has been removed, the job is listed for cancellation, which must not happen once it has ended.
    world.tenants.users_mut().remove_orphan(id);
    // A job that has succeeded keeps the summary of its spot checks until it retires.
    if error.is_some() {
        world.verification.remove_job(id);
    }
    world.jobs.finish(id, state, error, world.now());
    execution::job_finished(world, id);
    world.ledger.remove_job(id);
    world.scheduler.remove_job(id);
    // Offline agents that were kept for this job can now be forgotten, and the project's other jobs may have room to
    // start shards or to be funded.
    agents::job_finished(world, id);
    enforce_shard_quota(world, project);
    funding::refresh(world, project);
}
