//! A task whose success was accepted counts as succeeded from then on, and ends up as such in every node's table of
//! rows.

use super::{Invariant, Observation, ensure};
use crate::outcomes::{End, Outcomes};
use std::io;

#[derive(Default)]
pub struct NoSuccessLost(Outcomes);

impl Invariant for NoSuccessLost {
    fn name(&self) -> &'static str {
        "no_success_lost"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Committed { batch, world, .. } => {
                // An error is ignored here, because the invariant `one_outcome_per_task` makes the same call and
                // reports it.
                let _ = self.0.apply(&batch.batch);
                let _ = self.0.apply_failed_rows(world);
                self.0.jobs.iter().try_for_each(|(id, tasks)| {
                    let found =
                        world.jobs.get(*id).filter(|job| job.shard_count > 0).map(|job| job.task_counts().succeeded);
                    let expected = tasks.with(End::Succeeded).count() as u64;
                    ensure(found.is_none_or(|found| found == expected), || {
                        format!("{id} has {found:?} tasks that succeeded; expected {expected}")
                    })
                })
            }
            Observation::Projection { node, retired, is_final: true, .. } => {
                self.0.jobs.iter().try_for_each(|(id, tasks)| {
                    let rows = retired
                        .scan(|reader| reader.rows(*id, 0..u64::MAX, false)?.collect::<io::Result<Vec<_>>>())
                        .map_err(|error| error.to_string())?;
                    let expected = tasks.ends.iter().map(|(task, end)| (*task, *end == End::Succeeded));
                    ensure(rows.iter().map(|row| (row.task, row.has_succeeded)).eq(expected), || {
                        format!("the rows of {id} on n{node} differ from its results")
                    })
                })
            }
            _ => Ok(()),
        }
    }
}
