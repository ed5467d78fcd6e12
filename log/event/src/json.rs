//! JSON representations of values. The log itself uses the binary encoding.

use crate::{
    AgentId, Credits, Digest, FailureCode, JobId, KeyId, NodeId, ProjectId, ProviderId, Run, Runs, Timestamp,
    TransferId, UserId,
};
use alloc::borrow::Cow;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

macro_rules! string_in_json {
    ($($type:ident)*) => {$(
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() { serializer.collect_str(self) } else { self.0.serialize(serializer) }
            }
        }
    )*};
}

string_in_json! { AgentId JobId KeyId NodeId ProjectId ProviderId TransferId UserId Digest Timestamp Credits }

macro_rules! parsed_from_json {
    ($($type:ident)*) => {$(
        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    return deserialize_name(deserializer)?.parse().map_err(serde::de::Error::custom);
                }
                Deserialize::deserialize(deserializer).map($type)
            }
        }
    )*};
}

parsed_from_json! { AgentId JobId KeyId NodeId ProjectId ProviderId TransferId UserId Digest Credits }

/// Serializes as `[first, last]`.
impl Serialize for Run {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.first, self.last).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Run {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (first, last) = Deserialize::deserialize(deserializer)?;
        Ok(Run { first, last })
    }
}

/// Gives each type the JSON Schema of the form that this module writes.
macro_rules! schemas {
    ($($type:ident $schema:tt)*) => {$(
        impl JsonSchema for $type {
            fn schema_name() -> Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!($schema)
            }
        }
    )*};
}

schemas! {
    AgentId {"type": "string", "pattern": "^a[0-9]+$", "description": "The agent's ID."}
    JobId {"type": "string", "pattern": "^j[0-9]+$", "description": "The job's ID."}
    KeyId {"type": "string", "pattern": "^k[0-9]+$", "description": "The API key's ID."}
    NodeId {"type": "string", "pattern": "^n[0-9]+$", "description": "The node's ID."}
    ProjectId {"type": "string", "pattern": "^p[0-9]+$", "description": "The project's ID."}
    ProviderId {"type": "string", "pattern": "^v[0-9]+$", "description": "The provider's ID."}
    TransferId {"type": "string", "pattern": "^t[0-9]+$", "description": "A transfer's ID."}
    UserId {"type": "string", "pattern": "^u[0-9]+$", "description": "The user's ID."}
    Digest {"type": "string", "pattern": "^blake3:[0-9a-f]{64}$"}
    Timestamp {"type": "string", "description": "An RFC 3339 timestamp."}
    Credits {"type": "string", "pattern": "^[0-9]+\\.[0-9]{6}$", "description": "An amount of credits."}
    FailureCode {"type": "string", "description": "A failure code."}
    Run {
        "type": "array", "items": {"type": "integer"}, "minItems": 2, "maxItems": 2,
        "description": "The numbers of the first and the last shard."
    }
    Runs {
        "type": "array", "items": {"type": "array", "items": {"type": "integer"}, "minItems": 2, "maxItems": 2},
        "description": "Ranges of shards or tasks. `[[0, 2], [7, 7]]` stands for 0, 1, 2 and 7."
    }
}

/// Reads a string for [`named!`](crate::named), whose callers may not have `String` in scope.
///
/// # Errors
/// If the value is not a string.
#[doc(hidden)]
pub fn deserialize_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<alloc::string::String, D::Error> {
    Deserialize::deserialize(deserializer)
}

/// Returns the schema of a [`named!`](crate::named) enum.
#[doc(hidden)]
pub fn schema_of_names(names: &[&str]) -> Schema {
    json_schema!({"type": "string", "enum": names})
}

/// Defines a fieldless enum with an `ALL` constant and a `name` method that returns each variant's wire name.
///
/// An enum that ends with `..` is extensible: a later release may add values to it. It gets the variant `Unknown`,
/// which is how a client reads such a value from JSON. `Unknown` is not in `ALL`, and no binary encoding decodes to it,
/// so it cannot reach the log or the state.
#[macro_export]
macro_rules! named {
    // `$name` is a `tt` because utoipa ignores a `rename` whose value was captured as a `literal`.
    ($(#[$doc:meta])* pub enum $type:ident { $($(#[$value_doc:meta])* $value:ident = $name:tt,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize, Debug)]
        pub enum $type {
            $($(#[$value_doc])* #[serde(rename = $name)] $value,)*
        }

        $crate::named!(@names $type { $($value = $name,)* });
    };
    ($(#[$doc:meta])* pub enum $type:ident { $($(#[$value_doc:meta])* $value:ident = $name:tt,)* .. }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, Debug)]
        pub enum $type {
            $($(#[$value_doc])* #[serde(rename = $name)] $value,)*
            /// A value that a later release has added.
            #[serde(rename = "unknown", skip_deserializing)]
            Unknown,
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> core::result::Result<Self, D::Error> {
                // A local twin of the enum, without `Unknown`, provides the derived decoder for binary formats.
                #[derive(serde::Deserialize)]
                enum $type {
                    $(#[serde(rename = $name)] $value,)*
                }

                // Text may come from a newer build, so an unrecognised name becomes `Unknown`.
                if deserializer.is_human_readable() {
                    let name = $crate::deserialize_name(deserializer)?;
                    return Ok(Self::ALL.into_iter().find(|value| value.name() == name).unwrap_or(Self::Unknown));
                }
                Ok(match <$type as serde::Deserialize>::deserialize(deserializer)? {
                    $($type::$value => Self::$value,)*
                })
            }
        }

        $crate::named!(@names $type { $($value = $name,)* } Unknown);
    };
    (@names $type:ident { $($value:ident = $name:tt,)* } $($unknown:ident)?) => {
        impl $type {
            pub const ALL: [$type; [$($name),*].len()] = [$($type::$value),*];

            /// Returns the variant's wire name.
            pub fn name(self) -> &'static str {
                match self {
                    $($type::$value => $name,)*
                    $($type::$unknown => "unknown",)?
                }
            }
        }

        impl $crate::schemars::JsonSchema for $type {
            fn schema_name() -> $crate::Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(_: &mut $crate::schemars::SchemaGenerator) -> $crate::schemars::Schema {
                $crate::schema_of_names(&[$($name),*])
            }
        }

        impl core::fmt::Display for $type {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                f.pad(self.name())
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use crate::Phase;

    #[test]
    fn binary_encoding_of_an_open_enum_rejects_unknown_values() {
        for index in 0..=Phase::ALL.len() {
            assert_eq!(postcard::from_bytes::<Phase>(&[index as u8]).ok(), Phase::ALL.get(index).copied());
        }
    }
}
