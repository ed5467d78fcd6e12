//! The state of each shard or task of a job, and every transition between the states.
//!
//! ```mermaid
//! stateDiagram-v2
//!     [*]       --> Untouched: add
//!     Untouched --> Leased:    start
//!     Untouched --> Batched:   start
//!     Untouched --> Done:      finish (cancelled or reused)
//!     Batched   --> Untouched: shorten_batch (the tasks that did not start)
//!     Batched   --> Leased:    shorten_batch, end_batch
//!     Leased    --> Racing:    speculate
//!     Racing    --> Leased:    drop_out, end_race
//!     Leased    --> Done:      finish (a task), accept (a built-in shard)
//!     Leased    --> Rerunning: rerun
//!     Leased    --> Backoff:   requeue
//!     Leased    --> Queued:    requeue
//!     Leased    --> Pending:   await_verdict
//!     Pending   --> Rerunning: rerun
//!     Pending   --> Queued:    requeue
//!     Pending   --> Done:      finish
//!     Rerunning --> Backoff:   requeue
//!     Rerunning --> Queued:    requeue
//!     Backoff   --> Queued:    end_backoff
//!     Backoff   --> Done:      finish (cancelled, abandoned or settled)
//!     Queued    --> Leased:    retry
//!     Queued    --> Done:      finish (cancelled, abandoned or settled)
//!     Done      --> Queued:    requeue (an unsigned built-in result)
//!     Done      --> Untouched: recall (a distrusted result)
//! ```
//!
//! Each arrow is a method of [`JobWork`]. An unverified task stays `Done`. A running task is cancelled or abandoned by
//! being requeued first. [`RequeueReason::ending`] says which endings of an attempt lead to a backoff.
//!
//! An *untouched* shard has had no attempt. A *task* is a shard that runs the client's own program, and its *row* is
//! the record of its final outcome. Short tasks can share one lease, as a *batch*. A slow attempt (a *straggler*) can
//! get *speculative* attempts on other agents, and these *race* for the first result. A `Run` is an inclusive range of
//! shards, and a shard's `origin` is the event that queued it.
//!
//! A job of 10⁸ shards has to stay small, so untouched and finished shards are kept as ranges. Every other shard has
//! one [`Record`]. The most common record, `Leased` with an empty history, is implied instead of being stored.

use super::history::{self, FailedAttempts, History};
use super::queue::{QueueEntry, Smallest};
use super::untouched::Untouched;
use crate::cluster::Now;
use crate::collections::{CowMap, ShardSet};
use crate::jobs::Job;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptNumber, DurationMs, Elapsed, EventIndex, RequeueReason, Resources, Run, ShardIndex, ShardRequeued,
};
use serde::{Deserialize, Serialize};

mod queries;

pub(crate) use queries::ShardPosition;

/// For how long a failed shard of a built-in kind is kept from the agents on which it has failed, counted from the end
/// of its retry delay (backoff).
const AVOID_TIME: DurationMs = DurationMs(5_000);

/// The scheduling state of a shard or task.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum ShardState {
    /// The shard is waiting for its first attempt.
    Untouched,
    /// One agent holds a lease of the shard. When that ends, the shard moves on within the same event batch.
    Leased,
    /// The task shares one lease with the other short tasks in this range. The lease and the record belong to the first
    /// task.
    Batched(Run),
    /// The shard was unusually slow, and has been leased to more than one agent. The first result wins.
    Racing(Race),
    /// The task's result has been accepted, but calls for another run. The state lasts only until an event batch has
    /// room to requeue the task.
    Rerunning(Rerun),
    /// The shard has been requeued, and may not start before [`Wait::ready_at`].
    Backoff(Wait),
    /// The shard has been requeued, and is waiting for an agent.
    Queued(Wait),
    /// The shard has an accepted result or needs none. For a task, the final outcome has been recorded.
    Done,
    /// The task has a result from this agent, but that result is not final until the hub has judged it. The task is not
    /// queued to run again meanwhile.
    #[serde(rename = "Held")]
    Pending(AgentId),
}

/// The competing attempts at a shard. The first result wins.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Race {
    /// The attempts that still hold a lease, oldest first. Never empty.
    pub running: Vec<(AgentId, AttemptNumber)>,
    /// The agents that have taken part. None of them gets the shard twice.
    pub agents: Vec<AgentId>,
}

