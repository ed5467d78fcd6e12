//! A job is planned only after its dependencies have ended as it requires, and none whose failure it accepts can fail it.

use super::{Invariant, Observation, ensure};
use forge_event::{Dependency, Event, Failure, JobId};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct DependenciesAreMet {
    after: BTreeMap<JobId, Vec<Dependency>>,
    /// Whether each job that has ended has succeeded.
    ended: BTreeMap<JobId, bool>,
}

impl Invariant for DependenciesAreMet {
    fn name(&self) -> &'static str {
        "dependencies_are_met"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            let is_met = |after: &Dependency| {
                self.ended.get(&after.job).map(|has_succeeded| *has_succeeded || after.accepts_failure)
            };
            match event {
                Event::JobSubmitted(e) => drop(self.after.insert(JobId::from_event(index), e.after.clone())),
                Event::JobSucceeded(e) => drop(self.ended.insert(e.job, true)),
                Event::JobCancelled(e) => drop(self.ended.insert(e.job, false)),
                Event::JobFailed(e) => {
                    let has_cause = self.after[&e.job].iter().any(|after| is_met(after) == Some(false));
                    ensure(has_cause || !matches!(*e.failure, Failure::Dependency { .. }), || {
                        format!("{} has no dependency that could fail it", e.job)
                    })?;
                    self.ended.insert(e.job, false);
                }
                Event::StagePlanned(e) => {
                    ensure(self.after[&e.job].iter().all(|after| is_met(after) == Some(true)), || {
                        format!("{} was planned before its dependencies were met", e.job)
                    })?
                }
                _ => {}
            }
        }
        Ok(())
    }
}
