//! The latest sample of each running task, that is, its CPU and memory use as its agent last reported them. Samples
//! live in memory only: each node takes them from its own agents, and copies the rest from the other nodes.

use forge_event::LeaseId;
use forge_protocol::TaskSample;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of task measurements that a node sends to another at a time, chosen so that they fit in one message.
pub const SAMPLE_PAGE_MAX: usize = 8_192;
/// Maximum number of running tasks for which a node keeps a CPU and memory measurement. Further tasks are shown without
/// one.
const SAMPLES_MAX: usize = 1 << 18;
/// A task's CPU and memory measurement is discarded if no newer one arrives for this long.
const AGE_MAX: Duration = Duration::from_secs(15);

/// Who has sent a sample to this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SampleSource {
    Agent,
    Peer,
}

#[derive(Debug)]
struct Entry {
    sample: TaskSample,
    source: SampleSource,
    arrived: Instant,
}

/// The latest resource usage that agents have reported for each running task.
#[derive(Debug, Default)]
pub struct Samples(BTreeMap<LeaseId, Entry>);

impl Samples {
    /// Stores the samples that are newer than the known ones, and returns whether there were any.
    pub fn merge(&mut self, samples: Vec<TaskSample>, source: SampleSource, now: Instant) -> bool {
        let mut has_changed = false;
        for sample in samples {
            let is_wanted = match self.0.get(&sample.lease) {
                // The newer sample is the one at which the task had run for longer.
                Some(known) => known.sample.ran < sample.ran,
                None => self.0.len() < SAMPLES_MAX,
            };
            if is_wanted {
                self.0.insert(sample.lease, Entry { sample, source, arrived: now });
                has_changed = true;
            }
        }
        has_changed
    }

    /// Returns an attempt's sample and its age.
    pub fn get(&self, lease: LeaseId, now: Instant) -> Option<(TaskSample, Duration)> {
        self.0.get(&lease).map(|entry| (entry.sample, now - entry.arrived))
    }

    /// Returns one page of the resource usage that this node's own agents have reported, for another node to copy. The
    /// page is ordered by lease, and starts after the lease `after`.
    pub fn page(&self, after: Option<LeaseId>) -> Vec<TaskSample> {
        let entries = self.0.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let own = entries.filter(|(_, entry)| entry.source == SampleSource::Agent);
        own.map(|(_, entry)| entry.sample).take(SAMPLE_PAGE_MAX).collect()
    }

    /// Forgets the samples that are too old, because their tasks have ended or their agents are silent.
    pub fn prune(&mut self, now: Instant) {
        self.0.retain(|_, entry| now - entry.arrived <= AGE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::{DurationMs, JobId};

    fn sample(task: u32, ran_ms: u64) -> TaskSample {
        TaskSample {
            lease: LeaseId { job: JobId(u64::MAX), shard: u32::MAX - task, attempt: u16::MAX },
            ran: DurationMs(ran_ms),
            cpu_time: DurationMs(u64::MAX),
            peak_memory_bytes: u64::MAX,
            cpus_permille: u32::MAX,
            memory_bytes: u64::MAX,
        }
    }

    #[test]
    fn sample_expires_however_often_it_is_repeated() {
        let start = Instant::now();
        let last = sample(0, 4_000);
        let mut samples = Samples::default();
        assert!(samples.merge(vec![last], SampleSource::Peer, start));
        assert!(!samples.merge(vec![sample(0, 2_000), last], SampleSource::Peer, start + AGE_MAX));
        assert_eq!(samples.get(last.lease, start + AGE_MAX), Some((last, AGE_MAX)));
        assert_eq!(samples.page(None), [], "a copy is not passed on");
        samples.prune(start + 2 * AGE_MAX);
        assert_eq!(samples.get(last.lease, start + 2 * AGE_MAX), None);
    }

    #[test]
    fn pages_fit_in_a_frame_and_leave_nothing_out() {
        let mut samples = Samples::default();
        let all = (0..=SAMPLE_PAGE_MAX as u32).map(|task| sample(task, u64::MAX)).collect();
        samples.merge(all, SampleSource::Agent, Instant::now());
        let first = samples.page(None);
        let frame = postcard::to_vec(&first).expect("samples serialize");
        assert!(frame.len() < forge_network::FRAME_BYTES_MAX, "{} bytes", frame.len());
        assert_eq!(samples.page(first.last().map(|last| last.lease)), [sample(0, u64::MAX)]);
    }
}
