//! An ordered map in copy-on-write chunks.
//!
//! A clone shares all memory with the original. A write copies one chunk, and the first write after a clone also copies
//! the list of chunks. This is how the leader's speculative state, the committed state and snapshots share memory.
//!
//! Chunk boundaries depend on the history of the map, so nothing observable depends on them.
//!
//! A *chunk* holds up to 64 consecutive items, and `firsts` has the first key of each chunk. A chunk also caches two
//! things, which a write has to update or clear:
//!
//! * `bound` summarises the chunk's values, for example by their minimum, so that a search can skip the chunk.
//! * `groups` has the digests of the *digest groups* that start in the chunk. A digest group is a run of consecutive
//!   items that are hashed together for the map's digest. One starts at the map's first key, and at every key with a
//!   certain hash, so a group can extend into later chunks.

mod range;
mod root;

use crate::random::Random;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use core::sync::atomic::{AtomicU64, Ordering};
use forge_event::Digest;
use range::{Position, Range};
use serde::ser::SerializeSeq;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const CHUNK_ITEMS_MAX: usize = 64;
/// Adjacent chunks are merged when they hold at most this many items together.
const CHUNK_ITEMS_MERGE: usize = 24;

/// The items of one chunk. Keys and values are stored separately, so that a search reads only keys.
///
/// Invariant: not empty, keys ascending, as many values as keys.
#[derive(Clone, Debug)]
struct Items<K, V> {
    keys: Vec<K>,
    values: Vec<V>,
}

/// A summary of all values in one chunk of a map, such as their minimum. It lets a [search](CowMap::search) skip the
/// whole chunk if none of its values can match.
pub(crate) trait Bound<V>: Copy {
    fn of(value: &V) -> Self;

    /// Returns a bound that covers every value that `self` or `other` covers.
    fn merge(self, other: Self) -> Self;

    /// Returns a bound that covers all of `values`, or `None` if `values` is empty or the map keeps no bounds.
    fn of_all(values: &[V]) -> Option<Self> {
        values.iter().map(Self::of).reduce(Self::merge)
    }
}

/// The trivial bound, for maps that are never searched by value.
impl<V> Bound<V> for () {
    fn of(_: &V) {}

    fn merge(self, (): ()) {}

    fn of_all(_: &[V]) -> Option<()> {
        None
    }
}

#[derive(Clone, Debug)]
struct Chunk<K, V, S> {
    /// A bound on the chunk's values, or `None` if a value may have been changed in place.
    bound: Option<S>,
    items: Arc<Items<K, V>>,
    /// The cached digests of the groups (runs of items that are hashed together) that start in this chunk. `None` after
    /// a write.
    groups: Option<Arc<[Digest]>>,
}

impl<K, V, S> Chunk<K, V, S> {
    fn new(keys: Vec<K>, values: Vec<V>) -> Self
    where
        S: Bound<V>,
    {
        Chunk { bound: S::of_all(&values), items: Arc::new(Items { keys, values }), groups: None }
    }

    fn len(&self) -> usize {
        self.items.keys.len()
    }
}

/// An ordered map. Invariant: the chunks are ascending and none is empty.
#[derive(Clone, Debug)]
pub(crate) struct CowMap<K, V, S = ()> {
    /// The first key of each chunk.
    firsts: Arc<Vec<K>>,
    chunks: Arc<Vec<Chunk<K, V, S>>>,
    len: u64,
    last_found: Hint,
}

/// Remembers the chunk and the item at which the last lookup ended, because one event looks up the same few keys many
/// times. The position may be stale, so the key found there is always compared with the wanted key.
#[derive(Default, Debug)]
struct Hint(AtomicU64);

impl Hint {
    fn get(&self) -> (usize, usize) {
        let hint = self.0.load(Ordering::Relaxed);
        ((hint >> 32) as usize, (hint & u64::from(u32::MAX)) as usize)
    }

    fn set(&self, chunk: usize, item: usize) {
        self.0.store((chunk as u64) << 32 | item as u64, Ordering::Relaxed);
    }
}

impl Clone for Hint {
    fn clone(&self) -> Self {
        Hint::default()
    }
}

impl<K, V, S> Default for CowMap<K, V, S> {
    fn default() -> Self {
        CowMap { firsts: Arc::default(), chunks: Arc::default(), len: 0, last_found: Hint::default() }
    }
}

