//! Questions about a job's shards. Nothing here changes a state.
//!
//! An *untouched* shard has had no attempt, and a *retry* is a requeued shard that is ready for its next one. A *queue
//! entry* is a group of waiting shards: the job's untouched shards, or retries with the same
//! requirements. The *index* is `JobWork::waiting`. It sorts the shards that have to run again by what they are waiting
//! for: first a requeue, then the end of a backoff, and then an agent.

use super::{Awaited, JobWork, Race, Rerun, ShardState, Untouched, Wait};
use crate::collections::ShardSet;
use crate::demand::Demand;
use crate::jobs::Job;
use crate::scheduler::queue::{FreeCapacity, QueueEntry, Smallest};
use alloc::borrow::Cow;
use core::ops::RangeInclusive;
use forge_event::{AttemptNumber, Digest, DurationMs, Elapsed, Resources, Run, ShardIndex};

/// While a job has this many shards waiting for a retry, it starts no first attempts. This bounds the number of
/// per-shard records that the job keeps.
const REQUEUED_SHARDS_MAX: u64 = 16_384;
/// Maximum number of agents that compete for one slow shard, counting the original attempt and the speculative ones,
/// whether they run together or one after another.
const RACING_AGENTS_MAX: usize = 3;

/// A shard's position within its queue entry: the time at which it became ready if it is a retry, and its index.
pub(crate) type ShardPosition = (Elapsed, ShardIndex);

impl JobWork {
    /// Returns whether a shard has an accepted result or needs none.
    pub fn is_accepted(&self, shard: ShardIndex) -> bool {
        self.done.contains(shard)
            || matches!(self.stored_state(shard), Some(ShardState::Rerunning(_) | ShardState::Pending(_)))
    }

    /// Returns whether a shard has had an attempt, and is still waiting for a result. The lease of a spot check can end
    /// while the shard is in any state, so an ended lease does not imply this.
    pub(crate) fn is_under_way(&self, shard: ShardIndex) -> bool {
        !self.is_accepted(shard) && *self.state(shard) != ShardState::Untouched
    }

    pub(crate) fn done(&self) -> &ShardSet {
        &self.done
    }

    /// Returns the wait of a shard that is `Queued` or in `Backoff`.
    pub fn wait(&self, shard: ShardIndex) -> Option<Wait> {
        match self.stored_state(shard)? {
            ShardState::Queued(wait) | ShardState::Backoff(wait) => Some(*wait),
            _ => None,
        }
    }

    pub(crate) fn race(&self, shard: ShardIndex) -> Option<&Race> {
        match self.stored_state(shard)? {
            ShardState::Racing(race) => Some(race),
            _ => None,
        }
    }

    /// Returns whether a running attempt may be duplicated by a speculative one: it is the shard's newest attempt, and
    /// fewer than `RACING_AGENTS_MAX` agents have competed for the shard.
    pub(crate) fn may_speculate(&self, shard: ShardIndex, attempt: AttemptNumber) -> bool {
        self.race(shard).is_none_or(|race| {
            race.agents.len() < RACING_AGENTS_MAX && race.running.iter().all(|(_, other)| *other <= attempt)
        })
    }

    /// Returns the tasks that share a lease with this one, or else just the task.
    pub fn batch_of(&self, task: ShardIndex) -> Run {
        match self.state(task) {
            ShardState::Batched(batch) => *batch,
            _ => Run { first: task, last: task },
        }
    }

