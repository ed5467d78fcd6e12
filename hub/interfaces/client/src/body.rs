//! Response bodies: parsed into the types of `forge-api`, and serialized again as the hub sent them.

use crate::error::Error;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use std::borrow::Borrow;
use std::ops::Deref;

/// A `T` together with the JSON that it was parsed from.
///
/// Serializes to that JSON, so fields that `T` does not know about are preserved.
#[derive(Clone)]
pub struct Body<T> {
    value: T,
    json: Value,
}

impl<T> Body<T> {
    fn new(json: Value) -> serde_json::Result<Body<T>>
    where
        T: DeserializeOwned,
    {
        Ok(Body { value: T::deserialize(&json)?, json })
    }

    /// Returns the parsed value, and discards the original JSON.
    pub fn into_inner(self) -> T {
        self.value
    }

    /// Removes a top-level field from the JSON.
    pub fn without_field(mut self, name: &str) -> Body<T> {
        self.json.as_object_mut().and_then(|fields| fields.shift_remove(name));
        self
    }
}

impl<T> Deref for Body<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Borrow<T> for Body<T> {
    fn borrow(&self) -> &T {
        &self.value
    }
}

impl<T> Serialize for Body<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Body<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Body<T>, D::Error> {
        Body::new(Value::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// Deserializes a document from the hub.
///
/// # Errors
/// `Error::InvalidResponse` if the document is not a `T`.
pub fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(bytes).map_err(invalid)
}

fn invalid(error: serde_json::Error) -> Error {
    Error::InvalidResponse(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::cluster::Quorum;

    #[test]
    fn unknown_fields_are_preserved() {
        let json = r#"{"size":2,"extra":[1],"healthy":3,"failure_tolerance":1}"#;
        let quorum: Body<Quorum> = parse_json(json.as_bytes()).expect("valid body");
        assert_eq!(quorum.healthy, 3);
        assert_eq!(serde_json::json!(quorum).to_string(), json);
    }
}