/// An accepted result that calls for its task to run again, for example because the task has failed or has saved a
/// checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Rerun {
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub reason: RequeueReason,
    /// The `result.accepted` event.
    pub accepted: EventIndex,
}

/// A requeued shard's wait for its next attempt.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Wait {
    /// The `shard.requeued` event.
    pub origin: EventIndex,
    /// When the next attempt may start.
    pub ready_at: Elapsed,
    /// When the agents that have failed a shard of a built-in kind may get it again.
    pub avoids_until: Elapsed,
}

#[derive(Clone, Serialize, Deserialize, Debug)]
struct Record {
    state: ShardState,
    history: History,
}

/// What a shard without a lease is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
enum Awaited {
    Requeue,
    Time(Elapsed),
    /// The shard has been waiting for an agent since this time.
    Agent(QueueEntry, Elapsed),
}

/// The shards of an unfinished, admitted job.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct JobWork {
    /// Whether the job gets no new leases, because it is paused, starved of credits, waiting for blob quota or at its
    /// limit of concurrency.
    pub is_paused: bool,
    /// When the job left the queue, if that was for lack of credits and it has not returned.
    pub(super) starved_at: Option<Elapsed>,
    /// The later of two times: when the job last began to have shards waiting for their first attempt, and when it was
    /// last resumed.
    #[serde(default)]
    pub(crate) queued_since: Elapsed,
    /// The highest attempt number of any shard.
    pub last_attempt: AttemptNumber,
    /// The highest shard that has been added.
    last_shard: Option<ShardIndex>,
    untouched: Untouched,
    records: CowMap<ShardIndex, Record>,
    done: ShardSet,
    /// An index of the records that are waiting, with the resources that they need.
    waiting: CowMap<(Awaited, ShardIndex), Resources, Smallest>,
}

/// The transitions. Each one panics if the shard is not in a state that it starts from.
impl JobWork {
    /// Adds shards of one stage as `Untouched`.
    pub(super) fn add(&mut self, job: &Job, shards: Run, origin: EventIndex) {
        self.last_shard = self.last_shard.max(Some(shards.last));
        self.untouched.add(job, shards, origin);
    }

    /// `Untouched` → `Leased`, or → `Batched` if the shards share one lease. Returns the event that had queued them.
    pub(super) fn start(&mut self, job: &Job, shards: Run, is_batch: bool) -> EventIndex {
        let origin = self.untouched.take(job, shards);
        if is_batch {
            self.edit(job, shards.first, |record| record.state = ShardState::Batched(shards));
        }
        origin
    }

    /// `Batched` → `Untouched`, for all but the first `count` tasks of a batch. A task that remains alone is `Leased`.
    ///
    /// `count` is at least 1. Nothing happens if the lease of `first` has no more tasks than that.
    pub(crate) fn shorten_batch(&mut self, job: &Job, first: ShardIndex, count: u32, origin: EventIndex) {
        let batch = self.batch_of(first);
        if batch.count() > count.into() {
            let kept = Run { first, last: first + count - 1 };
            let state = if count == 1 { ShardState::Leased } else { ShardState::Batched(kept) };
            self.edit(job, first, |record| record.state = state);
            self.add(job, Run { first: kept.last + 1, last: batch.last }, origin);
        }
    }

    /// `Batched` → `Leased`, so that each task of a batch can have its own outcome. Nothing happens to a single task.
    pub(crate) fn end_batch(&mut self, job: &Job, first: ShardIndex) {
        if self.batch_of(first).count() > 1 {
            self.edit(job, first, |record| record.state = ShardState::Leased);
        }
    }

    /// Adds a speculative attempt at a shard whose attempt `straggler` is unusually slow: `Leased` or `Racing` →
    /// `Racing`. Each attempt is given as its agent and its number.
    pub(super) fn speculate(
        &mut self,
        job: &Job,
        shard: ShardIndex,
        straggler: (AgentId, AttemptNumber),
        (agent, attempt): (AgentId, AttemptNumber),
    ) {
        let mut race = match self.state(shard) {
            ShardState::Leased => Race { running: vec![straggler], agents: vec![straggler.0] },
            ShardState::Racing(race) => race.clone(),
            state => panic!("shard {shard} cannot get a speculative attempt while it is {state:?}"),
        };
        race.running.push((agent, attempt));
        race.agents.push(agent);
        self.edit(job, shard, |record| {
            record.state = ShardState::Racing(race);
            record.history.last_attempt = attempt;
        });
    }

