//! JSON representations of values. The log itself uses the binary encoding.

use crate::{
    AgentId, Credits, Digest, JobId, KeyId, NodeId, ProjectId, ProviderId, Run, Timestamp, TransferId, UserId,
};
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

/// Defines a fieldless enum with an `ALL` constant and a `name` method that returns each variant's wire name.
#[macro_export]
macro_rules! named {
    // `$name` is a `tt` because utoipa ignores a `rename` whose value was captured as a `literal`.
    ($(#[$doc:meta])* pub enum $type:ident { $($(#[$value_doc:meta])* $value:ident = $name:tt,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize, Debug)]
        pub enum $type {
            $($(#[$value_doc])* #[serde(rename = $name)] $value,)*
        }

        impl $type {
            pub const ALL: [$type; [$($name),*].len()] = [$($type::$value),*];

            /// Returns the variant's wire name.
            pub fn name(self) -> &'static str {
                match self {
                    $($type::$value => $name,)*
                }
            }
        }

        impl core::fmt::Display for $type {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                f.pad(self.name())
            }
        }
    };
}
