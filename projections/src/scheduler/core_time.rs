//! The most that an agent can be paid for: its cores, times the time for which it has had tasks.

use forge_event::Clocks;
use serde::{Deserialize, Serialize};

/// The core time that an agent has had and has not been paid for. It is a token bucket that fills at one second per
/// core and second, and that is emptied whenever the agent has been idle.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub(super) struct CoreTime {
    unpaid_ms: u64,
    at: Clocks,
}

impl CoreTime {
    pub fn empty(at: Clocks) -> CoreTime {
        CoreTime { unpaid_ms: 0, at }
    }

    /// Takes up to `core_ms` from an agent that has had `cores` since the last call, and returns how much there was.
    pub fn take(&mut self, core_ms: u64, cores: u32, at: Clocks) -> u64 {
        let available = self.unpaid_ms.saturating_add(at.longest_since(self.at).0.saturating_mul(cores.into()));
        *self = CoreTime { unpaid_ms: available.saturating_sub(core_ms), at };
        core_ms.min(available)
    }
}
