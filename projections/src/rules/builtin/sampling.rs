//! Choosing which signed results are checked.
//!
//! A chosen result gets a *spot check*, in which another agent computes its shard again. The check is *required* if the
//! result needs confirmation by an agent that the operator trusts, or by another provider. Here each result comes with
//! its bytes. A *partition* is one of the accumulators into which a stage's results are merged, and holds the results
//! of only some agents. A *decisive* result determines later stages or is its stage's only one.

use super::independence::needs_confirmation;
use super::quarantine::is_distrusted;
use crate::adapter::{Adapters, Estimate, Reliance};
use crate::random::Random;
use crate::verification::{Candidate, SignedResult};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{LeaseId, TrustLevel};

/// A result is implausible if its mean is more than this many standard errors from that of other agents.
const IMPLAUSIBLE_ERRORS: f64 = 6.0;

/// Chooses which of the results that one agent has just signed get a spot check: those that always need confirmation, a
/// random sample of the others, and those that look statistically implausible. The results must belong to unfinished
/// jobs.
pub fn sample(world: &mut World, signed: &[(SignedResult, &[u8])], adapters: &dyn Adapters) {
    let by_job = signed.chunk_by(|(a, _), (b, _)| a.lease.job == b.lease.job);
    let by_job = Vec::from_iter(by_job.map(|results| (results[0].0.lease.job, results)));

    // These numbers derive from the leader's salt, which no agent knows when it signs.
    let mut random = world.batch.random();
    for &(id, results) in &by_job {
        world.working_on(id);
        let job = &world.jobs[id];
        let stage = |result: &SignedResult| job.stage_number_of(result.lease.shard);
        for results in Vec::from_iter(results.chunk_by(|(a, _), (b, _)| stage(a) == stage(b))) {
            sample_stage(world, results, &mut random);
        }
    }
    for (id, results) in by_job {
        world.working_on(id);
        // An implausible result only triggers a spot check, because an honest result can occasionally be implausible
        // too.
        if let Some(implausible) = find_implausible(world, results, adapters) {
            world.verification.spot_checks_mut().choose_once(&implausible);
        }
    }
}

/// Chooses which of one agent's results in one stage are checked. `results` must not be empty.
fn sample_stage(world: &mut World, results: &[(SignedResult, &[u8])], random: &mut Random) {
    let (SignedResult { agent, lease: LeaseId { job, shard, .. }, .. }, _) = results[0];
    // A result that continues from a checkpoint covers only part of its shard, so no other result is comparable.
    let partial = world.aggregation.partial_shards();
    let whole_results =
        results.iter().map(|(result, _)| result).filter(|result| partial.cells_done(job, result.lease.shard) == 0);
    // The first shard stands for all of them, because their stage determines whether their results are decisive.
    if needs_confirmation(world, (job, shard), agent) {
        for result in whole_results {
            world.verification.spot_checks_mut().choose(Candidate { is_required: true, ..Candidate::from(*result) });
        }
        return;
    }
    // If the job goes on to compute with these results, a wrong one can make it fail later. Remember them, so that they
    // can be checked then. That is not needed for results that are only added to a total.
    if world.jobs[job].stage_of(shard).is_some_and(|stage| stage.reliance != Reliance::Summed) {
        for result in whole_results.clone() {
            world.verification.spot_checks_mut().add_unconfirmed(*result);
        }
    }
    if is_distrusted(world, agent) {
        for result in whole_results {
            world.verification.spot_checks_mut().choose(Candidate::from(*result));
        }
        return;
    }
    let verification = &mut world.verification;
    // The share of this agent's results that are checked.
    let percent = verification.sampling_percent(&world.jobs[job], agent, &world.agents[agent]);
    // An agent on probation always has one check under way, so that it earns trust quickly and cheaply.
    let mut needs_check = verification.trust()[agent].trust_level == TrustLevel::Probation
        && verification.spot_checks().count_of(agent) == 0;
    if percent == 0 && !needs_check && !verification.trust().has_reruns(job) {
        return;
    }
    for result in whole_results {
        // A rerun is a shard that tests a failing agent. It is always checked, to find out who was at fault.
        if verification.trust().is_rerun(job, result.lease.shard) {
            verification.spot_checks_mut().choose(Candidate::from(*result));
        } else {
            // Only the first result is forced into the sample.
            let percent = if core::mem::take(&mut needs_check) { 100 } else { percent };
            verification.spot_checks_mut().sample(*result, percent, random);
        }
    }
}

/// Returns the first of an agent's results that looks wrong: its estimate (a mean with its standard error) is far from
/// that of other agents' results, or it is identical to the result before it.
///
/// `results` are one agent's in one job, and must not be empty. Returns `None` if no result looks wrong, or if there is
/// no estimate from other agents to compare with.
fn find_implausible(world: &World, results: &[(SignedResult, &[u8])], adapters: &dyn Adapters) -> Option<SignedResult> {
    let (SignedResult { agent, lease: LeaseId { job: id, .. }, .. }, _) = results[0];
    let job = &world.jobs[id];
    let (number, stage) = job.current_stage();
    let others = world.aggregation.accumulators().of_others((id, number), agent)?;
    let bound_stage = job.bind(number, adapters);
    let decode = |bytes: &[u8]| bound_stage.decode_accumulator(bytes);
    let expected = others.estimate(decode)?;
    let is_far = |shard, bytes| {
        let mut result_alone = bound_stage.new_accumulator();
        result_alone.fold(stage.local(shard), bytes);
        let Some(Estimate { value, error, .. }) = result_alone.estimate() else {
            // This result yields no estimate on its own, as when it has a single sample. It is then implausible only if
            // it would also ruin the other agents' estimate, as an infinite value does.
            return others.decoded(decode).is_some_and(|mut merged| {
                merged.merge(&result_alone.encode());
                merged.estimate().is_none()
            });
        };
        let difference = value - expected.value;
        let variance = error * error + expected.error * expected.error;
        difference * difference > IMPLAUSIBLE_ERRORS * IMPLAUSIBLE_ERRORS * variance
    };
    let mut previous = None;
    for &(result, bytes) in results {
        // Each shard draws different random samples, so a result that repeats the previous one is suspicious.
        let is_repeat = previous == Some(result.digest);
        previous = Some(result.digest);
        let shard = result.lease.shard;
        // Only a result for a whole shard of the current stage can be compared.
        let is_comparable =
            shard >= stage.shards.first && world.aggregation.partial_shards().cells_done(id, shard) == 0;
        if is_comparable && (is_repeat || is_far(shard, bytes)) {
            return Some(result);
        }
    }
    None
}
