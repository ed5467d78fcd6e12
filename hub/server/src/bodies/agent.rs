//! Builds the REST response bodies for agents, their providers and their enrolment tokens.

use forge_api::agent::{
    Agent, AgentGroup, AgentSummary, AllowedCommands, Drain, Enrolment, MeasuredRate, Provider, Review,
    TrustLevelChange,
};
use forge_api::set_aside::{OutvotedIn, SetAsideBy};
use forge_api::text;
use forge_event::{AgentId, CommandConsent, Credits, EventIndex, ProjectId, ProviderId, Timestamp};
use forge_projections::World;
use forge_projections::agents::{Agent as AgentRecord, Enrolment as EnrolmentRecord};
use forge_projections::explain::Explainer;
use forge_projections::ledger::Account;
use forge_projections::scheduler::{FleetAgent, TimingProfile, TimingProfileKey};
use std::collections::BTreeMap;

/// Describes an agent as its provider sees it.
pub fn agent(id: AgentId, agent: &AgentRecord, world: &World) -> Agent {
    let capabilities = &agent.capabilities;
    let reputation = &world.verification.trust()[id];
    let scheduled = &world.scheduler.fleet()[id];
    let chain = &world.aggregation.chains()[id];
    let cpus = agent.session.map_or(0, |session| session.cpus);
    let trust_level_change = reputation.changed.as_ref().map(|change| TrustLevelChange {
        code: change.reason,
        text: Explainer(world).trust_level(id).unwrap_or_default(),
        since: change.at.to_string(),
        index: change.index.0,
        proven_wrong_index: if change.reason.is_dispute() { None } else { change.evidence.map(|(index, _)| index.0) },
    });
    Agent {
        id: id.to_string(),
        provider: agent.provider.to_string(),
        provider_name: world.agents.provider(agent.provider).map(|provider| provider.name.clone()).unwrap_or_default(),
        anchor: agent.anchor,
        host: capabilities.host.clone(),
        release: capabilities.release.clone(),
        incompatibility: agent.incompatibility.clone(),
        enrolment: agent.enrolment.to_string(),
        state: world.agent_state(id),
        drain: agent.drain.as_ref().map(|drain| Drain {
            since: drain.at.to_string(),
            reason: drain.reason.clone(),
            by_provider: drain.is_by_provider,
        }),
        trust_level: reputation.trust_level,
        unlimited: world.tenants.projects().all(|(_, project)| project.is_unlimited),
        trust_level_change,
        confirmed: Some(reputation.confirmed_count),
        lease_limit: Some(reputation.lease_limit().min(scheduled.window_max())),
        class: capabilities.cpu_class.clone(),
        gpu: capabilities.gpu.clone(),
        gpu_use: capabilities.features.as_ref().and_then(forge_event::GpuUse::reported_in),
        memory_bytes: capabilities.memory_bytes,
        region: capabilities.region.clone(),
        software: capabilities.software.clone(),
        kinds: capabilities.kinds.clone(),
        commands: allowed_commands(capabilities.commands.clone()),
        capacity: scheduled.capacity.into(),
        reserved: scheduled.reserved.into(),
        node: agent.session.map(|s| s.node.to_string()),
        epoch: agent.epoch,
        cpus,
        leases: scheduled.leases,
        window: scheduled.window,
        slowdown_percent: Some(scheduled.slowdown_percent).filter(|percent| *percent > 0),
        slow: scheduled.is_slow(),
        rtt_ms: f64::from(scheduled.link.latency_us) / 1000.0,
        download_bytes_per_s: Some(scheduled.link.download_bytes_per_s).filter(|rate| *rate > 0),
        tunnelled: scheduled.link.is_tunnelled,
        load_permille: (busy_cpus(scheduled, cpus) * 1000).div_ceil(cpus.max(1)) as u16,
        reliability_permille: scheduled.reliability_permille,
        accepted: scheduled.accepted_count,
        failed: scheduled.failed_count,
        set_aside_by: Vec::new(),
        outvoted_in: Vec::new(),
        reviews: Vec::new(),
        position: chain.position(),
        signed: chain.signed,
        rates: world
            .scheduler
            .timing_profiles()
            .filter(|(key, _)| key.cpu_class == capabilities.cpu_class)
            .map(|(key, profile)| measured_rate(key, profile))
            .collect(),
    }
}

/// Returns how many of an agent's `cpus` have been assigned a shard.
///
/// A shard that was assigned before a CPU became free has no reservation, so each lease counts as at least one CPU. The
/// load that the agent itself reports is not used, because it reaches the log too late and too coarsely.
pub fn busy_cpus(scheduled: &FleetAgent, cpus: u32) -> u32 {
    scheduled.reserved.cpus.max(scheduled.leases).min(cpus)
}

