//! The catalogue of event types: what each means, what causes it, and the JSON Schema of its data.
//!
//! All of it comes from the declarations of the events, including their comments. The published JSON Schema, the OpenAPI
//! description, the manual and the dashboard all use this one catalogue.

use crate::event::{EventData, LogEntry, type_matches};
use forge_event::{Category, Event};
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, ReplaceBoolSchemas};
use serde_json::{Map, Value, json};
use std::sync::LazyLock;
use utoipa::PartialSchema;

/// The event types that keep their names and their fields from one release to the next, in the format of `?type=`.
const STABLE_TYPES: &str = "\
    job.submitted, job.admitted, job.cancel_requested, job.succeeded, job.failed, job.cancelled, \
    shard.assigned, shard.reported_failed, shard.requeued, lease.expired, lease.revoked, \
    result.received, result.accepted, result.rejected, results.signed, \
    spot_check.chosen, spot_check.abandoned, shard.verified, task.settled, \
    agent.enrolled, agent.proven_wrong, agent.quarantined, agent.removed, \
    credit.*, payout.*, prices.changed, project.created, project.deleted, provider.created";

/// The descriptions of fields that mean the same in many events, and so have no comment in each.
const COMMON_FIELDS: [(&str, &str); 11] = [
    ("job", "The job's ID."),
    ("shard", "The shard's number within its job, from 0."),
    ("task", "The task's number within its job, from 0."),
    ("attempt", "The attempt's number within its shard, from 1."),
    ("epoch", "The number of the agent's session, which rises each time that it connects."),
    ("term", "The Raft term."),
    ("transfer", "The ID of this transfer, which is `t` followed by the event's index."),
    ("entries", "How the balance of each account changes. The amounts sum to zero."),
    ("cost", "What the event adds to the project's spending. It is negative if the project gets credits back."),
    ("code", "The failure code."),
    ("detail", "A description for people."),
];

/// One type of event.
#[derive(Debug)]
pub struct EventType {
    pub name: &'static str,
    pub category: Category,
    pub is_stable: bool,
    /// What has happened, in one or more sentences of Markdown.
    pub meaning: String,
    /// What makes the hub record the event.
    pub cause: String,
    /// The JSON Schema of the event's `data`. It has no references.
    pub data: Value,
}

/// Returns all event types, in the order of their binary encoding.
///
/// # Examples
/// ```
/// let assigned = forge_api::catalogue::types().iter().find(|found| found.name == "shard.assigned").unwrap();
/// assert!(assigned.is_stable);
/// assert_eq!(assigned.data["properties"]["agent"]["type"], "string");
/// ```
pub fn types() -> &'static [EventType] {
    static TYPES: LazyLock<Vec<EventType>> = LazyLock::new(|| {
        let exported = variants_of::<EventData>();
        let declared = Event::TYPES.iter().zip(variants_of::<Event>());
        declared.map(|(&(name, category), variant)| describe(name, category, &variant, &exported)).collect()
    });
    &TYPES
}

/// Returns the JSON Schema of each variant of the enum `T`. Each schema is an object with a single property, which
/// holds the variant's fields.
fn variants_of<T: JsonSchema>() -> Vec<Value> {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.inline_subschemas = true;
    // Some generators of clients accept neither `true` for "any value", nor formats such as `uint16`.
    let mut any_value = ReplaceBoolSchemas::default();
    any_value.skip_additional_properties = true;
    let settings = settings.with_transform(any_value).with_transform(RecursiveTransform(tidy));
    let mut schema = settings.into_generator().into_root_schema_for::<T>().to_value();
    serde_json::from_value(schema["oneOf"].take()).expect("an enum has variants")
}

/// Prepares one level of a generated JSON Schema for publication: removes `format` and `default`, and converts the
/// description from a Rust doc comment to plain Markdown.
fn tidy(schema: &mut schemars::Schema) {
    schema.remove("format");
    schema.remove("default");
    if let Some(Value::String(comment)) = schema.get_mut("description") {
        *comment = as_prose(comment);
    }
}

/// Turns a Rust comment into one line of Markdown, in which links are plain text and `None` is null.
fn as_prose(comment: &str) -> String {
    let mut text = comment.replace('\n', " ").replace("`None`", "null").replace("[`", "`").replace("`]", "`");
    // What remains of a link is `[words](crate::Path)`, or the target alone.
    while let Some((before, rest)) = text.split_once("(crate::") {
        let after = rest.split_once(')').map_or("", |(_, after)| after);
        let label = before.strip_suffix(']').and_then(|before| before.rsplit_once('['));
        text = match label {
            Some((start, words)) => format!("{start}{words}{after}"),
            None => format!("{before}{after}"),
        };
    }
    crate::readable::capitalize(&text.replace("`crate::", "`"))
}

