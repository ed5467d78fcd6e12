//! Totals over the whole cluster, for the first page of an operator's dashboard.
//!
//! The cost is one pass over the agents, the providers and the jobs in memory. Nothing is read from the log or the
//! disk.

use super::agent::busy_cpus;
use forge_api::cluster_summary::{
    ClusterSummary, CreditSummary, FleetSize, Incident, IncidentKind, ProviderSummary, RegionSummary, WorkSummary,
};
use forge_api::set_aside::NamedAgent;
use forge_api::text::signed_credits;
use forge_event::{AgentId, Credits, DurationMs, JobId, ProjectId, ProviderId, Timestamp, TrustLevel};
use forge_projections::World;
use forge_projections::explain::Explainer;
use forge_projections::ledger::Account;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Maximum number of regions, and of providers, that are listed.
const GROUPS_MAX: usize = 8;
const INCIDENTS_MAX: usize = 5;
/// How long the removal of a dishonest agent is reported. A quarantine is reported for as long as it lasts.
const REMOVAL_REPORTED_FOR: DurationMs = DurationMs(86_400_000);

/// Summarizes the cluster at the time `now`.
pub fn cluster_summary(world: &World, now: Timestamp) -> ClusterSummary {
    let fleet = Fleet::of(world);
    let incidents = incidents(world, now);
    ClusterSummary {
        fleet: fleet.total,
        regions: largest_regions(&fleet),
        region_count: fleet.by_region.len() as u64,
        providers: largest_providers(world, &fleet),
        provider_count: world.agents.providers().count() as u64,
        work: work(world),
        credits: credits(world),
        incidents: incidents.iter().take(INCIDENTS_MAX).map(|(agent, cause)| describe(world, *agent, cause)).collect(),
        incident_count: incidents.len() as u64,
        as_of_index: world.head.events,
    }
}

/// The number and size of the connected agents: in total, by region and by provider.
#[derive(Default)]
struct Fleet<'w> {
    total: FleetSize,
    by_region: BTreeMap<&'w str, FleetSize>,
    by_provider: BTreeMap<ProviderId, FleetSize>,
}

impl Fleet<'_> {
    fn of(world: &World) -> Fleet<'_> {
        let mut fleet = Fleet::default();
        for (id, agent) in world.agents.iter() {
            let Some(session) = agent.session else { continue };
            let busy_cpus = busy_cpus(&world.scheduler.fleet()[id], session.cpus);
            let region = fleet.by_region.entry(&agent.capabilities.region).or_default();
            let provider = fleet.by_provider.entry(agent.provider).or_default();
            for size in [&mut fleet.total, region, provider] {
                size.agents += 1;
                size.cpus += u64::from(session.cpus);
                size.busy_cpus += u64::from(busy_cpus);
            }
        }
        fleet
    }
}

fn largest_regions(fleet: &Fleet<'_>) -> Vec<RegionSummary> {
    let mut regions = Vec::from_iter(&fleet.by_region);
    regions.sort_by_key(|(_, size)| Reverse(size.cpus));
    regions.truncate(GROUPS_MAX);
    regions.into_iter().map(|(name, size)| RegionSummary { name: name.to_string(), fleet: *size }).collect()
}

fn largest_providers(world: &World, fleet: &Fleet<'_>) -> Vec<ProviderSummary> {
    let size_of = |id: ProviderId| fleet.by_provider.get(&id).copied().unwrap_or_default();
    let mut providers = Vec::from_iter(world.agents.providers());
    providers.sort_by_cached_key(|(id, _)| Reverse((size_of(*id).cpus, world.ledger.earnings(*id).earned)));
    providers.truncate(GROUPS_MAX);
    let summaries = providers.into_iter().map(|(id, provider)| {
        let earnings = world.ledger.earnings(id);
        ProviderSummary {
            id: id.to_string(),
            name: provider.name.clone(),
            fleet: size_of(id),
            earned: Credits(earnings.earned).to_string(),
            forfeited: Credits(earnings.forfeited).to_string(),
        }
    });
    summaries.collect()
}

