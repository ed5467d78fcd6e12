//! What became of every task, computed from events and from the bytes of results, without the hub's rules.
//!
//! No event says whether a failure is final at once. That is read from the rows, and checked against the events.
//! Verified jobs are left to the invariant `verified_rows_are_right`.

use forge_event::{AgentId, AttemptNumber, Event, EventBatch, EventIndex, JobId, RequeueReason, ShardIndex};
use forge_projections::{RetiredChange, RowOutcome, TaskRow, World};
use forge_tasks::command::{Outcome, TaskResult};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    Succeeded,
    Failed,
    Cancelled,
}

#[derive(Default)]
pub(crate) struct Outcomes {
    pub jobs: BTreeMap<JobId, Tasks>,
}

#[derive(Default)]
pub(crate) struct Tasks {
    pub ends: BTreeMap<ShardIndex, End>,
    /// The agents that have had a failure repeated, or queued to be repeated, on another machine.
    pub tested_agents: BTreeSet<AgentId>,
    /// The agent on which each task has succeeded.
    pub authors: BTreeMap<ShardIndex, AgentId>,
    /// The agents that have saved a checkpoint of each task.
    pub checkpoint_authors: BTreeSet<(ShardIndex, AgentId)>,
    /// Whether the tasks run in place, and so never run again unasked.
    pub run_in_place: bool,
    retries: u64,
    /// The agent of each task's latest failure.
    last_failed_by: BTreeMap<ShardIndex, AgentId>,
    /// The failures that count against each task's retries.
    failure_counts: BTreeMap<ShardIndex, u64>,
    batch_sizes: BTreeMap<(ShardIndex, AttemptNumber), u32>,
    received: BTreeMap<(AgentId, ShardIndex, AttemptNumber), TaskResult>,
    has_ended: bool,
}

/// Returns the rows that the last batch has given to tasks whose program failed.
pub(crate) fn failed_rows(world: &World) -> Vec<&TaskRow> {
    let mut failed = Vec::new();
    for change in world.retired_changes() {
        if let RetiredChange::AddRows(rows) = change {
            let own = rows.iter().filter(|row| row.origin.is_none());
            failed.extend(own.filter(|row| !row.has_succeeded && matches!(row.outcome, RowOutcome::Result(_))));
        }
    }
    failed
}

impl Outcomes {
    /// Records the tasks that a batch starts and ends.
    ///
    /// # Errors
    /// If a task is started or ended after its end, or after that of its job, or is retried too often.
    pub fn apply(&mut self, batch: &EventBatch) -> Result<(), String> {
        let applied = batch.events().map(|(index, event)| {
            self.event(index, event)
                .map_err(|task| format!("event {index} is about task {task}, which has ended or has no retry left"))
        });
        applied.fold(Ok(()), Result::and)
    }

    /// Ends the tasks whose failures have become final in the batch that was just applied, which has led to `world`.
    ///
    /// # Errors
    /// If such a task has retries left, or has ended before.
    pub fn apply_failed_rows(&mut self, world: &World) -> Result<(), String> {
        for &TaskRow { job, task, .. } in failed_rows(world) {
            let Some(tasks) = self.jobs.get_mut(&job) else { continue };
            if tasks.ends.insert(task, End::Failed).is_some() {
                return Err(format!("{job}.{task} has failed after its end"));
            }
            let count = tasks.failure_counts.get(&task).copied().unwrap_or(0);
            if count <= tasks.retries {
                return Err(format!("{job}.{task} has ended after {count} failures, with {} retries", tasks.retries));
            }
        }
        Ok(())
    }

    fn event(&mut self, index: EventIndex, event: &Event) -> Result<(), ShardIndex> {
        match event {
            Event::JobSubmitted(e) if forge_tasks::has_tasks(&e.kind) && !e.asks_for_verification() => {
                let spec: serde_json::Value = serde_json::from_slice(&e.spec).unwrap_or_default();
                let retries = spec["retries"].as_u64().unwrap_or(0);
                let run_in_place = !spec["in_place"].is_null();
                self.jobs.insert(JobId::from_event(index), Tasks { retries, run_in_place, ..Tasks::default() });
            }
            Event::JobDeleted(e) => drop(self.jobs.remove(&e.job)),
            _ => {}
        }
        event.job().and_then(|job| self.jobs.get_mut(&job)).map_or(Ok(()), |tasks| tasks.event(event))
    }
}

