//! Checks that the manual's catalogue of events matches the code, as [`super::reference`] does for other pages.

use super::reference::check;
use forge_api::catalogue::{self, EventType};
use forge_event::Category;
use serde_json::Value;
use std::fmt::Write;

/// One event of each type from a real run. `tests/description/events.py` records them.
const EXAMPLES: &str = include_str!("../../../interfaces/event-examples.ndjson");
/// The fields of the envelope that the page's examples show.
const SHOWN_FIELDS: [&str; 5] = ["index", "type", "subject", "project", "cause"];
/// Longer strings are abbreviated in the examples.
const STRING_CHARS_MAX: usize = 60;

#[test]
fn catalogue_of_events_is_up_to_date() {
    let examples: Vec<Value> = EXAMPLES.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let mut types = Vec::from_iter(catalogue::types());
    types.sort_by_key(|event| event.name);
    let (stable, unstable): (Vec<_>, Vec<_>) = types.into_iter().partition(|event| event.is_stable);

    let mut page = String::from("## The envelope\n\nBesides `type` and `data`, an event has these fields:\n\n");
    add_fields(&catalogue::envelope(), &mut page);
    for (heading, types) in [("Stable events", stable), ("Unstable events", unstable)] {
        writeln!(page, "## {heading}\n").expect("a string");
        for event in types {
            let example = examples.iter().find(|example| example["type"] == event.name);
            add_type(event, example.unwrap_or_else(|| panic!("{} has no example", event.name)), &mut page);
        }
    }
    check("events.md", &page);
}

fn add_type(event: &EventType, example: &Value, page: &mut String) {
    let category = if event.category == Category::Fact { "Fact" } else { "Decision" };
    let EventType { name, meaning, cause, .. } = event;
    writeln!(page, "### {name}\n\n**{category}.** {meaning}\n\n**Cause.** {cause}\n").expect("a string");
    add_fields(&event.data, page);

    let shown = SHOWN_FIELDS.into_iter().filter(|field| !example[field].is_null());
    let envelope = Vec::from_iter(shown.map(|field| format!("\"{field}\": {}", example[field]))).join(", ");
    let data = example["data"].as_object().expect("an example has data").iter();
    let data = Vec::from_iter(data.map(|(field, value)| format!("  \"{field}\": {}", abbreviated(value)))).join(",\n");
    writeln!(page, "```json\n{{{envelope}, \"data\": {{\n{data}\n}}}}\n```\n").expect("a string");
}

fn add_fields(object: &Value, page: &mut String) {
    *page += "| Field | Type | Description |\n|---|---|---|\n";
    for (name, field) in object["properties"].as_object().expect("an object has fields") {
        let description = field["description"].as_str().unwrap_or_default().replace('\n', " ");
        writeln!(page, "| `{name}` | {} | {description} |", type_name(field)).expect("a string");
    }
    page.push('\n');
}

fn type_name(schema: &Value) -> String {
    let either = |names: Vec<String>| names.join(" or ");
    if let Some(values) = schema["enum"].as_array() {
        let names = values.iter().map(|value| value.as_str().map_or("null".into(), |name| format!("`{name}`")));
        return Vec::from_iter(names).join(", ");
    }
    if let Some(forms) = schema["anyOf"].as_array().or(schema["oneOf"].as_array()) {
        let mut names = Vec::from_iter(forms.iter().map(type_name));
        names.dedup();
        return either(names);
    }
    match &schema["type"] {
        Value::String(name) => name.clone(),
        Value::Array(names) => either(names.iter().filter_map(Value::as_str).map(String::from).collect()),
        _ => "any".into(),
    }
}

fn abbreviated(value: &Value) -> Value {
    match value {
        Value::String(text) if text.len() > STRING_CHARS_MAX && !text.contains(' ') => {
            format!("{}…", String::from_iter(text.chars().take(19))).into()
        }
        Value::Array(items) => items.iter().map(abbreviated).collect(),
        Value::Object(fields) => fields.iter().map(|(name, field)| (name.clone(), abbreviated(field))).collect(),
        other => other.clone(),
    }
}
