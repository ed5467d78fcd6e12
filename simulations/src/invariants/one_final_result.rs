//! A job finishes once, its result matches its digest, and equal specs produce equal results regardless of sharding.

use super::{Invariant, Observation, ensure};
use forge_event::*;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct OneFinalResult {
    ended: BTreeSet<JobId>,
    specs: BTreeMap<JobId, (String, Vec<u8>)>,
    results: BTreeMap<(String, Vec<u8>), (JobId, Digest)>,
}

impl Invariant for OneFinalResult {
    fn name(&self) -> &'static str {
        "one_final_result"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        batch.batch.events().try_for_each(|(index, event)| self.event(index, event))
    }
}

impl OneFinalResult {
    fn event(&mut self, index: EventIndex, event: &Event) -> Result<(), String> {
        match event {
            Event::JobSubmitted(e) => {
                self.specs.insert(JobId::from_event(index), (e.kind.clone(), e.spec.clone()));
                Ok(())
            }
            Event::JobReduced(e) => {
                let fits = e.document.as_ref().is_some_and(|bytes| Digest::of(bytes) == e.digest);
                ensure(fits, || format!("result of {} does not match its digest", e.job))
            }
            Event::JobSucceeded(e) => {
                self.end(e.job)?;
                let spec = self.specs.get(&e.job).cloned().ok_or_else(|| format!("{} was never submitted", e.job))?;
                let (other, digest) = *self.results.entry(spec).or_insert((e.job, e.digest));
                ensure(digest == e.digest, || format!("{} and {other} have equal specs but different results", e.job))
            }
            Event::JobFailed(e) => self.end(e.job),
            Event::JobCancelled(e) => self.end(e.job),
            _ => Ok(()),
        }
    }

    fn end(&mut self, job: JobId) -> Result<(), String> {
        ensure(self.ended.insert(job), || format!("{job} finished twice"))
    }
}
