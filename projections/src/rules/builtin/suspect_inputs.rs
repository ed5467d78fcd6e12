//! Tracing a failure to the results that may have caused it.
//!
//! A wrong result that no spot check has sampled can make a later plan, shard or final check fail. So before the job
//! fails, the unconfirmed results that the failed work has read are checked. A wrong one is then recalled as usual, at
//! no charge to the client. If all of them hold, the work fails again, and so does the job.
//!
//! An *effect* is work that the hub does for a job: planning a stage, reducing the job to its result document, or
//! checking its files. A result is *unconfirmed* unless an anchor (an agent that the operator trusts) or another
//! provider has confirmed it, and *confirmable* if such an agent is available. A check is *required* if only such an
//! agent can confirm the result.

use super::independence::has_independent_agent;
use super::spot_checks;
use super::spot_checks::RECHECKS_MAX;
use crate::jobs::JobState;
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::fail;
use crate::verification::{Candidate, SignedResult};
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use forge_event::{AgentId, EffectFailure, EffectId, Failure, JobId, ResultsDoubted, Runs, ShardIndex, Verify};

/// Fails a job, unless the failure may have been caused by a wrong result of earlier work that no spot check has
/// confirmed. In that case, those results are checked first and the job carries on.
pub fn fail_unless_misled(d: &mut Decider<'_>, job: JobId, failure: Failure) {
    if !investigate(d, job, &failure) {
        fail(d, job, failure);
    }
}

/// Requests spot checks of the results that may have caused a failure, and returns whether the job waits for them.
fn investigate(d: &mut Decider<'_>, id: JobId, failure: &Failure) -> bool {
    let world = &*d.world;
    let Some(job) = world.jobs.unfinished(id).filter(|job| job.funding.is_some()) else {
        return false;
    };
    // Only shards before `end` can be to blame and, if the failure names any, only those.
    let (end, named_suspects) = match failure {
        Failure::Effect(_, EffectFailure::WrongOutput(suspects)) => (ShardIndex::MAX, Some(suspects)),
        // No result is to blame for the state of a volume or of the blob store.
        _ if failure.code().is_about_a_volume_file() => return false,
        _ if job.submitted.verify == Some(Verify::None) || failure.code().is_about_a_blob() => return false,
        Failure::Effect(EffectId::Plan { .. } | EffectId::Reduce { .. }, EffectFailure::Reported(_)) => {
            (ShardIndex::MAX, None)
        }
        // A shard can have been misled only by the results of earlier stages.
        Failure::Permanent { shard, .. } | Failure::Attempts { shard, .. } => {
            (job.stage_of(*shard).map_or(0, |stage| stage.shards.first), None)
        }
        _ => return false,
    };
    // Earlier in this batch, verification has withdrawn a result or a confirmation that the failed plan or reduction
    // relied on. That work will run again, so the job waits instead of failing.
    if matches!(failure, Failure::Effect(..)) && (!job.is_complete() || job.state == JobState::Verifying) {
        return true;
    }

    let checks = world.verification.spot_checks();
    let under_way = BTreeSet::from_iter(checks.under_way(id));
    let mut confirmable = Confirmable::default();
    // Unless the failure names its suspects, skip anchors' results and those that nobody could confirm.
    let suspects =
        checks.unconfirmed(id).take_while(|result| result.lease.shard < end).filter(|result| match named_suspects {
            Some(named_suspects) => named_suspects.contains(result.lease.shard),
            None => !world.agents[result.agent].anchor && confirmable.contains(world, result),
        });
    // Allow at least one check even if the batch is at its limit, or the job would fail with suspects unchecked.
    let room = RECHECKS_MAX.saturating_sub(checks.chosen().len()).max(1);
    let shards = Runs::ascending(
        suspects.map(|result| result.lease.shard).filter(|shard| !under_way.contains(shard)).take(room),
    );
    if shards.is_empty() {
        // There is nothing new to check. A failed shard still waits for the checks of earlier stages that are under
        // way.
        return !matches!(failure, Failure::Effect(..)) && under_way.first().is_some_and(|shard| *shard < end);
    }
    d.emit(ResultsDoubted { job: id, shards });
    true
}

/// Queues spot checks of results that may have caused a failure.
pub fn doubted(world: &mut World, e: &ResultsDoubted) {
    let checks = world.verification.spot_checks_mut();
    let doubted = Vec::from_iter(e.shards.iter().filter_map(|shard| checks.take_unconfirmed(e.job, shard)));
    // Drop what sampling has recorded about these results, so that none is chosen twice.
    spot_checks::forget(world, e.job, &e.shards);
    let mut confirmable = Confirmable::default();
    for candidate in doubted {
        // A required check accepts only an independent verifier, so a check is made required only if there is one.
        let is_required = confirmable.contains(world, &candidate.result);
        world.verification.spot_checks_mut().choose(Candidate { is_required, ..candidate });
    }
    // Explanations trace this event back to the job's latest one.
    world.batch.record_cause(world.jobs[e.job].updated);
    // The stage finishes again once these checks are done. That is at once if the job has to wait for none of them,
    // which happens if it has turned verification off and none is required.
    spot_checks::try_finish_stage(world, e.job);
}

/// Caches, for each agent, whether an anchor or another provider could confirm its results in one job. The search may
/// visit every agent.
#[derive(Default)]
struct Confirmable(BTreeMap<AgentId, bool>);

impl Confirmable {
    fn contains(&mut self, world: &World, &SignedResult { agent, lease, .. }: &SignedResult) -> bool {
        *self.0.entry(agent).or_insert_with(|| has_independent_agent(world, (lease.job, lease.shard), agent))
    }
}
