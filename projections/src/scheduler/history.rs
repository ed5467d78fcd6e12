//! What a shard's earlier attempts mean for its next one.
//!
//! Each lease of a shard is a new *attempt*. When an attempt ends without a usable result, the shard is *requeued*, and
//! may have to wait for a *backoff*. The reason for the requeue determines which of several limits the attempt counts
//! against. A *shortage* means that the agent ran out of something that its shards share, such as disk space. A
//! *checkpoint* is a blob with a task's saved state, from which its next attempt resumes. In a *race*, several agents
//! work on the same shard at once.

use crate::adapter::TaskUsage;
use crate::demand::{Demand, Sharing};
use crate::judge::ReportedOutcomes;
use crate::tenants::Upload;
use alloc::borrow::Cow;
use alloc::vec::Vec;
use forge_event::{AgentId, AttemptLimit, AttemptNumber, Digest, DurationMs, RequeueReason, Resources};
use serde::{Deserialize, Serialize};

/// Maximum number of agents that are remembered as having failed a shard.
pub(crate) const AVOID_COUNT_MAX: usize = 4;
/// The first backoff of a shard. Each further one is twice as long.
const BACKOFF_MS: u64 = 250;
const BACKOFF_MS_MAX: u64 = 30_000;
/// If an attempt has run at least this long before saving a checkpoint, the task's count of preemptions is reset to 0.
/// The task's time limit bounds how often that can happen.
const PROGRESS_MIN: DurationMs = DurationMs(60_000);
/// Once this many agents in a row have disconnected without notice while running a task, the task gets an agent to
/// itself. If it is crashing its machines, it then takes no other tasks down with it.
const VANISHED_SUSPECT_MIN: u16 = 7;
/// A task fails for good once this many agents in a row have disconnected without notice while running it.
const VANISHED_MAX: u16 = 10;
/// After this many of a shard's attempts have ended because the agent ran short of a shared resource, such as disk
/// space, the shard gets an agent to itself. So other shards cannot cause it to reach its limit on such attempts.
const SHARED_SHORTAGES_MAX: u16 = 8;

/// The summary of a shard's ended attempts. The attempts themselves are kept on disk.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct History {
    /// The highest attempt number among the shard's ended and speculative attempts, or 0 if there are none.
    pub last_attempt: AttemptNumber,
    /// The number of ended attempts that count against each limit, in the order of [`AttemptLimit::ALL`].
    counts: [u16; AttemptLimit::ALL.len()],
    /// The number of the shard's leases that were taken back before they started. Users do not see those as attempts.
    unstarted_count: AttemptNumber,
    backoff_count: u8,
    /// The resources that further attempts reserve, if the shard has needed more memory or disk space than it first
    /// asked for.
    pub(crate) raised: Option<Resources>,
    pub(crate) checkpoint: Option<SavedState>,
    /// The agents that have saved the task's current checkpoint, or an earlier checkpoint from which it was computed.
    #[serde(default)]
    pub(crate) saved_by: Vec<AgentId>,
    /// How much of a task's time limit has been used by attempts that saved checkpoints, since the program last failed.
    pub(crate) used_time: DurationMs,
    /// The resource usage of the attempts that led up to the checkpoint.
    pub saved_usage: TaskUsage,
    /// The minimum remaining lifetime of a task's next agent. It is raised when an agent reaches the end of its
    /// lifetime before the task has finished or saved a checkpoint.
    pub stay_min: DurationMs,
    /// The agent that has built the job's software for this task, or to which the task is moving.
    pub(crate) preferred_agent: Option<AgentId>,
    #[serde(default)]
    #[serde(rename = "claims")]
    pub reports: ReportedOutcomes,
    has_seen_crash: bool,
    #[serde(rename = "setbacks")]
    pub failed_attempts: FailedAttempts,
    /// Whether at least [`SHARED_SHORTAGES_MAX`] of the shard's attempts have ended because their agent ran short of a
    /// resource. The shard then gets an agent to itself.
    #[serde(default)]
    is_often_short: bool,
}

