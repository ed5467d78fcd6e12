//! An ordered set in copy-on-write chunks.

use super::CowMap;
use crate::random::Random;
use alloc::vec::Vec;
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// A set that is as cheap to clone as a [`CowMap`], and is encoded like a map whose values are all `()`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent, bound(deserialize = "T: Ord + Clone + Deserialize<'de>"))]
pub(crate) struct CowSet<T>(CowMap<T, ()>);

impl<T> Default for CowSet<T> {
    fn default() -> Self {
        CowSet(CowMap::default())
    }
}

impl<T: Ord + Clone> CowSet<T> {
    pub fn len(&self) -> u64 {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, item: &T) -> bool {
        self.0.contains(item)
    }

    /// Adds an item, and returns whether it is new.
    pub fn insert(&mut self, item: T) -> bool {
        self.0.insert(item, ()).is_none()
    }

    /// Removes an item, and returns whether the set had it.
    pub fn remove(&mut self, item: &T) -> bool {
        self.0.remove(item).is_some()
    }

    /// Adds or removes an item. No chunk is copied if nothing changes.
    pub fn set_member(&mut self, item: T, is_member: bool) {
        if !is_member {
            self.remove(&item);
        } else if !self.contains(&item) {
            self.insert(item);
        }
    }

    /// Replaces the item `from`, if the set has it, with the new item `to`.
    pub fn replace(&mut self, from: &T, to: T) {
        self.0.rekey(from, to);
    }

    /// Returns the smallest item.
    pub fn first(&self) -> Option<&T> {
        self.0.first_key()
    }

    /// Returns all items in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.0.keys()
    }

    /// Returns the items in ascending order, starting at a uniformly random one.
    pub fn iter_from_random(&self, random: Random) -> impl Iterator<Item = &T> {
        self.0.keys_from_random(random)
    }

    /// Returns the items from `first` onwards, in ascending order.
    pub fn range_from<'a>(&'a self, first: &T) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.0.range_from(first).map(|(item, ())| item)
    }

    /// Returns the items before `end`, in descending order.
    pub fn before<'a>(&'a self, end: &T) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.0.before(end).map(|(item, ())| item)
    }

    /// Samples the items up to `last`, as [`CowMap::sample`] does.
    pub fn sample(&self, last: &T, count: usize, random: Random) -> (Vec<T>, bool) {
        let (sample, is_partial) = self.0.sample(last, count, random);
        (sample.into_iter().map(|(item, ())| item).collect(), is_partial)
    }
}

impl<A: Ord + Copy, B: Ord + Clone + Default> CowSet<(A, B)> {
    /// Returns the second halves of the pairs that start with `prefix`, in ascending order. `B::default()` must be the
    /// least `B`.
    pub fn of(&self, prefix: A) -> impl Iterator<Item = &B> {
        self.0.of(prefix).map(|(second, ())| second)
    }

    /// Removes the pairs that start with `prefix`, and returns their second halves.
    pub fn take_of(&mut self, prefix: A) -> Vec<B> {
        self.0.take_of(prefix).into_iter().map(|(second, ())| second).collect()
    }
}

impl<T: Ord + Clone + Serialize> CowSet<T> {
    /// Returns a digest of the contents. See [`CowMap::root`].
    pub fn root(&mut self) -> Digest {
        self.0.root()
    }
}
