//! Permissions for running jobs: which providers a project allows to have its programs and files, and which providers
//! and agents a user allows to receive the user's environment.

use super::base::access::require_self;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::{
    AgentClaimed, AgentCleared, JobId, ProjectConsentSet, ProjectId, ProjectOpened, ProviderId, RequestOrigin,
    UserConsentSet,
};

/// Maximum number of providers that one project can allow, and separately disallow.
const ALLOWED_PROVIDERS_MAX: usize = 1024;

/// Checks a change to the providers that a project allows.
pub(super) fn admit(world: &World, by: Option<&RequestOrigin>, e: &ProjectConsentSet) -> Admitted {
    world.tenants.require_access(by, e.project)?;
    world.agents.require_provider(e.provider)?;
    let fleet = world.scheduler.fleet();
    // The provider itself is not counted, so that a project at the limit can still repeat its choice.
    let is_other = |provider: &ProviderId| *provider != e.provider;
    let (count, does, fix) = if e.is_allowed {
        (fleet.allowed_providers(e.project).filter(is_other).count(), "allows", "disallow")
    } else {
        (fleet.disallowed_providers(e.project).filter(is_other).count(), "disallows", "allow")
    };
    // A withdrawal always succeeds.
    let is_withdrawal = !e.is_allowed && fleet.allowed_providers(e.project).any(|provider| provider == e.provider);
    ensure(count < ALLOWED_PROVIDERS_MAX || is_withdrawal, || Rejection::QuotaExceeded {
        detail: alloc::format!(
            "project {} already {does} {ALLOWED_PROVIDERS_MAX} providers, which is the limit; {fix} one first",
            e.project
        ),
    })
}

/// Checks a request to lift an agent's restriction to verified work in a project. The agent must have that restriction,
/// which it gets when other agents outvote one of its results.
pub(super) fn admit_clearing(world: &World, by: Option<&RequestOrigin>, e: &AgentCleared) -> Admitted {
    world.tenants.require_access(by, e.project)?;
    ensure(world.scheduler.fleet().outvoted_in(e.project, e.agent).is_some(), || {
        Rejection::invalid_transition(
            "clear the agent",
            "it is not outvoted in this project, so it has no restriction to lift",
        )
    })
}

/// Records whether a project allows a provider. If not, the provider's agents lose the project's work that they hold.
pub(super) fn set(world: &mut World, e: &ProjectConsentSet) {
    world.scheduler.fleet_mut().name_provider(e.provider, |id| &world.agents[id].capabilities);
    world.scheduler.fleet_mut().set_consent(e);
    enforce(world, e.project);
}

/// Records whether a project's built-in jobs may take their files to any provider.
pub(super) fn set_open(world: &mut World, e: &ProjectOpened) {
    world.scheduler.fleet_mut().set_open(e.project, e.is_open);
    enforce(world, e.project);
}

/// Applies a change of a project's consent to its unfinished jobs.
fn enforce(world: &mut World, project: ProjectId) {
    let jobs = world.jobs.of_project_from(project, JobId(0)).filter(|id| world.jobs.unfinished(*id).is_some());
    let jobs = Vec::from_iter(jobs);
    for &id in &jobs {
        if !world.jobs[id].has_tasks() {
            let providers = world.providers_of(id);
            world.jobs.set_providers(id, providers);
            // The queue is indexed by the job's demand.
            if world.scheduler.work(id).is_some() {
                world.scheduler.refresh_queue(id, &world.jobs[id]);
            }
        }
    }
    withdraw(world, jobs);
}

/// Checks a user's request to be registered as an agent's owner. The request must come from that user, and the agent
/// must name that user as its owner.
pub(super) fn admit_owner(world: &World, by: Option<&RequestOrigin>, e: &AgentClaimed) -> Admitted {
    require_self(world, by, Some(e.user))?;
    let named = world.agents.get(e.agent).and_then(|agent| agent.capabilities.commands.named_owner());
    ensure(named == Some(e.user), || Rejection::not_found(alloc::format!("your agent {}", e.agent)))
}

/// Records whether a user allows a provider to run tasks in the user's own folder and environment. If the permission is
/// withdrawn, the provider's agents lose the user's tasks of that sort.
pub(super) fn set_of_user(world: &mut World, e: &UserConsentSet) {
    world.scheduler.fleet_mut().set_user_consent(e);
    if !e.is_allowed {
        let jobs = world.jobs.iter().filter(|(_, job)| job.in_place().is_some_and(|folder| folder.user == e.user));
        withdraw(world, jobs.map(|(id, _)| id).collect());
    }
}

/// Takes the leases of `jobs` away from the agents that are no longer allowed to hold them.
fn withdraw(world: &mut World, jobs: Vec<JobId>) {
    let lease_holders = jobs.into_iter().flat_map(|id| world.scheduler.leases().of_job(id)).map(|(agent, _)| agent);
    for agent in BTreeSet::from_iter(lease_holders) {
        world.scheduler.withdraw_unconsented(agent, &world.jobs, world.batch.index);
    }
}
