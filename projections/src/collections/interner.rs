//! Reference-counted interning.
//!
//! Equal values are stored once, and are referred to by the number of their *slot* in a table. Each slot has a value
//! and the count of references to it.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Index;
use serde::{Deserialize, Serialize};

/// A table that stores each distinct value once, and identifies it by a number from 0.
///
/// A value that nothing refers to is kept until a new value needs its slot, so the table is bounded by the number of
/// values in use at one time. Clones of the table share the values.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub(crate) struct Interner<T>(Vec<(Arc<T>, u64)>);

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Interner(Vec::new())
    }
}

impl<T: PartialEq> Interner<T> {
    /// Returns the number of `value` and adds a reference to it.
    pub fn acquire(&mut self, value: T) -> u32 {
        // Use the entry that already has this value, or else overwrite one that nothing refers to.
        let existing = self.0.iter().position(|(existing, _)| **existing == value);
        let slot = existing.or_else(|| self.0.iter().position(|(_, references)| *references == 0));
        let Some(slot) = slot else {
            self.0.push((Arc::new(value), 1));
            return self.0.len() as u32 - 1;
        };
        let (stored, references) = &mut self.0[slot];
        *stored = Arc::new(value);
        *references += 1;
        slot as u32
    }

    /// Drops one reference to the value with this number.
    pub fn release(&mut self, number: u32) {
        let (_, references) = &mut self.0[number as usize];
        *references -= 1;
    }

    /// Returns the numbers of the values that are in use.
    pub fn referenced(&self) -> impl Iterator<Item = u32> {
        (0..).zip(&self.0).filter(|(_, (_, references))| *references > 0).map(|(number, _)| number)
    }

    pub fn any_referenced(&self) -> bool {
        self.0.iter().any(|(_, references)| *references > 0)
    }

    /// Returns the number of values, including unreferenced ones.
    pub fn len(&self) -> u32 {
        self.0.len() as u32
    }

    /// Returns all values with their numbers, including unreferenced ones.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        (0..).zip(self.0.iter().map(|(value, _)| value.as_ref()))
    }
}

impl<T> Index<u32> for Interner<T> {
    type Output = T;

    fn index(&self, number: u32) -> &T {
        &self.0[number as usize].0
    }
}
