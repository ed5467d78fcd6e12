//! The message that starts a batch of calls.

use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;

/// A batch ends early once it has taken this long, so that other CPUs can take the rest.
const BATCH_NS_MAX: i64 = 200_000_000;

/// The calls that a worker is asked to make.
#[derive(Serialize)]
pub struct Request {
    /// Whether the worker has to load the function again.
    pub is_new_job: bool,
    /// Whether the pickles of the values will be compared.
    pub is_verified: bool,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    /// A folder for temporary files.
    pub scratch: String,
    /// The folder in which the calls run, if the spec names one.
    pub workdir: Option<String>,
    /// The outputs of the previous call, which the worker deletes before it creates `folders` for the next outputs.
    pub collected: Vec<String>,
    pub folders: Vec<String>,
    pub variables: [(&'static str, String); 2],
    /// The number of the first call.
    pub task: u32,
    pub has_fields: bool,
    /// Where each item starts, and where the last one ends.
    pub offsets: Vec<u64>,
    pub seeds: Vec<u32>,
    pub cutoff: Cutoff,
}

/// The time after which a worker needs permission to go on to another call, in nanoseconds of `CLOCK_MONOTONIC`.
///
/// The worker sends a record and then reads the clock. The agent reads the same clock and then looks for a record. So if
/// the agent finds none after the cutoff, the worker cannot pass the current call, however long either of them stalls.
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
