//! Consent: a task runs a project's own program, so both the agent's owner and the project have to agree. A shard
//! of a built-in kind runs our code, so it needs only the project's consent, and only if its job has input files.
//! If those files are on a volume, the shard needs the same consent as a task that reads the volume.
//!
//! The owner's side is part of the agent's class. The project's side is looked up in every search, so that a change
//! applies to unfinished jobs at once.
//!
//! A *class* is a group of agents with the same capabilities. A task runs *in place* if it works directly in the
//! submitter's folder, with that user's environment. Unless the agent is the submitter's own, that also needs the
//! submitter's consent. A task is *verified* if spot checks on other agents check its result. An agent is *outvoted* if
//! independent machines have agreed on another result than its own, and the project then gives it only verified tasks
//! for a while.

use super::{AgentClass, Fleet, Scheduler};
use crate::cluster::Deadline;
use crate::demand::{Demand, Providers};
use crate::jobs::Jobs;
use crate::judge::AGREEMENTS_MIN;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::{
    AgentId, EventIndex, Features, JobId, ProjectConsentSet, ProjectId, ProviderId, UserConsentSet, UserId,
};
use serde::{Deserialize, Serialize};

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
    /// The tasks run in place (in the submitter's folder), but the agent does not belong to the submitter, and none of
    /// its writable volumes contains that folder.
    Folder,
    /// The tasks run in place, but the submitter has not allowed the agent's provider.
    Submitter,
    /// The agent is quarantined or removed, and nobody could check its results.
    Quarantine,
    /// Other agents have outvoted one of this agent's results in the project, so it may run only verified jobs, and
    /// this job is not verified.
    Outvoted,
}

/// The restriction of an agent to a project's verified jobs, imposed because other agents outvoted one of its results.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Outvoted {
    /// The job in which the agent, or an earlier agent on the same machine, was first outvoted.
    pub job: JobId,
    /// How many more of the agent's results have to agree with those of other machines before the restriction is
    /// lifted.
    pub agreements_left: u8,
    /// Whether the agent has left, and a new agent on its machine has the same restriction.
    #[serde(default)]
    pub is_inherited: bool,
}

impl Fleet {
    /// Returns the providers that a project has allowed to have its programs and files, in ascending order.
    pub fn allowed_providers(&self, project: ProjectId) -> impl Iterator<Item = ProviderId> {
        self.allowed_providers.of(project).copied()
    }

    /// Returns the providers that get no work from a project, in ascending order.
    pub fn disallowed_providers(&self, project: ProjectId) -> impl Iterator<Item = ProviderId> {
        self.disallowed_providers.of(project).copied()
    }

    /// Returns whether a project's built-in jobs may take their files to providers that it has not allowed.
    pub fn is_open(&self, project: ProjectId) -> bool {
        self.open_projects.contains(&project)
    }

    /// Returns the providers that may compute a project's job of a built-in kind, or `None` if all may.
    pub(crate) fn providers_for(&self, project: ProjectId, has_files: bool) -> Option<Providers> {
        if has_files && !self.is_open(project) {
            Some(Providers::AllowedBy(project))
        } else {
            self.disallowed_providers(project).next().map(|_| Providers::NotDisallowedBy(project))
        }
    }

    /// Returns whether `providers` include one that projects have named, or else all those that none has named.
    fn includes(&self, providers: Providers, named: Option<ProviderId>) -> bool {
        match providers {
            Providers::AllowedBy(project) => named.is_some_and(|id| self.allowed_providers.contains(&(project, id))),
            Providers::NotDisallowedBy(project) => {
                named.is_none_or(|id| !self.disallowed_providers.contains(&(project, id)))
            }
        }
    }

    /// Returns the first reason why an agent may not run shards with this demand, going by its current or last session.
    pub fn refusal(&self, id: AgentId, demand: &Demand) -> Option<Refusal> {
        if demand.permissions().is_none() {
            return if self.includes(demand.providers?, Some(self[id].provider)) {
                None
            } else {
                Some(Refusal::Project)
            };
        }
        // An agent that has never connected has no class, and so its owner has allowed nothing yet.
        let Some(class) = self.class_of(id) else { return Some(Refusal::Owner) };
        // If both sides consent, the agent's own record can still rule it out.
        match self.class_refusal(class, demand) {
            None if self[id].is_suspect && demand.consent.is_some() => Some(Refusal::Quarantine),
            None if self.needs_checks(id, demand) => Some(Refusal::Outvoted),
            refusal => refusal,
        }
    }