impl<K: Ord + Clone, V: Clone, S: Bound<V>> CowMap<K, V, S> {
    /// Returns the number of entries.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the chunk where `key` is or belongs.
    fn chunk_of(&self, key: &K) -> usize {
        match self.firsts.last() {
            None => 0,
            // Try the last chunk before a binary search, because most inserts append to the map.
            Some(last) if last <= key => self.firsts.len() - 1,
            Some(_) => self.firsts.partition_point(|first| first <= key).saturating_sub(1),
        }
    }

    fn find_at_hint(&self, key: &K) -> Option<(usize, usize)> {
        let (chunk, item) = self.last_found.get();
        if self.chunks.get(chunk)?.items.keys.get(item)? == key { Some((chunk, item)) } else { None }
    }

    /// Returns the index of the chunk that holds `key`, and the key's index in it. Tries the last hit first.
    fn find(&self, key: &K) -> Option<(usize, usize)> {
        self.find_at_hint(key).or_else(|| {
            let chunk = self.chunk_of(key);
            let item = self.chunks.get(chunk)?.items.keys.binary_search(key).ok()?;
            self.last_found.set(chunk, item);
            Some((chunk, item))
        })
    }

    fn items_mut(&mut self, chunk: usize) -> &mut Items<K, V> {
        let chunk = &mut Arc::make_mut(&mut self.chunks)[chunk];
        chunk.groups = None;
        chunk.bound = None;
        Arc::make_mut(&mut chunk.items)
    }

    fn update_bound(&mut self, chunk: usize) {
        if let Some(bound) = S::of_all(&self.chunks[chunk].items.values) {
            Arc::make_mut(&mut self.chunks)[chunk].bound = Some(bound);
        }
    }

