//! The incremental digest of a map's contents.
//!
//! The map's items are divided into *digest groups*, runs of consecutive items that are hashed together. The keys alone
//! determine where groups start, so the digest does not depend on how the items are stored in chunks, and a group can
//! extend over several chunks. Each chunk caches the digests of the groups that start in it (`groups`). A write clears
//! that cache.

use super::{Bound, Chunk, CowMap};
use crate::digest::digest_of;
use crate::random::Random;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::convert::Infallible;
use forge_event::Digest;
use postcard::ser_flavors::Flavor;
use serde::Serialize;

/// Mean number of items in a digest group. See [`CowMap::root`].
const GROUP_ITEMS_MEAN: u32 = 16;

impl<K: Ord + Clone + Serialize, V: Clone + Serialize, S: Bound<V>> CowMap<K, V, S> {
    /// Returns a digest of the contents, rehashing only the neighbourhood of what changed since the last call.
    ///
    /// The items are split into groups by content-defined chunking: a group starts at the first key, and at every key
    /// whose hash is a multiple of [`GROUP_ITEMS_MEAN`]. The root is the BLAKE3 hash of the groups' digests.
    pub fn root(&mut self) -> Digest {
        let chunks = Arc::make_mut(&mut self.chunks);
        // Whether the last digest group of the current chunk may include items of a later chunk that has changed. If
        // so, the current chunk's cached digests are stale too.
        let mut reaches_change = false;
        // Go backwards, because a change can affect a group that starts in an earlier chunk.
        for index in (0..chunks.len()).rev() {
            let has_changed = chunks[index].groups.is_none();
            let has_groups = chunks[index].groups.as_ref().is_some_and(|groups| !groups.is_empty());
            if has_changed || (reaches_change && has_groups) {
                chunks[index].groups = Some(hash_groups(&chunks[index..], index == 0));
            }
            // If no group starts in this chunk, an earlier chunk's last group runs through it and beyond.
            reaches_change = has_changed || (reaches_change && !has_groups);
        }
        let mut hasher = blake3::Hasher::new();
        for chunk in chunks.iter() {
            for group in chunk.groups.as_deref().unwrap_or_default() {
                hasher.update(&group.0);
            }
        }
        Digest(*hasher.finalize().as_bytes())
    }
}

/// Hashes the groups that start in the first of `chunks`. `is_first` says whether that is the map's first chunk.
///
/// It uses plain loops, because chains of iterators would be compiled for each of over a hundred types of maps.
fn hash_groups<K: Serialize, V: Serialize, S>(chunks: &[Chunk<K, V, S>], is_first: bool) -> Arc<[Digest]> {
    let mut digests = Vec::new();
    // The items of the group that is being collected. It is empty until the first group starts.
    let mut group = Vec::new();
    let mut is_later_chunk = false;
    'chunks: for chunk in chunks {
        for item in 0..chunk.len() {
            let key = &chunk.items.keys[item];
            let is_start = starts_group(key);
            // Later chunks are read only to finish a group that is still open.
            if is_later_chunk && (is_start || group.is_empty()) {
                break 'chunks;
            }
            if is_start && !group.is_empty() {
                digests.push(digest_of(&group));
                group.clear();
            }
            // Items before the first start belong to a group of an earlier chunk, if there is one.
            if is_start || is_first || !group.is_empty() {
                group.push((key, &chunk.items.values[item]));
            }
        }
        is_later_chunk = true;
    }
    if !group.is_empty() {
        digests.push(digest_of(&group));
    }
    digests.into()
}

/// Returns whether a digest group starts at `key`, as it does at one key in [`GROUP_ITEMS_MEAN`] on average.
pub(super) fn starts_group(key: &impl Serialize) -> bool {
    /// FNV-1a. It only decides where groups start, so it need not resist collisions.
    struct Fnv(u64);
    impl Flavor for Fnv {
        type Output = u64;
        type PushError = Infallible;
        type FinalizeError = Infallible;

        fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
            Ok(())
        }

        fn finalize(self) -> Result<u64, Infallible> {
            Ok(self.0)
        }
    }
    let hash = postcard::serialize_with_flavor(key, Fnv(0xcbf2_9ce4_8422_2325)).expect("keys are always serializable");
    Random(hash).below(GROUP_ITEMS_MEAN) == 0
}