    /// Returns the first permission that agents of a class lack in order to run tasks with this demand, or `None` if
    /// they have all of them.
    pub(super) fn class_refusal(&self, class: &AgentClass, demand: &Demand) -> Option<Refusal> {
        if demand.providers.is_some_and(|providers| !self.includes(providers, class.named_provider)) {
            return Some(Refusal::Project);
        }
        let needed = demand.permissions()?;
        // An owner can restrict an agent to verified tasks.
        if class.only_verifies && demand.consent.is_some() && !demand.features.contains(Features::VERIFY) {
            return Some(Refusal::Owner);
        }
        // `given` is what the agents' owner allows, and `needed` is what the tasks ask for.
        let Some((provider, given)) = &class.commands else { return Some(Refusal::Owner) };
        // Tasks that run in place on the submitter's own agent need no further consent from that user, whether as the
        // agent's owner or as the submitter.
        let is_own = needed.in_place.as_ref().is_some_and(|folder| class.owner == Some(folder.user));
        if !is_own && !given.allows(needed.project, &needed.project_name) {
            Some(Refusal::Owner)
        } else if !self.allowed_providers.contains(&(needed.project, *provider)) {
            Some(Refusal::Project)
        } else if !is_own && needed.network && !given.network {
            Some(Refusal::Network)
        } else if needed.missing_secrets(given).next().is_some() {
            Some(Refusal::Secret)
        } else if needed.missing_volumes(given).next().is_some() {
            Some(Refusal::Volume)
        } else if !is_own && needed.lacks_folder(given) {
            Some(Refusal::Folder)
        } else if !is_own && !self.is_trusted_with(demand, *provider) {
            Some(Refusal::Submitter)
        } else {
            None
        }
    }

    fn is_trusted_with(&self, demand: &Demand, provider: ProviderId) -> bool {
        demand.in_place().is_none_or(|folder| self.trusted_providers.contains(&(folder.user, provider)))
    }

    /// Returns the providers that a user allows to run their jobs in place, in ascending order.
    pub fn trusted_providers(&self, user: UserId) -> impl Iterator<Item = ProviderId> {
        self.trusted_providers.of(user).copied()
    }

    pub(crate) fn set_user_consent(&mut self, e: &UserConsentSet) {
        self.trusted_providers.set_member((e.user, e.provider), e.is_allowed);
        self.in_place_users.set_member(e.user, true);
    }

    /// Returns whether a user has ever registered as an agent's owner, or has set whether a provider may run their jobs
    /// in place. Such a user's API key may give access to their account on a machine, and to their stored environments.
    pub(crate) fn runs_in_place(&self, user: UserId) -> bool {
        self.in_place_users.contains(&user)
    }

    pub(crate) fn set_consent(&mut self, e: &ProjectConsentSet) {
        self.allowed_providers.set_member((e.project, e.provider), e.is_allowed);
        self.disallowed_providers.set_member((e.project, e.provider), !e.is_allowed);
    }

    pub(crate) fn set_open(&mut self, project: ProjectId, is_open: bool) {
        self.open_projects.set_member(project, is_open);
    }

    pub(crate) fn forget_project(&mut self, project: ProjectId) {
        self.allowed_providers.take_of(project);
        self.disallowed_providers.take_of(project);
        self.open_projects.remove(&project);
        self.outvoted.take_of(project);
    }

    /// Returns the restriction that limits an agent to a project's verified jobs because it was outvoted, or `None` if
    /// the agent is not restricted in that project.
    pub fn outvoted_in(&self, project: ProjectId, agent: AgentId) -> Option<Outvoted> {
        self.outvoted.get(&(project, agent)).copied()
    }

    /// Returns the projects in which an agent is restricted to verified jobs because it was outvoted.
    pub fn outvotes(&self, agent: AgentId) -> impl Iterator<Item = (ProjectId, Outvoted)> {
        let entries = self.outvoted.iter().filter(move |((_, other), _)| *other == agent);
        entries.map(|((project, _), outvoted)| (*project, *outvoted))
    }

    /// Returns every agent that a project gives only verified work, with that project.
    pub fn all_outvotes(&self) -> impl Iterator<Item = (ProjectId, AgentId, Outvoted)> {
        self.outvoted.iter().map(|((project, agent), outvoted)| (*project, *agent, *outvoted))
    }

