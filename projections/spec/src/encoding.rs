//! Canonical postcard encoding: each value has exactly one accepted encoding.

use alloc::vec::Vec;
use core::fmt;
use core::marker::PhantomData;
use postcard::ser_flavors::Flavor;
use serde::de::{DeserializeOwned, Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// Returns the canonical postcard encoding of a value.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard can encode these types")
}

/// Decodes the output of [`encode`]. Returns `None` for anything else, including non-canonical encodings.
pub fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes::<T>(bytes).ok()?;
    let is_canonical = rest.is_empty() && postcard::serialize_with_flavor(&value, Expected(bytes)).is_ok();
    is_canonical.then_some(value)
}

/// Encoding a decoded value again did not give the bytes that it was decoded from.
#[derive(Debug, thiserror::Error)]
#[error("the encoding is not canonical")]
pub(crate) struct Mismatch;

/// An output for the postcard serializer that stores nothing. It compares the encoding with these bytes, and fails if
/// they differ.
struct Expected<'a>(&'a [u8]);

impl Flavor for Expected<'_> {
    type Output = ();
    type PushError = Mismatch;
    type FinalizeError = Mismatch;

    fn try_push(&mut self, byte: u8) -> Result<(), Mismatch> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Mismatch> {
        self.0 = self.0.strip_prefix(bytes).ok_or(Mismatch)?;
        Ok(())
    }

    fn finalize(self) -> Result<(), Mismatch> {
        if self.0.is_empty() { Ok(()) } else { Err(Mismatch) }
    }
}

/// Deserializes a list of at most `MAX` items, for `#[serde(deserialize_with)]`.
///
/// An item can take many times more memory than its encoding, so a list in an untrusted blob must be rejected before it
/// is decoded, not after.
///
/// # Errors
/// If the list is too long or malformed.
pub fn at_most<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct List<T, const MAX: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for List<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {MAX} items")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
            let mut list = Vec::with_capacity(items.size_hint().unwrap_or(0).min(MAX));
            while let Some(item) = items.next_element()? {
                if list.len() == MAX {
                    return Err(A::Error::invalid_length(MAX + 1, &self));
                }
                list.push(item);
            }
            Ok(list)
        }
    }

    deserializer.deserialize_seq(List::<T, MAX>(PhantomData))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Pair(#[serde(deserialize_with = "at_most::<_, _, 2>")] Vec<u64>);

    #[test]
    fn long_lists_and_overlong_numbers_are_rejected() {
        assert_eq!(decode(&[2, 7, 8]), Some(Pair(alloc::vec![7, 8])));
        assert_eq!(decode::<Pair>(&[3, 7, 8, 9]), None);
        assert_eq!(decode::<Pair>(&[1, 0x87, 0]), None);
    }
}
