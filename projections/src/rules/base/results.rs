//! The two steps in accepting results that are the same for every job.
//!
//! The rules for built-in kinds and for tasks each bill for the results between these two steps, because billing needs
//! the leases, which the second step ends.
//!
//! An agent's *chain* is the hash chain of all results that it has delivered, in which each result has a *position*.
//! The agent signs the chain to cover all results up to a position. An *anchor* is an agent that the operator trusts.
//! Results of the class `Recomputed` are answers to spot checks.

use super::blobs;
use super::jobs::{add_evidence, advance};
use crate::aggregation::Outcome;
use crate::jobs::Progress;
use crate::scheduler::{Acceptance, LeaseEnd};
use crate::world::World;
use forge_event::{Class, LeaseId, ResultAccepted, TrustLevel, Verify};

/// Marks results as accepted in their agent's list of unsigned results. Returns their leases, which the caller still
/// has to end with `end_accepted_leases`.
pub fn mark_accepted<'e>(world: &mut World, e: &'e ResultAccepted, outcome: Outcome) -> LeaseEnd<'e> {
    let first = LeaseId { job: e.job, shard: e.shards.0[0].first, attempt: e.attempt };
    // `received` is the event that delivered the results. It is recorded as the cause of this one, for explanations.
    let received = world.aggregation.chains_mut().decide(e.agent, first, e.shards.count(), outcome);
    world.batch.record_cause(received);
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
        // The job only has fewer leases now.
        world.jobs.advance(e.job, Progress::Released, e.shards.count());
    } else {
        advance(world, e.job, Progress::Accepted { turnaround_ms }, e.shards.count());
        // Hash this event into the job's evidence digest, which its `job.succeeded` event reports.
        add_evidence(world, e.job);
    }
}
