//! Users and their keys, and the end of a removed user's jobs.
//!
//! An *orphan* is an unfinished job whose owner has been removed. It is cancelled as soon as a batch has room.

use super::base::decider::Decider;
use super::base::payments::release_escrow;
use crate::rejection::Admitted;
use crate::world::World;
use forge_event::{Event, Fact, JobCancelled, RequestOrigin, Timestamp};

/// Checks a fact about keys or users.
pub(super) fn admit(world: &World, fact: &Fact, at: Timestamp) -> Admitted {
    if let Event::KeyCreated(e) = &fact.event {
        if let Some(provider) = e.provider {
            world.agents.require_provider(provider)?;
        }
        if let Some(project) = e.project {
            world.tenants.require(project)?;
        }
    }
    world.tenants.users().admit(&fact.event, world.tenants.key_of(fact), at)
}

/// Applies an event about keys or users, and marks a removed user's unfinished jobs for cancellation.
pub(super) fn apply(world: &mut World, by: Option<&RequestOrigin>, event: &Event) {
    let now = world.now();
    let by = by.and_then(|by| by.key);
    world.tenants.users_mut().apply(event, by, now);
    let Event::UserRemoved(removed) = event else { return };
    // An operator's jobs can be in any project.
    for (id, job) in world.jobs.iter() {
        if job.ended.is_none() && world.tenants.user_of(job.by.key) == Some(removed.user) {
            world.tenants.users_mut().add_orphan(id, now.index);
        }
    }
}

/// Cancels the unfinished jobs of removed users, as many as fit into the batch.
pub(super) fn cancel_orphans(d: &mut Decider<'_>) {
    while let Some(job) = d.world.tenants.users().first_orphan()
        && !d.is_full()
    {
        d.emit(JobCancelled { job, reason: Some("its owner was removed".into()) });
        release_escrow(d, job);
    }
}
