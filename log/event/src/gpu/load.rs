//! Tracks how much of each of an agent's GPUs is reserved. A single total would not be enough, because two half-free
//! GPUs cannot run a shard that needs a whole one.

use super::{COUNT_MAX, SHARES_PERMILLE, WHOLE_PERMILLE};
use crate::Resources;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Some of the GPUs that an agent offers. They are numbered from 0, and bit `n` stands for GPU `n`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct GpuSet(pub u64);

impl GpuSet {
    /// Returns the numbers of the GPUs, in ascending order.
    pub fn numbers(self) -> impl Iterator<Item = usize> {
        (0..self.end()).filter(move |number| self.0 >> number & 1 == 1)
    }

    /// Returns whether the two sets have a GPU in common.
    pub fn overlaps(self, other: GpuSet) -> bool {
        self.0 & other.0 != 0
    }

    /// Returns whether an agent with this capacity has all of these GPUs.
    pub fn is_within(self, capacity: Resources) -> bool {
        self.end() <= device_count(capacity)
    }

    /// Returns one more than the highest GPU number in the set, or 0 if it is empty.
    fn end(self) -> usize {
        (u64::BITS - self.0.leading_zeros()) as usize
    }
}

/// How much of each of an agent's GPUs is reserved, in thousandths of a GPU.
///
/// # Examples
///
/// ```
/// use forge_event::{GpuLoad, GpuSet, Resources};
///
/// let machine = Resources { gpu_permille: 2000, ..Resources::NONE };
/// let half = Resources { gpu_permille: 500, ..Resources::NONE };
/// let mut load = GpuLoad::default();
/// load.add(GpuSet(0b10), half);
/// assert_eq!(load.choose(machine, half), GpuSet(0b10));
/// load.add(GpuSet(0b01), half);
/// assert_eq!(load.largest_fit_permille(machine), 500);
/// ```
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct GpuLoad(Vec<u32>);

impl GpuLoad {
    /// Returns the largest GPU amount, in thousandths, that one more shard could reserve: all unused GPUs together or,
    /// if none is unused, the largest allowed fraction that fits on one GPU.
    #[inline]
    pub fn largest_fit_permille(&self, capacity: Resources) -> u32 {
        if self.0.is_empty() {
            return capacity.gpu_permille;
        }
        let free = || (0..device_count(capacity)).map(|number| self.free_permille(number));
        match free().max().unwrap_or(0) {
            WHOLE_PERMILLE => free().filter(|free| *free == WHOLE_PERMILLE).sum(),
            // The shares are in descending order, so this finds the largest that fits.
            most => SHARES_PERMILLE.into_iter().find(|share| *share <= most).unwrap_or(0),
        }
    }

    /// Chooses the GPUs for a shard, which must fit. A shard that needs a fraction of a GPU gets the fullest GPU that
    /// has room, which leaves the others free for shards that need whole GPUs.
    pub fn choose(&self, capacity: Resources, needed: Resources) -> GpuSet {
        if needed.gpu_permille == 0 {
            return GpuSet::default();
        }
        let has_room = |number: &usize| self.free_permille(*number) >= per_device(needed);
        let mut numbers = Vec::from_iter((0..device_count(capacity)).filter(has_room));
        numbers.sort_by_key(|number| self.free_permille(*number));
        numbers.truncate(needed.gpu_permille.div_ceil(WHOLE_PERMILLE) as usize);
        GpuSet(numbers.into_iter().map(|number| 1u64 << number).sum())
    }

    /// Returns whether each of `gpus` has room for its part of a shard.
    pub fn has_room(&self, gpus: GpuSet, needed: Resources) -> bool {
        gpus.numbers().all(|number| self.free_permille(number) >= per_device(needed))
    }

    /// Records a shard's reservation on its GPUs.
    pub fn add(&mut self, gpus: GpuSet, reserved: Resources) {
        self.0.resize(self.0.len().max(gpus.end()), 0);
        gpus.numbers().for_each(|number| self.0[number] += per_device(reserved));
    }

    /// Undoes [`GpuLoad::add`].
    pub fn remove(&mut self, gpus: GpuSet, reserved: Resources) {
        gpus.numbers().for_each(|number| self.0[number] -= per_device(reserved));
    }

    fn free_permille(&self, number: usize) -> u32 {
        WHOLE_PERMILLE.saturating_sub(self.0.get(number).copied().unwrap_or(0))
    }
}

fn device_count(capacity: Resources) -> usize {
    (capacity.gpu_permille / WHOLE_PERMILLE).min(COUNT_MAX) as usize
}

/// Returns the thousandths that a shard takes of each of its GPUs.
fn per_device(reserved: Resources) -> u32 {
    reserved.gpu_permille.min(WHOLE_PERMILLE)
}
