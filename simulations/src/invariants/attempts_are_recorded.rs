//! A task's records are its whole history. Each lease that ends has one with its start, unless it was handed back, and
//! no two attempts at a task have the same number.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, AttemptNumber, Event, FailureCode, JobId, LeaseId, ShardIndex};
use forge_projections::jobs::{AttemptStart, Job};
use forge_projections::{RetiredChange, RowOutcome};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct AttemptsAreRecorded {
    /// The leases that have neither been recorded nor handed back.
    open: BTreeMap<LeaseId, AgentId>,
    /// The lease that has each of a task's attempt numbers.
    numbered: BTreeMap<(JobId, ShardIndex, AttemptNumber), LeaseId>,
}

impl AttemptsAreRecorded {
    fn record(&mut self, lease: LeaseId, number: AttemptNumber, start: Option<AttemptStart>) -> Result<(), String> {
        self.open.remove(&lease);
        ensure(start.is_some(), || format!("the record of {lease} has no start"))?;
        let first = *self.numbered.entry((lease.job, lease.shard, number)).or_insert(lease);
        ensure(first == lease, || format!("{first} and {lease} are both attempt {number}"))
    }
}

impl Invariant for AttemptsAreRecorded {
    fn name(&self) -> &'static str {
        "attempts_are_recorded"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        for (_, event) in batch.batch.events() {
            match event {
                Event::ShardAssigned(e) if world.jobs.get(e.job).is_some_and(Job::has_tasks) => {
                    for shard in e.shards.iter() {
                        self.open.insert(LeaseId { job: e.job, shard, attempt: e.attempt }, e.agent);
                    }
                }
                Event::ShardReportedFailed(e)
                    if e.code == FailureCode::NotStartedInTime || e.code.shortage().is_some() =>
                {
                    for shard in e.shards.iter() {
                        self.open.remove(&LeaseId { job: e.job, shard, attempt: e.attempt });
                    }
                }
                _ => {}
            }
        }
        for change in world.retired_changes() {
            match change {
                RetiredChange::AddAttempt(ended) => self.record(ended.lease, ended.number, ended.start)?,
                RetiredChange::AddRows(rows) => {
                    for row in rows.iter() {
                        if row.origin.is_none() && matches!(row.outcome, RowOutcome::Result(_)) {
                            let lease = LeaseId { job: row.job, shard: row.task, attempt: row.attempt };
                            self.record(lease, row.number, row.start)?;
                        }
                    }
                }
                _ => {}
            }
        }
        for (lease, agent) in &self.open {
            ensure(world.scheduler.leases().holds(*agent, *lease), || format!("{lease} has ended without a record"))?;
        }
        Ok(())
    }
}
