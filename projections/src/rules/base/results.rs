//! The two steps in accepting results that are the same for every job.
//!
//! Each execution model bills for the results between the two, because it needs their leases for that.

use super::blobs;
use super::jobs::{add_evidence, advance};
use crate::aggregation::Outcome;
use crate::jobs::Progress;
use crate::scheduler::{Acceptance, LeaseEnd};
use crate::world::World;
use forge_event::{Class, LeaseId, ResultAccepted, TrustLevel, Verify};

/// Records in their agent's chain that results have been accepted, and returns their leases, which are still live.
pub fn mark_accepted<'e>(world: &mut World, e: &'e ResultAccepted, outcome: Outcome) -> LeaseEnd<'e> {
    let first = LeaseId { job: e.job, shard: e.shards.0[0].first, attempt: e.attempt };
    let received = world.aggregation.chains_mut().decide(e.agent, first, e.shards.count(), outcome);
    world.batch.because(received);
    LeaseEnd { agent: e.agent, job: e.job, attempt: e.attempt, shards: &e.shards, freed_by: received }
}

/// Ends the leases of accepted results. Unless they are for spot checks, the results count as their job's progress.
pub fn end_accepted_leases(world: &mut World, e: &ResultAccepted, end: LeaseEnd<'_>) {
    blobs::forget_uploads(world, end);

    // A dishonest agent can answer instantly, so only trusted agents with checked results update the timing profile.
    let job = &world.jobs[e.job];
    let is_checked = job.submitted.verify != Some(Verify::None) || world.agents[e.agent].anchor;
    let is_reference = is_checked && world.verification.trust()[e.agent].trust_level == TrustLevel::Trusted;
    let acceptance = Acceptance { now: world.now(), is_reference };
    let turnaround_ms = world.scheduler.accept(e, end.freed_by, job, acceptance);

    if e.class == Class::Recomputed {
        world.jobs.advance(e.job, Progress::Released, e.shards.count());
    } else {
        advance(world, e.job, Progress::Accepted { turnaround_ms }, e.shards.count());
        add_evidence(world, e.job);
    }
}