fn work(world: &World) -> WorkSummary {
    let mut work = WorkSummary { open_spot_checks: world.verification.spot_checks().count(), ..WorkSummary::default() };
    for (project, _) in world.tenants.projects() {
        let load = world.jobs.load(project);
        work.active_jobs += load.unfinished_count;
        work.running_shards += load.running_count;
        work.queued_shards += load.remaining_count.saturating_sub(load.running_count);
    }
    work
}

fn credits(world: &World) -> CreditSummary {
    let mut earned = 0;
    let mut forfeited = 0;
    for (provider, _) in world.agents.providers() {
        let earnings = world.ledger.earnings(provider);
        earned += earnings.earned;
        forfeited += earnings.forfeited;
    }
    let hub_accounts = [Account::HubFee, Account::HubRounding, Account::HubVerification];
    let kept_by_hub: i128 = hub_accounts.into_iter().map(|account| world.ledger.balance(account)).sum();
    // The ledger has no account for spending, but every credit that a project has paid went to a provider or the hub.
    let spent = kept_by_hub.saturating_add_unsigned(earned).saturating_sub_unsigned(forfeited);
    let reserved = world.tenants.projects().map(|(project, _)| world.ledger.escrow(project).0).sum();
    CreditSummary {
        spent: signed_credits(spent),
        earned: Credits(earned).to_string(),
        forfeited: Credits(forfeited).to_string(),
        kept_by_hub: signed_credits(kept_by_hub),
        reserved: Credits(reserved).to_string(),
    }
}

/// Why an agent appears in the dashboard's list of incidents. Incidents are listed in the derived order of this type.
///
/// Removals come first. One removal can put all of a provider's other agents into quarantine, and those quarantines
/// would otherwise push the removal that caused them off the list.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Removed(Reverse<Timestamp>),
    Quarantined(Reverse<Timestamp>),
    Outvoted(Reverse<JobId>, ProjectId),
}

/// Returns all incidents, in the order in which they are listed.
fn incidents(world: &World, now: Timestamp) -> Vec<(AgentId, Cause)> {
    let trust = world.verification.trust();
    let mut incidents = Vec::new();
    for (agent, reputation) in trust.reputations() {
        let Some(change) = &reputation.changed else { continue };
        match reputation.trust_level {
            TrustLevel::Quarantined => incidents.push((agent, Cause::Quarantined(Reverse(change.at)))),
            // Report a removal only if the agent was proven wrong. Otherwise, an operator has merely taken it out of
            // service.
            TrustLevel::Removed if trust.last_verdict(agent).is_some() => {
                if now.since(change.at) < REMOVAL_REPORTED_FOR {
                    incidents.push((agent, Cause::Removed(Reverse(change.at))));
                }
            }
            TrustLevel::Removed | TrustLevel::Probation | TrustLevel::Trusted => {}
        }
    }
    for (project, agent, outvoted) in world.scheduler.fleet().all_outvotes() {
        if !outvoted.is_inherited && world.agents.get(agent).is_some() && !trust.is_removed(agent) {
            incidents.push((agent, Cause::Outvoted(Reverse(outvoted.job), project)));
        }
    }
    incidents.sort_by(|(_, one), (_, other)| one.cmp(other));
    incidents
}

fn describe(world: &World, id: AgentId, cause: &Cause) -> Incident {
    let trust_reason = || Explainer(world).trust_level(id).unwrap_or_default();
    let (kind, at, detail) = match *cause {
        Cause::Removed(Reverse(at)) => (IncidentKind::Removed, Some(at), trust_reason()),
        Cause::Quarantined(Reverse(at)) => (IncidentKind::Quarantined, Some(at), trust_reason()),
        Cause::Outvoted(Reverse(job), project) => {
            let name = &world.tenants[project].name;
            let detail = format!(
                "it was outvoted in {job}: other machines agreed on a different result, so project `{name}` gives it \
                 only verified work"
            );
            (IncidentKind::Outvoted, None, detail)
        }
    };
    let agent = &world.agents[id];
    Incident {
        kind,
        machine: NamedAgent { agent: id.to_string(), host: agent.capabilities.host.clone() },
        provider_name: world.agents.provider(agent.provider).map(|provider| provider.name.clone()).unwrap_or_default(),
        at: at.map(|at| at.to_string()),
        detail,
    }
}
