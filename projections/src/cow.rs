//! An ordered map in copy-on-write chunks. A clone shares all memory. A write copies one chunk, and the first write after a clone also
//! the list of chunks.
//!
//! The leader's state, the committed state and snapshots share memory through it.
//!
//! The digest of a map depends on its chunk boundaries. They follow from the history of inserts and removes, and snapshots keep
//! them. So code that changes a map must do it in the same order on every node, and in every later version.

use crate::digest::digest_of;
use crate::random::Random;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering};
use forge_event::Digest;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Items in a chunk.
const CHUNK_ITEMS_MAX: usize = 64;
/// Two neighbours that have no more items together are merged.
const CHUNK_ITEMS_MERGE: usize = 24;

/// Invariant: not empty, keys ascending, as many values as keys.
///
/// Keys and values are apart, so that a search reads only keys.
#[derive(Clone, Debug)]
struct Items<K, V> {
    keys: Vec<K>,
    values: Vec<V>,
}

impl<K, V> Items<K, V> {
    fn pairs(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.keys.iter().zip(&self.values)
    }
}

/// As a sequence of pairs.
impl<K: Serialize, V: Serialize> Serialize for Items<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.pairs())
    }
}

impl<'de, K: Deserialize<'de>, V: Deserialize<'de>> Deserialize<'de> for Items<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (keys, values) = Vec::<(K, V)>::deserialize(deserializer)?.into_iter().unzip();
        Ok(Items { keys, values })
    }
}

#[derive(Clone, Debug)]
struct Chunk<K: Clone, V: Clone> {
    items: Arc<Items<K, V>>,
    /// Digest of the items' bytes; `None` after a write.
    digest: Option<Digest>,
}

impl<K: Clone, V: Clone> Chunk<K, V> {
    fn of(keys: Vec<K>, values: Vec<V>) -> Self {
        Chunk { items: Arc::new(Items { keys, values }), digest: None }
    }

    fn write(&mut self) -> &mut Items<K, V> {
        self.digest = None;
        Arc::make_mut(&mut self.items)
    }
}

/// An ordered map. Invariant: the chunks are ascending and not empty.
#[derive(Clone, Serialize, Deserialize, Debug)]
#[serde(from = "Stored<K, V>", into = "Stored<K, V>")]
pub struct CowMap<K: Clone, V: Clone> {
    /// The first key of each chunk. A search starts here.
    firsts: Arc<Vec<K>>,
    chunks: Arc<Vec<Chunk<K, V>>>,
    len: u64,
    last_found: Place,
}

/// Chunk and item where the last search ended. One event looks up the same few keys many times.
///
/// Not part of the value. It may be out of date, so the key found there is always compared.
#[derive(Default, Debug)]
struct Place(AtomicU64);

impl Place {
    fn get(&self) -> (usize, usize) {
        let place = self.0.load(Ordering::Relaxed);
        ((place >> 32) as usize, (place & u64::from(u32::MAX)) as usize)
    }

    fn set(&self, chunk: usize, item: usize) {
        self.0.store((chunk as u64) << 32 | item as u64, Ordering::Relaxed);
    }
}

impl Clone for Place {
    fn clone(&self) -> Self {
        Place::default()
    }
}

/// The form of a map in snapshots: first key and items of each chunk, and the number of all items.
type Stored<K, V> = (Vec<(K, Arc<Items<K, V>>)>, u64);

impl<K: Clone, V: Clone> From<CowMap<K, V>> for Stored<K, V> {
    fn from(map: CowMap<K, V>) -> Self {
        (map.firsts.iter().cloned().zip(map.chunks.iter().map(|chunk| chunk.items.clone())).collect(), map.len)
    }
}

impl<K: Clone, V: Clone> From<Stored<K, V>> for CowMap<K, V> {
    fn from((chunks, len): Stored<K, V>) -> Self {
        let chunks = chunks.into_iter().map(|(first, items)| (first, Chunk { items, digest: None }));
        let (firsts, chunks): (Vec<K>, Vec<Chunk<K, V>>) = chunks.unzip();
        CowMap { firsts: firsts.into(), chunks: chunks.into(), len, last_found: Place::default() }
    }
}

impl<K: Clone, V: Clone> Default for CowMap<K, V> {
    fn default() -> Self {
        CowMap { firsts: Arc::default(), chunks: Arc::default(), len: 0, last_found: Place::default() }
    }
}

