//! The encoding of the state's snapshots and of the records in `jobs.redb`: CBOR, with named fields and variants.
//!
//! Later releases have to read both, and records are never rewritten during an upgrade. Every type that they contain
//! must therefore follow these rules:
//!
//! * a new field needs `#[serde(default)]`, and a renamed field or variant needs `#[serde(alias)]`;
//! * `Option<Option<T>>` and `Option<()>` cannot be used, because CBOR has only one `null`.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, Read, Write};

/// Writes a value in many small pieces, so `out` should be buffered.
///
/// The writer is not generic, so that the serializers of the state's types are compiled only once.
///
/// # Errors
/// If `out` fails.
pub fn write(value: &impl Serialize, out: &mut dyn Write) -> io::Result<()> {
    ciborium::into_writer(value, out).map_err(|error| match error {
        ciborium::ser::Error::Io(error) => error,
        ciborium::ser::Error::Value(reason) => io::Error::other(reason),
    })
}

/// Reads one value from a buffered input.
///
/// # Errors
/// The reason why the input is unreadable or is not a `T`.
pub fn read<T: DeserializeOwned>(input: &mut dyn Read) -> Result<T, String> {
    ciborium::from_reader(input).map_err(|error| match error {
        ciborium::de::Error::Io(error) => error.to_string(),
        ciborium::de::Error::Syntax(offset) => format!("invalid CBOR at byte {offset}"),
        ciborium::de::Error::Semantic(_, reason) => reason,
        ciborium::de::Error::RecursionLimitExceeded => "the CBOR values are nested too deeply".into(),
    })
}

#[cfg(test)]
mod tests {
    use super::{read, write};
    use forge_event::{Credits, Digest, JobId, Run, Verify};
    use serde::de::DeserializeOwned;
    use serde::{Deserialize, Serialize};

    fn convert<T: DeserializeOwned>(value: &impl Serialize) -> Result<T, String> {
        let mut bytes = Vec::new();
        write(value, &mut bytes).expect("write to memory");
        read(&mut bytes.as_slice())
    }

    #[test]
    fn custom_serializers_wide_integers_and_long_strings_round_trip() {
        let custom = (Run { first: 3, last: 9 }, Digest([200; 32]), JobId(7), Credits(5));
        let value = (custom, u128::MAX, i128::MIN, "aé€".repeat(5000));
        assert_eq!(convert(&value), Ok(value));
    }

    #[test]
    fn verification_modes_of_release_0_2_are_read() {
        #[derive(Serialize)]
        enum Released {
            High,
            Quorum { copies: u8, agree: u8 },
        }
        assert_eq!(convert(&Released::High), Ok(Verify::Redundant { percent: 20 }));
        assert_eq!(convert(&Released::Quorum { copies: 3, agree: 2 }), Ok(Verify::Quorum { agree: 2 }));
    }

    #[test]
    fn later_release_reads_a_record_without_its_new_field() {
        #[derive(Serialize)]
        struct Earlier {
            #[serde(serialize_with = "forge_event::byte_string::serialize")]
            result: Vec<u8>,
        }
        #[derive(PartialEq, Debug, Deserialize)]
        struct Later {
            #[serde(default)]
            added: u64,
            result: Vec<u8>,
        }
        let result = vec![200; 10_000];
        assert_eq!(convert(&Earlier { result: result.clone() }), Ok(Later { added: 0, result }));
    }
}
