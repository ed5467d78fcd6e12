//! The OpenAPI description is complete, and its checked-in copy is current.

use forge_hub::ingress::openapi;
use serde_json::Value;
use std::collections::BTreeSet;

#[test]
fn checked_in_description_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../interfaces/openapi.json");
    let text = format!("{:#}\n", openapi());
    if std::env::var_os("UPDATE_OPENAPI").is_some() {
        std::fs::write(path, &text).expect("openapi.json is writable");
    }
    let known = std::fs::read_to_string(path).unwrap_or_default();
    assert!(text == known, "openapi.json is stale; rerun with UPDATE_OPENAPI=1 and review the diff");
}

#[test]
fn every_operation_is_fully_described() {
    let description = openapi();
    let mut ids = BTreeSet::new();
    for (path, item) in description["paths"].as_object().expect("paths") {
        for (method, operation) in item.as_object().expect("operations") {
            let name = format!("{method} {path}");
            let id = operation["operationId"].as_str().unwrap_or_else(|| panic!("{name} has no id"));
            assert!(ids.insert(id.to_string()), "duplicate operation ID {id}");
            assert!(operation["summary"].as_str().is_some_and(|s| s.len() > 8), "{name} has no summary");
            assert!(operation["security"].is_array(), "{name} declares no security requirement");
            let with_key = operation["security"][0].get("key").is_some();
            assert_eq!(with_key, path.starts_with("/v1/"), "{name}: only /v1 needs a key");
            for (status, response) in operation["responses"].as_object().expect("responses") {
                let is_described = response["description"].as_str().is_some_and(|text| !text.is_empty());
                assert!(is_described, "response {status} of {name} has no description");
            }
        }
    }
}

/// Returns part of the description without its prose, its examples and anything that is marked unstable.
fn contract(value: &Value) -> Value {
    const PROSE: [&str; 6] = ["description", "summary", "title", "example", "examples", "tags"];
    match value {
        _ if value["x-stability"] == "unstable" => "unstable".into(),
        Value::Array(items) => items.iter().map(contract).collect(),
        Value::Object(keywords) => {
            let kept = keywords.iter().filter(|(keyword, _)| !PROSE.contains(&keyword.as_str()));
            kept.map(|(keyword, value)| match (keyword.as_str(), value) {
                // Under `properties`, the keys are field names rather than OpenAPI keywords. Do not filter them as
                // prose, or a field named `summary` would be dropped.
                ("properties", Value::Object(fields)) => (
                    keyword.clone(),
                    Value::from_iter(fields.iter().map(|(name, field)| (name.clone(), contract(field)))),
                ),
                _ => (keyword.clone(), contract(value)),
            })
            .collect()
        }
        _ => value.clone(),
    }
}

/// Adds `value` as one line if it is short, and otherwise as lines for its parts, so that a diff is easy to read.
fn add_lines(path: &str, value: &Value, lines: &mut BTreeSet<String>) {
    let text = value.to_string();
    let is_long = text.len() > 160;
    match value {
        Value::Object(parts) if is_long => {
            for (name, part) in parts {
                add_lines(&format!("{path} {name}"), part, lines);
            }
        }
        Value::Array(items) if is_long && items[0].is_object() => {
            for (position, item) in items.iter().enumerate() {
                let name = item["name"].as_str().map_or_else(|| position.to_string(), String::from);
                add_lines(&format!("{path} {name}"), item, lines);
            }
        }
        _ => {
            lines.insert(format!("{path}: {text}\n"));
        }
    }
}

#[test]
fn stable_part_matches_its_snapshot() {
    let description = openapi();
    let mut pending = Vec::new();
    for (path, item) in description["paths"].as_object().expect("paths") {
        for (method, operation) in item.as_object().expect("operations") {
            if operation["x-stability"] == "stable" {
                pending.push((format!("{path} {method}"), contract(operation)));
            }
        }
    }
    let mut lines = BTreeSet::new();
    let mut seen_schemas = BTreeSet::new();
    while let Some((name, part)) = pending.pop() {
        add_lines(&name, &part, &mut lines);
        for reference in part.to_string().split("#/components/schemas/").skip(1) {
            let (schema, _) = reference.split_once('"').expect("a reference is a string");
            if seen_schemas.insert(schema.to_owned()) {
                pending.push((schema.to_owned(), contract(&description["components"]["schemas"][schema])));
            }
        }
    }
    lines.extend(forge_api::Code::ALL.iter().map(|code| format!("problem {}: {}\n", code.name(), code.status())));
    let current = String::from_iter(lines);
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/stable-rest.txt");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, &current).expect("write the snapshot");
    }
    let known = std::fs::read_to_string(path).unwrap_or_default();
    assert!(current == known, "the stable API changed; rerun with UPDATE_GOLDEN=1 and review the diff");
}
