//! Decides which attachments share a pack, and when it is written.

use forge_event::JobId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A pack takes no further members once it has this size, or this many.
pub(super) const FULL_BYTES: usize = 4 << 20;
const FULL_COUNT: usize = 1024;
/// A job's next pack waits for the previous one, but no longer than this, because a slow write may just mean distant nodes.
const PREVIOUS_WAIT: Duration = Duration::from_millis(100);
/// Maximum number of one job's packs that are written at a time.
const WRITES_MAX: usize = 8;
/// An attachment waits for others for its task's duration divided by this, which bounds the share of time that is lost.
const WAIT_DIVISOR: u32 = 50;
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Returns how long the attachment of a task that ran for `duration` should wait for others of its job.
///
/// It does not wait unless so many tasks are running that another one is likely to end in that time.
pub(super) fn wait_for_others(duration: Duration, running_count: u64) -> Duration {
    if running_count < WAIT_DIVISOR.into() { Duration::ZERO } else { WAIT_MAX.min(duration / WAIT_DIVISOR) }
}

/// The attachments that wait for their pack, by job. Like a database's group commit, packs grow when the node is busy.
pub(super) struct Packs<M> {
    jobs: BTreeMap<JobId, Waiting<M>>,
}

struct Waiting<M> {
    /// Each with its size.
    members: Vec<(M, usize)>,
    bytes: usize,
    /// When the pack is wanted, or `None` if it has no members.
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
    /// Adds a member of `bytes` to its job's next pack, which should be written within `wait`.
    pub fn add(&mut self, job: JobId, member: M, bytes: usize, wait: Duration, now: Instant) {
        let empty = || Waiting { members: Vec::new(), bytes: 0, due: None, write_count: 0, last_write_at: now };
        let waiting = self.jobs.entry(job).or_insert_with(empty);
        waiting.members.push((member, bytes));
        waiting.bytes += bytes;
        let is_full = waiting.bytes >= FULL_BYTES || waiting.members.len() >= FULL_COUNT;
        let due = if is_full { now } else { now + wait };
        waiting.due = Some(waiting.due.map_or(due, |earlier| earlier.min(due)));
    }

    /// Returns when the next pack is ready, unless something else happens first.
    pub fn next_due(&self) -> Option<Instant> {
        self.jobs.values().filter_map(Waiting::start_time).min()
    }

    /// Returns a pack to write now. Call [`Packs::written`] afterwards.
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

    /// Records that a write has ended, in whatever way.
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
