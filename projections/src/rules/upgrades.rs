//! Upgrades of the cluster format. A *barrier* is the last event batch in the old format, and an *import* converts the
//! state to the new format.
//!
//! A build can fold only the batches of its own format, so it takes over from a snapshot of the previous format's last
//! state. The batches on both sides of the boundary record the state's digests, which every node checks.

use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::World;
use alloc::format;
use alloc::string::String;
use forge_event::{Event, EventBatch, EventIndex, JobId, LeaderStarted, NodeId, RELEASE, Term, UpgradeStarted};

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
        migrate(self, format);
        Ok(())
    }

    /// Returns whether the last finished event batch is an upgrade's barrier, which is the last batch in the old
    /// cluster format.
    pub fn is_at_barrier(&self) -> bool {
        self.cluster.versions().barrier().is_some_and(|barrier| barrier.index.0 <= self.head.events)
    }
}

/// Makes the changes to the previous format's state that `#[serde(default)]` cannot express. Every node and every
/// auditor runs this separately, so it must depend on nothing but the state.
fn migrate(world: &mut World, format: u8) {
    for project in alloc::vec::Vec::from_iter(world.tenants.project_ids()) {
        for provider in alloc::vec::Vec::from_iter(world.scheduler.fleet().allowed_providers(project)) {
            world.scheduler.fleet_mut().name_provider(provider, |id| &world.agents[id].capabilities);
        }
    }
    world.cluster.versions_mut().advance(format, EventIndex(world.head.events), world.at);
    super::base::served_keys::infer_starters(world);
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

/// Checks that an event batch does not come after an upgrade's barrier, the last batch in the old cluster format. Only
/// a cluster recovery may, because it leaves no other node that could have switched to the next format.
pub(super) fn check_barrier(world: &World, batch: &EventBatch) -> Result<(), Incompatible> {
    let is_recovery = batch.facts.first().is_some_and(|fact| matches!(fact.event, Event::ClusterRecovered(_)));
    if world.is_at_barrier() && !is_recovery { Err(Incompatible::AfterBarrier) } else { Ok(()) }
}
