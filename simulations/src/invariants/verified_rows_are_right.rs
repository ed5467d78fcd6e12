//! A verified job shows no result before its end, and none that rests on an agent which it has outvoted. A confirmed row
//! is right, and independent machines have had its result. Every success of a critical job is confirmed. The right
//! result is never outvoted, and nobody is for a program that is not deterministic.

use super::{Invariant, Observation, ensure};
use crate::agents::program::{NON_DETERMINISTIC, right_result};
use forge_adapters::Registry;
use forge_event::{Digest, JobId, ShardIndex, Verify};
use forge_projections::jobs::{Independence, Job, JobState, TaskCounts};
use forge_projections::{Adapters, EndedAttempt, RetiredChange, RowOutcome, TaskRow, World};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Default)]
pub struct VerifiedRowsAreRight {
    /// The latest row of each task.
    rows: BTreeMap<(JobId, ShardIndex), TaskRow>,
    /// The ended attempts at each task.
    attempts: BTreeMap<(JobId, ShardIndex), Vec<Arc<EndedAttempt>>>,
}

impl Invariant for VerifiedRowsAreRight {
    fn name(&self) -> &'static str {
        "verified_rows_are_right"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { world, .. } = observation else { return Ok(()) };
        for change in world.retired_changes() {
            match change {
                RetiredChange::AddRows(rows) => {
                    self.rows.extend(rows.iter().map(|row| ((row.job, row.task), row.clone())));
                }
                RetiredChange::AddAttempt(ended) => {
                    self.attempts.entry((ended.lease.job, ended.lease.shard)).or_default().push(ended.clone());
                }
                // A job can retire in the batch that ends it.
                RetiredChange::Add(retired) => self.check(world, retired.id, &retired.job)?,
                _ => {}
            }
        }
        world.jobs.iter().try_for_each(|(id, job)| self.check(world, id, job))
    }
}

impl VerifiedRowsAreRight {
    fn check(&self, world: &World, id: JobId, job: &Job) -> Result<(), String> {
        let Some(verification) = job.task_verification() else { return Ok(()) };
        let is_deterministic = job.submitted.name.as_deref() != Some(NON_DETERMINISTIC);
        for dispute in &verification.disputes {
            for result in dispute.results.iter().filter(|result| result.is_outvoted) {
                ensure(is_deterministic && result.product != right_product(job, dispute.task), || {
                    format!("{} was outvoted on {id}.{} without having lied", result.agent, dispute.task)
                })?;
            }
        }

        let rows = self.rows.range((id, 0)..=(id, ShardIndex::MAX)).map(|(_, row)| row);
        let shown = Vec::from_iter(rows.filter(|row| job.shows(row)));
        if job.ended.is_none() {
            return ensure(shown.is_empty(), || format!("{id} shows a row before its end"));
        }
        let TaskCounts { succeeded, failed, cancelled } = job.task_counts();
        let expected = if job.state == JobState::Succeeded { job.shard_count } else { succeeded + failed + cancelled };
        ensure(shown.len() as u64 == expected, || format!("{id} shows {} rows; expected {expected}", shown.len()))?;
        for row in shown {
            self.check_row(world, job, row).map_err(|fault| format!("{id}.{} {fault}", row.task))?;
        }
        Ok(())
    }

    fn check_row(&self, world: &World, job: &Job, row: &TaskRow) -> Result<(), String> {
        let RowOutcome::Result(result) = &row.outcome else { return Ok(()) };
        let agents = || row.confirmed_by.iter().copied().chain([row.agent]);
        ensure(!agents().any(|agent| job.has_outvoted(agent)), || "rests on an agent that was outvoted".into())?;
        if row.confirmed_by.is_empty() {
            let is_critical = job.submitted.verify == Some(Verify::Critical);
            return ensure(!is_critical || !row.has_succeeded, || "is critical, but has succeeded unconfirmed".into());
        }

        let is_right = |result: &Arc<[u8]>| product(job, row.task, result) == right_product(job, row.task);
        ensure(is_right(result), || "is confirmed, but wrong".into())?;
        for agent in agents() {
            let mut attempts = self.attempts.get(&(row.job, row.task)).into_iter().flatten();
            let has_agreed = attempts.any(|ended| ended.agent == agent && ended.result.as_ref().is_some_and(is_right));
            ensure(has_agreed, || format!("names {agent}, which never had its result"))?;
        }
        let provider = world.agents[row.agent].provider;
        let is_independent = job.independence() == Independence::Machine
            || agents().any(|agent| world.agents[agent].anchor || world.agents[agent].provider != provider);
        ensure(is_independent && !row.confirmed_by.contains(&row.agent), || "has no independent confirmation".into())
    }
}

fn product(job: &Job, task: ShardIndex, result: &Arc<[u8]>) -> Digest {
    let adapter = Registry.newest(&job.submitted.kind).and_then(|adapter| adapter.tasks()).expect("the kind has tasks");
    adapter.product(&job.tasks().expect("the job has tasks").policy, task, result).digest
}

fn right_product(job: &Job, task: ShardIndex) -> Digest {
    product(job, task, &right_result(&job.submitted, task).encode().into())
}
