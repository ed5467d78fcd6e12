//! The most that an agent can be paid for: its CPUs, times the time for which it has had tasks.

use forge_event::Clocks;
use serde::{Deserialize, Serialize};

/// The CPU time that an agent can have provided and has not been paid for yet, which caps what it can bill. It is a
/// token bucket that gains one second per CPU every second, and that is emptied whenever the agent has been idle.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub(super) struct CpuTime {
    unpaid_ms: u64,
    at: Clocks,
}

impl CpuTime {
    pub fn empty(at: Clocks) -> CpuTime {
        CpuTime { unpaid_ms: 0, at }
    }

    /// Adds the time since the last call on `cpus` CPUs to the bucket, and then takes out up to `cpu_ms`. Returns the
    /// CPU milliseconds that were taken.
    pub fn take(&mut self, cpu_ms: u64, cpus: u32, at: Clocks) -> u64 {
        let available = self.unpaid_ms.saturating_add(at.longest_since(self.at).0.saturating_mul(cpus.into()));
        *self = CpuTime { unpaid_ms: available.saturating_sub(cpu_ms), at };
        cpu_ms.min(available)
    }
}
