//! A recheck runs only the tasks of its sample, and no job depends on it.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, JobId, ShardIndex};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct RechecksAreContained {
    samples: BTreeMap<JobId, Vec<ShardIndex>>,
}

impl Invariant for RechecksAreContained {
    fn name(&self) -> &'static str {
        "rechecks_are_contained"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            match event {
                Event::JobSubmitted(e) => {
                    let id = JobId::from_event(index);
                    let is_dependent = e.after.iter().any(|after| self.samples.contains_key(&after.job));
                    ensure(!is_dependent, || format!("{id} depends on a recheck"))?;
                    if let Some(recheck) = &e.recheck {
                        self.samples.insert(id, recheck.tasks.iter().map(|(task, _)| *task).collect());
                    }
                }
                Event::ShardAssigned(e) if let Some(sample) = self.samples.get(&e.job) => {
                    let is_sampled = e.batch_size == 1 && e.shards.iter().all(|task| sample.contains(&task));
                    ensure(is_sampled, || format!("event {index} assigns a task outside the sample {sample:?}"))?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
