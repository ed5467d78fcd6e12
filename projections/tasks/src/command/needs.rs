//! The resources that a task can take from one of its parameters.

use super::options::TIME_LIMIT_MAX;
use bytesize::ByteSize;
use forge_event::limits::CPUS_MAX;
use forge_spec::fields::duration;

/// Maximum encoded size of the per-task resource columns, which are stored in the event that records the plan.
pub(super) const NEEDS_BYTES_MAX: usize = 40 << 10;
/// Maximum number of per-task input sizes stored in a plan. Beyond it, neighbouring rows share their mean size.
pub(super) const SIZES_MAX: usize = 1024;

/// How to read the amount of one resource, such as memory, from the values of a parameter. `pointer` and `fix` go into
/// the error for an invalid value.
pub(super) struct Need {
    pub pointer: &'static str,
    pub fix: &'static str,
    /// Returns a value in the unit of its field of `TaskNeeds`, rounded up.
    pub parse: fn(&str) -> Option<u32>,
}

pub(super) const CPUS: Need = Need {
    pointer: "/spec/cpus_from",
    fix: "give every row a whole number of CPUs, such as 4",
    parse: |text| text.parse().ok().filter(|cpus| (1..=CPUS_MAX).contains(cpus)),
};

pub(super) const MEMORY: Need = Need {
    pointer: "/spec/memory_from",
    fix: "give every row a size of at least 1MB, such as 4GiB",
    parse: |text| {
        text.parse::<ByteSize>()
            .ok()
            .filter(|size| *size >= ByteSize::mb(1))?
            .as_u64()
            .div_ceil(1 << 20)
            .try_into()
            .ok()
    },
};

pub(super) const TIME_LIMIT: Need = Need {
    pointer: "/spec/time_limit_from",
    fix: "give every row a duration with one unit, such as 90m, and of at most 30d",
    parse: |text| {
        duration::parse(text)
            .ok()
            .filter(|limit| (1..=TIME_LIMIT_MAX.0).contains(&limit.0))?
            .0
            .div_ceil(1000)
            .try_into()
            .ok()
    },
};
