//! Events as CloudEvents.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// A CloudEvent (1.0, JSON). `id` is the position in the log.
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
    /// `api_key`, if a request caused the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authtype: Option<String>,
    /// The API key of that request: who decided.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "k9")]
    pub authid: Option<String>,
    /// The fields depend on the type: see `log/event/README.md`.
    #[schema(value_type = Object)]
    pub data: Value,
    /// Index of the event that caused this one. Only scheduling decisions have it.
    pub cause: Option<u64>,
}

/// True if an event's name matches a `?type=` filter: comma-separated names, where a `*` at the end stands for any ending.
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
    fn a_type_filter_is_a_list_of_names_and_beginnings() {
        assert!(type_fits("job.*,shard.assigned", "job.submitted"));
        assert!(type_fits("job.*, shard.assigned", "shard.assigned"));
        assert!(!type_fits("job.*,shard.assigned", "shard.requeued"));
        assert!(type_fits("*", "leader.started"));
    }
}