    /// Removes an attempt that has ended without a result from the competing attempts at a shard. Returns the agent and
    /// the number of the newest attempt that is still running, or `None` if there is none.
    ///
    /// `Racing` → `Leased` if no attempt remains. The shard then has to be requeued, like any other whose lease has
    /// ended.
    pub(super) fn drop_out(
        &mut self,
        job: &Job,
        shard: ShardIndex,
        attempt: AttemptNumber,
    ) -> Option<(AgentId, AttemptNumber)> {
        let mut race = self.race(shard)?.clone();
        race.running.retain(|(_, running)| *running != attempt);
        let newest = race.running.last().copied();
        let state = if newest.is_some() { ShardState::Racing(race) } else { ShardState::Leased };
        self.edit(job, shard, |record| record.state = state);
        newest
    }

    /// Ends the competition between attempts at a shard, because the attempt `winner` has a result: `Racing` →
    /// `Leased`. Returns the agent and the number of each other running attempt.
    pub(super) fn end_race(
        &mut self,
        job: &Job,
        shard: ShardIndex,
        winner: AttemptNumber,
    ) -> Vec<(AgentId, AttemptNumber)> {
        let Some(race) = self.race(shard) else { return Vec::new() };
        let losers = race.running.iter().copied().filter(|(_, attempt)| *attempt != winner).collect();
        self.edit(job, shard, |record| record.state = ShardState::Leased);
        losers
    }

    /// `Leased` → `Done`, for shards of a built-in kind whose results from this attempt have been accepted.
    pub(super) fn accept(&mut self, job: &Job, shards: Run, attempt: AttemptNumber) {
        for shard in self.recorded(shards) {
            assert!(*self.state(shard) == ShardState::Leased, "only a leased shard can have a result");
            self.close_record(job, shard, attempt);
        }
        assert!(self.done.insert(shards) == shards.count(), "a shard must be accepted only once");
    }

    /// Marks tasks whose final outcome has been recorded, or shards that are given up, as done: `Leased`, `Pending`,
    /// `Untouched`, `Queued` or `Backoff` → `Done`.
    pub(crate) fn finish(&mut self, job: &Job, shards: Run) {
        if self.untouched.run_of(shards.first).is_some() {
            self.untouched.take(job, shards);
        }
        // A shard without a stored record was untouched or on its first attempt, and needs only to be added to `done`.
        for shard in self.recorded(shards) {
            let can_finish = matches!(
                self.state(shard),
                ShardState::Leased | ShardState::Pending(_) | ShardState::Queued(_) | ShardState::Backoff(_)
            );
            assert!(can_finish, "shard {shard} cannot finish while it is {:?}", self.state(shard));
            // The attempt number is 0 because no accepted built-in result is involved.
            self.close_record(job, shard, 0);
        }
        assert!(self.done.insert(shards) == shards.count(), "a shard must finish only once");
    }

    /// Drops the record of a shard that is done, unless a later spot check (a second computation) would need it.
    ///
    /// `attempt` is the attempt whose result was accepted, or 0 for a task or a shard that is given up. A spot check of
    /// a built-in shard needs the record if the shard's resources were raised, so that it reserves as much. It also
    /// needs the record if a speculative attempt has used a higher number than `attempt`, so that it chooses an unused
    /// one.
    fn close_record(&mut self, job: &Job, shard: ShardIndex, attempt: AttemptNumber) {
        let history = self.history(shard);
        let may_have_raced = job.allows_speculation && history.last_attempt > attempt;
        if !job.has_tasks() && (history.raised.is_some() || may_have_raced) {
            self.edit(job, shard, |record| {
                record.state = ShardState::Done;
                record.history.failed_attempts = FailedAttempts::default();
            });
        } else {
            self.take_record(job, shard);
        }
    }

