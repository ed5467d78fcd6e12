//! The first batch of a cluster: its first node, the prices, a project and an admin key.

use crate::adapter::Adapters;
use crate::rejection::Rejection;
use crate::rules::leader_started;
use crate::world::World;
use alloc::vec;
use forge_event::{
    Addresses, Clocks, ClusterDeclared, Digest, EnrolmentCreated, Event, EventBatch, Fact, KeyCreated, KeyId,
    NodeAdmitted, NodeId, PricesChanged, ProjectChanged, ProjectConsentSet, ProjectCreated, ProjectId, ProviderCreated,
    ProviderId, Rate, RequestOrigin, Scope, Timestamp, UserId, UserRole,
};

/// The name of the project that every new cluster has.
pub const DEFAULT_PROJECT: &str = "default";
/// The default project's id. Ids are event indexes, and the project is the fourth event of every log.
pub const PROJECT: ProjectId = ProjectId(4);
/// The first API key, which has all scopes.
pub const ADMIN_KEY: KeyId = KeyId(5);
/// The user who holds the first admin key.
pub const ADMIN: UserId = UserId(ADMIN_KEY.0);

/// The name of the provider that stands for a team's own machines.
pub const TEAM: &str = "team";
/// The ID of the `team` provider, which is created only in a cluster that sets itself up (see `Declared`).
const TEAM_PROVIDER: ProviderId = ProviderId(6);

/// The cluster-specific inputs to the first batch of a log.
#[derive(Clone, Debug)]
pub struct Genesis {
    pub addresses: Addresses,
    pub public_key: [u8; 32],
    /// Digest of the admin key's secret.
    pub admin_key: Digest,
    /// The settings of a cluster that sets itself up for one team, or `None` for a cluster that an operator sets up by
    /// hand.
    pub declared: Option<Declared>,
}

/// The settings with which a new cluster sets itself up for one team, so that it can run jobs as soon as its
/// `node_count` nodes have joined.
#[derive(Clone, Copy, Debug)]
pub struct Declared {
    pub node_count: u32,
    /// Digest of the token with which the team's machines enrol.
    pub agent_token: Digest,
}

/// Returns the default prices: 0.01 credits per CPU-second, of which 90% goes to the provider.
pub fn prices(adapters: &dyn Adapters) -> PricesChanged {
    let rate = |num, den| Rate { num, den };
    let mut kinds = adapters.kinds();
    kinds.sort_unstable();
    PricesChanged {
        version: 1,
        // In micro-credits per CPU-second.
        prices: kinds.into_iter().map(|kind| (kind.into(), rate(10_000, 1))).collect(),
        payout: rate(90, 100),
        fee: rate(8, 100),
        verification: rate(2, 100),
        gpu_weight: 8,
    }
}

/// Returns the first batch of a log. `salt` must be random.
///
/// # Errors
/// If a fact is invalid, which is a bug.
pub fn first_batch(
    genesis: &Genesis,
    at: Timestamp,
    salt: [u8; 32],
    adapters: &dyn Adapters,
) -> Result<EventBatch, Rejection> {
    let node = NodeId(1);
    // IDs are event indexes, so `PROJECT` and `ADMIN_KEY` depend on the order of these facts.
    let mut facts = vec![
        NodeAdmitted { node, invite: None, addresses: genesis.addresses.clone(), public_key: genesis.public_key }
            .into(),
        // The first node leads in term 1.
        leader_started(node, 1).into(),
        prices(adapters).into(),
        ProjectCreated { name: DEFAULT_PROJECT.into(), quota: None, weight: 100 }.into(),
        KeyCreated {
            label: "admin".into(),
            scopes: Scope::ALL.to_vec(),
            project: Some(PROJECT),
            role: UserRole::Admin,
            digest: genesis.admin_key,
            ..KeyCreated::default()
        }
        .into(),
    ];
    if let Some(declared) = genesis.declared {
        facts.extend(declared_facts(declared));
    }
    World::default().derive_batch(Clocks::steady(at), salt, facts, adapters)
}

/// Returns the facts that set a new cluster up for one team, as its admin would otherwise have to: a provider, a
/// reusable enrolment token, permission to run the default project there, unlimited credits, and the number of nodes.
fn declared_facts(declared: Declared) -> [Fact; 5] {
    let as_admin =
        |event: Event| Fact { origin: Some(RequestOrigin { key: Some(ADMIN_KEY), ..RequestOrigin::default() }), event };
    let token = EnrolmentCreated {
        provider: TEAM_PROVIDER,
        anchor: false,
        name: Some(TEAM.into()),
        expires_at: None,
        uses_max: None,
        token_digest: declared.agent_token,
    };
    [
        as_admin(ProviderCreated { name: TEAM.into() }.into()),
        as_admin(token.into()),
        as_admin(ProjectConsentSet { project: PROJECT, provider: TEAM_PROVIDER, is_allowed: true }.into()),
        as_admin(ProjectChanged { project: PROJECT, name: None, weight: None, is_unlimited: Some(true) }.into()),
        // This comes last, because the cluster accepts none of the other facts until it has formed.
        ClusterDeclared { node_count: declared.node_count }.into(),
    ]
}
