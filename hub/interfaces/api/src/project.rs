//! Projects, quotas and API keys.

use crate::requests::QuotaRequest;
use crate::schema;
use forge_event::{Credential, EventIndex, ProjectId, UserRole};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use forge_event::Scope;

/// Memory used by the accumulators (partial results) of a project's active jobs, on every node and in every snapshot.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct AccumulatorMemory {
    /// The memory that is currently in use, as measured on the node that served the request.
    pub used_bytes: u64,
    /// Worst-case usage of the active jobs. A job that would exceed the budget is rejected with 429, or waits if it sets
    /// `allow_wait`.
    pub charged_bytes: u64,
    pub budget_bytes: u64,
}

/// The effective limits of a project. Null means unlimited.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Limits {
    /// Maximum credits that can be reserved for active jobs at one time.
    pub credits: Option<String>,
    /// Maximum number of shards that run at one time.
    pub shards: Option<u64>,
    pub blob_bytes: u64,
    pub blob_count: u64,
    /// Maximum memory for the partial results (accumulators) of active jobs.
    pub accumulator_bytes: u64,
    /// Maximum number of concurrent blob uploads per node.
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
    pub accumulator_bytes: u64,
    /// The credits reserved since midnight UTC, or since the daily limit was first set. Null if there is no such limit.
    pub credits_per_day: Option<String>,
    /// The number of jobs submitted during the current minute. Null if there is no limit on that.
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
    /// Whether the project has unlimited credits, in which case clients do not show costs. Absent if not.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub unlimited: bool,
}

impl Quota {
    /// Returns the ETag of a project's quota, which changes with the limits but not with usage. `set` is the index of
    /// the event that last set the limits.
    pub fn etag(id: ProjectId, set: EventIndex) -> String {
        format!("\"{id}@{set}\"")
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
    /// Whether jobs run regardless of the balance. Clients then show no credits or trust levels.
    pub unlimited: bool,
    /// The balance, which is negative if the project has used more than it was issued.
    pub available: String,
    pub escrow: String,
    pub accumulators: AccumulatorMemory,
    /// IDs of the providers whose agents may have the project's programs and files.
    pub allowed_providers: Vec<String>,
    /// The names of the providers in `allowed_providers`, in the same order.
    pub allowed_provider_names: Vec<String>,
    /// IDs of the providers whose agents get none of the project's work.
    #[serde(default)]
    pub disallowed_providers: Vec<String>,
    /// Whether the project's built-in jobs may take their files to any provider that is not disallowed.
    #[serde(default)]
    pub any_provider: bool,
}

forge_event::named! {
    /// Whether an API key can be used.
    #[derive(ToSchema)]
    pub enum KeyState {
        Active = "active",
        /// An invitation that has not been accepted yet.
        Invited = "invited",
        Expired = "expired",
        Revoked = "revoked",
        ..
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
    /// The ID of the key's project. Null for a cluster key or a provider key.
    pub project: Option<String>,
    /// The provider's ID, if this is a provider key. Such a key has no scopes, and manages only that provider's agents
    /// and earnings.
    pub provider: Option<String>,
    pub project_name: Option<String>,
    pub provider_name: Option<String>,
    pub expires_at: Option<String>,
    pub state: KeyState,
    /// ID of the user who holds the key. Null for a provider key.
    pub user: Option<String>,
    pub user_name: Option<String>,
    #[schema(value_type = Option<schema::UserRole>)]
    pub role: Option<UserRole>,
    /// ID of the user who issued this key. If users create a key for themselves, it has the same issuer as the key that
    /// they used. Null if a node issued it.
    pub issued_by: Option<String>,
    /// ID of the key that created this one. Revoking a key also revokes the open invitations that it created.
    pub created_with: Option<String>,
    pub created_at: String,
}

impl Key {
    /// Returns the key's role and scopes, from which its permissions follow. It does not check that the key is still
    /// active.
    pub fn credential(&self) -> Credential<'_> {
        self.role.map_or(Credential::Provider, |role| Credential::User(role, &self.scopes))
    }
}

/// A newly created API key, including its secret.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NewKey {
    #[schema(example = "k12")]
    pub id: String,
    /// The secret API key. It is returned only once, on creation: a repeated request with the same idempotency key
    /// omits it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    pub label: String,
    #[schema(value_type = Vec<schema::Scope>)]
    pub scopes: Vec<Scope>,
    pub project: Option<String>,
    pub provider: Option<String>,
    pub expires_at: Option<String>,
}