    /// Makes a task wait until the result from `agent` has been judged: `Leased` → `Pending`.
    pub(crate) fn await_verdict(&mut self, job: &Job, task: ShardIndex, agent: AgentId) {
        self.follow_result(job, task, ShardState::Pending(agent));
    }

    /// Marks a task whose accepted result calls for another run: `Leased` or `Pending` → `Rerunning`.
    pub(crate) fn rerun(&mut self, job: &Job, task: ShardIndex, rerun: Rerun) {
        self.follow_result(job, task, ShardState::Rerunning(rerun));
    }

    fn follow_result(&mut self, job: &Job, task: ShardIndex, state: ShardState) {
        assert!(matches!(self.state(task), ShardState::Leased | ShardState::Pending(_)), "the task must have a result");
        self.edit(job, task, |record| {
            record.state = state;
            record.history.failed_attempts = FailedAttempts::default();
        });
    }

    /// Queues shards again after an attempt has ended: `Leased`, `Pending` or `Rerunning` → `Queued` or `Backoff`. A
    /// shard that is `Done` is requeued too if its result was not signed in time.
    ///
    /// A batch is shortened to its first task beforehand. `agent` had the attempt that ended.
    pub(crate) fn requeue(&mut self, job: &Job, e: &ShardRequeued, agent: AgentId, now: Now) {
        for shard in e.shards.iter() {
            // Only the first task of a batch is charged with the attempt. The others become untouched again.
            self.shorten_batch(job, shard, 1, now.index);
            match self.state(shard) {
                ShardState::Leased | ShardState::Pending(_) | ShardState::Rerunning(_) => {}
                ShardState::Done if e.reason == RequeueReason::Voided => {
                    self.done.remove(Run { first: shard, last: shard });
                }
                state => panic!("shard {shard} cannot be requeued while it is {state:?}"),
            }
            self.edit(job, shard, |Record { state, history }| {
                // `add` records the attempt, and returns the backoff before the next one, which may be zero.
                let ready_at = now.elapsed.after(history.add(agent, e.attempt, e.reason));
                if e.reason == RequeueReason::Crashed {
                    history.add_crash(agent, job.has_tasks());
                }
                // A shard of a built-in kind avoids the agents that have failed it for a while longer, so that others
                // can connect. If it kept failing, the whole job would fail.
                let avoids_agents = !history.failed_attempts.failed_by.is_empty() && !job.has_tasks();
                let avoids_until = if avoids_agents { ready_at.after(AVOID_TIME) } else { ready_at };
                let wait = Wait { origin: now.index, ready_at, avoids_until };
                *state = if ready_at > now.elapsed { ShardState::Backoff(wait) } else { ShardState::Queued(wait) };
            });
        }
    }

    /// `Backoff` → `Queued`, for the shards whose backoff ends at this time.
    pub(super) fn end_backoff(&mut self, job: &Job, at: Elapsed) {
        let shards: Vec<ShardIndex> = self.waiting.of(Awaited::Time(at)).map(|(shard, _)| *shard).collect();
        for shard in shards {
            let wait = self.wait(shard).expect("the index lists only waiting shards");
            self.edit(job, shard, |record| record.state = ShardState::Queued(wait));
        }
    }

    /// Starts another attempt at a requeued shard: `Queued` → `Leased`. Returns the event that had requeued the shard.
    ///
    /// The attempt gets the next number, unless an agent that was lost has returned and gets its own attempt back. That
    /// *restored* attempt keeps its number.
    pub(super) fn retry(&mut self, job: &Job, shard: ShardIndex, agent: AgentId, attempt: AttemptNumber) -> EventIndex {
        let ShardState::Queued(wait) = *self.state(shard) else { panic!("only a queued shard can be retried") };
        self.edit(job, shard, |Record { state, history }| {
            let is_restored = history.failed_attempts.lost.contains(&(agent, attempt));
            let expected = if is_restored { history.last_attempt } else { history.last_attempt + 1 };
            assert!(attempt == expected, "attempt numbers must be consecutive");
            // A restored attempt no longer counts as lost. For any other attempt, this does nothing.
            history.failed_attempts.forget_loss(agent, attempt);
            *state = ShardState::Leased;
        });
        wait.origin
    }

