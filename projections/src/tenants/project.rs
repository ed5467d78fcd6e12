//! A project: its quota, and its usage of the limits that apply per day and per minute.

use crate::cluster::Now;
use alloc::string::String;
use forge_contract::limits::UPLOADS_MAX;
use forge_event::{Credits, DurationMs, EventIndex, ProjectCreated, Quota, Timestamp};
use serde::{Deserialize, Serialize};

/// Default quota for the total size of a project's blobs.
pub const BLOB_BYTES_MAX: u64 = 256 << 30;
/// Default quota for the number of a project's blobs.
pub const BLOB_COUNT_MAX: u64 = 4_000_000;
/// Default quota for the memory of the running aggregates of results (accumulators) of a project's unfinished jobs.
/// Partitions of accumulators may use as much memory again, but never keep a job from starting.
pub const ACCUMULATOR_BYTES_MAX: u64 = 256 << 20;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// Returns the start of the UTC day after `at`.
pub(crate) fn next_midnight(at: Timestamp) -> Timestamp {
    Timestamp((at.0 / DAY_MS + 1) * DAY_MS)
}

/// A tenant of the hub.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Project {
    pub name: String,
    pub quota: Quota,
    /// The event that set the quota.
    pub quota_set: EventIndex,
    /// Whether the project's blobs filled its quota after its latest event.
    #[serde(default)]
    pub(crate) is_blob_quota_full: bool,
    /// The project's fair share of the agents, relative to the weights of other projects.
    pub weight: u16,
    /// Whether the project may overdraw its balance.
    pub is_unlimited: bool,
    /// The number of events that belong to the project.
    pub seq: u64,
    /// The project's own retention period. See [`World::retention_of`](crate::World::retention_of).
    pub retention: Option<DurationMs>,
    /// The `project.deleted` event. The record stays, because the ledger and the log refer to it.
    pub deleted: Option<EventIndex>,
    /// The day on which credits were last reserved for one of the project's jobs, in days since 1970 (UTC).
    day: u64,
    /// The first `credit.reserved` event of the day in `day`.
    day_started: EventIndex,
    /// Credits reserved on the day in `day`, less those that finished jobs did not use.
    day_credits: Credits,
    /// The minute of the last submission, counted from 1970.
    minute: u64,
    minute_submissions: u32,
}

impl Project {
    /// Returns the project as it is right after the event at `index` created it.
    pub fn of(e: &ProjectCreated, index: EventIndex) -> Project {
        let quota = Quota { credits: e.quota, ..Quota::default() };
        Project { name: e.name.clone(), quota, quota_set: index, weight: e.weight, ..Project::default() }
    }

    /// Returns the quota for the total size of the project's blobs, or the default.
    pub fn blob_bytes_max(&self) -> u64 {
        self.quota.blob_bytes.unwrap_or(BLOB_BYTES_MAX)
    }

    /// Returns the quota for the number of the project's blobs, or the default.
    pub fn blob_count_max(&self) -> u64 {
        self.quota.blob_count.unwrap_or(BLOB_COUNT_MAX)
    }

    /// Returns the quota for the memory in which the project's jobs aggregate their results, or the default.
    pub fn accumulator_bytes_max(&self) -> u64 {
        self.quota.accumulator_bytes.unwrap_or(ACCUMULATOR_BYTES_MAX)
    }

    /// Returns the quota for concurrent uploads to one node, or the default.
    pub fn uploads_max(&self) -> u32 {
        self.quota.uploads.unwrap_or(UPLOADS_MAX)
    }

    /// Returns the credits spent or reserved on the UTC day of `at`.
    pub fn spent_today(&self, at: Timestamp) -> Credits {
        if at.0 / DAY_MS == self.day { self.day_credits } else { Credits(0) }
    }

    /// Returns what is left of the daily limit on the UTC day of `at`, or `None` if there is no limit.
    pub fn credits_left_today(&self, at: Timestamp) -> Option<Credits> {
        Some(Credits(self.quota.credits_per_day?.0.saturating_sub(self.spent_today(at).0)))
    }

    /// Returns the number of jobs submitted in the minute of `at`.
    pub fn submissions_this_minute(&self, at: Timestamp) -> u32 {
        if at.0 / MINUTE_MS == self.minute { self.minute_submissions } else { 0 }
    }

    pub(super) fn count_submission(&mut self, at: Timestamp) {
        self.minute_submissions = self.submissions_this_minute(at) + 1;
        self.minute = at.0 / MINUTE_MS;
    }

    /// Adds reserved credits to today's total, which starts from zero on each UTC day.
    pub(super) fn spend(&mut self, amount: Credits, now: Now) {
        if self.day != now.at.0 / DAY_MS {
            self.day = now.at.0 / DAY_MS;
            self.day_started = now.index;
            self.day_credits = Credits(0);
        }
        self.day_credits.0 += amount.0;
    }

    /// Takes credits off the day's total again, unless the event that `reserved` them was on an earlier day.
    pub(super) fn unspend(&mut self, amount: Credits, reserved: EventIndex) {
        if self.day_started <= reserved {
            self.day_credits.0 = self.day_credits.0.saturating_sub(amount.0);
        }
    }
}
