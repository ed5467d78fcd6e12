//! Bootstraps a cluster with agents and credits, before any faults are injected.

use crate::agents::{self, SimAgent};
use crate::clock::{self, Skew};
use crate::network::Network;
use crate::node::{Cluster, KnownAgent};
use crate::oracle::Oracle;
use crate::plan::{AGENT_CPUS_MAX, AgentKind, Plan};
use crate::rng::SimRng;
use crate::trace::Trace;
use forge_adapters::Registry;
use forge_event::{
    Addresses, AgentId, CreditIssued, Credits, Digest, DurationMs, EnrolmentCreated, Event, EventIndex, Fact, KeyId,
    NodeInvited, ProjectChanged, ProjectConsentSet, ProjectRetentionSet, ProviderCreated, ProviderId, RequestOrigin,
    RetentionChanged, SearchesLimited, Timestamp, UserConsentSet,
};
use forge_hub::Hub;
use forge_hub::cluster::genesis;
use forge_log::Log;
use forge_network::Identity;
use forge_projections::Command;
use forge_projections::genesis::{ADMIN, ADMIN_KEY, Declared, Genesis, PROJECT};
use forge_rule_simulations::START_MS;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The project's initial balance in micro-credits.
const CREDITS: u128 = 1_000_000_000_000;
/// Timeout for forming the cluster, in simulated time.
const FORM_WAIT: Duration = Duration::from_secs(60);

/// Forms a cluster of all nodes.
///
/// # Errors
/// Fails if a step fails or the cluster does not form in time.
pub async fn form(cluster: &Cluster, plan: &Plan) -> Result<(), String> {
    tokio::time::timeout(FORM_WAIT, try_form(cluster, plan)).await.map_err(|_| "the cluster did not form")?
}

fn addresses(node: u64) -> Addresses {
    Addresses { rest: format!("n{node}:7400"), agents: format!("n{node}:7401"), peers: format!("n{node}:7402") }
}

