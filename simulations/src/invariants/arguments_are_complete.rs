//! A job that is another's argument provides the value of each of its calls once and in order, however they were batched
//! and retried.

use super::{Invariant, Observation, ensure};
use crate::agents::program::value_of;
use forge_event::{Digest, Event, JobId};
use forge_projections::adapter::{Adapter, TaskAdapter};
use forge_tasks::python::{self, Payload, Python};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct ArgumentsAreComplete {
    specs: BTreeMap<JobId, Vec<u8>>,
    call_counts: BTreeMap<JobId, u32>,
}

impl Invariant for ArgumentsAreComplete {
    fn name(&self) -> &'static str {
        "arguments_are_complete"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            match event {
                Event::JobSubmitted(e) if e.kind == python::KIND => {
                    self.specs.insert(JobId::from_event(index), e.spec.clone());
                }
                Event::TasksAdded(e) => *self.call_counts.entry(e.job).or_default() += e.count,
                Event::StagePlanned(e) if let Some(spec) = self.specs.get(&e.job) => {
                    self.call_counts.insert(e.job, e.shards.count() as u32);
                    let values = |job| Digest::of(&Vec::from_iter((0..self.call_counts[&job]).flat_map(value_of)));
                    let expected = Vec::from_iter(Python.argument_jobs(spec).into_iter().map(values));
                    let found =
                        Payload::decode(&Python.payload(spec, &e.plan_body, 0)).map(|payload| payload.arguments);
                    ensure(found == Some(expected), || format!("{} got the wrong values as its arguments", e.job))?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
