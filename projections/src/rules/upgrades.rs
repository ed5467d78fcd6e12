//! Changes of the cluster format: the barrier that ends one format, and the import that begins the next.
//!
//! A build can fold only the batches of its own format, so it takes over from a snapshot of the previous format's last
//! state. The batches on both sides of the boundary record the state's digests, which every node checks.
//!
//! Two things exist only in imported states. A *recheck* is a job that format 2 created to run some of an earlier job's
//! tasks again, and a job of tasks without a `program` is one that format 2 accepted.

use super::tasks;
use crate::adapter::Adapters;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::scheduler::{Rerun, ShardState};
use crate::world::World;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{
    Event, EventBatch, EventIndex, JobCancelRequested, JobId, LeaderStarted, NodeId, RELEASE, RequeueReason, Run,
    ShardIndex, Term, UpgradeStarted,
};

/// Why this build cannot continue a log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Incompatible {
    #[error(
        "the state has format {found} (release {release}), but this build reads only format {supported} and the one \
         before it"
    )]
    Format { found: u8, release: String, supported: u8 },
    #[error("a batch of the old format follows the barrier of an upgrade")]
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
    /// If the state has neither that format nor the one before it.
    pub fn import(&mut self, format: u8) -> Result<(), Incompatible> {
        let versions = self.cluster.versions();
        let found = versions.format();
        if found == format {
            return Ok(());
        }
        if found.checked_add(1) != Some(format) {
            return Err(Incompatible::Format { found, release: versions.release().into(), supported: format });
        }
        migrate(self);
        Ok(())
    }

    /// Returns the jobs of the previous format that an upgrade would cancel.
    pub fn unfinished_rechecks(&self) -> Vec<JobId> {
        let rechecks = self.jobs.iter().filter(|(_, job)| job.ended.is_none() && job.submitted.recheck.is_some());
        rechecks.map(|(id, _)| id).collect()
    }

    /// Returns whether the last finished batch is a barrier.
    pub fn is_at_barrier(&self) -> bool {
        self.cluster.versions().barrier().is_some_and(|barrier| barrier.index.0 <= self.head.events)
    }
}

/// Makes the changes to the previous format's state that `#[serde(default)]` cannot express. Every node and every
/// auditor runs this separately, so it must depend on nothing but the state.
fn migrate(world: &mut World) {
    world.cluster.versions_mut().advance(EventIndex(world.head.events), world.at);
    // Format 2 also pauses leases while some agents are connected. Such a pause must not wait for another to connect.
    if world.agents.connected_count() > 0 {
        world.agents.losses_mut().note_reachable();
    }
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
        let reason = format!("format {} does not follow the cluster's format {}", e.format, versions.format());
        Rejection::invalid_transition("upgrade", reason)
    })
}

/// Checks that a batch does not follow a barrier. Only a recovery may, because it leaves no other node that could have
/// switched to the next format.
pub(super) fn check_barrier(world: &World, batch: &EventBatch) -> Result<(), Incompatible> {
    let is_recovery = batch.facts.first().is_some_and(|fact| matches!(fact.event, Event::ClusterRecovered(_)));
    if world.is_at_barrier() && !is_recovery { Err(Incompatible::AfterBarrier) } else { Ok(()) }
}

/// Makes the changes to an imported state that need its adapters, or that further decisions have to follow.
pub(super) fn upgraded(world: &mut World, adapters: &dyn Adapters) {
    cancel_rechecks(world);
    let imported =
        world.jobs.iter().filter(|(_, job)| job.ended.is_none() && job.has_tasks() && job.program().is_none());
    for id in Vec::from_iter(imported.map(|(id, _)| id)) {
        world.working_on(id);
        // Format 2 did not record which program a job runs, and only the job's adapter can work that out.
        world.jobs.identify_program(id, world.jobs[id].adapter(adapters));
        if world.scheduler.work(id).is_some() {
            rerun_unsettled_tasks(world, id);
        }
    }
}

/// Starts afresh whatever format 2 had not settled about a job's tasks, because it has recorded no reports: pending
/// failures and unverified rows run again, and the agents that were excluded get another chance.
///
/// A *report* is how one agent says that its attempt ended, and a *row* is a task's final outcome.
fn rerun_unsettled_tasks(world: &mut World, id: JobId) {
    let excluded = world.jobs[id].stages[0].demand.excluded.clone();
    for agent in excluded {
        world.jobs.set_excluded(id, agent, false);
    }
    let job = &world.jobs[id];
    let accepted = world.batch.index;
    // A pending task has a failure that was waiting for a verdict. `Probed` reruns it as a check of that failure.
    world.scheduler.update(id, job, |work| {
        for task in work.recorded(Run { first: 0, last: ShardIndex::MAX }) {
            if let ShardState::Pending(agent) = *work.state(task) {
                let attempt = work.history(task).last_attempt + 1;
                work.rerun(job, task, Rerun { agent, attempt, reason: RequeueReason::Probed, accepted });
            }
        }
    });
    // In a verified job, drop the open spot checks, and run every task again whose row this job has computed.
    if let Some(computed) = job.task_verification().map(|verification| verification.computed.clone()) {
        world.verification.spot_checks_mut().drop_imported(id);
        if !computed.is_empty() {
            world.verification.spot_checks_mut().forget(id, |task| computed.contains(task));
        }
        tasks::recall::rerun(world, id, &computed);
    }
}

/// Requests the cancellation of the unfinished rechecks in an imported state, which no rule can continue.
///
/// Refusing the import instead would strand a cluster that accepted one between its trial import and its barrier.
fn cancel_rechecks(world: &mut World) {
    for job in world.unfinished_rechecks() {
        let reason = Some("rechecks have been removed; run the original job with verification".into());
        world.jobs.request_cancellation(&JobCancelRequested { job, reason }, world.batch.index);
    }
}
