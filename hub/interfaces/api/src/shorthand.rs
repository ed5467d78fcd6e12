//! Short forms that a job submission may use. They are accepted because people tend to write them first.
//!
//! | Short form | Stands for |
//! |---|---|
//! | `"verify": "critical"` | `{"mode": "critical"}` |
//! | `"values": [0.10, true]` in an axis of a grid | `["0.10", "true"]` |
//! | `"inputs": {"data.csv": "blake3:…"}` | The digest of a manifest with that file |
//!
//! The hub replaces them before it validates a request. So the log has only the long forms, and a job has the same
//! digest however it was written.

use crate::fields::{finish, formats};
use crate::submit::VerifyRequest;
use forge_contract::FieldFault;
use forge_event::Digest;
use forge_spec::faults::Faults;
use forge_spec::fields::{Entries, Type, required};
use forge_tasks::command::{self, PATH_BYTES_MAX, TREE_ENTRIES_MAX, check_path};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Expands the short forms of `verify` and of a grid's values. `body` must have been parsed from `text`.
///
/// Whatever is invalid stays as it is, for validation to report.
pub fn expand(text: &[u8], body: &mut Value) {
    #[derive(Deserialize)]
    struct Written<'t> {
        #[serde(borrow)]
        spec: &'t RawValue,
    }
    if let Some(verify) = body.get_mut("verify")
        && let Some(mode) = verify.as_str()
    {
        *verify = VerifyRequest::parse(mode).map_or_else(|| json!({"mode": mode}), |request| json!(request));
    }
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    if let Some(spec) = body.get_mut("spec")
        && let Ok(written) = serde_json::from_slice::<Written<'_>>(text)
    {
        quote_grid_values(written.spec.get().as_bytes(), spec);
    }
}

/// Turns the numbers and Booleans among a grid's values into strings. `spec` must have been parsed from `text`.
///
/// Their digits come from the text, because parsing has already turned `0.10` into `0.1`, and `1e3` into `1000.0`.
pub fn quote_grid_values(text: &[u8], spec: &mut Value) {
    #[derive(Deserialize)]
    struct Written<'t> {
        #[serde(borrow)]
        each: Vec<WrittenAxis<'t>>,
    }
    #[derive(Deserialize)]
    struct WrittenAxis<'t> {
        #[serde(borrow)]
        values: Option<Vec<&'t RawValue>>,
    }
    let Some(Value::Array(axes)) = spec.get_mut("each") else { return };
    let Ok(written) = serde_json::from_slice::<Written<'_>>(text) else { return };
    for (axis, written_axis) in axes.iter_mut().zip(written.each) {
        let Some(Value::Array(values)) = axis.get_mut("values") else { continue };
        for (value, written_value) in values.iter_mut().zip(written_axis.values.unwrap_or_default()) {
            if value.is_number() || value.is_boolean() {
                *value = written_value.get().into();
            }
        }
    }
}

/// Returns the type of a command's `inputs` if they are given as a map from paths to blobs.
pub fn input_map() -> Type {
    let keywords = json!({"minLength": 1, "maxLength": PATH_BYTES_MAX});
    let key = formats::format("a relative path without `..`", "data.csv", keywords, |path| check_path(path).is_ok());
    Type::Map(Box::new(Entries { key, value: Type::Blob, count_max: TREE_ENTRIES_MAX, nullable: false }))
}

/// Returns the blob of each input file by path, if the request is for a command whose `inputs` is a map from paths to
/// blobs. Returns `None` for any other request.
///
/// # Errors
/// One fault per invalid path or digest.
pub fn input_files(body: &Value) -> Result<Option<BTreeMap<String, Digest>>, Vec<FieldFault>> {
    let inputs = &body["spec"]["inputs"];
    if body["kind"] != command::KIND || inputs.is_null() || inputs.is_string() {
        return Ok(None);
    }
    // Validate the map at its place in a request, so that the faults have the right pointers.
    let within = |name, value| Type::Object(vec![required(name, value, "")]);
    let request = within("spec", within("inputs", input_map()));
    let mut faults = Faults::default();
    let valid: Option<Value> = request.read(&json!({"spec": {"inputs": inputs}}), &mut faults);
    finish(faults, valid)?;
    Ok(Some(BTreeMap::deserialize(inputs).expect("the map passed validation")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(text: &str) -> Value {
        let mut body = crate::fields::parse(text.as_bytes()).expect("JSON");
        expand(text.as_bytes(), &mut body);
        body
    }

    #[test]
    fn grid_keeps_the_spelling_of_its_numbers() {
        let values = r#"[0.10, 1E3 , -0, 1.0, 123456789012345678901234567890, true, "a", null]"#;
        let body = expanded(&format!(r#"{{"spec": {{"each": [{{"from": 1}}, {{"values": {values}}}]}}}}"#));
        let expected = json!(["0.10", "1E3", "-0", "1.0", "123456789012345678901234567890", "true", "a", null]);
        assert_eq!(body["spec"]["each"], json!([{"from": 1}, {"values": expected}]));
    }

    #[test]
    fn malformed_body_is_left_to_validation() {
        for text in ["[[[1]]]", "5", r#"{"spec": 5}"#, r#"{"spec": {"each": [[[1]], {"values": 5}]}, "verify": 5}"#] {
            assert_eq!(expanded(text), serde_json::from_str::<Value>(text).expect("JSON"));
        }
    }
}
