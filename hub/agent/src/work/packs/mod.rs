//! Packs: the logs, small output files and small values of several tasks of one job, uploaded as one blob.
//!
//! A result refers to its slices of a pack, so it is sent only once the pack is stored. Until then it holds its lease,
//! but no CPU.

mod finished;
mod piece;

pub(crate) use finished::{Finished, Member, upload};

use forge_event::JobId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A pack is uploaded once it has this size, and takes no further members.
const FULL_BYTES: usize = 4 << 20;
/// A pack is uploaded this long after the earliest of its tasks started. A longer task does not wait at all, because the
/// hub may keep its CPUs reserved until it has the result.
const WAIT: Duration = Duration::from_millis(100);

/// Maximum number of concurrent uploads of one job's packs.
const UPLOADS_MAX: usize = 8;

const _: () = assert!(FULL_BYTES as u64 + finished::SHARED_BYTES_MAX <= forge_adapters::command::PACK_BYTES_MAX);

/// The finished tasks that wait for an upload. There are no more than the agent has leases.
///
/// A job's next pack waits for the previous upload, so packs grow when the hub is busy. It waits for at most [`WAIT`],
/// because a slow upload may just mean high latency.
#[derive(Debug, Default)]
pub(crate) struct Packs {
    jobs: BTreeMap<JobId, Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    members: Vec<Member>,
    bytes: usize,
    /// When the pack is due for upload, or `None` if it has no members.
    due: Option<Instant>,
    upload_count: usize,
    /// When the last upload started.
    started: Option<Instant>,
}

impl Waiting {
    /// Returns the earliest start of an upload that is wanted at `wanted_at`, or `None` if another has to end first.
    fn start_time(&self, wanted_at: Instant) -> Option<Instant> {
        match self.upload_count {
            0 => Some(wanted_at),
            1..UPLOADS_MAX => Some(wanted_at.max(self.started? + WAIT)),
            _ => None,
        }
    }
}

impl Packs {
    /// Adds a finished task to its job's next pack.
    pub fn add(&mut self, member: Member) {
        let waiting = self.jobs.entry(member.lease.job).or_default();
        let due = member.started + WAIT;
        waiting.due = Some(waiting.due.map_or(due, |earlier| earlier.min(due)));
        waiting.bytes += member.bytes.len();
        waiting.members.push(member);
    }

    /// Returns when the next pack is due, unless something else happens first.
    pub fn next_due(&self) -> Option<Instant> {
        self.jobs.values().filter_map(|waiting| waiting.start_time(waiting.due?)).min()
    }

    /// Returns a pack that is full or due, or to which nothing more can be added. Call [`Packs::uploaded`] afterwards.
    /// `has_more` says whether a job has other shards on this agent, whose results could join its pack.
    pub fn take_ready(&mut self, now: Instant, has_more: impl Fn(JobId) -> bool) -> Option<(JobId, Vec<Member>)> {
        let (job, waiting) = self.jobs.iter_mut().find(|(job, waiting)| {
            let is_ready = |due| due <= now || waiting.bytes >= FULL_BYTES || !has_more(**job);
            let may_start_now = waiting.start_time(now) == Some(now);
            may_start_now && waiting.due.is_some_and(is_ready)
        })?;
        let mut count = 0;
        let mut bytes = 0;
        while count < waiting.members.len() && bytes < FULL_BYTES {
            bytes += waiting.members[count].bytes.len();
            count += 1;
        }
        let members = waiting.members.drain(..count).collect();
        if waiting.members.is_empty() {
            waiting.due = None;
        }
        waiting.bytes -= bytes;
        waiting.started = Some(now);
        waiting.upload_count += 1;
        Some((*job, members))
    }

    /// Records that a job's upload has ended, in whatever way.
    pub fn uploaded(&mut self, job: JobId) {
        self.jobs.entry(job).or_default().upload_count -= 1;
        self.jobs.retain(|_, waiting| waiting.upload_count > 0 || !waiting.members.is_empty());
    }
}

#[cfg(test)]
mod tests;