impl<K: Ord + Clone, V: Clone> CowMap<K, V> {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The chunk that has `key`, or would have it.
    fn chunk_of(&self, key: &K) -> usize {
        // Most inserts are at the end.
        match self.firsts.last() {
            None => 0,
            Some(last) if last <= key => self.firsts.len() - 1,
            Some(_) => self.firsts.partition_point(|first| first <= key).saturating_sub(1),
        }
    }

    /// The place where the last search ended, if `key` is there.
    fn found_again(&self, key: &K) -> Option<(usize, usize)> {
        let (chunk, item) = self.last_found.get();
        let there = self.chunks.get(chunk)?.items.keys.get(item)?;
        (there == key).then_some((chunk, item))
    }

    /// A chunk's items, to be changed.
    fn write(&mut self, chunk: usize) -> &mut Items<K, V> {
        Arc::make_mut(&mut self.chunks)[chunk].write()
    }

    fn find(&self, key: &K) -> Option<(usize, usize)> {
        if let Some(place) = self.found_again(key) {
            return Some(place);
        }
        let chunk = self.chunk_of(key);
        let items = &self.chunks.get(chunk)?.items;
        let item = items.keys.binary_search(key).ok()?;
        self.last_found.set(chunk, item);
        Some((chunk, item))
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.find(key).map(|(chunk, item)| &self.chunks[chunk].items.values[item])
    }

    pub fn contains(&self, key: &K) -> bool {
        self.find(key).is_some()
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (chunk, item) = self.find(key)?;
        Some(&mut self.write(chunk).values[item])
    }

