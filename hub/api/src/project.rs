//! Bodies about projects, quotas and API keys.

use crate::requests::QuotaRequest;
use crate::text;
use forge_event::*;
use forge_projections::World;
use forge_projections::accounting::Account;
use forge_projections::budgets::Budget;
use forge_projections::projects::{Key as KnownKey, Project as Known};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Memory for the accumulators of a project's open jobs: the partial results, which every node and every snapshot holds.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct VMem {
    /// Measured on the node that answered.
    pub used_bytes: u64,
    /// Upper bound of what the open jobs can need. A job that would exceed the budget gets 429, or waits with `allow_wait`.
    pub charged_bytes: u64,
    pub budget_bytes: u64,
}

/// Limits of a project. Null means no limit.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Limits {
    /// Credits in escrow.
    pub credits: Option<String>,
    /// Shards being computed.
    pub shards: Option<u64>,
    pub blob_bytes: u64,
    pub blob_count: u64,
    /// Memory for the accumulators of open jobs.
    pub vmem_bytes: u64,
    /// Concurrent blob uploads on each node.
    pub uploads: u32,
    /// Credits that jobs may reserve a day (UTC). What they did not use comes back.
    pub credits_per_day: Option<String>,
    pub submissions_per_minute: Option<u32>,
}

/// What a project uses now.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Used {
    pub credits: String,
    pub shards: u64,
    pub blob_bytes: u64,
    pub blob_count: u64,
    pub vmem_bytes: u64,
    /// Since midnight (UTC), or since the limit was first set. Null without a limit.
    pub credits_per_day: Option<String>,
    /// Since the minute began. Null if there is no limit a minute.
    pub submissions_per_minute: Option<u32>,
}

/// A project's quota, the resulting limits, and what is used of them.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Quota {
    #[schema(example = "p7")]
    pub project: String,
    /// What was set, in the form that PUT takes.
    pub quota: QuotaRequest,
    /// The limits in force: what was set, or else the defaults.
    pub limits: Limits,
    pub used: Used,
}

impl Quota {
    pub fn of(id: ProjectId, project: &Known, world: &World) -> Quota {
        let set = &project.quota;
        let budget = world.added.budgets.get(id).copied().unwrap_or_default();
        let quota = quota_body(set, &budget);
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
                submissions_per_minute: budget.submissions_per_minute,
            },
            used: Used {
                credits: Credits(project.escrow).to_string(),
                shards: project.started_count,
                blob_bytes: project.blob_bytes,
                blob_count: project.blob_count,
                vmem_bytes: project.accumulator_bytes,
                credits_per_day: budget.credits_per_day.map(|_| budget.spent(world.at).to_string()),
                submissions_per_minute: budget.submissions_per_minute.map(|_| budget.submitted(world.at)),
            },
            quota,
        }
    }

    /// Changes with the limits (`set` is the event that set them) but not with what is used.
    pub fn etag(id: ProjectId, set: EventIndex) -> String {
        format!("\"{id}@{set}\"")
    }
}

fn quota_body(set: &forge_event::Quota, budget: &Budget) -> QuotaRequest {
    QuotaRequest {
        credits: set.credits.map(|credits| credits.to_string()),
        shards: set.shards,
        blob_bytes: set.blob_bytes,
        blob_count: set.blob_count,
        vmem_bytes: set.vmem_bytes,
        uploads: set.uploads,
        credits_per_day: budget.credits_per_day.map(|credits| credits.to_string()),
        submissions_per_minute: budget.submissions_per_minute,
    }
}

/// A project. Jobs, blobs and credits belong to one project and are invisible to others.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Project {
    #[schema(example = "p7")]
    pub id: String,
    pub name: String,
    /// Limit of credits in escrow.
    pub quota: Option<String>,
    /// All limits that were set, including the one in `quota`; null means the default.
    pub own_limits: QuotaRequest,
    pub weight: u16,
    pub available: String,
    pub escrow: String,
    pub vmem: VMem,
}

impl Project {
    /// `used_bytes` comes from [`World::accumulator_bytes_by_project`].
    pub fn of(id: ProjectId, project: &Known, world: &World, used_bytes: u64) -> Project {
        Project {
            id: id.to_string(),
            name: project.name.clone(),
            quota: project.quota.credits.map(|q| q.to_string()),
            own_limits: quota_body(&project.quota, &world.added.budgets.get(id).copied().unwrap_or_default()),
            weight: project.weight,
            available: text::signed_credits(world.accounting.balance(Account::ProjectAvailable(id))),
            escrow: Credits(project.escrow).to_string(),
            vmem: VMem {
                used_bytes,
                charged_bytes: project.accumulator_bytes,
                budget_bytes: project.accumulator_bytes_max(),
            },
        }
    }
}

/// An API key, without its secret.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Key {
    #[schema(example = "k12")]
    pub id: String,
    pub label: String,
    pub scopes: Vec<String>,
    /// Null for a cluster key.
    pub project: Option<String>,
    pub expires_at: Option<String>,
    /// `live`, `revoked` or `expired`.
    pub state: String,
}

impl Key {
    pub fn of(id: KeyId, key: &KnownKey, at: Timestamp) -> Key {
        let state = match () {
            () if key.revoked.is_some() => "revoked",
            () if !key.is_live(at) => "expired",
            () => "live",
        };
        Key {
            id: id.to_string(),
            label: key.label.clone(),
            scopes: key.scopes.iter().map(|s| s.name().into()).collect(),
            project: key.project.map(|p| p.to_string()),
            expires_at: key.expires_at.map(|t| t.to_string()),
            state: state.into(),
        }
    }
}

/// The answer to `POST /v1/keys`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NewKey {
    #[schema(example = "k12")]
    pub id: String,
    /// Returned once. A repeated request gets a response without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    pub label: String,
    pub scopes: Vec<String>,
    pub project: Option<String>,
    pub expires_at: Option<String>,
}
