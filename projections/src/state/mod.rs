//! The state that the log adds up to: plain data, and questions about it. What events do to it is in `transitions/`.
//!
//! Snapshots and the state digest hold all of it, so the order of fields and variants must not change. Each part knows only
//! itself; [`World`] puts them together.

pub mod accounting;
mod added;
pub mod agents;
pub mod aggregator;
pub mod alert;
mod backups;
mod batch_context;
mod blobs;
pub mod budgets;
pub mod cluster;
mod digest;
mod earlier_stages;
mod failures;
mod funding;
pub mod jobs;
mod numbers;
mod placement;
pub mod projects;
mod queries;
mod recalls;
mod resumable;
pub mod scheduler;
mod timing_profile;
pub mod verification;
mod warranty;

pub use added::Added;
pub use batch_context::EventMetadata;
pub(crate) use batch_context::{
    BatchContext, EndedLease, PendingFailure, RacedAttempt, ReportedFailure, UnpaidResults, VoidedResult,
};
pub use digest::StateDigest;
pub(crate) use earlier_stages::CostSoFar;
pub(crate) use placement::Inputs;
pub(crate) use recalls::Recall;
pub(crate) use timing_profile::Sample;

pub use warranty::Payout;

use crate::digest::digest_of;
use accounting::Accounting;
use agents::Agents;
use aggregator::Aggregator;
use alloc::vec::Vec;
use cluster::Cluster;
use forge_event::*;
use jobs::Jobs;
use projects::Projects;
use scheduler::Scheduler;
use serde::{Deserialize, Serialize};

/// The state after a prefix of the log.
///
/// Invariant: a function of that prefix alone, so it is equal on every node and in every replay.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct World {
    pub head: Head,
    /// Log time of the last turn.
    pub at: Timestamp,
    /// Digest of the first turn's frame: the cluster's id.
    pub genesis: Digest,
    pub cluster: Cluster,
    pub projects: Projects,
    pub agents: Agents,
    pub jobs: Jobs,
    pub scheduler: Scheduler,
    pub aggregator: Aggregator,
    pub accounting: Accounting,
    /// Invariant: the last stored field, because older snapshots end in front of it.
    pub added: Added,
    #[serde(skip, default = "BatchContext::after_snapshot")]
    pub(crate) batch: BatchContext,
}

impl World {
    /// The root of each part, in the order of [`Part::ALL`]. The last one is missing while it is empty, as in older logs. Costs hashing what was written since the last call.
    pub fn roots(&mut self) -> Vec<Digest> {
        let is_known = |part: &Part| *part != Part::Verification || !self.added.verification.is_empty();
        let parts: Vec<Part> = Part::ALL.into_iter().filter(is_known).collect();
        parts.into_iter().map(|part| self.root_of(part)).collect()
    }

    fn root_of(&mut self, part: Part) -> Digest {
        match part {
            Part::Cluster if self.added.settings.is_empty() => self.cluster.root(),
            Part::Cluster => digest_of(&(self.cluster.root(), self.added.settings.root())),
            Part::Projects if self.added.budgets.is_empty() => self.projects.root(),
            Part::Projects => digest_of(&(self.projects.root(), self.added.budgets.root())),
            Part::Agents if self.added.failures.is_empty() => self.agents.root(),
            Part::Agents => digest_of(&(self.agents.root(), self.added.failures.root())),
            Part::Jobs => self.jobs_root(),
            Part::Scheduler => self.scheduler_root(),
            Part::Aggregator => self.aggregator_root(),
            Part::Accounting => self.accounting_root(),
            Part::Verification if self.added.alert.is_empty() => self.added.verification.root(),
            Part::Verification => digest_of(&(self.added.verification.root(), self.added.alert.root())),
        }
    }

    /// Without the parts that are empty, because logs from before they existed recorded the root without them.
    fn jobs_root(&mut self) -> Digest {
        let Added { paused, ended_at, earlier_stages, provider_counts, .. } = &mut self.added;
        let root = if paused.is_empty() { self.jobs.root() } else { digest_of(&(self.jobs.root(), paused.root())) };
        let root = if ended_at.is_empty() { root } else { digest_of(&(root, ended_at.root())) };
        match earlier_stages.is_empty() && provider_counts.is_empty() {
            true => root,
            false => digest_of(&(root, earlier_stages.root(), provider_counts.root())),
        }
    }

    /// See [`World::jobs_root`].
    fn scheduler_root(&mut self) -> Digest {
        let Added { excused_counts, recalls, backups, job_rotation, placement, numbers, .. } = &mut self.added;
        let root = match (excused_counts.is_empty(), recalls.is_empty()) {
            (true, true) => self.scheduler.root(),
            (false, true) => digest_of(&(self.scheduler.root(), excused_counts.root())),
            (_, false) => digest_of(&(self.scheduler.root(), excused_counts.root(), recalls.root())),
        };
        let root = match backups.is_empty() && job_rotation.is_empty() {
            true => root,
            false => digest_of(&(root, backups.root(), job_rotation.root())),
        };
        let root = if placement.is_empty() { root } else { digest_of(&(root, placement.root())) };
        if numbers.is_empty() { root } else { digest_of(&(root, numbers.root())) }
    }

    /// See [`World::jobs_root`].
    fn aggregator_root(&mut self) -> Digest {
        let Added { partitions, vacant_partitions, .. } = &mut self.added;
        let root = self.aggregator.root();
        let root = if partitions.is_empty() { root } else { digest_of(&(root, partitions.root())) };
        if vacant_partitions.is_empty() { root } else { digest_of(&(root, vacant_partitions.root())) }
    }

    /// See [`World::jobs_root`].
    fn accounting_root(&mut self) -> Digest {
        let Added { paid_by_hub, warranties, .. } = &mut self.added;
        match (paid_by_hub.is_empty(), warranties.is_empty()) {
            (true, true) => self.accounting.root(),
            (false, true) => digest_of(&(self.accounting.root(), paid_by_hub.root())),
            (_, false) => digest_of(&(self.accounting.root(), paid_by_hub.root(), warranties.root())),
        }
    }

    /// # Panics
    /// If there is no such job. Facts and decisions name only jobs that exist.
    pub(crate) fn job(&self, job: JobId) -> &jobs::Job {
        self.jobs.jobs.get(&job).expect("facts and decisions name only jobs that exist")
    }

    /// # Panics
    /// If the agent is not enrolled. Facts and decisions name only agents that are.
    pub(crate) fn agent(&self, agent: AgentId) -> &agents::Agent {
        self.agents.agents.get(&agent).expect("facts and decisions name only enrolled agents")
    }
}
