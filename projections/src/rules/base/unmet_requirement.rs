//! Why no agent can run a job, and what would change that.
//!
//! A job's *demand* is what its shards require of an agent, and is split into an ordered list of *conditions*. A
//! condition either is a requirement, such as an amount of memory, or concerns *consent*: tasks run a client's own
//! program, which both the project and the agent's owner have to allow. A `Refusal` names the consent that is missing.
//! The *closest* agents are those that pass the most conditions before they fail one.
//!
//! Tasks that run *in place* use their submitter's own folder and environment. A *pool* is a source of machines that
//! starts agents on demand.

use crate::demand::ConsentNeeded;
use crate::demand::{Demand, Providers, size};
use crate::jobs::{Job, Stage};
use crate::rejection::{Admitted, Rejection};
use crate::remedy::Remedy;
use crate::scheduler::{Condition, Refusal, Test};
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_event::{AgentId, CommandConsent, DurationMs, Failure, ProviderId, Resources};

/// Maximum number of providers that a message lists.
const PROVIDERS_LISTED_MAX: usize = 5;
const POOLS_LISTED_MAX: usize = 5;
const VOLUMES_LISTED_MAX: usize = 16;
/// Maximum number of software versions or GPU models that a message lists.
const ALTERNATIVES_LISTED_MAX: usize = 8;

/// Why none of a set of agents can run a job. It describes the first unmet condition of the agents that come closest to
/// qualifying.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnmetRequirement {
    /// A clause that says what is missing.
    pub detail: String,
    pub remedies: Vec<Remedy>,
    /// The unmet requirement, with what the agents that come closest have instead. `None` if what is missing is not a
    /// requirement but a permission, such as that of an agent's owner.
    pub requirement: Option<String>,
}

impl UnmetRequirement {
    /// Describes the first condition of a demand that stops the `agents` which come closest to meeting it. Returns
    /// `None` if one of them meets every condition, or there are no conditions.
    pub fn find(world: &World, demand: &Demand, agents: impl Iterator<Item = AgentId>) -> Option<UnmetRequirement> {
        let fleet = world.scheduler.fleet();
        let conditions = fleet.conditions_of(demand);
        let passed_counts: Vec<(AgentId, usize)> =
            agents.map(|id| (id, fleet.passed_count(id, demand, &conditions))).collect();
        let passed_max = passed_counts.iter().map(|(_, count)| *count).max().unwrap_or(0);
        let closest_agents: Vec<AgentId> =
            passed_counts.iter().filter(|(_, count)| *count == passed_max).map(|(id, _)| *id).collect();
        // This is the first condition that the closest agents fail.
        let condition = conditions.get(passed_max)?;
        Some(match &condition.test {
            // The condition is that this refusal does not apply, so the agents lack some consent.
            Test::Lacks(_) if let Some(providers) = demand.providers => {
                not_permitted(world, providers, &closest_agents)
            }
            Test::Lacks(refusal) => refused(world, *refusal, demand.permissions()?, &closest_agents),
            // The condition is a requirement, and `part` is a demand that consists of that alone.
            Test::Meets(part) => {
                let agent_noun =
                    if closest_agents.len() == passed_counts.len() { "agent" } else { "otherwise eligible agent" };
                let unit = if demand.consent.is_some() { "task" } else { "shard" };
                let detail = unmet(world, condition, &closest_agents, agent_noun, unit);
                let alternatives = alternatives(world, condition, &closest_agents);
                let available = alternatives.as_ref().map_or(String::new(), |others| format!(" (available: {others})"));
                let remedy = match condition.feature() {
                    Some(feature) => Remedy::UpgradeAgent(feature.into()),
                    None => Remedy::AddAgent(condition.name.clone(), part.kind.clone(), part.required.clone().into()),
                };
                let requirement = Some(format!("{}{available}", condition.name));
                let remedies = [remedy].into_iter().chain(provider_to_allow(world, demand, &passed_counts)).collect();
                UnmetRequirement { detail: detail + &available, remedies, requirement }
            }
        })
    }
}