    /// Sets the value of a key; gives the old one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        if self.chunks.is_empty() {
            self.push_chunk(key, value);
            return None;
        }
        if let Some((chunk, item)) = self.found_again(&key) {
            return Some(core::mem::replace(&mut self.write(chunk).values[item], value));
        }
        let at = self.chunk_of(&key);
        let keys = &self.chunks[at].items.keys;
        match keys.binary_search(&key) {
            Ok(item) => Some(core::mem::replace(&mut self.write(at).values[item], value)),
            Err(CHUNK_ITEMS_MAX) if at + 1 == self.chunks.len() => {
                self.push_chunk(key, value);
                None
            }
            Err(item) if keys.len() == CHUNK_ITEMS_MAX => {
                self.split(at);
                match item > CHUNK_ITEMS_MAX / 2 {
                    true => self.insert_at(at + 1, item - CHUNK_ITEMS_MAX / 2, key, value),
                    false => self.insert_at(at, item, key, value),
                }
            }
            Err(item) => self.insert_at(at, item, key, value),
        }
    }

    fn push_chunk(&mut self, key: K, value: V) {
        Arc::make_mut(&mut self.firsts).push(key.clone());
        Arc::make_mut(&mut self.chunks).push(Chunk::of(alloc::vec![key], alloc::vec![value]));
        self.len += 1;
    }

    fn split(&mut self, at: usize) {
        let items = self.write(at);
        let keys = items.keys.split_off(CHUNK_ITEMS_MAX / 2);
        let values = items.values.split_off(CHUNK_ITEMS_MAX / 2);
        Arc::make_mut(&mut self.firsts).insert(at + 1, keys[0].clone());
        Arc::make_mut(&mut self.chunks).insert(at + 1, Chunk::of(keys, values));
    }

    fn insert_at(&mut self, at: usize, item: usize, key: K, value: V) -> Option<V> {
        if item == 0 {
            Arc::make_mut(&mut self.firsts)[at] = key.clone();
        }
        let items = self.write(at);
        items.keys.insert(item, key);
        items.values.insert(item, value);
        self.len += 1;
        None
    }

    /// Removes a key; gives its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (at, item) = self.find(key)?;
        self.len -= 1;
        let items = self.write(at);
        items.keys.remove(item);
        let value = items.values.remove(item);
        match items.keys.first() {
            None => {
                Arc::make_mut(&mut self.firsts).remove(at);
                Arc::make_mut(&mut self.chunks).remove(at);
            }
            Some(first) => {
                if item == 0 {
                    Arc::make_mut(&mut self.firsts)[at] = first.clone();
                }
                self.merge(at);
            }
        }
        Some(value)
    }

    /// Moves the value of `from`, if there is one, to the free key `to`. Gives the same chunks as a remove and an insert.
    pub fn rekey(&mut self, from: &K, to: K) {
        if self.len == 1 && self.chunks[0].items.keys[0] == *from {
            // Avoid freeing and allocating the only chunk.
            Arc::make_mut(&mut self.firsts)[0] = to.clone();
            self.write(0).keys[0] = to;
        } else if let Some(value) = self.remove(from) {
            self.insert(to, value);
        }
    }

    fn merge(&mut self, at: usize) {
        let Some(next) = self.chunks.get(at + 1) else { return };
        if self.chunks[at].items.keys.len() + next.items.keys.len() > CHUNK_ITEMS_MERGE {
            return;
        }
        Arc::make_mut(&mut self.firsts).remove(at + 1);
        let next = Arc::make_mut(&mut self.chunks).remove(at + 1);
        let items = self.write(at);
        items.keys.extend_from_slice(&next.items.keys);
        items.values.extend_from_slice(&next.items.values);
    }

    pub fn first(&self) -> Option<(&K, &V)> {
        self.chunks.first().map(|c| (&c.items.keys[0], &c.items.values[0]))
    }

    pub fn last(&self) -> Option<(&K, &V)> {
        let items = &self.chunks.last()?.items;
        items.keys.last().zip(items.values.last())
    }

    /// The last item whose key is at most `key`.
    pub fn last_upto(&self, key: &K) -> Option<(&K, &V)> {
        let items = &self.chunks.get(self.chunk_of(key))?.items;
        let at = items.keys.partition_point(|k| k <= key).checked_sub(1)?;
        Some((&items.keys[at], &items.values[at]))
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let key = self.first()?.0.clone();
        self.remove(&key).map(|v| (key, v))
    }

    /// All items, ascending.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.chunks.iter().flat_map(|c| c.items.pairs())
    }

    /// The items from a random one on. Each is equally likely to be the first.
    pub(crate) fn range_from_random(&self, mut random: Random) -> impl Iterator<Item = (&K, &V)> {
        // Counting all items would take long. A place in a chunk may be empty; then another one is tried.
        let mut places = (0..1000).map(|_| {
            let (chunk, item) = (random.below(self.chunks.len() as u32), random.below(CHUNK_ITEMS_MAX as u32));
            (chunk as usize, item as usize)
        });
        let is_item = |(at, item): &(usize, usize)| self.chunks.get(*at).is_some_and(|c| *item < c.items.keys.len());
        let (chunk, item) = places.find(is_item).unwrap_or_default();
        self.chunks[chunk..].iter().flat_map(|c| c.items.pairs()).skip(item)
    }

    /// The items from `key` on, ascending.
    pub fn range_from<'a>(&'a self, key: &K) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V> {
        let at = self.chunk_of(key);
        let skip = self.chunks.get(at).map_or(0, |c| c.items.keys.partition_point(|k| k < key));
        let (head, tail) = self.chunks[at.min(self.chunks.len())..].split_at(usize::from(!self.chunks.is_empty()));
        let head = head.iter().flat_map(move |c| c.items.keys[skip..].iter().zip(&c.items.values[skip..]));
        head.chain(tail.iter().flat_map(|c| c.items.pairs()))
    }

    /// The items before `key`, descending.
    pub fn before<'a>(&'a self, key: &K) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V> {
        let (lower, upper) = self.chunks.split_at(self.chunk_of(key));
        let end = upper.first().map_or(0, |c| c.items.keys.partition_point(|k| k < key));
        let head = upper.first().into_iter();
        let head = head.flat_map(move |c| c.items.keys[..end].iter().zip(&c.items.values[..end]).rev());
        head.chain(lower.iter().rev().flat_map(|c| c.items.pairs().rev()))
    }
}

impl<A: Ord + Copy, B: Ord + Clone + Default, V: Clone> CowMap<(A, B), V> {
    /// The items whose key begins with `first`, ascending. No `B` may be less than its default.
    pub fn of(&self, first: A) -> impl Iterator<Item = (&B, &V)> {
        let items = self.range_from(&(first, B::default())).take_while(move |((a, _), _)| *a == first);
        items.map(|((_, b), value)| (b, value))
    }

    /// Removes the items whose key begins with `first`, ascending; gives them.
    pub fn take_of(&mut self, first: A) -> Vec<(B, V)> {
        let keys: Vec<B> = self.of(first).map(|(b, _)| b.clone()).collect();
        keys.into_iter().filter_map(|b| self.remove(&(first, b.clone())).map(|value| (b, value))).collect()
    }
}

