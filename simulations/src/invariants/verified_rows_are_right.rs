//! A verified job shows no result before its end, and none from an agent that it has outvoted. A critical job shows no
//! wrong result at all. The right result is never outvoted, and nobody is for a program that is not deterministic.

use super::{Invariant, Observation, ensure};
use crate::agents::program::{NON_DETERMINISTIC, right_product};
use forge_adapters::command::Command;
use forge_event::{JobId, ShardIndex, Verify};
use forge_projections::adapter::TaskAdapter;
use forge_projections::jobs::{Job, JobState, TaskCounts};
use forge_projections::{RetiredChange, RowOutcome, TaskRow};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct VerifiedRowsAreRight {
    /// The latest row of each task.
    rows: BTreeMap<(JobId, ShardIndex), TaskRow>,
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
                // A job can retire in the batch that ends it.
                RetiredChange::Add(retired) => self.check(retired.id, &retired.job)?,
                _ => {}
            }
        }
        world.jobs.iter().try_for_each(|(id, job)| self.check(id, job))
    }
}

impl VerifiedRowsAreRight {
    fn check(&self, id: JobId, job: &Job) -> Result<(), String> {
        let Some(verification) = job.task_verification() else { return Ok(()) };
        let is_deterministic = job.submitted.name.as_deref() != Some(NON_DETERMINISTIC);
        for dispute in &verification.disputes {
            for result in dispute.results.iter().filter(|result| result.is_outvoted) {
                ensure(is_deterministic && result.product != right_product(&job.submitted, dispute.task), || {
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
        for TaskRow { task, agent, outcome, .. } in shown {
            let RowOutcome::Result(result) = outcome else { continue };
            ensure(!job.has_outvoted(*agent), || format!("{id}.{task} is from {agent}, which was outvoted"))?;
            let is_right = Command.product(*task, result) == right_product(&job.submitted, *task);
            ensure(is_right || job.submitted.verify != Some(Verify::Critical), || {
                format!("{id}.{task} is critical, but shows a wrong result from {agent}")
            })?;
        }
        Ok(())
    }
}
