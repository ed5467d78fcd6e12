//! Disputes about what a file on a volume contains.
//!
//! A job that reads a volume starts by hashing its files, and all later shards check what they read against those
//! hashes. The hashes are *observations*: two honest agents report different ones if the file changes between their
//! readings. An agent that lies about a hash looks just the same, so neither case can count against an agent.
//!
//! The agents vote as in any other dispute. Suppose that A reports X, and that B, which checks A, reports Y:
//!
//! * If X wins, it is confirmed. B cannot fail the job by itself.
//! * If Y wins, A's results are recalled, and other agents compute them again. So A cannot fail the job either.
//!   If B is an anchor, Y wins at once.
//! * If neither wins, the file is hashed again. When that keeps happening, the job fails.

use super::verdicts::prevailing_result;
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::fail;
use crate::verification::SpotCheck;
use crate::world::World;
use forge_event::{AbandonReason, AttemptNumber, Diagnostic, Failure, FailureCode, LeaseId, Runs, SpotCheckAbandoned};

/// A job fails if a disputed observation came from this attempt or a later one, unless its agent was outvoted. An
/// outvoted agent gets no more of the job's shards, so the number of agents bounds those further attempts.
const LAST_ATTEMPT: AttemptNumber = 4;

/// Gives up an observation that has not won its dispute, so that it is made again or its job fails.
pub(super) fn discard(d: &mut Decider<'_>, check: &SpotCheck) {
    let LeaseId { job, shard, attempt } = check.result.lease;
    let fails_job = attempt >= LAST_ATTEMPT && !is_outvoted(&d.world, check);
    d.emit(SpotCheckAbandoned { job, shards: Runs::one(shard), reason: AbandonReason::Unanswered });
    if fails_job {
        let text = "agents keep finding different contents in an input file on a volume".into();
        let last = Diagnostic { code: FailureCode::VolumeFileChanged, text };
        fail(d, job, Failure::Permanent { shard, attempts: attempt, last });
    }
}

/// Keeps the shards of a job's stages so far from the agent whose observation is being discarded, if others agree on another one.
pub(super) fn note_outvoted(world: &mut World, check: &SpotCheck) {
    let LeaseId { job, shard, .. } = check.result.lease;
    if world.jobs[job].is_observed(shard) && is_outvoted(world, check) {
        world.jobs.set_excluded(job, check.result.agent, true);
        world.scheduler.refresh_queue(job, &world.jobs[job]);
    }
}

/// Returns whether other agents agree on something else than the observation that is being checked.
fn is_outvoted(world: &World, check: &SpotCheck) -> bool {
    prevailing_result(world, check).is_some_and(|digest| digest != check.result.digest)
}
