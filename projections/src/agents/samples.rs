//! What a pool has learned from its machines. Samples rule out work only while they are fresh and cover every host.

use alloc::vec::Vec;
use forge_event::{Capabilities, DurationMs, Elapsed, Resources};
use serde::{Deserialize, Serialize};

/// Maximum number of distinct machine types that a pool without listed hosts remembers.
const TYPES_MAX: usize = 8;
/// Maximum number of hosts that a pool remembers. The samples of a pool with more never rule out work.
const HOSTS_MAX: usize = 64;
/// A sample expires after this long, because hardware and software change.
const SAMPLE_AGE_MAX: DurationMs = DurationMs(6 * 3_600_000);

/// What one of a pool's agents has offered. The pool's next machines are expected to offer the same.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub(crate) struct Sample {
    pub cpus: u32,
    /// The agent's capabilities, with its whole lifetime as `time_left`.
    pub capabilities: Capabilities,
    /// Whether this description is only a guess from the pool's settings, rather than what a real agent has offered.
    pub is_assumed: bool,
    /// When the agent connected.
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

/// A pool's samples, newest first: one for each listed host or, if it lists none, for each machine type.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
#[serde(transparent)]
pub(crate) struct Samples(Vec<Sample>);

impl Samples {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the samples. Those that have expired remain the best estimate until another is added.
    pub fn iter(&self) -> impl Iterator<Item = &Sample> {
        self.0.iter()
    }

    /// Returns whether there is a fresh sample for each listed host, and at least one.
    pub fn are_complete(&self, host_count: u32, now: Elapsed) -> bool {
        self.iter().filter(|sample| sample.is_fresh(now)).count() >= host_count.max(1) as usize
    }

    /// Adds a sample, which replaces that of the same host or machine type, and all that have expired.
    pub fn add(&mut self, mut sample: Sample, host_count: u32) {
        self.0.retain(|earlier| earlier.is_fresh(sample.taken_at));
        let has_hosts = host_count > 0;
        let replaced = self.0.iter().position(|earlier| {
            if has_hosts {
                earlier.capabilities.host == sample.capabilities.host
            } else {
                earlier.key() == sample.key()
            }
        });
        if let Some(position) = replaced {
            let earlier = self.0.remove(position);
            // Free disk space varies. One full disk must not make the pool seem too small for the waiting work.
            let offer = &mut sample.capabilities;
            offer.disk_bytes = offer.disk_bytes.max(earlier.capabilities.disk_bytes);
        }
        self.0.insert(0, sample);
        self.0.truncate(if has_hosts { HOSTS_MAX } else { TYPES_MAX });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(host: &str, disk_bytes: u64, taken_at: Elapsed) -> Sample {
        let capabilities = Capabilities { host: host.into(), disk_bytes, ..Capabilities::default() };
        Sample { cpus: 1, capabilities, is_assumed: false, taken_at }
    }

    #[test]
    fn samples_are_complete_while_every_host_has_a_fresh_one() {
        let mut samples = Samples::default();
        for (host, is_complete) in [("a", false), ("a", false), ("b", true)] {
            samples.add(sample(host, 1, Elapsed(0)), 2);
            assert_eq!(samples.are_complete(2, Elapsed(0)), is_complete, "{samples:?}");
        }
        let later = Elapsed(0).after(SAMPLE_AGE_MAX);
        assert!(!samples.are_complete(2, later), "{samples:?}");
        samples.add(sample("a", 1, later), 2);
        assert_eq!(samples.0.len(), 1, "{samples:?}");
    }

    #[test]
    fn full_disk_does_not_shrink_a_pools_offer() {
        let mut samples = Samples::default();
        samples.add(sample("a", 1 << 40, Elapsed(0)), 0);
        samples.add(sample("b", 1, Elapsed(0)), 0);
        assert_eq!(samples.0[0].capacity().disk_bytes, 1 << 40);
    }
}