    /// Returns the value for a key.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.find(key).map(|(chunk, item)| &self.chunks[chunk].items.values[item])
    }

    /// Returns whether the map has a key.
    pub fn contains(&self, key: &K) -> bool {
        self.find(key).is_some()
    }

    /// Returns the value for a key, first copying its chunk if a clone of the map shares it.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (chunk, item) = self.find(key)?;
        Some(&mut self.items_mut(chunk).values[item])
    }

    /// Returns the value for a key, inserting `new()` if it is missing.
    pub fn get_or_insert_with(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        if !self.contains(&key) {
            self.insert(key.clone(), new());
        }
        self.get_mut(&key).expect("the key was just inserted")
    }

    /// Returns the value for a key, inserting the default if it is missing.
    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        self.get_or_insert_with(key, V::default)
    }

    /// Sets the value of a key, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        // Try the position where the last lookup ended, which saves the search if it has this key.
        if let Some((chunk, item)) = self.find_at_hint(&key) {
            return Some(core::mem::replace(&mut self.items_mut(chunk).values[item], value));
        }
        let chunk_index = self.chunk_of(&key);
        let half = CHUNK_ITEMS_MAX / 2;
        // Match on the key's position in its chunk (`Err` if the key is new), and on the chunk's length.
        match self.chunks.get(chunk_index).map(|chunk| (chunk.items.keys.binary_search(&key), chunk.len())) {
            Some((Ok(item), _)) => {
                return Some(core::mem::replace(&mut self.items_mut(chunk_index).values[item], value));
            }
            // The map is empty.
            None => self.insert_chunk(0, alloc::vec![key], alloc::vec![value]),
            // The key comes after a full last chunk. Starting a new one keeps the chunks full when keys ascend.
            Some((Err(CHUNK_ITEMS_MAX), _)) if chunk_index + 1 == self.chunks.len() => {
                self.insert_chunk(chunk_index + 1, alloc::vec![key], alloc::vec![value]);
            }
            // The chunk is full, so split it in half first.
            Some((Err(item), CHUNK_ITEMS_MAX)) => {
                let items = self.items_mut(chunk_index);
                let keys = items.keys.split_off(half);
                let values = items.values.split_off(half);
                self.update_bound(chunk_index);
                self.insert_chunk(chunk_index + 1, keys, values);
                if item > half {
                    self.insert_item(chunk_index + 1, item - half, key, value);
                } else {
                    self.insert_item(chunk_index, item, key, value);
                }
            }
            Some((Err(item), _)) => self.insert_item(chunk_index, item, key, value),
        }
        self.len += 1;
        None
    }

    fn insert_chunk(&mut self, at: usize, keys: Vec<K>, values: Vec<V>) {
        Arc::make_mut(&mut self.firsts).insert(at, keys[0].clone());
        Arc::make_mut(&mut self.chunks).insert(at, Chunk::new(keys, values));
    }

    fn insert_item(&mut self, chunk_index: usize, item_index: usize, key: K, value: V) {
        if item_index == 0 {
            Arc::make_mut(&mut self.firsts)[chunk_index] = key.clone();
        }
        let items = self.items_mut(chunk_index);
        items.keys.insert(item_index, key);
        items.values.insert(item_index, value);
        self.update_bound(chunk_index);
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (chunk_index, item_index) = self.find(key)?;
        self.len -= 1;
        let items = self.items_mut(chunk_index);
        items.keys.remove(item_index);
        let value = items.values.remove(item_index);
        // No chunk may be empty.
        let Some(first_key) = items.keys.first() else {
            self.remove_chunk(chunk_index);
            return Some(value);
        };
        if item_index == 0 {
            Arc::make_mut(&mut self.firsts)[chunk_index] = first_key.clone();
        }
        // Merge the next chunk into this one if both have become small.
        if self
            .chunks
            .get(chunk_index + 1)
            .is_some_and(|next| self.chunks[chunk_index].len() + next.len() <= CHUNK_ITEMS_MERGE)
        {
            let next = self.remove_chunk(chunk_index + 1);
            let items = self.items_mut(chunk_index);
            items.keys.extend_from_slice(&next.items.keys);
            items.values.extend_from_slice(&next.items.values);
        }
        // `items_mut` has cleared the chunk's bound, without which a search could not skip the chunk.
        self.update_bound(chunk_index);
        Some(value)
    }

    /// Removes a chunk and its entry in `firsts`, and returns the chunk. It leaves `len` to the caller.
    fn remove_chunk(&mut self, chunk_index: usize) -> Chunk<K, V, S> {
        Arc::make_mut(&mut self.firsts).remove(chunk_index);
        let chunks = Arc::make_mut(&mut self.chunks);
        let removed = chunks.remove(chunk_index);
        // Invalidate a neighbour's cached digests. The previous chunk's last digest may have covered items of the
        // removed chunk. If the first chunk was removed, the new first key now has to start a digest group.
        if let Some(neighbour) = chunks.get_mut(chunk_index.saturating_sub(1)) {
            neighbour.groups = None;
        }
        removed
    }

    /// Moves the value of `from`, if any, to the unused key `to`.
    pub fn rekey(&mut self, from: &K, to: K) {
        if self.len == 1 && self.firsts[0] == *from {
            // Avoid freeing and reallocating the only chunk.
            Arc::make_mut(&mut self.firsts)[0] = to.clone();
            self.items_mut(0).keys[0] = to;
        } else if let Some(value) = self.remove(from) {
            self.insert(to, value);
        }
    }

    /// Removes the entries for which `keep` returns `false`.
    pub fn retain(&mut self, keep: impl Fn(&K, &V) -> bool) {
        let dropped: Vec<K> =
            self.iter().filter(|(key, value)| !keep(key, value)).map(|(key, _)| key.clone()).collect();
        for key in dropped {
            self.remove(&key);
        }
    }

    /// Returns the smallest key.
    pub fn first_key(&self) -> Option<&K> {
        self.firsts.first()
    }

    /// Returns the entry with the largest key.
    pub fn last(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    /// Returns the last item whose key is at most `key`.
    pub fn floor(&self, key: &K) -> Option<(&K, &V)> {
        let items = &self.chunks.get(self.chunk_of(key))?.items;
        let at = items.keys.partition_point(|k| k <= key).checked_sub(1)?;
        Some((&items.keys[at], &items.values[at]))
    }

    /// Removes and returns the entry with the smallest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let key = self.first_key()?.clone();
        self.remove(&key).map(|value| (key, value))
    }

    /// Returns all items in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        Range::all(&self.chunks)
    }

    /// Returns the keys in ascending order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// Returns the keys starting at a uniformly random one. Takes time linear in the number of chunks.
    pub fn keys_from_random(&self, mut random: Random) -> impl Iterator<Item = &K> {
        let skipped = random.below(self.len.max(1) as u32) as usize;
        self.iter().skip(skipped).map(|(key, _)| key)
    }

    /// Returns the items from `key` onwards, in ascending order.
    pub fn range_from<'a>(&'a self, key: &K) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, S> {
        Range { start: self.position_of(key), ..Range::all(&self.chunks) }
    }

    /// Returns the position of the first item whose key is at least `key`.
    fn position_of(&self, key: &K) -> Position {
        let chunk = self.chunk_of(key);
        let Some(found) = self.chunks.get(chunk) else { return Position::start_of(0) };
        let (Ok(item) | Err(item)) = found.items.keys.binary_search(key);
        if item < found.len() { Position { chunk, item } } else { Position::start_of(chunk + 1) }
    }

    /// Returns the items in `range` that `may_match`, in ascending order.
    ///
    /// `may_match` gets the bounds of whole chunks as well as those of single values. If it accepts a value, it must
    /// accept every bound on that value, or the outcome would depend on the boundaries of the chunks.
    pub fn search(
        &self,
        range: RangeInclusive<K>,
        may_match: impl Fn(&S) -> bool + Copy,
    ) -> impl Iterator<Item = (&K, &V)> {
        let (first, last) = range.into_inner();
        let chunks = self.chunks.get(self.chunk_of(&first)..=self.chunk_of(&last)).unwrap_or_default();
        // A chunk without a cached bound cannot be ruled out.
        let promising = chunks.iter().filter(move |chunk| chunk.bound.as_ref().is_none_or(may_match));
        let items = promising.flat_map(move |chunk| {
            let Items { keys, values } = &*chunk.items;
            let end = keys.partition_point(|key| *key <= last);
            let start = keys[..end].partition_point(|key| *key < first);
            keys[start..end].iter().zip(&values[start..end])
        });
        items.filter(move |(_, value)| may_match(&S::of(value)))
    }

    /// Samples the items whose keys are at most `last`: the first `count`, and up to `count` more from a random
    /// position, so that every item gets its turn. Returns them in ascending order, and whether any were left out.
    pub fn sample(&self, last: &K, count: usize, mut random: Random) -> (Vec<(K, V)>, bool) {
        // Count the items whose keys are at most `last`.
        let (whole_chunks, rest) = self.chunks.split_at(self.chunk_of(last));
        let in_last_chunk = rest.first().map_or(0, |chunk| chunk.items.keys.partition_point(|key| key <= last));
        let total = whole_chunks.iter().map(Chunk::len).sum::<usize>() + in_last_chunk;
        let is_partial = total > 2 * count;
        // Divide the items into consecutive windows of `count`, and take the first window and a random other one. They
        // do not overlap, so all items beyond the first window are equally likely to be chosen.
        let window = if is_partial { 1 + random.below(((total - 1) / count) as u32) as usize } else { 1 };
        let items = || self.iter().take(total);
        let sample = items().take(count).chain(items().skip(window * count).take(count));
        (sample.map(|(key, value)| (key.clone(), value.clone())).collect(), is_partial)
    }

    /// Returns the items before `key`, in descending order.
    pub fn before<'a>(&'a self, key: &K) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, S> {
        Range { end: self.position_of(key), ..Range::all(&self.chunks) }.rev()
    }
}

