//! Amounts of hardware: what an agent offers, and what a running shard reserves.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// CPUs, memory, GPUs and disk space.
///
/// # Examples
///
/// ```
/// use forge_event::Resources;
///
/// let machine = Resources { cpus: 16, memory_bytes: 32 << 30, ..Resources::NONE };
/// let shard = Resources::one_cpu(10 << 30);
/// assert_eq!(machine.count_of(shard), 3);
/// assert_eq!(machine.minus(shard.times(3)).memory_bytes, 2 << 30);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct Resources {
    pub cpus: u32,
    pub memory_bytes: u64,
    /// Thousandths of a GPU.
    pub gpu_permille: u32,
    /// Disk space for temporary files.
    pub disk_bytes: u64,
}

impl Resources {
    pub const NONE: Resources = Resources { cpus: 0, memory_bytes: 0, gpu_permille: 0, disk_bytes: 0 };
    pub const MAX: Resources =
        Resources { cpus: u32::MAX, memory_bytes: u64::MAX, gpu_permille: u32::MAX, disk_bytes: u64::MAX };

    /// Returns one CPU with this much memory.
    pub const fn one_cpu(memory_bytes: u64) -> Resources {
        Resources { cpus: 1, memory_bytes, ..Resources::NONE }
    }

    /// Returns whether these resources are enough for `needed`.
    #[inline]
    pub fn covers(self, needed: Resources) -> bool {
        self.at_least(needed) == self
    }

    /// Returns how many times `each` fits into these resources, at most `u32::MAX`.
    pub fn count_of(self, each: Resources) -> u32 {
        // A resource of which `each` needs nothing sets no limit.
        let counts = self.amounts().into_iter().zip(each.amounts()).filter_map(|(all, each)| all.checked_div(each));
        counts.fold(u32::MAX.into(), u64::min) as u32
    }

    /// Returns the larger amount of each resource.
    #[inline]
    pub fn at_least(self, other: Resources) -> Resources {
        self.combine(other, u64::max)
    }

    /// Returns the smaller amount of each resource.
    #[inline]
    pub fn at_most(self, other: Resources) -> Resources {
        self.combine(other, u64::min)
    }

    /// Divides each resource into `count` equal parts, rounding down. All amounts are zero if `count` is 0.
    pub fn divided_by(self, count: u64) -> Resources {
        self.combine(self, |amount, _| amount.checked_div(count).unwrap_or(0))
    }

    /// Adds `other`, saturating on overflow.
    pub fn plus(self, other: Resources) -> Resources {
        self.combine(other, u64::saturating_add)
    }

    /// Subtracts `other`, saturating at zero.
    pub fn minus(self, other: Resources) -> Resources {
        self.combine(other, u64::saturating_sub)
    }

    /// Multiplies each resource by `count`, saturating on overflow.
    pub fn times(self, count: u64) -> Resources {
        self.combine(self, |amount, _| amount.saturating_mul(count))
    }

    #[inline]
    fn amounts(self) -> [u64; 4] {
        [self.cpus.into(), self.memory_bytes, self.gpu_permille.into(), self.disk_bytes]
    }

    /// Applies `operation` to the two amounts of each resource. CPUs and GPUs saturate at `u32::MAX`.
    #[inline]
    fn combine(self, other: Resources, operation: impl Fn(u64, u64) -> u64) -> Resources {
        let left = self.amounts();
        let right = other.amounts();
        let [cpus, memory_bytes, gpu_permille, disk_bytes] = core::array::from_fn(|i| operation(left[i], right[i]));
        let narrow = |count| u32::try_from(count).unwrap_or(u32::MAX);
        Resources { cpus: narrow(cpus), memory_bytes, gpu_permille: narrow(gpu_permille), disk_bytes }
    }
}
