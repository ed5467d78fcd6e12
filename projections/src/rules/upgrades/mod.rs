//! Upgrades of the cluster format. A *barrier* is the last event batch in the old format, and an *import* converts the
//! state to the new format.
//!
//! A build takes over from a snapshot of the previous format's last state. The batches on both sides of the boundary
//! record the state's digests, which every node checks.
//!
//! A crash leaves no such snapshot. From format 4 on, the new build then applies the remaining batches of the old format
//! itself. So a change to `apply`, or to a kind's plans or prices, must leave those batches with the effect that they
//! had. Where it cannot, [`World::has_earlier_format`] selects the old behaviour.

pub(super) mod replanning;
mod steps;

use crate::adapter::Adapters;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::World;
use alloc::format;
use alloc::string::String;
use forge_event::{
    CLUSTER_FORMAT, ClusterUpgraded, Event, EventBatch, EventIndex, JobId, LeaderStarted, NodeId, RELEASE, Term,
    UpgradeStarted,
};

/// Why this build cannot continue a log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Incompatible {
    #[error(
        "the cluster's stored state has format {found} (release {release}), which a build with format \
         {supported} cannot import"
    )]
    Format { found: u8, release: String, supported: u8 },
    #[error(
        "the log has an event batch of the old cluster format after the point at which an upgrade ended that format"
    )]
    AfterBarrier,
    #[error("events of cluster format {batch} cannot be applied to a state of format {state}")]
    Batch { batch: u8, state: u8 },
    #[error(
        "job {job} needs version {version} of the `{kind}` adapter, which this release does not have; let the job \
         finish, or cancel it, under the release that accepted it"
    )]
    Adapter { job: JobId, kind: String, version: u16 },
}

/// Returns the fact with which a node of this build begins its term.
pub fn leader_started(node: NodeId, term: Term) -> LeaderStarted {
    LeaderStarted { node, term, release: RELEASE.into() }
}

impl World {
    /// Converts a state that was decoded from a snapshot to `format`. Does nothing if it has that format already.
    ///
    /// # Errors
    /// If the state has neither that format nor one that can be converted to it.
    pub fn import(&mut self, format: u8) -> Result<(), Incompatible> {
        let versions = self.cluster.versions();
        let found = versions.format();
        if found == format {
            return Ok(());
        }
        if !forge_event::imports_format(format, found) {
            return Err(Incompatible::Format { found, release: versions.release().into(), supported: format });
        }
        self.cluster.versions_mut().advance(format, EventIndex(self.head.events), self.at);
        (found + 1..=format).for_each(|next| steps::convert_to(self, next));
        Ok(())
    }

    /// Returns whether the state is that of an earlier release, and has not been converted.
    pub fn has_earlier_format(&self) -> bool {
        self.cluster.versions().format() < CLUSTER_FORMAT
    }

    /// Returns whether the state has been converted, and no batch has followed.
    pub(crate) fn is_import_unrecorded(&self) -> bool {
        self.cluster.versions().unrecorded_import(EventIndex(self.head.events)).is_some()
    }

    /// Records that this build has applied the last batches of an earlier format, so that the state is not quite what
    /// that format's release would have had.
    pub fn mark_rebuilt(&mut self) {
        self.cluster.versions_mut().mark_rebuilt();
    }

    /// Returns whether the last finished event batch is an upgrade's barrier, which is the last batch in the old
    /// cluster format.
    pub fn is_at_barrier(&self) -> bool {
        self.cluster.versions().barrier().is_some_and(|barrier| barrier.index.0 <= self.head.events)
    }
}

/// Applies a `cluster.upgraded` event, which adapts the unfinished jobs. [`World::import`] has done the rest.
pub(super) fn upgraded(world: &mut World, e: &ClusterUpgraded, adapters: &dyn Adapters) {
    if world.has_earlier_format() {
        return;
    }
    if e.previous_format <= 2 {
        steps::continue_tasks_of_format_2(world, adapters);
    }
    replanning::stop_outdated_jobs(world, adapters);
}

/// Checks that an upgrade may start: none is under way, every unfinished job can continue, and the format is the next
/// one.
pub(super) fn admit(world: &World, e: &UpgradeStarted) -> Admitted {
    let versions = world.cluster.versions();
    ensure(versions.barrier().is_none(), || {
        Rejection::invalid_transition("upgrade", "an upgrade has already started")
    })?;
    // The nodes have checked an earlier state, so a job may have been submitted since.
    for (id, job) in world.jobs.iter().filter(|(_, job)| job.ended.is_none()) {
        ensure(!e.incompatible_kinds.contains(&job.submitted.kind), || {
            let reason = format!("release {} cannot continue job {id}; let it finish, or cancel it", e.release);
            Rejection::invalid_transition("upgrade", reason)
        })?;
    }
    ensure(versions.format().checked_add(1) == Some(e.format), || {
        let reason = format!(
            "format {} does not follow the cluster's format {}; an upgrade advances by exactly one format",
            e.format,
            versions.format()
        );
        Rejection::invalid_transition("upgrade", reason)
    })
}

/// Checks that an event batch has the state's format, and does not come after an upgrade's barrier, the last batch in
/// that format. Only a cluster recovery may, because it leaves no other node that could have switched to the next format.
pub(super) fn check_format(world: &World, batch: &EventBatch) -> Result<(), Incompatible> {
    let state = world.cluster.versions().format();
    if batch.version.format != state {
        return Err(Incompatible::Batch { batch: batch.version.format, state });
    }
    let is_recovery = batch.facts.first().is_some_and(|fact| matches!(fact.event, Event::ClusterRecovered(_)));
    if world.is_at_barrier() && !is_recovery { Err(Incompatible::AfterBarrier) } else { Ok(()) }
}
