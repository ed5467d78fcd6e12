//! The canonical JSON form of a validated spec, as stored in the log.

use alloc::vec::Vec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Serializes a spec with its fields in declaration order and no whitespace.
pub fn canonical<S: Serialize>(spec: &S) -> Vec<u8> {
    serde_json::to_vec(spec).expect("specs serialize to JSON")
}

/// Parses the output of [`canonical`].
///
/// # Panics
/// If `spec` is not a canonical spec of type `S`.
pub fn parse_checked<S: DeserializeOwned>(spec: &[u8]) -> S {
    serde_json::from_slice(spec).expect("a validated spec is canonical")
}

/// Returns a copy of `value` with every negative zero replaced by positive zero.
pub fn without_minus_zero(value: &Value) -> Value {
    match value {
        Value::Number(number) if number.as_f64() == Some(0.0) && number.is_f64() => Value::from(0.0),
        Value::Array(items) => items.iter().map(without_minus_zero).collect(),
        Value::Object(map) => map.iter().map(|(name, value)| (name.clone(), without_minus_zero(value))).collect(),
        other => other.clone(),
    }
}
