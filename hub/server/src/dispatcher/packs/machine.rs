//! Decides which attachments (the small files that arrive with results) are stored together in one blob, called a pack,
//! and when each pack is written.

use forge_event::JobId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A pack, the blob that combines the small files of many results, is full once it has this many bytes or `FULL_COUNT`
/// attachments.
pub(super) const FULL_BYTES: usize = 4 << 20;
const FULL_COUNT: usize = 1024;
/// How long a job's next pack of attachments waits for the write of the previous one to finish. After that, the two are
/// written in parallel, because a write may be slow merely because the other nodes are far away.
const PREVIOUS_WAIT: Duration = Duration::from_millis(100);
/// Maximum number of packs (blobs of combined attachments) that are written at a time for one job.
const WRITES_MAX: usize = 8;
/// A result's attachment waits for others to be stored with it for at most its task's duration divided by this. Waiting
/// therefore adds no more than 2% to a task's time.
const WAIT_DIVISOR: u32 = 50;
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Returns how long the attachment of a task that ran for `duration` should wait for other attachments of its job, so
/// that they can be stored as one blob.
///
/// It does not wait unless so many tasks are running that another one is likely to end in that time.
pub(super) fn wait_for_others(duration: Duration, running_count: u64) -> Duration {
    if running_count < WAIT_DIVISOR.into() { Duration::ZERO } else { WAIT_MAX.min(duration / WAIT_DIVISOR) }
}

/// For each job, the attachments that are waiting to be written together as one blob, a *pack*. As in a database's
/// group commit, packs grow when the node is busy.
pub(super) struct Packs<M> {
    jobs: BTreeMap<JobId, Waiting<M>>,
}

struct Waiting<M> {
    /// The waiting attachments, each with its size in bytes.
    members: Vec<(M, usize)>,
    bytes: usize,
    /// When the waiting attachments should be written, or `None` if there are none.
    due: Option<Instant>,
    write_count: usize,
    last_write_at: Instant,
}

impl<M> Waiting<M> {
    /// Returns when the next write starts, or `None` if there is nothing to write or another write has to end first.
    fn start_time(&self) -> Option<Instant> {
        match self.write_count {
            0 => self.due,
            1..WRITES_MAX => Some(self.due?.max(self.last_write_at + PREVIOUS_WAIT)),
            _ => None,
        }
    }
}

impl<M> Default for Packs<M> {
    fn default() -> Packs<M> {
        Packs { jobs: BTreeMap::new() }
    }
}

impl<M> Packs<M> {
    /// Adds an attachment of size `bytes` to the next blob that is written for its job. That write should start within
    /// `wait`.
    pub fn add(&mut self, job: JobId, member: M, bytes: usize, wait: Duration, now: Instant) {
        let empty = || Waiting { members: Vec::new(), bytes: 0, due: None, write_count: 0, last_write_at: now };
        let waiting = self.jobs.entry(job).or_insert_with(empty);
        waiting.members.push((member, bytes));
        waiting.bytes += bytes;
        let is_full = waiting.bytes >= FULL_BYTES || waiting.members.len() >= FULL_COUNT;
        let due = if is_full { now } else { now + wait };
        waiting.due = Some(waiting.due.map_or(due, |earlier| earlier.min(due)));
    }

    /// Returns the earliest time at which some job's waiting attachments should be written. Returns `None` if no write
    /// can start until something is added or another write ends.
    pub fn next_due(&self) -> Option<Instant> {
        self.jobs.values().filter_map(Waiting::start_time).min()
    }

    /// Removes and returns a batch of one job's attachments that is due to be written as one blob, if there is one.
    /// Call [`Packs::written`] afterwards.
    pub fn take_ready(&mut self, now: Instant) -> Option<(JobId, Vec<M>)> {
        let (job, waiting) =
            self.jobs.iter_mut().find(|(_, waiting)| waiting.start_time().is_some_and(|at| at <= now))?;
        let mut count = 0;
        let mut bytes = 0;
        while count < waiting.members.len().min(FULL_COUNT) && bytes < FULL_BYTES {
            bytes += waiting.members[count].1;
            count += 1;
        }
        let members = waiting.members.drain(..count).map(|(member, _)| member).collect();
        if waiting.members.is_empty() {
            waiting.due = None;
        }
        waiting.bytes -= bytes;
        waiting.last_write_at = now;
        waiting.write_count += 1;
        Some((*job, members))
    }

    /// Records that the write of a batch from `take_ready` has ended, whether or not it succeeded.
    pub fn written(&mut self, job: JobId) {
        let waiting = self.jobs.get_mut(&job).expect("a job is kept during its writes");
        waiting.write_count -= 1;
        if waiting.write_count == 0 && waiting.members.is_empty() {
            self.jobs.remove(&job);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: JobId = JobId(7);

    #[test]
    fn only_a_task_among_many_waits_and_only_briefly() {
        let wait_ms = |seconds, running| wait_for_others(Duration::from_secs(seconds), running).as_millis();
        assert_eq!([wait_ms(3600, 1), wait_ms(3, 4000), wait_ms(3600, 4000)], [0, 60, 1000]);
    }

    #[test]
    fn pack_is_written_when_its_first_member_is_due_or_it_is_full() {
        let now = Instant::now();
        let mut packs = Packs::default();
        packs.add(JOB, 0, 1, WAIT_MAX, now);
        packs.add(JOB, 1, 1, WAIT_MAX / 2, now);
        assert_eq!((packs.take_ready(now), packs.next_due()), (None, Some(now + WAIT_MAX / 2)));
        let now = now + WAIT_MAX / 2;
        assert_eq!(packs.take_ready(now), Some((JOB, vec![0, 1])));

        (2..5).for_each(|member| packs.add(JOB, member, FULL_BYTES / 2, WAIT_MAX, now));
        assert_eq!(packs.next_due(), Some(now + PREVIOUS_WAIT), "it waits for the previous write");
        packs.written(JOB);
        assert_eq!(packs.take_ready(now), Some((JOB, vec![2, 3])));
        assert_eq!(packs.take_ready(now + PREVIOUS_WAIT), Some((JOB, vec![4])));
        packs.written(JOB);
        packs.written(JOB);
        assert!(packs.jobs.is_empty());
    }
}
