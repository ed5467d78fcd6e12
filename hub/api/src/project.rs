//! Projects, quotas and API keys.

use crate::requests::QuotaRequest;
use crate::{schema, text};
use forge_event::*;
use forge_projections::World;
use forge_projections::ledger::Account;

use forge_projections::tenants::{Key as KeyRecord, Project as ProjectRecord};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use forge_event::Scope;

/// Memory used by the accumulators (partial results) of a project's active jobs, on every node and in every snapshot.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct VMem {
    /// Measured on the node that served the request.
    pub used_bytes: u64,
    /// Worst-case usage of the active jobs. A job that would exceed the budget is rejected with 429, or waits if it sets
    /// `allow_wait`.
    pub charged_bytes: u64,
    pub budget_bytes: u64,
}

/// The effective limits of a project. Null means unlimited.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Limits {
    /// Credits reserved for active jobs.
    pub credits: Option<String>,
    /// Running shards.
    pub shards: Option<u64>,
    pub blob_bytes: u64,
    pub blob_count: u64,
    /// Memory for the accumulators of active jobs.
    pub vmem_bytes: u64,
    /// Concurrent blob uploads per node.
    pub uploads: u32,
    /// Credits that jobs can reserve per day (UTC). Unused reservations are returned.
    pub credits_per_day: Option<String>,
    pub submissions_per_minute: Option<u32>,
}

/// A project's current usage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Used {
    pub credits: String,
    pub shards: u64,
    pub blob_bytes: u64,
    pub blob_count: u64,
    pub vmem_bytes: u64,
    /// Since midnight UTC, or since the limit was first set. Null if there is no limit.
    pub credits_per_day: Option<String>,
    /// During the current minute. Null if there is no limit.
    pub submissions_per_minute: Option<u32>,
}

/// A project's quota, effective limits and usage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Quota {
    #[schema(example = "p7")]
    pub project: String,
    /// The configured quota, in the format accepted by PUT.
    pub quota: QuotaRequest,
    /// The configured quota with defaults filled in.
    pub limits: Limits,
    pub used: Used,
}

impl Quota {
    pub fn of(id: ProjectId, project: &ProjectRecord, world: &World) -> Quota {
        let set = &project.quota;
        let load = world.jobs.load(id);
        let quota = quota_body(set);
        let credits = set.credits.map(|credits| credits.to_string());
        Quota {
            project: id.to_string(),
            limits: Limits {
                credits,
                shards: set.shards,
                blob_bytes: project.blob_bytes_max(),
                blob_count: project.blob_count_max(),
                vmem_bytes: project.accumulator_bytes_max(),
                uploads: project.uploads_max(),
                credits_per_day: quota.credits_per_day.clone(),
                submissions_per_minute: set.submissions_per_minute,
            },
            used: Used {
                credits: world.ledger.escrow(id).to_string(),
                shards: load.started_count,
                blob_bytes: world.tenants.blobs().usage(id).bytes,
                blob_count: world.tenants.blobs().usage(id).count,
                vmem_bytes: load.accumulator_bytes,
                credits_per_day: set.credits_per_day.map(|_| project.spent_today(world.at).to_string()),
                submissions_per_minute: set.submissions_per_minute.map(|_| project.submissions_this_minute(world.at)),
            },
            quota,
        }
    }

    /// Returns an ETag that changes with the limits but not with usage. `set` is the event that set the limits.
    pub fn etag(id: ProjectId, set: EventIndex) -> String {
        format!("\"{id}@{set}\"")
    }
}

fn quota_body(set: &forge_event::Quota) -> QuotaRequest {
    QuotaRequest {
        credits: set.credits.map(|credits| credits.to_string()),
        shards: set.shards,
        blob_bytes: set.blob_bytes,
        blob_count: set.blob_count,
        vmem_bytes: set.vmem_bytes,
        uploads: set.uploads,
        credits_per_day: set.credits_per_day.map(|credits| credits.to_string()),
        submissions_per_minute: set.submissions_per_minute,
    }
}