    /// Returns what the next attempt at a shard demands of its agent.
    pub fn demand<'j>(&self, job: &'j Job, shard: ShardIndex) -> Cow<'j, Demand> {
        self.history(shard).adjust(job.demand(shard))
    }

    /// Returns the blob from which a task's next attempt resumes.
    pub fn checkpoint(&self, job: &Job, task: ShardIndex) -> Option<Digest> {
        let own = self.history(task).checkpoint.map(|saved| saved.digest);
        own.or_else(|| Some(job.reused.checkpoint(task)?.digest))
    }

    /// Returns what is left of a task's time limit, or `None` for a shard of a built-in kind.
    pub fn time_left(&self, job: &Job, task: ShardIndex) -> Option<DurationMs> {
        Some(DurationMs(job.time_limit(task)?.0.saturating_sub(self.history(task).used_time.0)))
    }

    /// Returns the shards that are waiting for their first attempt.
    pub fn untouched(&self) -> &Untouched {
        &self.untouched
    }

    /// Returns the requeued shards: first those that are `Queued`, and then those in `Backoff`.
    pub fn requeued(&self) -> impl Iterator<Item = ShardIndex> {
        // In the index, the shards in backoff come before this key, and the queued ones after it.
        let boundary = (Awaited::Time(Elapsed(u64::MAX)), ShardIndex::MAX);
        let queued = self.waiting.range_from(&boundary);
        let from_first_backoff = self.waiting.range_from(&(Awaited::Time(Elapsed(0)), 0));
        let in_backoff = from_first_backoff.take_while(move |(key, _)| **key < boundary);
        queued.chain(in_backoff).map(|((_, shard), _)| *shard)
    }

    /// Returns the number of shards that are waiting to run again.
    pub fn requeued_count(&self) -> u64 {
        self.waiting.len()
    }

    /// Returns whether so many shards are waiting to run again that the job starts no first attempts.
    pub fn is_backlogged(&self) -> bool {
        self.requeued_count() >= REQUEUED_SHARDS_MAX
    }

    /// Returns a shard that is waiting for an attempt, preferring a requeued one.
    pub fn next_shard(&self) -> Option<ShardIndex> {
        self.requeued().next().or_else(|| self.untouched.first())
    }

    /// Returns the tasks that are `Rerunning`, in ascending order.
    pub(crate) fn reruns(&self) -> impl Iterator<Item = (ShardIndex, Rerun)> {
        self.waiting.of(Awaited::Requeue).map(|(task, _)| match self.state(*task) {
            ShardState::Rerunning(rerun) => (*task, *rerun),
            state => unreachable!("the index lists a task that is {state:?} as rerunning"),
        })
    }

    /// Returns when the first backoff ends.
    pub(crate) fn next_backoff_end(&self) -> Option<Elapsed> {
        match self.waiting.range_from(&(Awaited::Time(Elapsed(0)), 0)).next()? {
            ((Awaited::Time(at), _), _) => Some(*at),
            _ => None,
        }
    }

    /// Returns the job's queue entries, in ascending order, each with its first shard.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (QueueEntry, ShardIndex)> {
        // In the index, shards that wait for a time come first, followed by those of each entry. Seeking past the
        // largest possible key of one entry therefore finds the first shard of the next.
        let entry_after = |awaited| match self.waiting.range_from(&(awaited, ShardIndex::MAX)).next()? {
            ((Awaited::Agent(entry, _), shard), _) => Some((*entry, *shard)),
            _ => None,
        };
        let never = Elapsed(u64::MAX);
        let first = entry_after(Awaited::Time(never));
        let retries = core::iter::successors(first, move |(entry, _)| entry_after(Awaited::Agent(*entry, never)));
        // A job with too many requeued shards starts no untouched ones, which bounds the number of its records.
        let untouched = if self.is_backlogged() { None } else { self.untouched.first() };
        retries.chain(untouched.map(|first| (QueueEntry::Untouched, first)))
    }

    /// Returns the retries of one entry that fit into `free_capacity`, longest waiting first, starting at `from`.
    pub(crate) fn retries(
        &self,
        entry: QueueEntry,
        from: ShardPosition,
        free_capacity: &FreeCapacity,
    ) -> impl Iterator<Item = ShardPosition> {
        self.waiting.search(keys_of(entry, from), |Smallest(size)| free_capacity.fits(*size)).map(|(key, _)| match *key
        {
            (Awaited::Agent(_, ready_at), shard) => (ready_at, shard),
            _ => unreachable!("the range has only queued shards"),
        })
    }

    /// Returns the least amount of each resource that the next shard of a queue entry can need.
    pub(crate) fn smallest(&self, entry: QueueEntry) -> Resources {
        match entry {
            QueueEntry::Untouched => self.untouched.smallest(),
            QueueEntry::Retries { .. } => Smallest::within(&self.waiting, keys_of(entry, ShardPosition::default())),
        }
    }

    fn stored_state(&self, shard: ShardIndex) -> Option<&ShardState> {
        self.records.get(&shard).map(|record| &record.state)
    }
}

/// Returns the index keys of a queue entry's retries from a position on.
fn keys_of(entry: QueueEntry, (ready_at, shard): ShardPosition) -> RangeInclusive<(Awaited, ShardIndex)> {
    (Awaited::Agent(entry, ready_at), shard)..=(Awaited::Agent(entry, Elapsed(u64::MAX)), ShardIndex::MAX)
}
