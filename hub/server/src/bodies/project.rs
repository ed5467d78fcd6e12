//! Projects and what they own: quotas, keys, blobs and retention periods.

use forge_api::blob::{Blob, JOBS_MAX};
use forge_api::file::OCTET_STREAM;
use forge_api::project::{AccumulatorMemory, Key, KeyState, Limits, Project, Quota, Used};
use forge_api::requests::QuotaRequest;
use forge_api::retention::{ProjectRetention, show_period};
use forge_api::text;
use forge_event::{Digest, KeyId, ProjectId, Timestamp};
use forge_projections::World;
use forge_projections::ledger::Account;
use forge_projections::tenants::{Key as KeyRecord, Project as ProjectRecord};

/// Describes a project. `used_bytes` comes from [`World::accumulator_bytes_by_project`].
pub fn project(id: ProjectId, project: &ProjectRecord, world: &World, used_bytes: u64) -> Project {
    let providers = || world.scheduler.fleet().allowed_providers(id);
    Project {
        id: id.to_string(),
        name: project.name.clone(),
        quota: project.quota.credits.map(|q| q.to_string()),
        quota_overrides: quota_body(&project.quota),
        weight: project.weight,
        unlimited: project.is_unlimited,
        available: text::signed_credits(world.ledger.balance(Account::ProjectAvailable(id))),
        escrow: world.ledger.escrow(id).to_string(),
        allowed_providers: providers().map(|id| id.to_string()).collect(),
        allowed_provider_names: providers().filter_map(|id| Some(world.agents.provider(id)?.name.clone())).collect(),
        disallowed_providers: world.scheduler.fleet().disallowed_providers(id).map(|id| id.to_string()).collect(),
        any_provider: world.scheduler.fleet().is_open(id),
        accumulators: AccumulatorMemory {
            used_bytes,
            charged_bytes: world.jobs.load(id).accumulator_bytes,
            budget_bytes: project.accumulator_bytes_max(),
        },
    }
}

/// Describes a project's quota and how much of it is in use.
pub fn quota(id: ProjectId, project: &ProjectRecord, world: &World) -> Quota {
    let overrides = &project.quota;
    let load = world.jobs.load(id);
    let quota = quota_body(overrides);
    let credits = overrides.credits.map(|credits| credits.to_string());
    Quota {
        project: id.to_string(),
        limits: Limits {
            credits,
            shards: overrides.shards,
            blob_bytes: project.blob_bytes_max(),
            blob_count: project.blob_count_max(),
            accumulator_bytes: project.accumulator_bytes_max(),
            uploads: project.uploads_max(),
            credits_per_day: quota.credits_per_day.clone(),
            submissions_per_minute: overrides.submissions_per_minute,
        },
        used: Used {
            credits: world.ledger.escrow(id).to_string(),
            shards: load.started_count,
            blob_bytes: world.tenants.blobs().usage(id).bytes,
            blob_count: world.tenants.blobs().usage(id).count,
            accumulator_bytes: load.accumulator_bytes,
            credits_per_day: overrides.credits_per_day.map(|_| project.spent_today(world.at).to_string()),
            submissions_per_minute: overrides.submissions_per_minute.map(|_| project.submissions_this_minute(world.at)),
        },
        quota,
        unlimited: project.is_unlimited,
    }
}

fn quota_body(quota: &forge_event::Quota) -> QuotaRequest {
    QuotaRequest {
        credits: quota.credits.map(|credits| credits.to_string()),
        shards: quota.shards,
        blob_bytes: quota.blob_bytes,
        blob_count: quota.blob_count,
        accumulator_bytes: quota.accumulator_bytes,
        uploads: quota.uploads,
        credits_per_day: quota.credits_per_day.map(|credits| credits.to_string()),
        submissions_per_minute: quota.submissions_per_minute,
    }
}

/// Describes an API key at time `at`, without its secret.
pub fn key(id: KeyId, key: &KeyRecord, world: &World, at: Timestamp) -> Key {
    let state = if key.revoked.is_some() {
        KeyState::Revoked
    } else if !key.is_live(at) {
        KeyState::Expired
    } else if key.is_invitation {
        KeyState::Invited
    } else {
        KeyState::Active
    };
    Key {
        id: id.to_string(),
        label: key.label.clone(),
        user: key.user.map(|user| user.to_string()),
        user_name: world.tenants.owner(Some(id)).map(String::from),
        role: world.tenants.users().role_of(key),
        created_with: key.created_with.map(|key| key.to_string()),
        created_at: key.created_at.to_string(),
        issued_by: key.issued_by.map(|user| user.to_string()),
        scopes: key.scopes.clone(),
        project: key.project.map(|p| p.to_string()),
        provider: key.provider.map(|p| p.to_string()),
        project_name: key.project.and_then(|id| Some(world.tenants.project(id)?.name.clone())),
        provider_name: key.provider.and_then(|id| Some(world.agents.provider(id)?.name.clone())),
        expires_at: key.expires_at.map(|t| t.to_string()),
        state,
    }
}

/// Describes a blob, or returns `None` if the project's clients cannot see it.
pub fn blob(project: ProjectId, digest: &Digest, world: &World) -> Option<Blob> {
    let blobs = world.tenants.blobs();
    let blob = blobs.visible(project, digest)?;
    let jobs: Vec<String> = blobs.referrers(project, digest).take(JOBS_MAX).map(|job| job.to_string()).collect();
    let expiry = if jobs.is_empty() { world.expiry_of_blob(project, blob) } else { None };
    Some(Blob {
        digest: digest.to_string(),
        bytes: blob.bytes,
        name: blob.name.as_deref().map(String::from),
        media_type: blob.media_type.as_deref().unwrap_or(OCTET_STREAM).into(),
        uploaded: blob.is_uploaded,
        jobs,
        last_used_at: blob.used_at.to_string(),
        expires_at: expiry.map(|expiry| expiry.to_string()),
    })
}

/// Describes a project's retention periods, or returns `None` if there is no such project.
pub fn project_retention(id: ProjectId, world: &World) -> Option<ProjectRetention> {
    Some(ProjectRetention {
        project: id.to_string(),
        period: world.tenants.project(id)?.retention.map(show_period),
        cluster_period: world.tenants.cluster_retention().map(show_period),
        effective_period: world.retention_of(id).map(show_period),
    })
}

/// Returns the IDs of the providers whose agents may run a user's jobs in place, that is, directly in the user's own
/// folder.
pub fn providers_of_user(world: &World, user: forge_event::UserId) -> Vec<String> {
    world.scheduler.fleet().trusted_providers(user).map(|provider| provider.to_string()).collect()
}
