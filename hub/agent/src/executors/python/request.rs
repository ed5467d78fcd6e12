//! The message that starts a batch of calls.

use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;

/// Once a batch of Python calls has run for this many nanoseconds, it ends after the current call, so that the hub can
/// spread the remaining calls over other CPUs.
const BATCH_NS_MAX: i64 = 200_000_000;

/// The calls that a worker is asked to make.
#[derive(Serialize)]
pub struct Request {
    /// Whether the worker has to load the function again.
    pub is_new_job: bool,
    /// Whether the job is verified, which means that the pickled return values will be compared with those from other
    /// agents.
    pub is_verified: bool,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    /// A folder for temporary files.
    pub scratch: String,
    /// The folder in which the calls run, if the spec names one.
    pub workdir: Option<String>,
    /// The paths of the previous call's output files, which the agent has collected. The worker deletes them before it
    /// creates the `folders` for the next call's outputs.
    pub collected: Vec<String>,
    pub folders: Vec<String>,
    pub variables: [(&'static str, String); 2],
    /// The task number of the batch's first call.
    pub task: u32,
    pub has_fields: bool,
    /// The offset at which each call's pickled arguments start among those of the whole job, followed by the offset at
    /// which the last call's end.
    pub offsets: Vec<u64>,
    pub seeds: Vec<u32>,
    pub cutoff: Cutoff,
}

/// The time after which a Python worker must ask the agent before it starts another call of its batch, in nanoseconds
/// of `CLOCK_MONOTONIC`.
///
/// The worker sends a call's result and then reads the clock. The agent reads the same clock and then looks for a
/// result. If the agent finds none after the cutoff, the worker is therefore certain to see the cutoff before its next
/// call, however long either process stalls. The agent can then safely give the remaining calls back to the hub.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Cutoff(i64);

impl Cutoff {
    /// Returns the cutoff of a batch that starts now.
    pub fn from_now() -> Cutoff {
        Cutoff(monotonic_ns() + BATCH_NS_MAX)
    }

    /// Returns whether the cutoff is in the past.
    pub fn has_passed(self) -> bool {
        monotonic_ns() > self.0
    }
}

fn monotonic_ns() -> i64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec * 1_000_000_000 + now.tv_nsec
}
