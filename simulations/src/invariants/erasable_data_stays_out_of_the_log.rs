//! The log has no pickles, and no result document of a built-in job with files, whatever clients have submitted.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, JobId};
use serde_json::Value;
use std::collections::BTreeSet;

#[derive(Default)]
pub struct ErasableDataStaysOutOfTheLog {
    built_in_jobs_with_files: BTreeSet<JobId>,
}

impl Invariant for ErasableDataStaysOutOfTheLog {
    fn name(&self) -> &'static str {
        "erasable_data_stays_out_of_the_log"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            let has_data = match event {
                Event::JobSubmitted(e) if !forge_tasks::has_tasks(&e.kind) && !e.inputs.is_empty() => {
                    self.built_in_jobs_with_files.insert(JobId::from_event(index));
                    false
                }
                Event::JobSubmitted(e) => has_pickles(&e.spec),
                Event::TasksAdded(e) => has_pickles(&e.spec_patch),
                Event::JobReduced(e) => e.document.is_some() && self.built_in_jobs_with_files.contains(&e.job),
                _ => false,
            };
            ensure(!has_data, || format!("event {index} ({}) has data that has to be erasable", event.name()))?;
        }
        Ok(())
    }
}

fn has_pickles(spec: &[u8]) -> bool {
    let spec: Value = serde_json::from_slice(spec).unwrap_or_default();
    spec["function"].is_object() || spec["items"].is_object()
}