/// Returns the remedy of allowing a provider, if one of these agents lacks only that in order to run a built-in job.
fn provider_to_allow(world: &World, demand: &Demand, agents: &[(AgentId, usize)]) -> Option<Remedy> {
    let name = world.tenants.project(demand.providers?.project())?.name.clone();
    let unrestricted = Demand { providers: None, ..demand.clone() };
    let (agent, _) = agents.iter().find(|(id, _)| world.scheduler.fleet().meets(*id, &unrestricted))?;
    Some(Remedy::AllowProvider(name, providers_of(world, &[*agent]).0))
}

/// Returns the secrets or volumes that are `missing` on the agent that lacks the fewest.
fn fewest_missing(world: &World, agents: &[AgentId], missing: impl Fn(&CommandConsent) -> Vec<String>) -> Vec<String> {
    let lists = agents.iter().map(|id| missing(&world.agents[*id].capabilities.commands));
    lists.min_by_key(Vec::len).unwrap_or_default()
}

fn describe_missing(what: &str, project_name: &str, names: &[String]) -> String {
    format!("no agent provides all of the job's {what} for project `{project_name}` (missing: {})", names.join(", "))
}

/// Lists the named volumes that these agents offer to the job's project. Volumes that are paths are left out.
fn offered_volumes(world: &World, agents: &[AgentId], needed: &ConsentNeeded) -> String {
    let mut names: BTreeSet<&str> = BTreeSet::new();
    for (entry, volume) in agents.iter().flat_map(|id| &world.agents[*id].capabilities.commands.volumes) {
        if CommandConsent::is_entry_for(entry, needed.project, &needed.project_name) && !volume.starts_with('/') {
            names.insert(volume);
        }
    }
    Vec::from_iter(names.into_iter().take(VOLUMES_LISTED_MAX)).join(", ")
}

/// Returns the name of the first provider of these agents, and a list of the first few.
fn providers_of(world: &World, agents: &[AgentId]) -> (Option<String>, String) {
    let providers: BTreeSet<ProviderId> = agents.iter().map(|id| world.agents[*id].provider).collect();
    let names = providers.iter().filter_map(|id| Some(world.agents.provider(*id)?.name.clone()));
    let listed = Vec::from_iter(names.take(PROVIDERS_LISTED_MAX));
    let more = if providers.len() > listed.len() { ", …" } else { "" };
    (listed.first().cloned(), listed.join(", ") + more)
}

/// Describes why the providers of these `agents` may not compute a job of a built-in kind.
fn not_permitted(world: &World, providers: Providers, agents: &[AgentId]) -> UnmetRequirement {
    let name = world.tenants.project(providers.project()).map(|project| project.name.clone()).unwrap_or_default();
    let (first, listed) = providers_of(world, agents);
    let listed = if agents.is_empty() { listed } else { format!(" ({listed})") };
    let mut remedies = vec![Remedy::AllowProvider(name.clone(), first)];
    let detail = match providers {
        Providers::AllowedBy(_) => {
            remedies.push(Remedy::AllowAnyProvider(name.clone()));
            format!("the job has input files, and project `{name}` has not allowed the provider of any agent{listed}")
        }
        Providers::NotDisallowedBy(_) => format!("project `{name}` has disallowed the provider of every agent{listed}"),
    };
    UnmetRequirement { detail, remedies, requirement: None }
}

