//! The fields that all events have in the REST API and in exports.

use forge_contract::export::Exported;
use forge_spec::fields::integer;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

pub use forge_contract::export::{EventData, LedgerPosting};

/// The value of the `Prefer` request header that asks for events without the fields, such as their causes, that the hub
/// can only compute by replaying the log.
pub const WITHOUT_REPLAY: &str = "return=minimal";

/// An event, as it appears in lists, streams and NDJSON exports.
///
/// An event has the same fields in all three. Only a key with `audit:read` sees the fields from `seq` onwards.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct LogEntry {
    /// The event's position in the log, from 1.
    pub index: u64,
    /// When the leader recorded the event, as an RFC 3339 timestamp in UTC.
    pub at: String,
    #[schema(example = "shard.assigned")]
    pub r#type: String,
    /// ID of the object that the event creates or concerns.
    #[schema(example = "j1842")]
    pub subject: Option<String>,
    /// ID of the API key whose request caused the event.
    pub key: Option<String>,
    /// ID of the user who holds the API key in `key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The user's name. Unlike the ID, it can change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_name: Option<String>,
    /// The event's own fields, which depend on its `type`. The [catalogue](crate::catalogue) of event types has their
    /// schemas.
    #[schema(value_type = Object)]
    pub data: Value,
    /// Number of the event batch, starting at 1. A batch has some facts, followed by the decisions that were made next.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub batch: Option<u64>,
    /// Version of the hub's decision rules that were in force for the event's batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rules_version: Option<u32>,
    /// True for a decision, which the hub derives from earlier events. False for a fact, which comes from outside.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub derived: Option<bool>,
    /// ID of the project that the event belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Sequence number among the project's events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seq: Option<u64>,
    /// Index of the event that caused this decision. If there are several, this is the latest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<u64>,
    /// Inclusive index ranges of all causes, if there is more than one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<[u64; 2]>,
    /// Digest of the request's `Idempotency-Key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idempotency: Option<String>,
    /// Digest of the request that caused the event. The hub uses it to detect an `Idempotency-Key` that is reused for a
    /// different request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// The latest hash of the log's hash chain after this event's batch. Present only on the last event of a batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub head: Option<String>,
    /// Head of the hash chain after the event's batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
    /// Head of the hash chain before the event's batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_hash: Option<String>,
}

impl LogEntry {
    /// Converts an event for an ordinary client, leaving out the fields that only auditors may see. Gaps in `seq`, for
    /// example, would reveal hidden spot checks.
    pub fn for_client(event: &Exported) -> LogEntry {
        let mut entry = LogEntry::common(event);
        // Hide which job a task is preempted for, because that job may belong to another project.
        if matches!(event.data, EventData::PreemptionOrdered { .. }) {
            entry.data["for_job"] = Value::Null;
            entry.data["for_shard"] = Value::Null;
        }
        entry
    }

    /// Returns the fields that clients and auditors have in common.
    fn common(event: &Exported) -> LogEntry {
        let mut data = event.data.to_json();
        if let Some(request) = data.get_mut("body_json") {
            integer::quote_large(request);
        }
        LogEntry {
            index: event.place.index.0,
            at: event.place.at.to_string(),
            r#type: event.name.into(),
            subject: event.subject.clone(),
            key: event.key.map(|key| key.to_string()),
            user: event.user.as_ref().map(|(id, _)| id.to_string()),
            user_name: event.user.as_ref().map(|(_, name)| name.clone()),
            data,
            batch: Some(event.place.batch),
            rules_version: Some(event.place.rules_version.0),
            derived: Some(event.derived),
            project: event.project.map(|project| project.to_string()),
            ..LogEntry::default()
        }
    }

    /// Returns an event with all of its fields.
    pub fn for_auditor(event: &Exported) -> LogEntry {
        // Consecutive indices are listed as one `[first, last]` range.
        let causes = event.causes.chunk_by(|a, b| a.0 + 1 == b.0).map(|run| [run[0].0, run[run.len() - 1].0]);
        LogEntry {
            seq: event.seq,
            cause: event.cause.map(|cause| cause.0),
            causes: causes.collect(),
            idempotency: event.by.and_then(|by| by.idempotency).map(|digest| digest.to_string()),
            request: event.by.and_then(|by| by.request).map(|digest| digest.to_string()),
            head: event.head.map(|digest| digest.to_string()),
            hash: event.chain.map(|(_, after)| after.to_string()),
            previous_hash: event.chain.map(|(before, _)| before.to_string()),
            ..LogEntry::common(event)
        }
    }

    /// Returns the index of each event that caused this one, in ascending order.
    pub fn all_causes(&self) -> impl Iterator<Item = u64> {
        let only = self.cause.filter(|_| self.causes.is_empty());
        self.causes.iter().flat_map(|[first, last]| *first..=*last).chain(only)
    }

    /// Parses `data`. Returns `None` if it does not match the event type.
    pub fn payload(&self) -> Option<EventData> {
        EventData::from_json(&self.r#type, &self.data)
    }
}

/// Whether an event name matches a `?type=` filter: a comma-separated list of names, each with an optional trailing `*`.
pub fn type_matches(filter: &str, name: &str) -> bool {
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
        assert!(type_matches("job.*,shard.assigned", "job.submitted"));
        assert!(type_matches("job.*, shard.assigned", "shard.assigned"));
        assert!(!type_matches("job.*,shard.assigned", "shard.requeued"));
        assert!(type_matches("*", "leader.started"));
    }
}
