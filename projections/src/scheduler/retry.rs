//! What the scheduler remembers about the failed attempts at a shard.

use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Maximum number of agents remembered as having failed a shard.
pub(crate) const AVOID_COUNT_MAX: usize = 4;
/// How long after its backoff a retry avoids the agents that failed it.
pub(super) const AVOID_TIME: DurationMs = DurationMs(5_000);

/// A shard whose last attempt ended without a result.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Retry {
    /// The number of the last attempt.
    pub attempt: AttemptNumber,
    /// When the next attempt may start.
    pub ready_at: Timestamp,
    /// The agents that failed the shard, most recent first.
    pub avoid: Vec<AgentId>,
    /// The `shard.requeued` event.
    pub origin: EventIndex,
    /// Whether the shard is waiting for an agent, as opposed to being leased again.
    pub pending: bool,
    /// The number of attempts that ran out of time. Each one doubles the allowance of the next.
    pub overruns: u32,
    /// The number of attempts that found their agent's disk full.
    pub(crate) full_disk_count: AttemptNumber,
    /// The attempts that were lost with their agents, most recent first. These may yet report a crash.
    pub(crate) lost: Vec<(AgentId, AttemptNumber)>,
    /// The agents that crashed while they were running the shard, most recent first.
    pub crashed: Vec<AgentId>,
    /// Whether every agent that could run the task has failed it, so that there is no point in waiting for another.
    pub(super) has_no_alternative: bool,
}

/// Puts `item` first in a list of at most [`AVOID_COUNT_MAX`] distinct items.
pub(super) fn remember<T: PartialEq>(list: &mut Vec<T>, item: T) {
    list.retain(|known| *known != item);
    list.insert(0, item);
    list.truncate(AVOID_COUNT_MAX);
}

impl Retry {
    /// Returns whether the shard may have crashed an agent, and therefore runs alone.
    pub fn is_suspect(&self) -> bool {
        !self.crashed.is_empty()
    }

    /// Returns the agents that may be stalling the shard: those that failed it if it has ever run out of time, and those
    /// that were lost with it more than once.
    pub(crate) fn stallers(&self) -> impl Iterator<Item = AgentId> {
        let lost = || self.lost.iter().map(|(agent, _)| *agent);
        let lost_again = lost().filter(move |agent| lost().filter(|other| other == agent).count() > 1);
        self.avoid.iter().copied().filter(|_| self.overruns > 0).chain(lost_again)
    }

    /// Returns whether the next attempts at both shards are subject to the same rules.
    pub(crate) fn has_history_of(&self, other: &Retry) -> bool {
        (self.attempt, &self.avoid, self.overruns, &self.crashed)
            == (other.attempt, &other.avoid, other.overruns, &other.crashed)
            && self.has_no_alternative == other.has_no_alternative
            && self.stallers().eq(other.stallers())
    }

    /// Returns the time from which the agents in `avoid` may get the shard again.
    pub(crate) fn avoids_until(&self) -> Timestamp {
        if self.has_no_alternative { self.ready_at } else { self.ready_at.after(AVOID_TIME) }
    }
}

/// Returns whether an attempt that ended for this reason does not count against the shard's limit of attempts.
pub(crate) fn is_excused(reason: RequeueReason) -> bool {
    matches!(
        reason,
        RequeueReason::Revoked
            | RequeueReason::Voided
            | RequeueReason::DiskFull
            | RequeueReason::HandedBack
            | RequeueReason::Underestimated
    ) || reason.follows_result()
        || reason.is_planned_stop()
}