/// Builds the catalogue entry for one event type. `variant` is its schema within [`Event`], the stored form. `exported`
/// has the schemas of [`EventData`], which are used instead for the types whose public fields differ from the stored
/// ones.
fn describe(name: &'static str, category: Category, variant: &Value, exported: &[Value]) -> EventType {
    let text = |schema: &Value| schema["description"].as_str().unwrap_or_default().to_owned();
    let stored = variant["properties"].as_object().and_then(|fields| fields.values().next()).expect("one property");
    let mut data = exported.iter().find_map(|variant| variant["properties"].get(name)).unwrap_or(stored).clone();
    data.as_object_mut().expect("an event has fields").shift_remove("description");
    for (field, schema) in data["properties"].as_object_mut().into_iter().flatten() {
        let common = COMMON_FIELDS.iter().find(|(common, _)| common == field).map(|(_, text)| (*text).to_owned());
        let descriptions = [text(schema), text(&stored["properties"][field]), common.unwrap_or_default()];
        if let Some(description) = descriptions.into_iter().find(|description| !description.is_empty()) {
            schema["description"] = description.into();
        }
    }
    let is_stable = type_matches(STABLE_TYPES, name);
    EventType { name, category, is_stable, meaning: text(stored), cause: text(variant), data }
}

/// Returns the schemas of all events by name, among them their union `LogEntry`. They refer to each other as `prefix`
/// followed by a name.
pub fn schemas(prefix: &str) -> Map<String, Value> {
    let mut schemas = Map::new();
    let mut mapping = Map::new();
    for event in types() {
        let words = event.name.split(['.', '_']).map(crate::readable::capitalize);
        let name = String::from_iter(words) + "Event";
        let own = json!({
            "type": "object",
            "properties": {"type": {"type": "string", "enum": [event.name]}, "data": event.data},
            "required": ["type", "data"],
        });
        let schema = json!({
            "description": format!("{}\n\nCause: {}", event.meaning, event.cause),
            "allOf": [{"$ref": format!("{prefix}EventEnvelope")}, own],
            "x-category": if event.category == Category::Fact { "fact" } else { "decision" },
            "x-stability": if event.is_stable { "stable" } else { "unstable" },
        });
        mapping.insert(event.name.into(), format!("{prefix}{name}").into());
        schemas.insert(name, schema);
    }
    let union = json!({
        "description": "An event, as it appears in lists, streams and exports. Its `type` selects the fields of `data`.",
        "oneOf": Vec::from_iter(mapping.values().map(|path| json!({"$ref": path}))),
        "discriminator": {"propertyName": "type", "mapping": mapping},
    });
    schemas.insert("EventEnvelope".into(), envelope());
    schemas.insert("LogEntry".into(), union);
    schemas
}

/// Returns the schema of the fields that all events have, other than `type` and `data`.
pub fn envelope() -> Value {
    let mut envelope = json!(LogEntry::schema());
    let is_common = |field: &str| !matches!(field, "type" | "data");
    envelope["description"] = "The fields that all events have, other than `type` and `data`.".into();
    envelope["properties"].as_object_mut().expect("fields").retain(|field, _| is_common(field));
    envelope["required"].as_array_mut().expect("required fields").retain(|field| field.as_str().is_some_and(is_common));
    envelope
}

/// Returns a standalone JSON Schema for one event.
pub fn json_schema() -> Value {
    json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": format!("An event of Forge Hub {}", forge_event::RELEASE),
        "$ref": "#/$defs/LogEntry",
        "$defs": schemas("#/$defs/"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_is_described_and_so_is_every_stable_field() {
        let mut missing = Vec::new();
        for event in types() {
            assert!(!event.meaning.is_empty() && !event.cause.is_empty(), "{}", event.name);
            let fields = event.data["properties"].as_object().expect("fields").iter();
            let undescribed = fields.filter(|(_, schema)| event.is_stable && schema["description"].is_null());
            missing.extend(undescribed.map(|(field, _)| format!("{} {field}", event.name)));
        }
        assert!(missing.is_empty(), "{missing:?}");
    }

    #[test]
    fn comment_loses_its_rust_syntax() {
        let comment = "`None` if it [reuses](crate::Dependency::reuse)\nthe [`Run`](crate::Run) of [`crate::Limits`].";
        assert_eq!(as_prose(comment), "Null if it reuses the `Run` of `Limits`.");
    }

    #[test]
    fn checked_in_schema_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../events.schema.json");
        let text = format!("{:#}\n", json_schema());
        if std::env::var_os("UPDATE_OPENAPI").is_some() {
            std::fs::write(path, &text).expect("events.schema.json is writable");
        }
        let known = std::fs::read_to_string(path).unwrap_or_default();
        assert!(text == known, "events.schema.json is stale; rerun with UPDATE_OPENAPI=1 and review the diff");
    }
}