/// Describes an agent for an operator. This adds details from all projects: the agent's earnings that are under review,
/// and the jobs that have stopped giving it tasks because they fail there.
pub fn agent_for_operator(id: AgentId, world: &World) -> Agent {
    let jobs = world.scheduler.track_records().excluded_by(id);
    let set_aside_by = jobs.iter().map(|(job, at)| SetAsideBy { job: job.to_string(), at: at.to_string() }).collect();
    let reviews = world.ledger.reviews(id).map(|(project, review)| Review {
        project: project.to_string(),
        held: review.amount.to_string(),
        task: review.task.to_string(),
        run_ms: review.ran.0,
        copy_run_ms: review.verifier_ran.0,
    });
    Agent { set_aside_by, reviews: reviews.collect(), ..agent(id, &world.agents[id], world) }
}

/// Describes an agent for a member of `project`. This omits the agent's spot checks, and what it offers to or has run
/// for other projects.
pub fn agent_for_member(id: AgentId, project: ProjectId, world: &World) -> Agent {
    let record = &world.agents[id];
    Agent {
        unlimited: world.is_unlimited(project),
        trust_level_change: None,
        confirmed: None,
        lease_limit: None,
        commands: allowed_commands(record.capabilities.commands.for_project(project, &world.tenants[project].name)),
        rates: Vec::new(),
        ..agent(id, record, world)
    }
}

/// Returns the projects, among those visible to the caller, that give this agent only verified work because other
/// machines have outvoted one of its results.
pub fn outvoted_in(id: AgentId, world: &World, is_visible: impl Fn(ProjectId) -> bool) -> Vec<OutvotedIn> {
    let visible = world.scheduler.fleet().outvotes(id).filter(|(project, _)| is_visible(*project));
    Vec::from_iter(visible.map(|(project, outvoted)| OutvotedIn {
        project: project.to_string(),
        project_name: world.tenants[project].name.clone(),
        job: outvoted.job.to_string(),
        agreements_left: outvoted.agreements_left,
    }))
}

/// Returns whether an agent is connected and much slower than is usual for its CPU class.
pub fn is_slow(id: AgentId, world: &World) -> bool {
    world.scheduler.fleet()[id].is_slow()
}

/// Counts the visible agents by state, trust level, region and CPU class.
pub fn agent_summary(world: &World, is_visible: impl Fn(AgentId) -> bool, unlisted: u64) -> AgentSummary {
    let mut states = BTreeMap::new();
    let mut trust_levels = BTreeMap::new();
    let mut groups = BTreeMap::new();
    let mut slow = 0;
    for (id, agent) in world.agents.iter().filter(|(id, _)| is_visible(*id)) {
        slow += u64::from(is_slow(id, world));
        *states.entry(world.agent_state(id)).or_insert(0u64) += 1;
        *trust_levels.entry(world.verification.trust()[id].trust_level).or_insert(0u64) += 1;
        let capabilities = &agent.capabilities;
        if agent.session.is_some() {
            let region = &capabilities.region;
            let class = &capabilities.cpu_class;
            let group = groups.entry((region, class)).or_insert_with(|| AgentGroup {
                region: region.clone(),
                class: class.clone(),
                connected: 0,
                busy: 0,
            });
            group.connected += 1;
            if world.scheduler.fleet()[id].leases > 0 {
                group.busy += 1;
            }
        }
    }

    AgentSummary {
        total: states.values().sum(),
        by_state: states,
        by_trust_level: trust_levels,
        slow,
        unlisted,
        groups: groups.into_values().collect(),
        as_of_index: world.head.events,
    }
}

fn allowed_commands(consent: CommandConsent) -> AllowedCommands {
    let CommandConsent { projects, network, unconfined, secrets, volumes } = consent;
    let [secrets, volumes] =
        [secrets, volumes].map(|offered| offered.iter().map(|(project, name)| format!("{project}:{name}")).collect());
    AllowedCommands { projects, network, unconfined, secrets, volumes }
}

fn measured_rate(key: &TimingProfileKey, profile: &TimingProfile) -> MeasuredRate {
    MeasuredRate {
        kind: key.kind.clone(),
        version: key.adapter_version,
        class: key.cpu_class.clone(),
        units_per_second: profile.units_per_second(),
        measurements: profile.grants,
        updated_index: profile.updated.0,
    }
}

/// Describes a provider and its earnings.
pub fn provider(id: ProviderId, name: &str, world: &World) -> Provider {
    let earnings = world.ledger.earnings(id);
    Provider {
        id: id.to_string(),
        name: name.into(),
        earned: Credits(earnings.earned).to_string(),
        held: text::signed_credits(world.ledger.balance(Account::ProviderHeld(id))),
        payable: world.ledger.payable(id).to_string(),
        paid: Credits(earnings.paid).to_string(),
        forfeited: Credits(earnings.forfeited).to_string(),
    }
}

/// Describes a token at time `now`, without its secret.
pub fn enrolment(id: EventIndex, enrolment: &EnrolmentRecord, world: &World, now: Timestamp) -> Enrolment {
    Enrolment {
        id: id.to_string(),
        token: None,
        name: enrolment.name.clone(),
        provider: enrolment.provider.to_string(),
        provider_name: world.agents.provider(enrolment.provider).map(|provider| provider.name.clone()),
        anchor: enrolment.anchor,
        state: enrolment.state(now),
        uses: enrolment.use_count,
        max_uses: enrolment.uses_max,
        expires_at: enrolment.expires_at.map(|at| at.to_string()),
    }
}