/// Where and how a shard has gone wrong since its last result. Each list starts with its most recent entry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct FailedAttempts {
    /// The agents that have failed the shard.
    pub failed_by: Vec<AgentId>,
    /// The agents that have crashed while they were running the shard.
    pub crashed: Vec<AgentId>,
    /// The attempts that were lost with their agents, which may yet return or report a crash.
    pub(crate) lost: Vec<(AgentId, AttemptNumber)>,
    /// The number of attempts that ran out of time. Each one doubles the timeout of the next.
    pub overruns: u32,
    /// The number of agents in a row that have disconnected without notice while running the task. It is reset if one
    /// of them reconnects and still has the task.
    #[serde(default)]
    pub(crate) vanished_count: u16,
}

/// The blob from which a task's next attempt resumes.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub(crate) struct SavedState {
    pub digest: Digest,
    /// The attempt's own upload of the blob, which is all that is deleted when the next checkpoint replaces it.
    pub upload: Option<Upload>,
}

/// The history of a shard that has had at most its first attempt.
pub(super) static EMPTY: History = History {
    last_attempt: 0,
    counts: [0; _],
    unstarted_count: 0,
    backoff_count: 0,
    raised: None,
    checkpoint: None,
    saved_by: Vec::new(),
    used_time: DurationMs(0),
    saved_usage: TaskUsage::NONE,
    stay_min: DurationMs(0),
    preferred_agent: None,
    reports: ReportedOutcomes::NONE,
    has_seen_crash: false,
    failed_attempts: FailedAttempts {
        failed_by: Vec::new(),
        crashed: Vec::new(),
        lost: Vec::new(),
        overruns: 0,
        vanished_count: 0,
    },
    is_often_short: false,
};

impl History {
    /// Returns the number of ended attempts that count against a limit.
    pub fn count(&self, limit: AttemptLimit) -> u16 {
        self.counts[limit as usize]
    }

    /// Returns whether the shard has reached a limit with a [fixed count](AttemptLimit::fixed_count).
    pub(crate) fn has_reached(&self, limit: AttemptLimit) -> bool {
        limit.fixed_count().is_some_and(|max| self.count(limit) >= max)
    }

    /// Converts the attempt number of a lease that is live or has just ended to the number that users see, which does
    /// not count leases that never started.
    pub fn attempt_number(&self, lease_attempt: AttemptNumber) -> AttemptNumber {
        lease_attempt.saturating_sub(self.unstarted_count)
    }

    /// Returns whether the shard's next attempt needs an agent to itself.
    pub(crate) fn runs_alone(&self) -> bool {
        self.failed_attempts.is_suspect() || self.is_often_short
    }

