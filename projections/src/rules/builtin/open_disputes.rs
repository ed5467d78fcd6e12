//! What a dispute means for other jobs before it is settled, and if it never is.
//!
//! A *dispute* is a spot check in which two agents have returned different results, so one of them is wrong. Its
//! *parties* are all agents with a result in it. Finding out which one is wrong takes time, during which another job
//! could succeed with that agent's unchecked results. Such a job waits for the verdict.

use super::spot_checks::try_finish_stage;
use super::verdicts::{only_believed_result, prevailing_result};
use crate::jobs::JobState;
use crate::rules::base::decider::Decider;
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::{AgentId, AgentQuarantined, JobId, TrustReason};

/// The rules of this module are for fleets and jobs with at most this many agents. Among thousands of agents, some
/// dispute is always open, and a provider could start disputes and cancel their jobs in order to harm its rivals. Such
/// a fleet also has the agents to prove a result wrong, which recalls finished jobs.
const FEW_AGENTS_MAX: usize = 64;

/// Returns whether an agent is a party to a dispute that may prove it wrong. A dispute about an
/// [observation](super::observations) cannot.
pub(super) fn is_party(world: &World, agent: AgentId) -> bool {
    world.verification.spot_checks().disputes_of(agent).any(|(job, shard)| !world.jobs[job].is_observed(shard))
}

/// Returns whether a job that has all of its results waits for a dispute, because a party to it has unchecked results
/// in the job.
pub fn holds_back(world: &World, id: JobId) -> bool {
    let job = &world.jobs[id];
    if !world.verification.spot_checks().has_disputes() || job.has_next_stage() || world.has_earlier_format() {
        return false;
    }
    let mut agents = BTreeSet::new();
    for (stage, _) in job.valid_stages() {
        for agent in world.aggregation.accumulators().unchecked_agents((id, stage)) {
            agents.insert(agent);
            if agents.len() > FEW_AGENTS_MAX {
                return false;
            }
        }
    }
    agents.into_iter().any(|agent| is_party(world, agent) && !world.agents.is_anchor(agent))
}

/// Returns the unfinished jobs of built-in kinds that are in `state`, and have no result document.
fn jobs_in(world: &World, state: JobState) -> Vec<JobId> {
    let is_wanted = |id: &JobId| {
        world.jobs.unfinished(*id).is_some_and(|job| job.state == state && !job.has_tasks() && job.result.is_none())
    };
    world.scheduler.all_work().map(|(id, _)| id).filter(is_wanted).collect()
}

/// Stops building the result documents of the jobs that have to wait, after a dispute has gained a party.
pub fn hold_jobs(world: &mut World) {
    for id in jobs_in(world, JobState::Reducing) {
        if holds_back(world, id) {
            world.jobs.await_verification(id);
        }
    }
}

/// Lets the jobs that no longer have to wait go on, if the current event has closed a dispute.
pub fn release_jobs(world: &mut World) {
    if world.verification.spot_checks_mut().take_has_closed_dispute() && !world.has_earlier_format() {
        // The event is the cause of whatever `quarantine_unjudged` decides, unless the batch has a verdict.
        if world.verification.trust().last_evidence().is_none() {
            world.verification.trust_mut().note_evidence(world.batch.index);
        }
        for id in jobs_in(world, JobState::Verifying) {
            world.working_on(id);
            try_finish_stage(world, id);
        }
    }
}

/// Quarantines the parties to the disputes that this batch has closed without a verdict, as happens when a job is
/// cancelled or the checked result is recalled. If the results so far favour one side, that side is spared.
pub fn quarantine_unjudged(d: &mut Decider<'_>) {
    for check in d.world.verification.spot_checks().closed_disputes().to_vec() {
        let world = &*d.world;
        let favoured = prevailing_result(world, &check).or_else(|| only_believed_result(world, &check));
        let is_fleet_large = world.agents.iter().nth(FEW_AGENTS_MAX).is_some();
        let job = &world.jobs[check.result.lease.job];
        if !job.is_reproducible() || job.is_observed(check.result.lease.shard) || favoured.is_none() && is_fleet_large {
            continue;
        }
        // A verdict has already dealt with the parties to a dispute that was settled or abandoned.
        let is_judged = |agent: &AgentId| {
            world.verification.trust().get(*agent).is_none_or(|record| record.is_held() || record.is_removed())
        };
        let others = check.results().filter(|result| Some(result.digest) != favoured).map(|result| result.agent);
        for agent in Vec::from_iter(others.filter(|agent| !is_judged(agent))) {
            d.emit(AgentQuarantined { agent, reason: TrustReason::Contradicted });
            // The agent's results have been recalled, and the next batch queues them.
            d.defer_if(true);
        }
    }
}