    pub(crate) fn outvoted_of(&self, project: ProjectId) -> impl Iterator<Item = AgentId> {
        self.outvoted.of(project).map(|(agent, _)| *agent)
    }

    fn needs_checks(&self, id: AgentId, demand: &Demand) -> bool {
        demand.consent.as_ref().is_some_and(|needed| self.outvoted.contains(&(needed.project, id)))
            && !demand.features.contains(Features::VERIFY)
    }

    /// Returns whether an agent may not run shards with this demand even if its capabilities suit them, because it is
    /// excluded from their job, or is restricted to verified jobs and theirs is not one.
    pub(super) fn is_excluded_or_restricted(&self, id: AgentId, demand: &Demand) -> bool {
        demand.excludes(id) || self.needs_checks(id, demand)
    }

    pub(crate) fn set_outvoted(&mut self, project: ProjectId, agent: AgentId, job: JobId) {
        let job = self.outvoted_in(project, agent).map_or(job, |earlier| earlier.job);
        self.outvoted.insert((project, agent), Outvoted { job, agreements_left: AGREEMENTS_MIN, is_inherited: false });
    }

    /// Copies an agent's restrictions to verified work to `heir`, a new agent on the same machine. The `predecessor`
    /// keeps them too, in case it returns.
    pub(crate) fn pass_on_outvotes(&mut self, predecessor: AgentId, heir: AgentId) {
        for (project, outvoted) in Vec::from_iter(self.outvotes(predecessor)) {
            self.outvoted.insert((project, heir), Outvoted { is_inherited: false, ..outvoted });
            self.outvoted.insert((project, predecessor), Outvoted { is_inherited: true, ..outvoted });
        }
    }

    /// Returns the number of connected agents that could run shards with this demand, except that they were outvoted in
    /// the project and so may run only verified jobs.
    pub fn restricted_count(&self, demand: &Demand) -> usize {
        let Some(needed) = &demand.consent else { return 0 };
        let is_suitable = |id: &AgentId| {
            self[*id].is_connected
                && self.refusal(*id, demand) == Some(Refusal::Outvoted)
                && self[*id].capacity.covers(demand.resources())
                && self.class_of(*id).is_some_and(|class| class.meets(demand))
        };
        self.outvoted_of(needed.project).filter(is_suitable).count()
    }

    /// Counts a confirmed result of an agent that is restricted to a project's verified jobs, and lifts the restriction
    /// once the agent has enough of them.
    pub(crate) fn count_agreement(&mut self, project: ProjectId, agent: AgentId) {
        let Some(outvoted) = self.outvoted.get_mut(&(project, agent)) else { return };
        outvoted.agreements_left -= 1;
        if outvoted.agreements_left == 0 {
            self.clear_outvoted(project, agent);
        }
    }

    pub(crate) fn clear_outvoted(&mut self, project: ProjectId, agent: AgentId) {
        self.outvoted.remove(&(project, agent));
    }

    pub(crate) fn clear_outvoted_by(&mut self, job: JobId) {
        self.outvoted.retain(|_, outvoted| outvoted.job != job);
    }
}

impl Scheduler {
    /// Marks for revocation those of an agent's leases that its owner, the project or the submitter no longer allows.
    /// `cause` is the event that withdrew the permission.
    pub(crate) fn withdraw_unconsented(&mut self, agent: AgentId, jobs: &Jobs, cause: EventIndex) {
        // Some refusals block only new leases, and leave running ones alone: being quarantined or outvoted, and a
        // missing volume or folder, whose file server may only be slow. The first task's demand stands for the job's.
        let is_refused = |id: &JobId| {
            self.fleet.refusal(agent, &jobs[*id].demand(0)).is_some_and(|refusal| {
                !matches!(refusal, Refusal::Quarantine | Refusal::Outvoted | Refusal::Volume | Refusal::Folder)
            })
        };
        let refused: BTreeSet<JobId> = self.leases.of(agent).iter().map(|grant| grant.job).filter(is_refused).collect();
        if !refused.is_empty() {
            self.withdraw_leases(agent, &refused, cause);
        }
    }

    /// Makes an agent's leases of some jobs due for revocation, because of the event `cause`.
    ///
    /// A grant is the set of leases from one assignment. Its `limit`, beyond which it cannot be renewed, is cleared
    /// along with its deadline, so that no renewal can revive it.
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
