//! The rules panic only where a bug was injected, and that fails only jobs that trigger it, in the batch that records it.
//!
//! Without this invariant, the containment would hide real panics from the simulator.

use super::{Invariant, Observation, ensure};
use crate::broken_kind::BrokenKind;
use forge_event::{Event, Failure, JobId};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct BugsAreContained {
    /// The jobs of the kind that has the injected bug.
    triggers: BTreeSet<JobId>,
}

impl Invariant for BugsAreContained {
    fn name(&self) -> &'static str {
        "bugs_are_contained"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            match event {
                Event::JobSubmitted(e) if e.kind == BrokenKind::KIND => {
                    self.triggers.insert(JobId::from_event(index));
                }
                Event::RulesFaulted(e) => {
                    ensure(e.message == BrokenKind::MESSAGE, || format!("the rules panicked: {}", e.message))?;
                    ensure(e.steps.is_empty(), || format!("the bug of a job suspended {:?}", e.steps))?;
                    for job in &e.jobs {
                        ensure(world.jobs.unfinished(*job).is_none(), || {
                            format!("{job} was blamed, but did not fail")
                        })?;
                    }
                }
                Event::JobFailed(e) if matches!(*e.failure, Failure::Internal(_)) => {
                    ensure(self.triggers.contains(&e.job), || format!("{} failed for another job's bug", e.job))?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
