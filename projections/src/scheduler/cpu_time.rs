//! The most that an agent can be paid for: its CPUs, times the time for which it has had tasks.

use forge_event::Clocks;
use serde::{Deserialize, Serialize};

/// The CPU time that an agent has had and has not been paid for. It is a token bucket that fills at one second per
/// CPU and second, and that is emptied whenever the agent has been idle.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub(super) struct CpuTime {
    unpaid_ms: u64,
    at: Clocks,
}

impl CpuTime {
    pub fn empty(at: Clocks) -> CpuTime {
        CpuTime { unpaid_ms: 0, at }
    }

    /// Takes up to `cpu_ms` from an agent that has had `cpus` since the last call, and returns how much there was.
    pub fn take(&mut self, cpu_ms: u64, cpus: u32, at: Clocks) -> u64 {
        let available = self.unpaid_ms.saturating_add(at.longest_since(self.at).0.saturating_mul(cpus.into()));
        *self = CpuTime { unpaid_ms: available.saturating_sub(cpu_ms), at };
        cpu_ms.min(available)
    }
}
