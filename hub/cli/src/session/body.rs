//! Response bodies: parsed into the types of `forge-api`, but printed by `-o json` as the hub sent them.

use crate::terminal::fail::{Failure, OTHER};
use serde::de::{DeserializeOwned, Error};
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
        let json = Value::deserialize(deserializer)?;
        Ok(Body { value: T::deserialize(&json).map_err(D::Error::custom)?, json })
    }
}

pub fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(bytes)
        .map_err(|error| Failure::new(OTHER, "invalid-response", format!("invalid response from the hub: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::cluster::Quorum;

    #[test]
    fn unknown_fields_are_preserved() {
        let json = r#"{"size":2,"extra":[1],"healthy":3,"failure_tolerance":1}"#;
        let quorum: Body<Quorum> = parse(json.as_bytes()).expect("valid body");
        assert_eq!(quorum.healthy, 3);
        assert_eq!(serde_json::json!(quorum).to_string(), json);
    }
}
