//! Converts events to their public form. [`EventData`] has the published fields.
//!
//! An exported event includes derived fields that the log does not store: causes, per-project sequence numbers and
//! ledger entries. They are computed when the event is applied, so events are rendered while a [`World`] folds.

mod chronicle;
mod exporter;

pub use chronicle::Chronicle;
pub use exporter::{Exporter, Trailer};
pub use forge_contract::export::{EventData, EventPlace, Exported};

use crate::ledger::Account;
use crate::world::{EventMetadata, World, job_of};
use alloc::string::{String, ToString};
use forge_contract::export::{Context, LedgerPosting};
use forge_event::unit::signed;
use forge_event::{Category, Event, RequestOrigin};

/// Converts an event to its exported form. `place` is its position in the log, and `by` identifies the request that
/// caused it, if one did.
///
/// With `meta` (produced by applying the event), `world` must be the state immediately after the event. Without it,
/// `world` may be any later state, and the result lacks causes, the sequence number and the ledger entries of
/// `credit.voided`. If the event's job has retired from that state, [reinstate](World::reinstate) it first.
pub fn render(
    place: EventPlace,
    by: Option<&RequestOrigin>,
    event: &Event,
    meta: Option<&EventMetadata>,
    world: &World,
) -> Exported {
    let id = job_of(place.index, event);
    let job = id.and_then(|id| world.jobs.get(id));
    // The job's verification statistics, from which `job.succeeded` reports how well its result was checked.
    let checks = id.map(|id| world.verification.of_job(id));
    let checks = checks.unwrap_or_default();
    let entries = match meta {
        Some(meta) => meta.entries.clone(),
        None => world.ledger.entries_of(event).unwrap_or_default(),
    };
    let is_of_project = |account: Account| matches!(account, Account::ProjectAvailable(_) | Account::JobEscrow(_));
    let cost = entries.iter().filter(|entry| is_of_project(entry.account)).map(|entry| -entry.amount).sum();
    let entries =
        entries.iter().map(|entry| LedgerPosting { account: entry.account.to_string(), amount: signed(entry.amount) });
    // `Context` has the derived values that the published fields need besides the event itself.
    let mut context = Context {
        index: place.index,
        idempotency: by.and_then(|by| by.idempotency),
        entries: entries.collect(),
        cost,
        // The transfer that reserved the job's credits.
        hold: job.and_then(|job| job.funding).map(|funding| funding.transfer),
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
        None => world.project_of(place.index, event),
    };
    let key = by.and_then(|by| by.key);
    Exported {
        place,
        name: event.name(),
        derived: event.category() == Category::Decision,
        subject: event.subject(place.index),
        project,
        key,
        user: world.tenants.user_of(key).zip(world.tenants.owner(key).map(String::from)),
        // Sequence numbers start at 1, so 0 means that the event has none.
        seq: meta.map(|m| m.seq).filter(|seq| *seq > 0),
        cause: meta.and_then(|m| m.cause),
        causes: meta.map(|m| m.causes.clone()).unwrap_or_default(),
        by: by.copied(),
        // The `Exporter` sets these two.
        head: None,
        chain: None,
        data: EventData::of(event, &context),
    }
}
