//! Which projects, providers and agents an API key may refer to. Anything else is reported as not found, so that a key
//! cannot learn whether it exists.

use crate::bodies;
use forge_api::{Code, Problem};
use forge_event::{AgentId, Permission, ProjectId, ProviderId, Scope, UserRole};
use forge_projections::World;
use forge_projections::agents::{Agent, Pool};
use forge_projections::tenants::Key;

/// Maximum number of projects that the error for an ambiguous name lists.
const CANDIDATES_MAX: usize = 10;

/// The part of the cluster that is visible to an API key.
#[derive(Clone, Copy)]
pub struct Access {
    project: Option<ProjectId>,
    /// The key's provider, if it is a provider key.
    pub provider: Option<ProviderId>,
    is_admin: bool,
    /// Whether the key has `audit:read`, and the request reads only data that an auditor is allowed to see.
    is_auditing: bool,
    /// Whether the key sees agents as their operator or provider does, rather than as a project's member.
    inspects_agents: bool,
}

impl Access {
    /// Returns what is visible to a key whose user has this role, in a request that needs `permission`.
    pub fn of(key: &Key, role: Option<UserRole>, permission: Permission) -> Access {
        Access {
            project: key.project,
            provider: key.provider,
            is_admin: key.has(Scope::ClusterAdmin),
            is_auditing: key.has(Scope::AuditRead) && permission.is_for_auditors(),
            inspects_agents: key.credential(role).may(Permission::InspectAgents),
        }
    }

    /// Returns whether the key belongs to this project, or sees them all.
    pub fn sees_project(self, id: ProjectId) -> bool {
        self.sees_all_projects() || self.project == Some(id)
    }

    /// Returns whether the key administers or audits the cluster.
    pub fn sees_all_projects(self) -> bool {
        self.is_admin || self.is_auditing
    }

    /// Returns whether the key may see this provider. A provider's key sees only its own provider. Any other key sees
    /// all of them, so the route must already have checked its permissions.
    pub fn sees_provider(self, id: ProviderId) -> bool {
        self.provider.is_none_or(|own| own == id)
    }

    /// Returns whether the key sees an enrolled agent. A member sees those that may run the project's tasks.
    pub fn sees_agent(self, world: &World, id: AgentId) -> bool {
        if self.inspects_agents {
            self.sees_provider(world.agents[id].provider)
        } else {
            self.project.is_some_and(|project| world.is_agent_of(id, project))
        }
    }

    /// Counts the connected agents that the key does not see, although they may compute its project's built-in jobs.
    pub fn unlisted_agent_count(self, world: &World) -> u64 {
        let Some(project) = self.project else { return 0 };
        let is_unlisted = |id: &AgentId| !self.sees_agent(world, *id) && world.may_compute_for(*id, project);
        world.agents.connected().filter(is_unlisted).count() as u64
    }

    /// Returns whether the key may see a pool, which starts a provider's machines on demand. The key sees the pool if
    /// it would see the pool's agents.
    pub fn sees_pool(self, world: &World, pool: &Pool) -> bool {
        if self.inspects_agents {
            self.sees_provider(pool.provider)
        } else {
            self.project.is_some_and(|project| world.is_pool_of(pool, project))
        }
    }

    /// Describes an agent that the key sees, with as much detail as it may know.
    pub fn describe_agent(self, world: &World, id: AgentId) -> forge_api::agent::Agent {
        let mut agent = match self.project {
            Some(project) if !self.inspects_agents => bodies::agent_for_member(id, project, world),
            _ if self.sees_all_projects() => bodies::agent_for_operator(id, world),
            _ => bodies::agent(id, &world.agents[id], world),
        };
        agent.outvoted_in = bodies::outvoted_in(id, world, |project| self.sees_project(project));
        agent
    }

    /// Resolves a project's ID or name. An ID takes precedence, and is not checked for existence.
    ///
    /// # Errors
    /// 404 if the key sees no such project, or 400 if it sees several of that name.
    pub fn project(self, world: &World, text: &str) -> Result<ProjectId, Problem> {
        let missing = || Problem::not_found(format!("project {text}"));
        if let Ok(id) = text.parse() {
            return if self.sees_project(id) { Ok(id) } else { Err(missing()) };
        }
        let named = world.tenants.projects().filter(|(id, project)| self.sees_project(*id) && project.name == text);
        match named.map(|(id, _)| id).take(CANDIDATES_MAX).collect::<Vec<_>>().as_slice() {
            [] => Err(missing()),
            [only] => Ok(*only),
            many => {
                let ids = many.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                let detail = format!("more than one project is named `{text}`: {ids}");
                Err(Problem::new(Code::InvalidRequest, detail).with_fix("use the project's ID"))
            }
        }
    }

    /// Parses a provider's ID, which is not checked for existence.
    ///
    /// # Errors
    /// 404 if it is malformed or the key belongs to another provider.
    pub fn provider(self, text: &str) -> Result<ProviderId, Problem> {
        let id = text.parse().ok().filter(|id| self.sees_provider(*id));
        id.ok_or_else(|| Problem::not_found(format!("provider {text}")))
    }

    /// Looks up an agent by its ID.
    ///
    /// # Errors
    /// 404 if it does not exist or the key does not see it.
    pub fn agent<'w>(self, world: &'w World, text: &str) -> Result<(AgentId, &'w Agent), Problem> {
        let found = text.parse::<AgentId>().ok().and_then(|id| Some((id, world.agents.get(id)?)));
        let found = found.filter(|(id, _)| self.sees_agent(world, *id));
        found.ok_or_else(|| Problem::not_found(format!("agent {text}")))
    }
}
