//! Explains jobs that are waiting because of a storage or network outage of the hub.

use super::{Explainer, Reason};
use crate::jobs::Job;
use forge_event::{EventIndex, JobId};

/// A storage or network outage of the hub that delays work.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    pub reason: Reason,
    pub since: EventIndex,
    pub text: &'static str,
}

impl Explainer<'_> {
    /// Returns the outage of the hub's storage, if there is one.
    pub fn storage_outage(&self) -> Option<Outage> {
        let outage = self.cluster.storage_outage()?;
        Some(Outage { reason: Reason::WaitingForStorage, since: outage.started, text: outage.fault.describe() })
    }

    /// Returns an outage while leases are paused because the hub has lost contact with all agents.
    pub fn network_outage(&self) -> Option<Outage> {
        let text =
            "The hub has lost touch with its agents; they keep their leases while the hub waits for them to reconnect";
        Some(Outage { reason: Reason::WaitingForAgents, since: self.agents.losses().paused_by()?, text })
    }

    /// Returns the outage that a job may be waiting for, unless the job would be waiting anyway.
    ///
    /// A network outage counts only if a disconnected agent holds one of the job's leases.
    pub(super) fn outage_of(&self, id: JobId, job: &Job) -> Option<Outage> {
        // An open job whose tasks have all finished is waiting for its user to add more, not for the hub.
        let is_idle = job.accepts_tasks() && job.funding.is_some() && job.folded_count == job.shard_count;
        let is_blocked = job.paused.is_some() || job.is_awaiting_dependencies() || self.jobs.is_unfunded(id);
        if job.ended.is_some() || is_idle || is_blocked {
            return None;
        }
        let mut lease_holders = self.scheduler.leases().of_job(id).map(|(agent, _)| &self.agents[agent]);
        if let Some(outage) = self.network_outage()
            && lease_holders.any(|agent| agent.session.is_none())
        {
            return Some(outage);
        }
        self.storage_outage()
    }
}
