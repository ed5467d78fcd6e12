//! A project's consent to the providers that may run its tasks.

use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::World;
use alloc::collections::BTreeSet;
use forge_event::{AgentCleared, JobId, ProjectConsentSet, RequestOrigin};

/// Maximum number of providers that one project can allow.
const ALLOWED_PROVIDERS_MAX: usize = 1024;

/// Checks a change to the providers that a project allows to run its tasks.
pub(super) fn admit(world: &World, by: Option<&RequestOrigin>, e: &ProjectConsentSet) -> Admitted {
    world.tenants.require_access(by, e.project)?;
    world.agents.require_provider(e.provider)?;
    let others = world.scheduler.workers().allowed_providers(e.project).filter(|provider| *provider != e.provider);
    ensure(others.count() < ALLOWED_PROVIDERS_MAX, || Rejection::QuotaExceeded {
        detail: alloc::format!("project {} already allows {ALLOWED_PROVIDERS_MAX} providers", e.project),
    })
}

/// Checks that an agent which an administrator clears has been outvoted in the project.
pub(super) fn admit_clearing(world: &World, by: Option<&RequestOrigin>, e: &AgentCleared) -> Admitted {
    world.tenants.require_access(by, e.project)?;
    ensure(world.scheduler.workers().outvoted_in(e.project, e.agent).is_some(), || {
        Rejection::invalid_transition("clear the agent", "it is not outvoted in this project")
    })
}

/// Records a project's consent. If it is withdrawn, the provider's agents lose the tasks that they hold.
pub(super) fn set(world: &mut World, e: &ProjectConsentSet) {
    world.scheduler.workers_mut().set_consent(e);
    if e.is_allowed {
        return;
    }
    let jobs_with_tasks = world.jobs.of_project_from(e.project, JobId(0)).filter(|id| world.jobs[*id].has_tasks());
    let lease_holders = jobs_with_tasks.flat_map(|id| world.scheduler.leases().of_job(id)).map(|(agent, _)| agent);
    for agent in lease_holders.filter(|id| world.agents[*id].provider == e.provider).collect::<BTreeSet<_>>() {
        world.scheduler.withdraw_unconsented(agent, &world.jobs, world.batch.index);
    }
}