impl Tasks {
    pub fn with(&self, end: End) -> impl Iterator<Item = ShardIndex> {
        self.ends.iter().filter(move |(_, own)| **own == end).map(|(task, _)| *task)
    }

    fn event(&mut self, event: &Event) -> Result<(), ShardIndex> {
        match event {
            Event::ShardAssigned(e) => {
                for first in e.shards.iter() {
                    self.batch_sizes.insert((first, e.attempt), e.batch_size);
                    (first..first + e.batch_size).try_for_each(|task| self.ensure_open(task))?;
                }
            }
            Event::ResultReceived(e) => {
                let results = e.results.iter().flat_map(|run| {
                    let mut result = run.inline.as_deref().and_then(TaskResult::decode);
                    if run.place == Some(forge_event::Place::Refused) {
                        result = result.map(|result| result.not_stored(String::new()));
                    }
                    std::iter::repeat_n(result, run.count as usize)
                });
                self.received.extend(
                    e.shards
                        .iter()
                        .zip(results)
                        .filter_map(|(first, result)| Some(((e.agent, first, e.attempt), result?))),
                );
            }
            Event::ResultAccepted(e) => e.shards.iter().try_for_each(|first| self.accept(e.agent, first, e.attempt))?,
            Event::ShardRequeued(e) => {
                for task in e.shards.iter() {
                    let count = self.failure_counts.get(&task).copied().unwrap_or(0);
                    match e.reason {
                        RequeueReason::Probed => self.tested_agents.extend(self.last_failed_by.get(&task)),
                        RequeueReason::TaskFailed if !(1..=self.retries).contains(&count) => return Err(task),
                        // The project's storage was full, which is not the task's failure.
                        RequeueReason::OverQuota => drop(self.failure_counts.insert(task, count.saturating_sub(1))),
                        _ => {}
                    }
                }
            }
            Event::ShardAbandoned(e) => e.shards.iter().try_for_each(|task| self.end(task, End::Failed))?,
            Event::TasksReused(e) => e
                .ranges
                .iter()
                .flat_map(|range| range.tasks.first..=range.tasks.last)
                .try_for_each(|task| self.end(task, End::Succeeded))?,
            Event::TasksCancelled(e) => e.tasks.iter().try_for_each(|task| self.end(task, End::Cancelled))?,
            Event::JobSucceeded(_) | Event::JobFailed(_) | Event::JobCancelled(_) => self.has_ended = true,
            _ => {}
        }
        Ok(())
    }

    fn accept(&mut self, agent: AgentId, first: ShardIndex, attempt: AttemptNumber) -> Result<(), ShardIndex> {
        let result = self.received.remove(&(agent, first, attempt)).unwrap_or_default();
        let outcomes = std::iter::repeat_n(Outcome::Exited(0), result.earlier.unwrap_or_default().count.into())
            .chain([result.outcome]);
        (first..first + self.batch_sizes[&(first, attempt)]).zip(outcomes).try_for_each(|(task, outcome)| match outcome
        {
            Outcome::Exited(0) => {
                self.authors.insert(task, agent);
                self.end(task, End::Succeeded)
            }
            Outcome::Interrupted if !self.run_in_place => Ok(()),
            Outcome::Checkpointed(_) => {
                self.checkpoint_authors.insert((task, agent));
                Ok(())
            }
            _ => {
                *self.failure_counts.entry(task).or_default() += 1;
                if let Some(earlier) = self.last_failed_by.insert(task, agent)
                    && earlier != agent
                {
                    self.tested_agents.extend([earlier, agent]);
                }
                self.ensure_open(task)
            }
        })
    }

    fn ensure_open(&self, task: ShardIndex) -> Result<(), ShardIndex> {
        if self.has_ended || self.ends.contains_key(&task) { Err(task) } else { Ok(()) }
    }

    fn end(&mut self, task: ShardIndex, end: End) -> Result<(), ShardIndex> {
        self.ensure_open(task)?;
        self.ends.insert(task, end);
        Ok(())
    }
}