/// A tenant. Jobs, blobs and credits belong to one project and are invisible to all others.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Project {
    #[schema(example = "p7")]
    pub id: String,
    pub name: String,
    /// Maximum credits reserved for active jobs.
    pub quota: Option<String>,
    /// All configured limits, including `quota`. Null means that the default applies.
    pub quota_overrides: QuotaRequest,
    pub weight: u16,
    pub available: String,
    pub escrow: String,
    pub vmem: VMem,
    /// IDs of the providers whose agents may run the project's commands.
    pub allowed_providers: Vec<String>,
    /// Their names, in the same order.
    pub allowed_provider_names: Vec<String>,
}

impl Project {
    /// `used_bytes` comes from [`World::accumulator_bytes_by_project`].
    pub fn of(id: ProjectId, project: &ProjectRecord, world: &World, used_bytes: u64) -> Project {
        let providers = || world.scheduler.workers().allowed_providers(id);
        Project {
            id: id.to_string(),
            name: project.name.clone(),
            quota: project.quota.credits.map(|q| q.to_string()),
            quota_overrides: quota_body(&project.quota),
            weight: project.weight,
            available: text::signed_credits(world.ledger.balance(Account::ProjectAvailable(id))),
            escrow: world.ledger.escrow(id).to_string(),
            allowed_providers: providers().map(|id| id.to_string()).collect(),
            allowed_provider_names: providers()
                .filter_map(|id| Some(world.agents.provider(id)?.name.clone()))
                .collect(),
            vmem: VMem {
                used_bytes,
                charged_bytes: world.jobs.load(id).accumulator_bytes,
                budget_bytes: project.accumulator_bytes_max(),
            },
        }
    }
}

named! {
    /// Whether an API key can be used.
    #[derive(ToSchema)]
    pub enum KeyState {
        Active = "active",
        Expired = "expired",
        Revoked = "revoked",
    }
}

/// An API key, without its secret.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Key {
    #[schema(example = "k12")]
    pub id: String,
    pub label: String,
    #[schema(value_type = Vec<schema::Scope>)]
    pub scopes: Vec<Scope>,
    /// Null for a cluster key or a provider key.
    pub project: Option<String>,
    /// Set for a provider key, which has no scopes.
    pub provider: Option<String>,
    pub project_name: Option<String>,
    pub provider_name: Option<String>,
    pub expires_at: Option<String>,
    pub state: KeyState,
}

impl Key {
    pub fn of(id: KeyId, key: &KeyRecord, world: &forge_projections::World, at: Timestamp) -> Key {
        let state = match () {
            () if key.revoked.is_some() => KeyState::Revoked,
            () if !key.is_live(at) => KeyState::Expired,
            () => KeyState::Active,
        };
        Key {
            id: id.to_string(),
            label: key.label.clone(),
            scopes: key.scopes.clone(),
            project: key.project.map(|p| p.to_string()),
            provider: key.provider.map(|p| p.to_string()),
            project_name: key.project.and_then(|id| Some(world.tenants.project(id)?.name.clone())),
            provider_name: key.provider.and_then(|id| Some(world.agents.provider(id)?.name.clone())),
            expires_at: key.expires_at.map(|t| t.to_string()),
            state,
        }
    }
}

/// A single-use link that logs in to the dashboard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LoginLink {
    /// Path and query, on the node that served the request. Append `&next=jobs/j1842` to open a particular page.
    #[schema(example = "/login?once=9f2c…")]
    pub path: String,
    pub expires_at: String,
}

/// A newly created API key, including its secret.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NewKey {
    #[schema(example = "k12")]
    pub id: String,
    /// Returned only once: a replayed request omits it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    pub label: String,
    #[schema(value_type = Vec<schema::Scope>)]
    pub scopes: Vec<Scope>,
    pub project: Option<String>,
    pub provider: Option<String>,
    pub expires_at: Option<String>,
}
