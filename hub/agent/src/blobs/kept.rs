//! Values that shards have derived from blobs, and that the agent keeps in spare memory for later shards.

use super::ShardBlobs;
use forge_event::{Digest, JobId, ProjectId};
use forge_kernels::host::Kept;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A value that no shard has used for this long is dropped.
const IDLE_MAX: Duration = Duration::from_secs(600);

/// The kept values of all projects. A project finds only its own.
#[derive(Debug, Default)]
pub(crate) struct KeptValues(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    entries: HashMap<(ProjectId, Digest), Entry>,
    bytes: u64,
    bytes_max: u64,
}

#[derive(Debug)]
struct Entry {
    value: Kept,
    bytes: u64,
    source: Digest,
    /// The job that has used the value last, and when.
    job: JobId,
    used: Instant,
}

impl State {
    /// Drops values that `may_drop` allows, the least recently used first, until the rest take at most `bytes_max`.
    fn shrink(&mut self, bytes_max: u64, may_drop: impl Fn(&Entry) -> bool) {
        if self.bytes <= bytes_max {
            return;
        }
        let mut oldest = Vec::from_iter(
            self.entries.iter().filter(|(_, entry)| may_drop(entry)).map(|(key, entry)| (entry.used, *key)),
        );
        oldest.sort_unstable();
        for (_, key) in oldest {
            if self.bytes > bytes_max {
                self.bytes -= self.entries.remove(&key).map_or(0, |entry| entry.bytes);
            }
        }
    }
}

impl KeptValues {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn get(&self, project: ProjectId, job: JobId, key: &Digest) -> Option<Kept> {
        let mut state = self.state();
        let entry = state.entries.get_mut(&(project, *key))?;
        entry.job = job;
        entry.used = Instant::now();
        Some(entry.value.clone())
    }

    /// Keeps a value if there is room. It never displaces one of its own job, which reads its values in a cycle and would
    /// otherwise find none of them again.
    pub fn insert(&self, project: ProjectId, job: JobId, key: Digest, source: Digest, value: Kept, bytes: u64) {
        let mut state = self.state();
        let Some(others_max) = state.bytes_max.checked_sub(bytes) else { return };
        state.shrink(others_max, |entry| entry.job != job);
        if state.bytes <= others_max && !state.entries.contains_key(&(project, key)) {
            state.bytes += bytes;
            state.entries.insert((project, key), Entry { value, bytes, source, job, used: Instant::now() });
        }
    }

    /// Limits the values to half of the memory that no shard has reserved.
    pub fn set_free_bytes(&self, free_bytes: u64) {
        let mut state = self.state();
        state.bytes_max = free_bytes / 2;
        state.shrink(free_bytes / 2, |_| true);
    }

    /// Drops the values that were derived from blobs which the hub has deleted.
    pub fn forget(&self, deleted: &[Digest]) {
        self.state().shrink(0, |entry| deleted.contains(&entry.source));
    }

    pub fn drop_idle(&self) {
        self.state().shrink(0, |entry| entry.used.elapsed() > IDLE_MAX);
    }
}

impl ShardBlobs {
    /// Implements [`Host::kept`](forge_kernels::host::Host::kept).
    pub(crate) fn kept_value(&self, key: &Digest) -> Option<Kept> {
        self.blobs.kept.get(self.user.project, self.user.job, key)
    }

    /// Implements [`Host::keep`](forge_kernels::host::Host::keep).
    pub(crate) fn keep_value(&self, key: Digest, source: Digest, value: Kept, bytes: u64) {
        self.blobs.kept.insert(self.user.project, self.user.job, key, source, value, bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    const PROJECT: ProjectId = ProjectId(1);

    fn digest(number: u8) -> Digest {
        Digest([number; 32])
    }

    /// Has a job offer values of 10 bytes, each derived from the blob with its own number.
    fn offer(values: &KeptValues, job: u64, numbers: &[u8]) {
        for number in numbers {
            values.insert(PROJECT, JobId(job), digest(*number), digest(*number), Arc::new(()), 10);
        }
    }

    fn kept(values: &KeptValues) -> Vec<u8> {
        let mut numbers = Vec::from_iter(values.state().entries.keys().map(|(_, key)| key.0[0]));
        numbers.sort_unstable();
        numbers
    }

    #[test]
    fn a_job_displaces_only_the_values_of_other_jobs() {
        let values = KeptValues::default();
        values.set_free_bytes(60);
        offer(&values, 1, &[1, 2, 3, 4]);
        assert_eq!(kept(&values), [1, 2, 3]);
        assert!(values.get(PROJECT, JobId(2), &digest(1)).is_some());
        offer(&values, 2, &[5, 6, 7]);
        assert_eq!(kept(&values), [1, 5, 6]);
    }

    #[test]
    fn values_yield_to_reservations_and_go_with_their_blobs() {
        let values = KeptValues::default();
        values.set_free_bytes(60);
        offer(&values, 1, &[1, 2, 3]);
        assert!(values.get(ProjectId(2), JobId(2), &digest(1)).is_none(), "another project must not find them");
        values.forget(&[digest(2)]);
        assert_eq!(kept(&values), [1, 3]);
        values.set_free_bytes(19);
        assert!(kept(&values).is_empty());
    }
}