    /// `Done` → `Untouched`, for shards of one stage whose results are not trusted any more. Their history starts
    /// afresh.
    pub(super) fn recall(&mut self, job: &Job, shards: Run, origin: EventIndex) {
        assert!(self.done.remove(shards) == shards.count(), "only accepted shards can be recalled");
        for shard in self.recorded(shards) {
            self.take_record(job, shard);
        }
        self.add(job, shards, origin);
    }

    /// Changes the history of a shard that has had an attempt of its own, and leaves its state as it is.
    pub(crate) fn amend<T>(&mut self, job: &Job, shard: ShardIndex, change: impl FnOnce(&mut History) -> T) -> T {
        assert!(*self.state(shard) != ShardState::Untouched, "an untouched shard has no history");
        self.edit(job, shard, |record| change(&mut record.history))
    }
}

/// The storage of the states.
impl JobWork {
    /// Returns the state of a shard. A shard that has not been added counts as untouched.
    pub fn state(&self, shard: ShardIndex) -> &ShardState {
        // `floor` finds the shard's own record or else the nearest earlier one, which may be that of its batch.
        match self.records.floor(&shard) {
            Some((recorded_shard, record)) if *recorded_shard == shard => &record.state,
            Some((_, Record { state: state @ ShardState::Batched(batch), .. })) if shard <= batch.last => state,
            _ if self.done.contains(shard) => &ShardState::Done,
            _ if Some(shard) > self.last_shard || self.untouched.run_of(shard).is_some() => &ShardState::Untouched,
            // A shard on its first attempt needs no record.
            _ => &ShardState::Leased,
        }
    }

    /// Returns the summary of a shard's ended attempts.
    pub fn history(&self, shard: ShardIndex) -> &History {
        self.records.get(&shard).map_or(&history::EMPTY, |record| &record.history)
    }

    /// Returns the shards of a run whose records are stored.
    pub(crate) fn recorded(&self, shards: Run) -> Vec<ShardIndex> {
        let from_first = self.records.range_from(&shards.first).map(|(shard, _)| *shard);
        from_first.take_while(|shard| *shard <= shards.last).collect()
    }

    /// Changes a shard's record, and keeps the index in step.
    ///
    /// A shard without a stored record gets one, with its implied state and an empty history. The index is `waiting`,
    /// which lists the shards that wait for a requeue, a backoff or an agent, with what their next attempt needs.
    fn edit<T>(&mut self, job: &Job, shard: ShardIndex, change: impl FnOnce(&mut Record) -> T) -> T {
        let stored = self.take_record(job, shard);
        let mut record =
            stored.unwrap_or_else(|| Record { state: self.state(shard).clone(), history: history::EMPTY.clone() });
        let outcome = change(&mut record);
        if let Some(awaited) = record.awaited(job, shard) {
            self.waiting.insert((awaited, shard), record.history.adjust(job.demand(shard)).resources());
        }
        self.records.insert(shard, record);
        outcome
    }

    /// Removes a shard's record and its entry in the index.
    fn take_record(&mut self, job: &Job, shard: ShardIndex) -> Option<Record> {
        let record = self.records.remove(&shard)?;
        if let Some(awaited) = record.awaited(job, shard) {
            self.waiting.remove(&(awaited, shard));
        }
        Some(record)
    }
}

impl Record {
    /// Returns what the shard is waiting for, which is its key in the index, or `None` if it is not waiting.
    fn awaited(&self, job: &Job, shard: ShardIndex) -> Option<Awaited> {
        match self.state {
            ShardState::Rerunning(_) => Some(Awaited::Requeue),
            ShardState::Backoff(wait) => Some(Awaited::Time(wait.ready_at)),
            ShardState::Queued(wait) => {
                // All retries of a job with tasks are queued under stage 0. Tasks that were added later have their own
                // stages, but are scheduled with the requirements of the first.
                let stage = if job.has_tasks() { 0 } else { job.stage_number_of(shard) };
                let entry = QueueEntry::Retries {
                    stage,
                    are_suspect: self.history.runs_alone(),
                    stay_min: self.history.stay_min,
                };
                Some(Awaited::Agent(entry, wait.ready_at))
            }
            _ => None,
        }
    }
}
