//! Digests of the state.

use alloc::vec::Vec;
use core::convert::Infallible;
use forge_event::Digest;
use postcard::ser_flavors::Flavor;
use serde::Serialize;

/// Returns the BLAKE3 hash of a value's postcard encoding.
pub fn digest_of<T: Serialize + ?Sized>(value: &T) -> Digest {
    postcard::serialize_with_flavor(value, BufferedHasher::default()).expect("the state is always serializable")
}

/// Implements `root`, a method that returns the digest of a struct in the state.
///
/// The fields before the semicolon contribute the digests from their own `root` methods, and the fields after it
/// contribute their values. Leaving a field out is a compile error, unless it is listed after `except`. That is for
/// temporary data of the current event batch, which is not part of the state.
macro_rules! impl_root {
    ($type:ident { $($part:ident),* $(; $($value:ident),*)? } $(except $($pending_work:ident),+)?) => {
        impl $type {
            pub(crate) fn root(&mut self) -> forge_event::Digest {
                let $type { $($part,)* $($($value,)*)? $($($pending_work: _,)+)? } = self;
                $crate::digest::digest_of(&([$($part.root()),*], $($($value,)*)?))
            }
        }
    };
}
pub(crate) use impl_root;

/// Feeds postcard's output to a hasher. It is buffered because postcard writes single bytes.
#[derive(Default)]
struct BufferedHasher {
    hasher: blake3::Hasher,
    buffer: Vec<u8>,
}

const BUFFER_BYTES: usize = 4096;

impl Flavor for BufferedHasher {
    type Output = Digest;
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BUFFER_BYTES {
            self.hasher.update(&self.buffer);
            self.buffer.clear();
        }
        Ok(())
    }

    fn finalize(mut self) -> Result<Digest, Infallible> {
        self.hasher.update(&self.buffer);
        Ok(Digest(*self.hasher.finalize().as_bytes()))
    }
}
