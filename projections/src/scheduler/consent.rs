//! Consent: a task runs a project's own program, so both the agent's owner and the project have to agree.
//!
//! The owner's side is part of the agent's class. The project's side is looked up in every search, so that a change
//! applies to unfinished jobs at once.

use super::{AgentClass, Scheduler, Workers};
use crate::cluster::Deadline;
use crate::demand::Demand;
use crate::jobs::Jobs;
use alloc::collections::BTreeSet;
use forge_event::{AgentId, EventIndex, JobId, ProjectConsentSet, ProjectId, ProviderId};

/// Why an agent may not run a project's tasks, in the order in which the reasons are checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The agent's owner has not allowed the project.
    Owner,
    /// The project has not allowed the agent's provider.
    Project,
    /// The tasks need the network, which the owner has not allowed.
    Network,
    /// The tasks need a secret that the owner does not provide for the project.
    Secret,
    /// The tasks need a volume that the owner does not provide for the project.
    Volume,
    /// The agent is quarantined or removed, and nobody could check its results.
    Quarantine,
}

impl Workers {
    /// Returns the providers that a project has allowed to run its tasks, in ascending order.
    pub fn allowed_providers(&self, project: ProjectId) -> impl Iterator<Item = ProviderId> {
        self.allowed_providers.of(project).map(|(provider, ())| *provider)
    }

    /// Returns the first reason why an agent may not run shards with this demand, going by its current or last session.
    pub fn refusal(&self, id: AgentId, demand: &Demand) -> Option<Refusal> {
        // A demand that needs no consent is never refused.
        demand.consent.as_ref()?;
        let Some(class) = self.class_of(id) else { return Some(Refusal::Owner) };
        match self.class_refusal(class, demand) {
            None if self[id].is_suspect => Some(Refusal::Quarantine),
            refusal => refusal,
        }
    }

    /// Returns the first consent that agents of a class lack for a demand, if any.
    pub(super) fn class_refusal(&self, class: &AgentClass, demand: &Demand) -> Option<Refusal> {
        let needed = demand.consent.as_ref()?;
        match class.commands.as_ref().filter(|(_, given)| given.allows(needed.project, &needed.project_name)) {
            None => Some(Refusal::Owner),
            Some((provider, _)) if !self.allowed_providers.contains(&(needed.project, *provider)) => {
                Some(Refusal::Project)
            }
            Some((_, given)) if needed.network && !given.network => Some(Refusal::Network),
            Some((_, given)) if needed.missing_secrets(given).next().is_some() => Some(Refusal::Secret),
            Some((_, given)) => needed.missing_volumes(given).next().map(|_| Refusal::Volume),
        }
    }

    pub(crate) fn set_consent(&mut self, e: &ProjectConsentSet) {
        self.allowed_providers.set_member((e.project, e.provider), e.is_allowed);
    }

    pub(crate) fn forget_project(&mut self, project: ProjectId) {
        self.allowed_providers.take_of(project);
    }
}

impl Scheduler {
    /// Makes an agent's leases due for revocation if either side no longer consents to them, because of event `cause`.
    pub(crate) fn withdraw_unconsented(&mut self, agent: AgentId, jobs: &Jobs, cause: EventIndex) {
        // Two refusals block only new leases, and leave running ones alone: quarantine, and a missing volume, whose
        // file server may only be slow.
        let is_refused = |id: &JobId| {
            self.workers
                .refusal(agent, &jobs[*id].demand(0))
                .is_some_and(|refusal| !matches!(refusal, Refusal::Quarantine | Refusal::Volume))
        };
        let refused: BTreeSet<JobId> = self.leases.of(agent).iter().map(|grant| grant.job).filter(is_refused).collect();
        if !refused.is_empty() {
            self.withdraw_leases(agent, &refused, cause);
        }
    }

    /// Makes an agent's leases of some jobs due for revocation, because of the event `cause`.
    pub(crate) fn withdraw_leases(&mut self, agent: AgentId, jobs: &BTreeSet<JobId>, cause: EventIndex) {
        self.leases.retime(agent, |grant| {
            if jobs.contains(&grant.job) {
                // A deadline of zero has already passed.
                grant.deadline = Deadline::default();
                grant.limit = Deadline::default();
                grant.withdrawn.get_or_insert(cause);
            }
        });
    }
}
