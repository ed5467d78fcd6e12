//! What a running task is using, and how much time it has left.

use crate::readable::{about, binary_bytes, counted, span};
use crate::resources::Resources;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The present state of a task's program, according to its agent.
///
/// CPU and memory are sampled every few seconds. They are null before the first sample, and while the agent is silent.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct LiveUsage {
    /// How long the program has run, including the attempts up to the checkpoint that it resumed from.
    pub elapsed_ms: u64,
    pub time_limit_ms: u64,
    /// Time until the task is stopped at its time limit.
    pub time_left_ms: u64,
    /// Estimated time until the task ends. Null until another task of the job has succeeded, and once this one has run
    /// longer than all others.
    pub remaining_ms: Option<u64>,
    /// The number of CPUs that the program is keeping busy.
    pub cpus: Option<f64>,
    /// The CPU time that the program has used during `elapsed_ms`.
    pub cpu_ms: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub peak_memory_bytes: Option<u64>,
    /// The resources that this attempt has reserved. The task is stopped if it uses more than the reserved memory.
    pub reserved: Resources,
}

impl LiveUsage {
    /// Formats the times as `12 s (ETA 30 s)` or, unless the task is expected to end before its limit, as
    /// `12 s (limit in 48 s)`.
    pub fn time(&self) -> String {
        let elapsed = span(self.elapsed_ms);
        match self.remaining_ms.filter(|ms| *ms < self.time_left_ms) {
            Some(ms) => format!("{elapsed} (ETA {})", about(ms)),
            None => format!("{elapsed} (limit in {})", span(self.time_left_ms)),
        }
    }

    /// Formats the busy CPUs as `1.9 of 4 CPUs`.
    pub fn cpus(&self) -> Option<String> {
        Some(format!("{:.1} of {}", self.cpus?, counted(self.reserved.cpus.into(), "CPU")))
    }

    /// Returns the task's peak memory if it exceeds the current usage by more than a tenth, and is therefore worth
    /// showing.
    pub fn earlier_peak_bytes(&self) -> Option<u64> {
        let used = self.memory_bytes?;
        self.peak_memory_bytes.filter(|peak| peak.saturating_sub(used) > used / 10)
    }

    /// Formats the memory as `203 MiB of 1 GiB`, followed by any earlier peak.
    pub fn memory(&self) -> Option<String> {
        let used = self.memory_bytes?;
        let peak = self.earlier_peak_bytes().map(|peak| format!(" (peak {})", binary_bytes(peak))).unwrap_or_default();
        Some(format!("{} of {}{peak}", binary_bytes(used), binary_bytes(self.reserved.memory_bytes)))
    }
}
