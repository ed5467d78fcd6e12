//! Offline agents, indexed by the deadline or the job that keeps each of them in the state.

use crate::cluster::Deadline;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use alloc::vec::Vec;
use forge_event::{AgentId, JobId};
use serde::{Deserialize, Serialize};

/// For how long an offline agent stays in the state.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) enum Kept {
    Until(Deadline),
    /// The agent stays at least until this job has finished, because the job may still refer to the agent.
    ForJob(JobId),
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Absences {
    kept: CowMap<AgentId, Kept>,
    by_deadline: CowSet<(Deadline, AgentId)>,
    by_job: CowSet<(JobId, AgentId)>,
}

impl_root!(Absences { kept, by_deadline, by_job });

impl Absences {
    /// Returns the offline agent that is due to be removed from the state next, and the deadline at which it is
    /// removed.
    pub fn next_to_forget(&self) -> Option<(Deadline, AgentId)> {
        self.by_deadline.first().copied()
    }

    pub fn kept_for(&self, job: JobId) -> Vec<AgentId> {
        self.by_job.of(job).copied().collect()
    }

    /// Sets how long an offline agent stays in the state. With `None`, its removal is no longer scheduled.
    pub fn set(&mut self, id: AgentId, kept: Option<Kept>) {
        let old = match kept {
            Some(kept) => self.kept.insert(id, kept),
            None => self.kept.remove(&id),
        };
        // Remove the old entry from its index, and then add the new one to its own.
        for (entry, is_member) in [(old, false), (kept, true)] {
            match entry {
                Some(Kept::Until(deadline)) => self.by_deadline.set_member((deadline, id), is_member),
                Some(Kept::ForJob(job)) => self.by_job.set_member((job, id), is_member),
                None => {}
            }
        }
    }
}