    /// Turns the demand of the shard's first attempt into that of its next: with more memory and disk space if it has
    /// needed them, and with an agent to itself if it has to run alone.
    pub(super) fn adjust<'d>(&self, mut demand: Cow<'d, Demand>) -> Cow<'d, Demand> {
        if let Some(raised) = self.raised {
            let required = &mut demand.to_mut().required;
            required.memory_bytes = raised.memory_bytes;
            required.disk_bytes = raised.disk_bytes;
        }
        if self.runs_alone() {
            demand.to_mut().sharing = Sharing::Exclusive;
        }
        demand
    }

    /// Adds an attempt after which the shard is requeued, and returns how long the next one has to wait.
    pub(super) fn add(&mut self, agent: AgentId, attempt: AttemptNumber, reason: RequeueReason) -> DurationMs {
        // `ending.limit` is the limit that the attempt counts against, and `ending.next` says how to retry the shard.
        let ending = reason.ending();
        self.counts[ending.limit as usize] = self.count(ending.limit).saturating_add(1);
        self.is_often_short = self.count(AttemptLimit::Shortages) >= SHARED_SHORTAGES_MAX;
        // A lease that never started is left out of the attempt numbers that users see. The exceptions are a lease in a
        // race, and one that was given back to its agent after a reconnect. For those, `last_attempt` already covers
        // the number, which would otherwise be used twice.
        if !reason.is_attempt() && attempt > self.last_attempt {
            self.unstarted_count += 1;
        }
        self.last_attempt = self.last_attempt.max(attempt);
        match reason {
            // The agent was lost. It may yet return to take this attempt back, or to report that it crashed.
            RequeueReason::Revoked => remember(&mut self.failed_attempts.lost, (agent, attempt)),
            // Each overrun gives the next attempt a longer timeout.
            RequeueReason::Expired => self.failed_attempts.overruns += 1,
            // After the program itself has failed, the next attempt gets the whole time limit again.
            RequeueReason::TaskFailed => self.used_time = DurationMs(0),
            _ => {}
        }
        if ending.next.avoids_agent() {
            remember(&mut self.failed_attempts.failed_by, agent);
        }
        if !ending.next.has_backoff() {
            return DurationMs(0);
        }
        let backoff_ms = BACKOFF_MS << self.backoff_count;
        if backoff_ms < BACKOFF_MS_MAX {
            self.backoff_count += 1;
        }
        DurationMs(backoff_ms.min(BACKOFF_MS_MAX))
    }

    /// Records that an agent crashed while running this shard, so that further attempts run alone. For a sandboxed
    /// shard, that applies only from the second crash, because the first is more likely to be a reboot.
    ///
    /// Tasks are sandboxed, and shards of built-in kinds are not. A task avoids the agent from the first crash on.
    pub(crate) fn add_crash(&mut self, agent: AgentId, is_sandboxed: bool) {
        if self.has_seen_crash || !is_sandboxed {
            remember(&mut self.failed_attempts.crashed, agent);
        }
        if is_sandboxed {
            remember(&mut self.failed_attempts.failed_by, agent);
        }
        self.has_seen_crash = true;
    }

    /// Makes `saved` the checkpoint from which the task resumes. `usage` is what the attempt that saved it has used.
    ///
    /// Returns the previous checkpoint if it is no longer needed.
    pub(crate) fn add_checkpoint(&mut self, agent: AgentId, saved: SavedState, usage: TaskUsage) -> Option<SavedState> {
        if !self.saved_by.contains(&agent) {
            self.saved_by.push(agent);
        }
        // `used_time` is deducted from the next attempt's time limit, and starts again from 0 if the program fails.
        // `saved_usage` is the total of all attempts that led up to the checkpoint.
        self.used_time.0 = self.used_time.0.saturating_add(usage.duration.0);
        self.saved_usage = self.saved_usage.followed_by(usage);
        // The task can save its progress, so its next agent need not stay for any minimum time.
        self.stay_min = DurationMs(0);
        // A task that makes real progress between preemptions should not be given up because of their number.
        if usage.duration >= PROGRESS_MIN {
            self.counts[AttemptLimit::Preemptions as usize] = 0;
        }
        // An attempt that names the previous checkpoint without uploading it again still relies on that upload.
        let needs_old_upload = saved.upload.is_none() && self.checkpoint.is_some_and(|old| old.digest == saved.digest);
        if needs_old_upload { None } else { self.checkpoint.replace(saved) }
    }
}

impl FailedAttempts {
    /// Returns whether the shard may have crashed an agent, and therefore runs alone.
    pub fn is_suspect(&self) -> bool {
        !self.crashed.is_empty() || self.vanished_count >= VANISHED_SUSPECT_MIN
    }

    /// Returns whether so many agents in a row have disconnected without notice while running a task that the task is
    /// the likely cause.
    pub(crate) fn have_too_many_vanished(&self) -> bool {
        self.vanished_count >= VANISHED_MAX
    }

    /// Returns the agents that may be stalling the shard: those that failed it if it has ever run out of time, and
    /// those that were lost with it more than once.
    pub fn stallers(&self) -> impl Iterator<Item = AgentId> {
        let lost = || self.lost.iter().map(|(agent, _)| *agent);
        let lost_again = lost().filter(move |agent| lost().filter(|other| other == agent).count() > 1);
        let failed = if self.overruns > 0 { &self.failed_by[..] } else { &[] };
        failed.iter().copied().chain(lost_again)
    }

    /// Forgets that an attempt was lost, because its agent has returned and accounted for it.
    pub(crate) fn forget_loss(&mut self, agent: AgentId, attempt: AttemptNumber) {
        self.lost.retain(|lost| *lost != (agent, attempt));
    }
}

/// Puts `item` first in a list of at most [`AVOID_COUNT_MAX`] distinct items.
fn remember<T: PartialEq>(list: &mut Vec<T>, item: T) {
    list.retain(|existing| *existing != item);
    list.insert(0, item);
    list.truncate(AVOID_COUNT_MAX);
}
