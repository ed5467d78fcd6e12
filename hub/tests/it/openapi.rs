//! The OpenAPI description is complete, and its checked-in copy is current.

use forge_hub::ingress::openapi;

#[test]
fn checked_in_description_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json");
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
    let mut ids = std::collections::BTreeSet::new();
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
