//! The naming conventions of the REST API and of the events: one case for names and enum values, and units as suffixes.

use crate::source::tokens;
use crate::tree::TREE;
use crate::{Violation, assert_none};
use proc_macro2::{TokenStream, TokenTree};
use serde_json::{Value, json};

const OPENAPI: &str = "hub/interfaces/openapi.json";
/// Names that others have defined: BLAS operands, wind models, a codec, a character encoding, and fields of `stat`
/// and DSSE.
const FOREIGN: [&str; 13] =
    ["A", "B", "C", "transA", "transB", "H08", "H10", "H80", "ER11", "libvpx-vp9", "utf-8", "mtime_ns", "payloadType"];
const SIZES: [&str; 6] = ["memory", "disk", "mb", "mib", "gb", "gib"];
const DURATIONS: [&str; 8] = ["duration", "elapsed", "time", "timeout", "deadline", "seconds", "secs", "ns"];
const INSTANTS: [&str; 7] = ["created", "updated", "queued", "started", "finished", "ended", "expires"];

/// Also accepts the colon of a scope, as in `jobs:read`, and the dot in the type of an event, as in `job.failed`.
fn is_snake_case(name: &str) -> bool {
    FOREIGN.contains(&name) || name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b':' | b'.'))
}

/// Returns the suffix that a field's name and schema call for, if any.
fn required_suffix(name: &str, schema: &Value) -> Option<&'static str> {
    let types = schema["type"].to_string();
    let is_number = types.contains("integer") || types.contains("number");
    let mentions = |words: &[&str]| name.split('_').any(|word| words.contains(&word));
    if FOREIGN.contains(&name) {
        None
    } else if is_number && mentions(&SIZES) {
        Some("_bytes")
    } else if is_number && mentions(&DURATIONS) {
        Some("_ms")
    } else if types.contains("string") && INSTANTS.contains(&name) {
        Some("_at")
    } else {
        None
    }
}

/// Describes each breach of the conventions in the schemas below `node`.
fn breaches(node: &Value) -> Vec<String> {
    let mut found: Vec<String> = match node {
        Value::Array(items) => items.iter().flat_map(breaches).collect(),
        Value::Object(fields) => fields.values().flat_map(breaches).collect(),
        _ => Vec::new(),
    };
    let mut names: Vec<&str> = node["enum"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    for (name, schema) in node["properties"].as_object().into_iter().flatten() {
        names.push(name);
        if let Some(suffix) = required_suffix(name, schema).filter(|suffix| !name.ends_with(suffix)) {
            found.push(format!("`{name}` should end in `{suffix}`"));
        }
    }
    names.retain(|name| !is_snake_case(name));
    found.extend(names.iter().map(|name| format!("`{name}` should be in snake case")));
    found
}

#[test]
fn rest_fields_and_values_follow_the_conventions() {
    let text = &TREE.file(OPENAPI).expect("the API is described").text;
    let description: Value = serde_json::from_str(text).expect("the description is JSON");
    assert_none(breaches(&description).into_iter().map(|breach| Violation::of(OPENAPI, breach)).collect());
}

#[test]
fn each_kind_of_breach_is_found() {
    let found = breaches(&json!({"properties": {
        "disk_free": {"type": ["integer", "null"]},
        "run_seconds": {"type": "number"},
        "started": {"type": "string"},
        "state": {"enum": ["in-doubt", "done"]},
        "time_limit": {"type": "string"},
    }}));
    assert_eq!(found.len(), 4, "{found:?}");
}

/// Returns the strings in `Variant = "name"`, which is how our macros define the public names of enum values.
fn enum_values(stream: TokenStream) -> Vec<String> {
    let trees = Vec::from_iter(stream);
    let mut values = Vec::new();
    for index in 0..trees.len() {
        match &trees[index..] {
            [TokenTree::Group(group), ..] => values.extend(enum_values(group.stream())),
            [TokenTree::Ident(variant), TokenTree::Punct(sign), TokenTree::Literal(name), ..]
                if sign.as_char() == '=' && variant.to_string().starts_with(char::is_uppercase) =>
            {
                values.extend(name.to_string().split('"').nth(1).map(String::from));
            }
            _ => {}
        }
    }
    values
}

#[test]
fn enum_values_in_events_are_in_snake_case() {
    let mut values: Vec<String> =
        TREE.of_crate("log/event").flat_map(|source| enum_values(tokens(&source.text))).collect();
    assert!(values.iter().any(|value| value == "out_of_memory"), "the definitions were not found: {values:?}");
    // Values with spaces are labels in the manual's table of attempts, and never reach the log.
    values.retain(|value| !is_snake_case(value) && !value.contains(' '));
    assert!(values.is_empty(), "{values:?}");
}
