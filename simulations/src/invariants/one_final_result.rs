//! A job is planned and finishes once, whether or not its plan came with it. Its result matches its digest, and equal
//! specs produce equal results regardless of sharding.

use super::{Invariant, Observation, ensure};
use forge_event::{Digest, Event, EventIndex, JobId};
use std::collections::{BTreeMap, BTreeSet};

/// A job's kind and its spec.
type Work = (String, Vec<u8>);

#[derive(Default)]
pub struct OneFinalResult {
    planned: BTreeSet<(JobId, u16)>,
    ended: BTreeSet<JobId>,
    specs: BTreeMap<JobId, Work>,
    results: BTreeMap<Work, (JobId, Digest)>,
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
            // Dishonest agents lie about checked tasks, and not every mode is certain to notice.
            Event::JobSubmitted(e) if !(forge_tasks::has_tasks(&e.kind) && e.asks_for_verification()) => {
                self.specs.insert(JobId::from_event(index), (e.kind.clone(), e.spec.clone()));
                Ok(())
            }
            Event::StagePlanned(e) => {
                ensure(!self.ended.contains(&e.job) && self.planned.insert((e.job, e.stage)), || {
                    format!("stage {} of {} was planned twice, or after its end", e.stage, e.job)
                })
            }
            Event::JobReduced(e) => {
                ensure(!self.ended.contains(&e.job), || format!("{} was reduced after its end", e.job))?;
                let fits = e.document.as_ref().is_none_or(|bytes| Digest::of(bytes) == e.digest);
                ensure(fits, || format!("result of {} does not match its digest", e.job))
            }
            Event::JobSucceeded(e) => {
                self.end(e.job)?;
                let Some(spec) = self.specs.get(&e.job).cloned() else { return Ok(()) };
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
