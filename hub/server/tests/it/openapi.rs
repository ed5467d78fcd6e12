//! The OpenAPI description is complete, and its checked-in copy is current.

use forge_hub::ingress::openapi;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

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
            let has_description = operation["description"].as_str().is_some_and(|text| !text.is_empty());
            assert!(has_description || operation["x-stability"] == "internal", "{name} has no description");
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

/// Returns the lower-case name of each header that the code in `folder` looks up, or the end of that name.
fn looked_up_headers(folder: &Path) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for entry in std::fs::read_dir(folder).expect("the folder exists") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            names.extend(looked_up_headers(&path));
            continue;
        }
        let code = std::fs::read_to_string(&path).expect("the file is text").replace("headers()", "headers");
        for call in ["headers.get(", "headers.get_all(", "headers.contains_key("] {
            for rest in code.split(call).skip(1) {
                // The argument is a literal, or a constant such as `header::IF_MATCH` or `blob::DIRECT_HEADER`.
                let argument = rest.split(')').next().unwrap_or_default().rsplit("::").next().unwrap_or_default();
                if argument.starts_with(|c: char| c == '"' || c.is_uppercase()) {
                    let name = argument.trim_matches('"').trim_end_matches("_HEADER");
                    names.insert(name.to_lowercase().replace('_', "-"));
                }
            }
        }
    }
    names
}

#[test]
fn every_header_that_the_hub_reads_is_declared() {
    // OpenAPI describes the first three in other ways, and HTTP itself handles `Expect`. The others are read only from
    // the hub's own responses.
    const UNDECLARED: [&str; 6] = ["accept", "authorization", "content-type", "expect", "allow", "repr-digest"];
    let description = openapi();
    let items = description["paths"].as_object().expect("paths").values();
    let operations = items.flat_map(|item| item.as_object().expect("operations").values());
    let own = operations.flat_map(|operation| operation["parameters"].as_array().into_iter().flatten());
    let shared = description["components"]["parameters"].as_object().expect("shared parameters").values();
    let headers = own.chain(shared).filter(|parameter| parameter["in"] == "header");
    let declared = Vec::from_iter(headers.map(|header| header["name"].as_str().expect("a name").to_lowercase()));

    let mut names = looked_up_headers(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/ingress"));
    assert!(names.contains("prefer") && names.contains("if-match"), "the search is broken: {names:?}");
    names.retain(|name| !UNDECLARED.contains(&name.as_str()) && !declared.iter().any(|known| known.ends_with(name)));
    assert!(names.is_empty(), "undeclared headers: {names:?}");
}

/// Returns part of the description without its prose, its examples and anything that is marked unstable.
fn contract(value: &Value) -> Value {
    const PROSE: [&str; 7] = ["description", "summary", "title", "example", "examples", "tags", "x-request-kind"];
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
    let mut pending = vec![("parameter".to_owned(), contract(&description["components"]["parameters"]))];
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
