//! The encoding of the payloads, programs, plans, results and checkpoints of tasks. These records must stay readable
//! across releases of Forge Hub.
//!
//! The encoding is postcard, which is compact enough for a payload and a result per task. To keep it compatible in
//! both directions:
//!
//! * add a variant only at the end of its enum;
//! * add a field only at the very end of a record, with `#[serde(deserialize_with = "extensible::appended")]` and a
//!   type whose default is encoded as zero: an `Option`, a `bool`, a number or a list.
//!
//! A later release then reads earlier records. An earlier release reads a later record if its new fields are unset, and
//! otherwise rejects it, so that nothing is ignored. The structs within a record cannot change: files with a new
//! property need a new variant of `Outputs` or `EntryKind`.

use crate::encoding::Mismatch;
use postcard::ser_flavors::Flavor;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

/// Maximum number of trailing zero bytes that are ignored when a record is decoded. Each stands for a field that a
/// later release has added, and that is unset.
const UNKNOWN_FIELDS_MAX: usize = 64;

/// Decodes what [`encode`](crate::encoding::encode) has returned in any release. Returns `None` if the record is
/// malformed, or sets a field that this release does not know.
pub fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let value: T = postcard::from_bytes(bytes).ok()?;
    postcard::serialize_with_flavor(&value, ZeroPadded(bytes)).ok()?;
    Some(value)
}

/// Deserializes a field that the records of earlier releases lack.
///
/// # Errors
/// Never. If the field is malformed instead of absent, [`decode`] rejects the record.
pub fn appended<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// An output for the postcard serializer that stores nothing. It checks that the encoding equals these bytes, apart
/// from zeros at the end of either.
struct ZeroPadded<'a>(&'a [u8]);

impl Flavor for ZeroPadded<'_> {
    type Output = ();
    type PushError = Mismatch;
    type FinalizeError = Mismatch;

    fn try_push(&mut self, byte: u8) -> Result<(), Mismatch> {
        let expected = self.0.split_off_first().copied().unwrap_or(0);
        if byte == expected { Ok(()) } else { Err(Mismatch) }
    }

    fn finalize(self) -> Result<(), Mismatch> {
        let is_unset = self.0.len() <= UNKNOWN_FIELDS_MAX && self.0.iter().all(|byte| *byte == 0);
        if is_unset { Ok(()) } else { Err(Mismatch) }
    }
}

#[cfg(test)]
mod tests {
    use super::{appended, decode};
    use crate::encoding::encode;
    use serde::{Deserialize, Serialize};

    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Earlier {
        task: u32,
    }

    #[derive(PartialEq, Debug, Default, Serialize, Deserialize)]
    struct Later {
        task: u32,
        #[serde(deserialize_with = "appended")]
        limit: Option<u64>,
        #[serde(deserialize_with = "appended")]
        is_pinned: bool,
    }

    #[test]
    fn releases_read_each_other_until_a_new_field_is_set() {
        let unset = Later { task: 7, ..Later::default() };
        assert_eq!(decode(&encode(&unset)), Some(Earlier { task: 7 }));
        assert_eq!(decode(&encode(&Earlier { task: 7 })), Some(unset));
        for set in [Later { limit: Some(0), ..Later::default() }, Later { is_pinned: true, ..Later::default() }] {
            assert_eq!(decode::<Earlier>(&encode(&set)), None);
            assert_eq!(decode(&encode(&set)), Some(set));
        }
    }

    #[test]
    fn malformed_field_is_not_taken_for_an_absent_one() {
        let records: [&[u8]; 6] = [&[], &[0x87, 0], &[7, 1], &[7, 2], &[7, 0, 2], &[0; 100]];
        for record in records {
            assert_eq!(decode::<Later>(record), None, "{record:?}");
        }
    }
}
