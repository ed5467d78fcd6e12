//! Where tasks enter verification, and what a verdict means for them.
//!
//! Sampling, assignment, comparison and recall are those of every kind. Only the consequences differ. A program can
//! recognize a machine and differ there on purpose, so no verdict on a task reaches beyond its project.

use super::{recall, sampling, spot_checks};
use crate::adapter::{Adapters, TaskOutcome, TaskVerdict};
use crate::jobs::{Dispute, DisputedResult, Independence};
use crate::rules::reviews;
use crate::verification::SignedResult;
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::{AgentId, DisputeEnded, JobId, LeaseId, ShardIndex};

/// Starts the verification of a job that has just been admitted.
pub fn start(world: &mut World, id: JobId) {
    let job = &world.jobs[id];
    let has_one_provider = world.scheduler.workers().allowed_providers(job.project()).count() == 1;
    if has_one_provider && !job.is_critical() {
        world.jobs.set_independence(id, Independence::Machine);
    }
}

/// Returns what a task's attempt has produced, in the form that is compared. Unlike a shard's result, it counts without
/// a signature, because its agent cannot withdraw it.
pub fn result_of(
    world: &World,
    agent: AgentId,
    lease: LeaseId,
    outcome: &TaskOutcome,
    adapters: &dyn Adapters,
) -> SignedResult {
    let adapter = world.jobs[lease.job].adapter(adapters).tasks().expect("the job has tasks");
    let digest = adapter.product(lease.shard, &outcome.result);
    let received = world.batch.metadata.cause.unwrap_or(world.batch.index);
    SignedResult { agent, lease, digest, received, ran: outcome.duration }
}

/// Offers the result of a task's row for sampling, and notes whose it is.
pub fn add_result(world: &mut World, agent: AgentId, lease: LeaseId, outcome: &TaskOutcome, adapters: &dyn Adapters) {
    let result = result_of(world, agent, lease, outcome, adapters);
    world.jobs.add_computed(lease.job, lease.shard, outcome.verdict == TaskVerdict::Succeeded);
    sampling::sample(world, &[(result, &[])], adapters);
    world.aggregation.fold((lease.job, 0), world.jobs[lease.job].bind(0, adapters), agent, &[lease.shard], &[]);
}

/// Returns whether a verified job has as many failed tasks as it tolerates.
pub fn has_too_many_failures(world: &World, id: JobId) -> bool {
    let job = &world.jobs[id];
    let Some(max) = job.tasks().and_then(|tasks| tasks.policy.max_failures) else { return false };
    job.withholds_results() && job.task_counts().failed >= max && failed_count(world, id) >= max
}

/// Returns the number of a job's failed tasks, apart from those that are still being checked.
pub fn failed_count(world: &World, id: JobId) -> u64 {
    let job = &world.jobs[id];
    let has_failed = |task: &ShardIndex| job.task_verification().is_some_and(|state| state.failed.contains(*task));
    let in_doubt = world.verification.spot_checks().under_way(id).filter(has_failed);
    job.task_counts().failed - in_doubt.count() as u64
}

/// Records a dispute. Those who have lost it leave the job, their results there run again, and their earlier results in
/// the project are marked.
pub fn dispute_ended(world: &mut World, e: &DisputeEnded, adapters: &dyn Adapters) {
    let index = world.batch.index;
    let check = world.verification.spot_checks().get(e.job, e.task).expect("the disputed check is still open").clone();
    world.batch.because(check.origin);
    let describe = |result: &SignedResult| DisputedResult {
        agent: result.agent,
        host: world.agents.get(result.agent).map(|agent| agent.capabilities.host.clone()).unwrap_or_default(),
        attempt: result.lease.attempt,
        product: result.digest,
        is_outvoted: e.outvoted.contains(&result.agent),
    };
    let results = Vec::from_iter(check.results().map(describe));
    world.jobs.add_dispute(e.job, Dispute { task: e.task, results });
    if !e.outvoted.is_empty()
        && let Some(winner) = check.results().find(|result| !e.outvoted.contains(&result.agent))
    {
        reviews::compare_times(world, &check, winner.digest);
    }
    world.jobs.count_wrong_results(e.job, e.outvoted.len() as u64);

    for &agent in &e.outvoted {
        world.verification.mark_results(world.jobs[e.job].project(), agent, index);
        world.jobs.set_excluded(e.job, agent, true);
        world.scheduler.refresh_queue(e.job, &world.jobs[e.job]);
        world.scheduler.withdraw_leases(agent, &BTreeSet::from([e.job]), index);
        world.verification.spot_checks_mut().drop_answers(e.job, agent);
        spot_checks::recheck_witnessed(world, agent, Some(e.job));
        recall::recall_results(world, agent, e.job, adapters);
    }
}
