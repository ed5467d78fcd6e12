//! Events, as CloudEvents and as log entries.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

pub use forge_contract::export::{EventData, LedgerPosting};

/// An event in the CloudEvents 1.0 JSON format. `id` is its log index.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CloudEvent {
    pub specversion: String,
    #[schema(example = "18442")]
    pub id: String,
    #[schema(example = "/clusters/4b1d…")]
    pub source: String,
    #[schema(example = "hub.forge.shard.assigned.v1")]
    pub r#type: String,
    #[schema(example = "j1842")]
    pub subject: Option<String>,
    pub time: String,
    pub datacontenttype: String,
    /// `api_key` if an API request caused the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authtype: Option<String>,
    /// ID of the API key that made the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "k9")]
    pub authid: Option<String>,
    /// The fields depend on `type`.
    #[schema(value_type = Object)]
    pub data: Value,
}

impl CloudEvent {
    /// The event type without its prefix and version, such as `job.submitted`.
    pub fn name(&self) -> &str {
        self.r#type.trim_start_matches("hub.forge.").trim_end_matches(".v1")
    }

    /// Parses `data`. Returns `None` if it does not match the event type.
    pub fn payload(&self) -> Option<EventData> {
        EventData::from_json(self.name(), &self.data)
    }
}

/// An event as recorded in the log, with its provenance. Also one line of an NDJSON export.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LogEntry {
    pub index: u64,
    /// Number of the event batch, starting at 1.
    pub batch: u64,
    pub at: String,
    pub rules_version: u32,
    #[schema(example = "shard.assigned")]
    pub r#type: String,
    /// True for a decision, which the hub derives from facts.
    pub derived: bool,
    pub subject: Option<String>,
    pub project: Option<String>,
    /// ID of the API key whose request caused the event.
    pub key: Option<String>,
    /// Sequence number among the project's events.
    pub seq: Option<u64>,
    /// Index of the event that caused this decision.
    pub cause: Option<u64>,
    /// Inclusive index ranges of all causes, if there is more than one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<[u64; 2]>,
    /// Digest of the request's `Idempotency-Key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idempotency: Option<String>,
    /// Fingerprint of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// Head of the hash chain; only on the last event of a batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub head: Option<String>,
    /// The fields depend on `type`.
    #[schema(value_type = Object)]
    pub data: Value,
    /// Head of the hash chain after the event's batch. Absent in exports.
    pub hash: Option<String>,
    /// Head of the hash chain before the event's batch. Absent in exports.
    pub previous_hash: Option<String>,
}

impl LogEntry {
    /// Parses `data`. Returns `None` if it does not match the event type.
    pub fn payload(&self) -> Option<EventData> {
        EventData::from_json(&self.r#type, &self.data)
    }
}

/// Whether an event name matches a `?type=` filter: a comma-separated list of names, each with an optional trailing `*`.
pub fn type_fits(filter: &str, name: &str) -> bool {
    filter.split(',').map(str::trim).filter(|p| !p.is_empty()).any(|pattern| match pattern.strip_suffix('*') {
        Some(start) => name.starts_with(start),
        None => pattern == name,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_filter_matches_names_and_prefixes() {
        assert!(type_fits("job.*,shard.assigned", "job.submitted"));
        assert!(type_fits("job.*, shard.assigned", "shard.assigned"));
        assert!(!type_fits("job.*,shard.assigned", "shard.requeued"));
        assert!(type_fits("*", "leader.started"));
    }
}