impl<K: Ord + Clone + Serialize, V: Clone + Serialize> CowMap<K, V> {
    /// Digest of the map: BLAKE3(digests of the chunks ‖ LE64(number of items)). Costs hashing the chunks written since the last
    /// call.
    pub fn root(&mut self) -> Digest {
        let mut hasher = blake3::Hasher::new();
        for chunk in Arc::make_mut(&mut self.chunks) {
            let items = &chunk.items;
            let digest = chunk.digest.get_or_insert_with(|| digest_of(&**items));
            hasher.update(&digest.0);
        }
        hasher.update(&self.len.to_le_bytes());
        Digest(*hasher.finalize().as_bytes())
    }
}

/// Reads the last field of a state that older snapshots do not have. Never fails: the snapshot's bytes were checked before, so the
/// only possible error is their end.
pub fn empty_if_absent<'de, D, K, V>(deserializer: D) -> Result<CowMap<K, V>, D::Error>
where
    D: Deserializer<'de>,
    K: Clone + Deserialize<'de>,
    V: Clone + Deserialize<'de>,
{
    Ok(CowMap::deserialize(deserializer).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeMap;

    /// A small generator: the test needs variety, not quality.
    fn numbers(seed: u64) -> impl Iterator<Item = u64> {
        core::iter::successors(Some(seed), |x| {
            Some(x.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407))
        })
        .map(|x| x >> 33)
    }

    #[test]
    fn it_behaves_like_a_btree_map() {
        let (mut map, mut model) = (CowMap::default(), BTreeMap::new());
        for (step, n) in numbers(7).take(20_000).enumerate() {
            let key = n % 700;
            if n % 5 < 3 {
                assert_eq!(map.insert(key, step), model.insert(key, step));
            } else {
                assert_eq!(map.remove(&key), model.remove(&key));
            }
            assert_eq!(map.len(), model.len() as u64);
            assert_eq!(map.get(&key), model.get(&key));
            if step % 97 == 0 {
                assert!(map.iter().eq(model.iter()));
                assert!(map.range_from(&key).eq(model.range(key..)));
                assert!(map.before(&key).eq(model.range(..key).rev()));
                if let Some((first, _)) = map.range_from_random(Random(n)).next() {
                    assert!(map.range_from_random(Random(n)).eq(model.range(first..)));
                }
                assert_eq!(map.last_upto(&key), model.range(..=key).next_back());
                assert_eq!(map.first(), model.first_key_value());
                assert_eq!(map.last(), model.last_key_value());
            }
        }
    }

    #[test]
    fn rekey_gives_the_same_chunks_as_remove_and_insert() {
        let mut keys: Vec<u64> = Vec::new();
        let (mut map, mut other) = (CowMap::default(), CowMap::default());
        for n in 0..200 {
            map.insert(n, n);
            other.insert(n, n);
            keys.push(n);
            for (step, pick) in numbers(n).take(3).enumerate() {
                let at = (pick % keys.len() as u64) as usize;
                let (from, to) = (keys[at], 1000 * (1 + pick % 999) + 3 * n + step as u64);
                if map.contains(&to) {
                    continue;
                }
                map.rekey(&from, to);
                map.rekey(&u64::MAX, 0);
                let value = other.remove(&from).expect("it is there");
                other.insert(to, value);
                keys[at] = to;
                assert_eq!(map.root(), other.root());
                assert!(map.iter().eq(other.iter()) && map.get(&from).is_none());
            }
        }
    }

    #[test]
    fn a_clone_does_not_see_later_writes() {
        let mut map: CowMap<u64, u64> = CowMap::default();
        for n in 0..1000 {
            map.insert(n, n);
        }
        let mut before = map.clone();
        let root = before.root();
        for n in 0..1000 {
            map.insert(n, n + 1);
        }
        assert!(before.iter().all(|(k, v)| k == v));
        assert_eq!(before.root(), root);
        assert_ne!(map.root(), root);
    }

    #[test]
    fn the_root_survives_a_snapshot() {
        let mut map: CowMap<u64, u64> = CowMap::default();
        for n in numbers(3).take(3000) {
            if n % 3 == 0 {
                map.remove(&(n % 512));
            } else {
                map.insert(n % 512, n);
            }
        }
        let bytes = postcard::to_allocvec(&map).expect("writes");
        let mut back: CowMap<u64, u64> = postcard::from_bytes(&bytes).expect("reads");
        assert_eq!(back.root(), map.root());
    }
}
