//! Cores, memory, GPUs and scratch space: what an agent offers, and what shards reserve.

use crate::readable::{binary_bytes, counted};
use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// Amounts of hardware.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct Resources {
    /// Cores.
    pub cpus: u32,
    pub mem_bytes: u64,
    pub gpus: u32,
    /// Disk space for temporary files.
    pub scratch_bytes: u64,
}

impl From<forge_event::Resources> for Resources {
    fn from(forge_event::Resources { cores, memory_bytes, gpus, scratch_bytes }: forge_event::Resources) -> Resources {
        Resources { cpus: cores, mem_bytes: memory_bytes, gpus, scratch_bytes }
    }
}

/// Lists the cores and the other non-zero amounts: `2 cores, 4 GiB of memory, 1 GPU`.
impl fmt::Display for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = vec![counted(self.cpus.into(), "core")];
        parts.extend((self.mem_bytes > 0).then(|| binary_bytes(self.mem_bytes) + " of memory"));
        parts.extend((self.gpus > 0).then(|| counted(self.gpus.into(), "GPU")));
        parts.extend((self.scratch_bytes > 0).then(|| binary_bytes(self.scratch_bytes) + " of scratch space"));
        f.write_str(&parts.join(", "))
    }
}

/// How much of one of an agent's resources is reserved.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Reserved {
    Count(u32, u32),
    Bytes(u64, u64),
}

impl Reserved {
    /// Returns the reserved fraction of the capacity, or `None` if there is no capacity.
    pub fn share(self) -> Option<f64> {
        let (reserved, capacity) = match self {
            Reserved::Count(reserved, capacity) => (reserved.into(), capacity.into()),
            Reserved::Bytes(reserved, capacity) => (reserved, capacity),
        };
        (capacity > 0).then(|| reserved as f64 / capacity as f64)
    }
}

/// Formats the reservation and the capacity: `3 of 8`, or `512 MiB of 16 GiB`.
impl fmt::Display for Reserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Reserved::Count(reserved, capacity) => write!(f, "{reserved} of {capacity}"),
            Reserved::Bytes(0, capacity) => write!(f, "0 of {}", binary_bytes(capacity)),
            Reserved::Bytes(reserved, capacity) => {
                write!(f, "{} of {}", binary_bytes(reserved), binary_bytes(capacity))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_shown_in_binary_units_and_zeros_are_omitted() {
        let small = Resources { cpus: 1, ..Resources::default() };
        let large = Resources { cpus: 4, mem_bytes: 1536 << 20, gpus: 1, scratch_bytes: 640 << 20 };
        assert_eq!(small.to_string(), "1 core");
        assert_eq!(large.to_string(), "4 cores, 1.5 GiB of memory, 1 GPU, 640 MiB of scratch space");
        assert_eq!(Reserved::Bytes(0, 16 << 30).to_string(), "0 of 16 GiB");
    }
}