/// Describes the permission that is missing for the job to run on `closest`, the agents that come closest to
/// qualifying, and how to grant it.
fn refused(world: &World, refusal: Refusal, needed: &ConsentNeeded, closest: &[AgentId]) -> UnmetRequirement {
    let project = needed.project;
    let name = &needed.project_name;
    // For a job that runs in place, describe a lack of the owner's consent as a lack of access to the folder.
    let refusal = if refusal == Refusal::Owner && needed.in_place.is_some() { Refusal::Folder } else { refusal };
    let (detail, remedies) = match refusal {
        Refusal::Owner => {
            let mut detail = format!("no agent's owner has allowed the commands of project `{name}`");
            let mut remedies = Vec::new();
            if closest.is_empty() {
                remedies.push(Remedy::InviteAgent);
            }
            remedies.push(Remedy::AllowCommands(name.clone()));
            if world.scheduler.fleet().allowed_providers(project).next().is_none() {
                detail += ", and the project has allowed no provider";
                remedies.push(Remedy::AllowProvider(name.clone(), None));
            }
            (detail, remedies)
        }
        Refusal::Project => {
            let (first, listed) = providers_of(world, closest);
            let detail =
                format!("project `{name}` has not allowed any provider whose agents accept its commands ({listed})");
            (detail, vec![Remedy::AllowProvider(name.clone(), first)])
        }
        Refusal::Network => (
            format!("the job needs the network, but no agent that runs the commands of project `{name}` allows it"),
            vec![Remedy::AllowNetwork(name.clone())],
        ),
        Refusal::Secret => {
            let secrets = fewest_missing(world, closest, |given| needed.missing_secrets(given).cloned().collect());
            let detail = describe_missing("secrets", name, &secrets);
            (detail, secrets.into_iter().map(Remedy::ProvideSecret).collect())
        }
        Refusal::Volume => {
            let volumes = fewest_missing(world, closest, |given| needed.missing_volumes(given).cloned().collect());
            let mut detail = describe_missing("volumes", name, &volumes);
            let offered = offered_volumes(world, closest, needed);
            if !offered.is_empty() {
                detail += &format!("; agents offer {offered}");
            }
            (detail, volumes.into_iter().map(Remedy::ProvideVolume).collect())
        }
        Refusal::Folder => (
            "the job runs in place (directly in your folder), but no agent is yours, or offers your folder in a \
             writable volume"
                .into(),
            vec![Remedy::RunInCopy, Remedy::StartOwnAgent],
        ),
        Refusal::Submitter => {
            let provider = closest.first().and_then(|id| world.agents.provider(world.agents[*id].provider));
            let name = provider.map(|provider| provider.name.clone()).unwrap_or_default();
            let detail = format!(
                "provider `{name}` offers your folder, but may not have your environment, because you have not trusted \
                 that provider with it"
            );
            (detail, vec![Remedy::TrustProvider(name), Remedy::RunInCopy, Remedy::StartOwnAgent])
        }
        Refusal::Quarantine => (
            format!("every agent that may run the commands of project `{name}` is quarantined or removed"),
            vec![Remedy::ReleaseAgent],
        ),
        Refusal::Outvoted => (
            format!(
                "every agent that could run the job was outvoted in project `{name}` (other agents agreed on a \
                 different result), and gets only verified work"
            ),
            vec![Remedy::ClearAgent(name.clone(), None)],
        ),
    };
    UnmetRequirement { detail, remedies, requirement: None }
}

/// Returns the name of software that is written `NAME-VERSION`, such as `python-3.12`.
fn without_version(software: &str) -> Option<&str> {
    let (name, version) = software.rsplit_once('-')?;
    let is_version = !version.is_empty() && version.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if is_version { Some(name) } else { None }
}

/// Lists what the `closest` agents have instead of the GPU or the software version that `condition` asks for.
///
/// Returns `None` if the condition is about something else, or the agents have nothing to list.
fn alternatives(world: &World, condition: &Condition, closest: &[AgentId]) -> Option<String> {
    let Test::Meets(part) = &condition.test else { return None };
    let declared = closest.iter().map(|id| &world.agents[*id].capabilities);
    let offered_instead: BTreeSet<&str> = if part.required.gpu.is_some() {
        declared.filter_map(|agent| agent.gpu.as_deref()).collect()
    } else {
        let wanted = without_version(part.required.software.first()?)?;
        let software = declared.flat_map(|agent| &agent.software).map(String::as_str);
        software.filter(|software| without_version(software) == Some(wanted)).collect()
    };
    if offered_instead.is_empty() {
        return None;
    }
    let more = if offered_instead.len() > ALTERNATIVES_LISTED_MAX { ", …" } else { "" };
    let listed: Vec<&str> = offered_instead.into_iter().take(ALTERNATIVES_LISTED_MAX).collect();
    Some(listed.join(", ") + more)
}

/// Describes a requirement that none of the `closest` agents meets. `agent` is the noun for one of them, and `unit` is
/// the noun for a piece of the job: "task" or "shard".
fn unmet(world: &World, condition: &Condition, closest: &[AgentId], agent: &str, unit: &str) -> String {
    let capacities = closest.iter().map(|id| world.scheduler.fleet()[*id].capacity);
    // The largest amount of each resource that any of these agents has.
    let most = capacities.fold(Resources::NONE, Resources::at_least);
    let need = match &condition.test {
        Test::Meets(part) => part.resources(),
        Test::Lacks(_) => Resources::NONE,
    };
    let exceeds = |what: &str, need: String, most: String| {
        format!("each {unit} needs {need} {what}, but no {agent} has more than {most}")
    };
    if let Some(feature) = condition.feature() {
        format!("no {agent} runs a release that supports `{feature}`")
    } else if need.cpus > most.cpus.max(1) {
        exceeds("CPUs", need.cpus.to_string(), most.cpus.to_string())
    } else if need.memory_bytes > most.memory_bytes {
        exceeds("of memory", size(need.memory_bytes), size(most.memory_bytes))
    } else if need.disk_bytes > most.disk_bytes {
        exceeds("of disk space", size(need.disk_bytes), size(most.disk_bytes))
    } else {
        format!("no {agent} meets the job's requirement {}", condition.name)
    }
}