async fn try_form(cluster: &Cluster, plan: &Plan) -> Result<(), String> {
    for node in cluster.nodes() {
        if !cluster.start(node).await {
            return Err(format!("n{node} failed to start on an empty disk"));
        }
    }
    bootstrap(cluster, plan.seed).await?;
    for node in cluster.nodes().skip(1) {
        admit(cluster, node).await?;
    }
    let log = cluster.log(1).ok_or("n1 is not running")?;
    loop {
        let status = log.status();
        if status.members.iter().filter(|m| m.voter).count() as u64 == plan.node_count && !status.changing {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let funding: Event = if plan.is_unlimited() {
        ProjectChanged { project: PROJECT, name: None, weight: None, is_unlimited: Some(true) }.into()
    } else {
        CreditIssued { project: PROJECT, amount: Credits(CREDITS), reference: "start".into() }.into()
    };
    admin(cluster, "money", funding).await?;
    if let Some(limit) = plan.search_limit {
        admin(cluster, "searches", SearchesLimited { limit }.into()).await?;
    }
    if plan.has_preemption() {
        let setting = forge_event::SchedulingChanged { preempt_after: Some(DurationMs(plan.seed % 3 * 500)) };
        admin(cluster, "preemption", setting.into()).await?;
    }
    let retirement = RetentionChanged { retire_after: plan.retire_after_ms.map(DurationMs), period: None };
    admin(cluster, "retirement", retirement.into()).await?;
    admin(
        cluster,
        "retention",
        ProjectRetentionSet { project: PROJECT, period: plan.retention_ms.map(DurationMs) }.into(),
    )
    .await?;
    Ok(())
}

/// Bootstraps the cluster on node 1, which must be running.
///
/// # Errors
/// Fails if the genesis batch is not committed.
pub async fn bootstrap(cluster: &Cluster, seed: u64) -> Result<(), String> {
    bootstrap_at(cluster, seed, addresses(1), None).await
}

/// Like [`bootstrap`], with the addresses of node 1 and, for a declared cluster, what that needs.
///
/// # Errors
/// Fails if the genesis batch is not committed.
pub async fn bootstrap_at(
    cluster: &Cluster,
    seed: u64,
    addresses: Addresses,
    declared: Option<Declared>,
) -> Result<(), String> {
    let log = cluster.log(1).ok_or("n1 is not running")?;
    let committed = cluster.committed(1).ok_or("n1 is not running")?;
    let log: Arc<dyn Log> = log;
    let genesis_config = Genesis {
        addresses,
        public_key: cluster.identity(1).public_key(),
        admin_key: forge_api::key::digest(&secret_of(ADMIN_KEY)),
        declared,
    };
    let clock = clock::skewed(Instant::now(), Skew::default(), Arc::default(), SimRng::of(seed, "genesis"));
    genesis::found(&log, &committed, &genesis_config, &clock, &Registry).await.map_err(|e| e.to_string())
}

/// Invites and admits a node, whether or not it is running.
///
/// # Errors
/// Fails if a command is not committed.
pub async fn admit(cluster: &Cluster, node: u64) -> Result<(), String> {
    let token = Digest::of(format!("token {node}").as_bytes());
    let expires_at = Timestamp(START_MS + 86_400_000);
    admin(cluster, &format!("invite {node}"), NodeInvited { token_digest: token, expires_at }.into()).await?;
    let public_key = cluster.identity(node).public_key();
    command(cluster, Command::AdmitNode { token: Some(token), addresses: addresses(node), public_key }).await.map(drop)
}

/// Enrols the planned agents.
///
/// # Errors
/// Fails if a command is not committed.
pub async fn agents(
    cluster: &Cluster,
    plan: &Plan,
    network: &Network,
    oracle: &Oracle,
    trace: &Trace,
    released: &watch::Receiver<bool>,
) -> Result<Vec<SimAgent>, String> {
    let mut providers = Vec::new();
    for name in ["one", "two"] {
        let index = admin(cluster, &format!("provider {name}"), ProviderCreated { name: name.into() }.into()).await?;
        let provider = ProviderId::from_event(index);
        admin(
            cluster,
            &format!("consent {name}"),
            ProjectConsentSet { project: PROJECT, provider, is_allowed: true }.into(),
        )
        .await?;
        let trust = UserConsentSet { user: ADMIN, provider, is_allowed: true };
        admin(cluster, &format!("trust {name}"), trust.into()).await?;
        providers.push(provider);
    }
    let stranger = ProviderCreated { name: "stranger".into() }.into();
    let stranger = ProviderId::from_event(admin(cluster, "provider stranger", stranger).await?);
    let mut all = Vec::new();
    for (number, kind) in (1..).zip(&plan.agent_kinds) {
        let mut rng = SimRng::of(plan.seed, &format!("agent {number}"));
        let token_digest = Digest::of(format!("agent token {number}").as_bytes());
        let expires_at = Timestamp(START_MS + 86_400_000);
        let provider = *rng.pick(&providers);
        // The project has not allowed the provider of the fifth agent, which therefore gets only jobs without files.
        let provider = if number == 5 { stranger } else { provider };
        // Every other agent is an anchor, unless it is dishonest.
        let anchor = *kind != AgentKind::Dishonest && number % 2 == 0;
        let enrolment = EnrolmentCreated::single_use(provider, anchor, expires_at, token_digest);
        admin(cluster, &format!("enrolment {number}"), enrolment.into()).await?;
        let mut secret = [0; 32];
        rng.fill(&mut secret);
        let identity = Identity::from_seed(secret);
        let enrol = Command::Enrol { token: token_digest, public_key: identity.public_key() };
        let id = AgentId::from_event(command(cluster, enrol).await?);
        let is_dishonest = *kind == AgentKind::Dishonest;
        let stolen_leases = is_dishonest.then(BTreeSet::new);
        cluster.add_agent(number, KnownAgent { id, public_key: identity.public_key(), stolen_leases });
        // Agent 2, an honest anchor, has the most CPUs, so that every job fits on a reliable agent. With long shards
        // all agents do, so that short shards can run beside them.
        let is_large = number == 2 || plan.long_shards.is_some();
        let cpus = if is_large { AGENT_CPUS_MAX } else { rng.between(1, AGENT_CPUS_MAX.into()) as u32 };
        all.push(SimAgent {
            number,
            id,
            identity,
            behaviour: agents::behaviour(*kind, plan.stall_forever),
            cpus,
            cpu_class: if plan.has_two_cpu_classes() && number % 3 == 0 { "avx512" } else { "avx2" },
            long_shards: plan.long_shards,
            is_dishonest,
            disconnects_at_salvage: !plan.has_only_hub_faults,
            changes_offer: number % 2 == 0 && !plan.has_only_hub_faults,
            cluster: cluster.clone(),
            network: network.clone(),
            oracle: oracle.clone(),
            trace: trace.clone(),
            rng,
            released: released.clone(),
        });
    }
    Ok(all)
}

/// Commits an event on behalf of the admin.
///
/// # Errors
/// Fails if the event is rejected or its outcome is unknown.
pub async fn admin(cluster: &Cluster, what: &str, event: Event) -> Result<EventIndex, String> {
    command(cluster, Command::Fact(Fact { origin: Some(origin(what)), event })).await
}

async fn command(cluster: &Cluster, request: Command) -> Result<EventIndex, String> {
    let hub: Hub = cluster.any_hub().ok_or("no node is running")?;
    hub.command(request.clone()).await.map(|c| c.index).map_err(|error| format!("{request:?}: {error:?}"))
}

/// Returns the secret of an API key.
pub fn secret_of(key: KeyId) -> [u8; 32] {
    Digest::of(&key.0.to_le_bytes()).0
}

/// Returns the origin of an admin request, with an idempotency key derived from `what`.
pub fn origin(what: &str) -> RequestOrigin {
    let digest = Digest::of(what.as_bytes());
    RequestOrigin { key: Some(ADMIN_KEY), idempotency: Some(digest), request: Some(digest) }
}
