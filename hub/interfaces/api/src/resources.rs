//! CPUs, memory, GPUs and disk space: what an agent offers, and what shards reserve.

use crate::readable::{binary_bytes, counted};
use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// Amounts of hardware.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct Resources {
    /// CPUs.
    pub cpus: u32,
    pub memory_bytes: u64,
    /// The number of GPUs. It is a multiple of 0.125, because several tasks can share one GPU.
    #[serde(serialize_with = "without_zero_fraction")]
    pub gpus: f64,
    /// Disk space for temporary files.
    pub disk_bytes: u64,
}

/// Serializes a whole number without a decimal point: `2` rather than `2.0`.
fn without_zero_fraction<S: serde::Serializer>(count: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    if count.fract() == 0.0 { serializer.serialize_u64(*count as u64) } else { serializer.serialize_f64(*count) }
}

impl From<forge_event::Resources> for Resources {
    fn from(resources: forge_event::Resources) -> Resources {
        let forge_event::Resources { cpus, memory_bytes, gpu_permille, disk_bytes } = resources;
        let gpus = f64::from(gpu_permille) / f64::from(forge_event::gpu::WHOLE_PERMILLE);
        Resources { cpus, memory_bytes, gpus, disk_bytes }
    }
}

/// Lists the CPUs and the other non-zero amounts: `2 CPUs, 4 GiB of memory, 1 GPU`.
impl fmt::Display for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = vec![counted(self.cpus.into(), "CPU")];
        if self.memory_bytes > 0 {
            parts.push(binary_bytes(self.memory_bytes) + " of memory");
        }
        if self.gpus > 0.0 {
            let noun = if self.gpus == 1.0 { "GPU" } else { "GPUs" };
            parts.push(format!("{} {noun}", self.gpus));
        }
        if self.disk_bytes > 0 {
            parts.push(binary_bytes(self.disk_bytes) + " of disk space");
        }
        f.write_str(&parts.join(", "))
    }
}

/// How much of one of an agent's resources is reserved. Each variant holds the reserved amount and then the capacity.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Reserved {
    Count(f64, f64),
    Bytes(u64, u64),
}

impl Reserved {
    /// Returns the reserved fraction of the capacity, or `None` if there is no capacity.
    pub fn share(self) -> Option<f64> {
        let (reserved, capacity) = match self {
            Reserved::Count(reserved, capacity) => (reserved, capacity),
            Reserved::Bytes(reserved, capacity) => (reserved as f64, capacity as f64),
        };
        if capacity > 0.0 { Some(reserved / capacity) } else { None }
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
    fn only_a_shared_gpu_has_a_fraction() {
        for (gpu_permille, text) in [(250, "0.25"), (2000, "2")] {
            let resources =
                Resources::from(forge_event::Resources { gpu_permille, ..forge_event::Resources::one_cpu(0) });
            assert_eq!(serde_json::json!(resources)["gpus"].to_string(), text);
            assert_eq!(resources.to_string(), format!("1 CPU, {text} GPUs"));
            assert_eq!(Reserved::Count(resources.gpus, 4.0).to_string(), format!("{text} of 4"));
        }
    }

    #[test]
    fn amounts_are_shown_in_binary_units_and_zeros_are_omitted() {
        let small = Resources { cpus: 1, ..Resources::default() };
        let large = Resources { cpus: 4, memory_bytes: 1536 << 20, gpus: 1.0, disk_bytes: 640 << 20 };
        assert_eq!(small.to_string(), "1 CPU");
        assert_eq!(large.to_string(), "4 CPUs, 1.5 GiB of memory, 1 GPU, 640 MiB of disk space");
        assert_eq!(Reserved::Bytes(0, 16 << 30).to_string(), "0 of 16 GiB");
    }
}