/// Returns whether a known agent, or a machine that a pool can start, could run a shard.
fn could_run(world: &World, demand: &Demand) -> bool {
    world.scheduler.fleet().any_meets(demand) || world.pools_for(demand).next().is_some()
}

/// Explains why the pools that serve the project cannot meet `demand`, if the project has any.
fn unmet_by_pools(world: &World, demand: &Demand) -> Option<String> {
    let project = demand.permissions()?.project;
    let pools = world.agents.pools().iter().filter(|(_, pool)| pool.is_live() && world.is_pool_of(pool, project));
    let clauses = pools.take(POOLS_LISTED_MAX).filter_map(|(_, pool)| {
        let condition = world.pool_excluded_by(pool, demand, DurationMs(0))?;
        Some(format!("pool `{}` does not meet the condition `{condition}`", pool.name))
    });
    clauses.reduce(|all, clause| all + "; " + &clause)
}

/// Rejects a job that no known agent or pool could run, unless its client has allowed it to wait (`may_wait`).
///
/// If no agent has ever connected, jobs of built-in kinds are accepted anyway. Jobs of tasks are not, because they need
/// the permission of an agent's owner.
pub fn check_schedulable(world: &World, demand: &Demand, may_wait: bool) -> Admitted {
    let fleet = world.scheduler.fleet();
    if may_wait || (demand.permissions().is_none() && !fleet.any_has_connected()) || could_run(world, demand) {
        return Ok(());
    }
    // An agent has a class, which describes its capabilities, from its first session on.
    let ever_connected = world.agents.iter().map(|(id, _)| id).filter(|id| fleet.class_of(*id).is_some());
    let Some(UnmetRequirement { detail, remedies, .. }) = UnmetRequirement::find(world, demand, ever_connected) else {
        return Ok(());
    };
    Err(match unmet_by_pools(world, demand) {
        None => Rejection::Unschedulable { detail, remedies },
        // Describe both the pools and the agents, unless there are no agents to describe.
        Some(pools_detail) if fleet.any_has_connected() || demand.in_place().is_some() => {
            let remedies = [Remedy::AdaptPool].into_iter().chain(remedies).collect();
            Rejection::Unschedulable { detail: format!("{pools_detail}; {detail}"), remedies }
        }
        Some(detail) => Rejection::Unschedulable { detail, remedies: vec![Remedy::AdaptPool] },
    })
}

/// Returns the failure for a job in which one task asks for more resources than any known agent or pool has, because
/// that task would hold up all later ones. Returns `None` if there is no such task, or if the client has allowed the
/// job to wait.
pub fn too_large_task(world: &World, job: &Job, stage: &Stage) -> Option<Failure> {
    let mut largest_tasks = stage.needs.columns().map(|column| stage.shards.first + column.largest_task());
    let task = largest_tasks.find(|task| !job.submitted.allow_wait && !could_run(world, &stage.demand_of(*task)))?;
    Some(Failure::TaskTooLarge(task, stage.demand_of(task).resources()))
}

/// Returns a clause that names the requirement which keeps the `excluded` agents from running a job, or nothing if
/// there is no such agent. It explains why too few agents can verify the job.
pub fn what_others_lack(world: &World, demand: &Demand, excluded: impl Fn(AgentId) -> bool) -> String {
    let mut others = world.agents.connected().filter(|id| excluded(*id)).peekable();
    let unmet = if others.peek().is_some() { UnmetRequirement::find(world, demand, others) } else { None };
    let requirement = unmet.and_then(|unmet| unmet.requirement);
    requirement.map(|name| format!("; the other agents do not meet the requirement {name}")).unwrap_or_default()
}
