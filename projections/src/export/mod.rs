//! Converts events to their public form. [`EventData`] lists the fields of each event.
//!
//! An exported event includes derived fields that the log does not store: causes, per-project sequence numbers and
//! ledger entries. They are computed when the event is applied, so events are rendered while a [`World`] folds.

mod exporter;

pub use exporter::{Exporter, Trailer};
pub use forge_contract::export::{EventData, EventPlace, Exported};

use crate::jobs::Job;
use crate::verification::JobChecks;
use crate::world::{EventMetadata, RetiredJob, World, job_of};
use alloc::string::{String, ToString};
use forge_contract::export::{Context, LedgerPosting};
use forge_event::unit::signed;
use forge_event::{AgentId, Category, Event, EventIndex, KeyId, ProjectId, ProviderId, RequestOrigin};

/// Converts an event to its exported form.
///
/// With `meta` (produced by applying the event), `world` must be the state immediately after the event. Without it,
/// `world` may be any later state, and the result lacks causes, the sequence number and the ledger entries of
/// `credit.voided`. If the event's job has retired from that state, use [`render_retired`].
pub fn render(
    place: EventPlace,
    by: Option<&RequestOrigin>,
    event: &Event,
    meta: Option<&EventMetadata>,
    world: &World,
) -> Exported {
    let id = job_of(place.index, event);
    let job = id.and_then(|id| world.jobs.get(id));
    let checks = id.map(|id| world.verification.of_job(id));
    let checks = checks.unwrap_or_default();
    render_in(place, by, event, meta, world, job, checks)
}

/// Like [`render`] without metadata, for an event of a job that has retired from `world`.
pub fn render_retired(
    place: EventPlace,
    by: Option<&RequestOrigin>,
    event: &Event,
    record: &RetiredJob,
    world: &World,
) -> Exported {
    let job = Some(&record.job);
    let checks = record.checks;
    render_in(place, by, event, None, world, job, checks)
}

/// Converts an event to its exported form. `job` and `checks` describe the event's job, which may have retired from
/// `world`.
fn render_in(
    place: EventPlace,
    by: Option<&RequestOrigin>,
    event: &Event,
    meta: Option<&EventMetadata>,
    world: &World,
    job: Option<&Job>,
    checks: JobChecks,
) -> Exported {
    let entries = match meta {
        Some(meta) => meta.entries.clone(),
        None => world.ledger.entries_of(event).unwrap_or_default(),
    };
    let entries =
        entries.iter().map(|entry| LedgerPosting { account: entry.account.to_string(), amount: signed(entry.amount) });
    let mut context = Context {
        index: place.index,
        idempotency: by.and_then(|by| by.idempotency),
        entries: entries.collect(),
        hold: job.and_then(|job| job.hold).map(|hold| hold.transfer),
        shard_count: job.map_or(0, |job| job.shard_count),
        ..Context::default()
    };
    match event {
        Event::CreditAccrued(e) => context.charge_and_payout = world.ledger.charge_of(e).unwrap_or_default(),
        Event::JobSucceeded(_) => context.assurance = job.map(|job| checks.assurance(job)),
        _ => {}
    }
    let project = match meta {
        Some(meta) => meta.project,
        None => world.project_of(place.index, event).or(job.map(|job| job.project())),
    };
    let key = by.and_then(|by| by.key);
    Exported {
        place,
        name: event.name(),
        derived: event.category() == Category::Decision,
        subject: subject_of(place.index, event),
        project,
        key,
        user: world.tenants.user_of(key).zip(world.tenants.owner(key).map(String::from)),
        seq: meta.map(|m| m.seq).filter(|seq| *seq > 0),
        cause: meta.and_then(|m| m.cause),
        causes: meta.map(|m| m.causes.clone()).unwrap_or_default(),
        by: by.copied(),
        head: None,
        data: EventData::of(event, &context),
    }
}

/// The ID of the object that an event creates or concerns.
pub fn subject_of(index: EventIndex, event: &Event) -> Option<String> {
    let subject = match event {
        Event::ProjectCreated(_) => ProjectId::from_event(index).to_string(),
        Event::KeyCreated(_) => KeyId::from_event(index).to_string(),
        Event::KeyRevoked(e) => e.key.to_string(),
        Event::InvitationAccepted(e) => e.key.to_string(),
        Event::UserChanged(e) => e.user.to_string(),
        Event::UserRemoved(e) => e.user.to_string(),
        Event::ProviderCreated(_) => ProviderId::from_event(index).to_string(),
        Event::AgentEnrolled(_) => AgentId::from_event(index).to_string(),
        Event::AgentKeyReplaced(e) => e.agent.to_string(),
        Event::AgentJoined(e) => e.agent.to_string(),
        Event::AgentRejected(e) => e.agent.to_string(),
        Event::AgentStopping(e) => e.agent.to_string(),
        Event::AgentDrained(e) => e.agent.to_string(),
        Event::AgentUndrained(e) => e.agent.to_string(),
        Event::AgentForgotten(e) => e.agent.to_string(),
        Event::ProviderSuspended(e) => e.provider.to_string(),
        Event::LeasesRenewed(e) => e.agent.to_string(),
        Event::AttemptsObserved(e) => e.agent.to_string(),
        Event::AgentLost(e) => e.agent.to_string(),
        Event::TrustLevelRequested(e) => e.agent.to_string(),
        Event::AgentProvenWrong(e) => e.agent.to_string(),
        Event::AgentQuarantined(e) => e.agent.to_string(),
        Event::AgentReleased(e) => e.agent.to_string(),
        Event::AgentRemoved(e) => e.agent.to_string(),
        Event::ResultsSigned(e) => e.agent.to_string(),
        Event::CreditPosted(e) => e.agent.to_string(),
        Event::CreditForfeited(e) => e.agent.to_string(),
        Event::PayoutRequested(e) => e.provider.to_string(),
        Event::PayoutConfirmed(e) => e.provider.to_string(),
        Event::PayoutReturned(e) => e.provider.to_string(),
        Event::CreditIssued(e) => e.project.to_string(),
        Event::CreditRevoked(e) => e.project.to_string(),
        Event::ProjectChanged(e) => e.project.to_string(),
        Event::QuotaSet(e) => e.project.to_string(),
        Event::BlobRecorded(e) => e.project.to_string(),
        Event::BlobDeleted(e) => e.project.to_string(),
        Event::ProjectRetentionSet(e) => e.project.to_string(),
        Event::ProjectConsentSet(e) => e.project.to_string(),
        Event::ProjectDeleted(e) => e.project.to_string(),
        // Effect events carry the job ID in `data`.
        Event::EffectStarted(_) | Event::EffectFailed(_) => return None,
        other => return job_of(index, other).map(|job| job.to_string()),
    };
    Some(subject)
}
