//! Events as JSON: lines of an export, and CloudEvents. The fields of each event are listed in `log/event/README.md`.
//!
//! An exported event has more fields than the log stores: causes, numbers within the project, entries in the ledger. Folding the
//! event computes them, so a line is made while a [`World`] folds.

mod data;
mod exporter;
pub(crate) mod json;
mod request;

pub use exporter::Exporter;
pub use request::{canonical_request, verify_mode};

use crate::state::{EventMetadata, World};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::*;
use json::{Object, fields};

/// Position and time of an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EventPlace {
    pub index: EventIndex,
    /// Number of the turn, from 1.
    pub batch: u64,
    pub at: Timestamp,
    pub rules_version: RulesVersion,
}

impl EventPlace {
    pub fn of(index: EventIndex, batch: &EventBatch) -> EventPlace {
        EventPlace { index, batch: batch.expected.batches + 1, at: batch.at, rules_version: batch.rules_version }
    }
}

/// An event with the fields of an export.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Exported {
    pub place: EventPlace,
    pub name: &'static str,
    pub derived: bool,
    pub subject: Option<String>,
    pub project: Option<ProjectId>,
    pub key: Option<KeyId>,
    /// Number among the project's events; `None` without a project, or without [`EventMetadata`].
    pub seq: Option<u64>,
    pub cause: Option<EventIndex>,
    /// All causes, ascending, if there are several.
    pub causes: Vec<EventIndex>,
    /// The request that caused a fact.
    pub by: Option<RequestOrigin>,
    /// Digest of the log's head after the turn; only at the turn's last event.
    pub head: Option<Digest>,
    /// A JSON object.
    pub data: String,
}

impl Exported {
    /// The event's line in an ndjson export, without a newline.
    pub fn line(&self) -> String {
        let mut line = fields!(Object::new(), self.place, index batch at rules_version).field("type", self.name);
        line = fields!(line, self, derived subject project key seq cause);
        if !self.causes.is_empty() {
            line = line.field("causes", runs_of(&self.causes));
        }
        if let Some(by) = &self.by {
            line = fields!(line, by, idempotency request);
        }
        if let Some(head) = &self.head {
            line = line.field("head", head);
        }
        line.json("data", &self.data).end()
    }

    /// The event as a CloudEvent 1.0. `source` names the cluster, e.g. `/clusters/4b1d…`.
    pub fn cloud_event(&self, source: &str) -> String {
        let event = Object::new()
            .field("specversion", "1.0")
            .field("id", self.place.index.to_string())
            .field("source", source)
            .field("type", format_args!("hub.forge.{}.v1", self.name))
            .field("subject", &self.subject)
            .field("time", self.place.at)
            .field("datacontenttype", "application/json");
        // Source: the extension "Auth Context" of CloudEvents.
        let event = match self.key {
            Some(key) => event.field("authtype", "api_key").field("authid", key),
            None => event,
        };
        event.json("data", &self.data).end()
    }
}

/// Makes the exported form of an event.
///
/// With `meta`, from folding the event, `world` is the state right after it. Without `meta`, `world` may be any later state, and the
/// result has no causes, no number within the project, and no entries of a voided payment.
pub fn render(
    place: EventPlace,
    by: Option<&RequestOrigin>,
    event: &Event,
    meta: Option<&EventMetadata>,
    world: &World,
) -> Exported {
    let project = match meta {
        Some(meta) => meta.project,
        None => project_of(place.index, event, world),
    };
    Exported {
        place,
        name: event.name(),
        derived: event.nature() == Nature::Decision,
        subject: subject_of(place.index, event),
        project,
        key: by.and_then(|by| by.key),
        seq: meta.map(|m| m.seq).filter(|seq| *seq > 0),
        cause: meta.and_then(|m| m.cause),
        causes: meta.map(|m| m.causes.clone()).unwrap_or_default(),
        by: by.copied(),
        head: None,
        data: data::data(place.index, event, meta, by, world).end(),
    }
}

/// The job that an event belongs to.
pub fn job_of(index: EventIndex, event: &Event) -> Option<JobId> {
    match event {
        Event::JobSubmitted(_) => Some(JobId::from_event(index)),
        Event::EffectStarted(e) => Some(e.effect.job()),
        Event::EffectFailed(e) => Some(e.effect.job()),
        other => other.job(),
    }
}

/// The project that an event belongs to. `world` may be any later state.
pub fn project_of(index: EventIndex, event: &Event, world: &World) -> Option<ProjectId> {
    match event {
        Event::ProjectCreated(_) => Some(ProjectId::from_event(index)),
        Event::KeyCreated(e) => e.project,
        Event::KeyRevoked(e) => world.projects.keys.get(&e.key).and_then(|key| key.project),
        Event::CreditsIssued(e) => Some(e.project),
        Event::QuotaChanged(e) => Some(e.project),
        Event::QuotaSet(e) => Some(e.project),
        Event::JobSubmitted(e) => Some(e.project),
        Event::BlobRecorded(e) => Some(e.project),
        other => job_of(index, other).and_then(|job| world.jobs.jobs.get(&job)).map(|job| job.project()),
    }
}

/// The object that an event is about. An event that creates an object has that object.
pub fn subject_of(index: EventIndex, event: &Event) -> Option<String> {
    let subject = match event {
        Event::ProjectCreated(_) => ProjectId::from_event(index).to_string(),
        Event::KeyCreated(_) => KeyId::from_event(index).to_string(),
        Event::KeyRevoked(e) => e.key.to_string(),
        Event::ProviderCreated(_) => ProviderId::from_event(index).to_string(),
        Event::AgentEnrolled(_) => AgentId::from_event(index).to_string(),
        Event::AgentKeyReplaced(e) => e.agent.to_string(),
        Event::AgentJoined(e) => e.agent.to_string(),
        Event::AgentDraining(e) => e.agent.to_string(),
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
        Event::CreditsIssued(e) => e.project.to_string(),
        Event::QuotaChanged(e) => e.project.to_string(),
        Event::QuotaSet(e) => e.project.to_string(),
        Event::BlobRecorded(e) => e.project.to_string(),
        // The `data` of effects names the job.
        Event::EffectStarted(_) | Event::EffectFailed(_) => return None,
        other => return job_of(index, other).map(|job| job.to_string()),
    };
    Some(subject)
}

/// Ascending positions as pairs of the first and last one of each run.
fn runs_of(positions: &[EventIndex]) -> Vec<(EventIndex, EventIndex)> {
    positions.chunk_by(|a, b| a.0 + 1 == b.0).map(|run| (run[0], run[run.len() - 1])).collect()
}