impl<A: Ord + Copy, B: Ord + Clone + Default, V: Clone, S: Bound<V>> CowMap<(A, B), V, S> {
    /// Returns the items whose key starts with `prefix`, in ascending order. `B::default()` must be the least `B`.
    pub fn of(&self, prefix: A) -> impl Iterator<Item = (&B, &V)> {
        let items = self.range_from(&(prefix, B::default())).take_while(move |((a, _), _)| *a == prefix);
        items.map(|((_, b), value)| (b, value))
    }

    /// Removes and returns the items whose key starts with `prefix`.
    pub fn take_of(&mut self, prefix: A) -> Vec<(B, V)> {
        let keys: Vec<B> = self.of(prefix).map(|(b, _)| b.clone()).collect();
        keys.into_iter().filter_map(|b| self.remove(&(prefix, b.clone())).map(|value| (b, value))).collect()
    }
}

/// Serializes the map as a sequence of key-value pairs in ascending order.
impl<K: Serialize, V: Serialize, S> Serialize for CowMap<K, V, S> {
    fn serialize<W: Serializer>(&self, serializer: W) -> Result<W::Ok, W::Error> {
        let mut sequence = serializer.serialize_seq(Some(self.len as usize))?;
        for pair in Range::all(&self.chunks) {
            sequence.serialize_element(&pair)?;
        }
        sequence.end()
    }
}

impl<'de, K: Ord + Clone + Deserialize<'de>, V: Clone + Deserialize<'de>, S: Bound<V>> Deserialize<'de>
    for CowMap<K, V, S>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut map = CowMap::default();
        for (key, value) in Vec::<(K, V)>::deserialize(deserializer)? {
            map.insert(key, value);
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests;
