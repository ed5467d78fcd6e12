//! Permissions for running tasks: which providers a project allows to run its tasks, and which providers and agents a
//! user allows to receive the user's environment.

use super::base::access::require_self;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::World;
use alloc::collections::BTreeSet;
use forge_event::{AgentClaimed, AgentCleared, JobId, ProjectConsentSet, ProviderId, RequestOrigin, UserConsentSet};

/// Maximum number of providers that one project can allow.
const ALLOWED_PROVIDERS_MAX: usize = 1024;

/// Checks a change to the providers that a project allows to run its tasks.
pub(super) fn admit(world: &World, by: Option<&RequestOrigin>, e: &ProjectConsentSet) -> Admitted {
    world.tenants.require_access(by, e.project)?;
    world.agents.require_provider(e.provider)?;
    // The provider itself is not counted, so that a project at the limit can still repeat or withdraw its consent.
    let others = world.scheduler.fleet().allowed_providers(e.project).filter(|provider| *provider != e.provider);
    ensure(others.count() < ALLOWED_PROVIDERS_MAX, || Rejection::QuotaExceeded {
        detail: alloc::format!(
            "project {} already allows {ALLOWED_PROVIDERS_MAX} providers, which is the limit; disallow one first",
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

/// Records whether a project allows a provider to run its tasks. If the permission is withdrawn, the provider's agents
/// lose the project's tasks that they hold.
pub(super) fn set(world: &mut World, e: &ProjectConsentSet) {
    world.scheduler.fleet_mut().set_consent(e);
    if !e.is_allowed {
        withdraw(world, e.provider, world.jobs.of_project_from(e.project, JobId(0)).collect());
    }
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
        withdraw(world, e.provider, jobs.map(|(id, _)| id).collect());
    }
}

/// Takes the tasks of `jobs` away from the agents of `provider` that are no longer allowed to run them.
fn withdraw(world: &mut World, provider: ProviderId, jobs: BTreeSet<JobId>) {
    let jobs_with_tasks = jobs.into_iter().filter(|id| world.jobs[*id].has_tasks());
    let lease_holders = jobs_with_tasks.flat_map(|id| world.scheduler.leases().of_job(id)).map(|(agent, _)| agent);
    for agent in lease_holders.filter(|id| world.agents[*id].provider == provider).collect::<BTreeSet<_>>() {
        world.scheduler.withdraw_unconsented(agent, &world.jobs, world.batch.index);
    }
}
