//! Samples: the CPUs and capabilities that a pool's earlier machines have offered.
//!
//! The hub uses samples to estimate how many machines it has to start for the waiting work. A sample is never proof
//! that the pool cannot run some work, because the pool's next machine may be different.

use alloc::vec::Vec;
use forge_event::{Capabilities, DurationMs, Elapsed, Resources};
use serde::{Deserialize, Serialize};

/// Maximum number of distinct machine types that a pool remembers.
const TYPES_MAX: usize = 8;
/// A sample expires after this long, because hardware and software change.
const SAMPLE_AGE_MAX: DurationMs = DurationMs(6 * 3_600_000);

/// What one of a pool's agents has offered. The pool's next machines are expected to offer the same.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub(crate) struct Sample {
    pub cpus: u32,
    /// The agent's capabilities. Their `time_left` is the agent's whole lifetime, because a new machine would have all
    /// of that time.
    pub capabilities: Capabilities,
    /// Whether this description is only a guess from the pool's settings, rather than what a real agent has offered.
    pub is_assumed: bool,
    /// When the agent connected.
    #[serde(default)]
    pub taken_at: Elapsed,
}

impl Sample {
    /// Returns the resources that a machine like this sample offers.
    pub fn capacity(&self) -> Resources {
        self.capabilities.resources(self.cpus)
    }

    /// Returns whether a machine like this sample runs for at least `time`.
    pub fn stays_for(&self, time: DurationMs) -> bool {
        self.capabilities.time_left.is_none_or(|lifetime| time <= lifetime)
    }

    fn is_fresh(&self, now: Elapsed) -> bool {
        now < self.taken_at.after(SAMPLE_AGE_MAX)
    }

    /// Returns the properties that distinguish one machine type from another.
    fn key(&self) -> impl PartialEq {
        let Capabilities { cpu_class, gpu, memory_bytes, software, commands, features, .. } = &self.capabilities;
        let memory_gib = memory_bytes >> 30;
        (self.cpus, memory_gib, cpu_class, gpu, software, commands, features)
    }
}

/// A pool's samples, newest first: one for each machine type.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
#[serde(transparent)]
pub(crate) struct Samples(Vec<Sample>);

impl Samples {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the samples, newest first. Expired samples are included, because they remain the best estimate until a
    /// new sample is added.
    pub fn iter(&self) -> impl Iterator<Item = &Sample> {
        self.0.iter()
    }

    /// Returns whether the pool's next machine is likely to resemble `sample`. That is true of a sample from a real
    /// machine. A sample that was only guessed from the pool's settings counts only while the pool has no real samples.
    pub fn is_likely(&self, sample: &Sample) -> bool {
        !sample.is_assumed || self.is_empty()
    }

    /// Adds a sample. Any earlier sample of the same machine type is dropped, and so are all expired samples.
    pub fn add(&mut self, sample: Sample) {
        self.0.retain(|earlier| earlier.is_fresh(sample.taken_at) && earlier.key() != sample.key());
        self.0.insert(0, sample);
        self.0.truncate(TYPES_MAX);
    }
}
