//! A job's receipt names the head of the batch that finished it, and states the same facts until the job has retired.

use super::{Invariant, Observation, ensure};
use forge_api::receipt::JobFacts;
use forge_event::{Event, Head, JobId};
use forge_hub::bodies::receipt::job_facts;
use forge_projections::{RetiredChange, World};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct ReceiptsNeverChange {
    stated: BTreeMap<JobId, (Head, JobFacts)>,
}

impl Invariant for ReceiptsNeverChange {
    fn name(&self) -> &'static str {
        "receipts_never_change"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let mut with_retired = World::clone(world);
        for change in world.retired_changes() {
            if let RetiredChange::Add(record) = change {
                with_retired.reinstate((**record).clone());
            }
        }
        let events = || batch.batch.events().map(|(_, event)| event);
        let is_end =
            |event: &&Event| matches!(event, Event::JobSucceeded(_) | Event::JobFailed(_) | Event::JobCancelled(_));
        let ended = BTreeSet::from_iter(events().filter(is_end).filter_map(Event::job));
        for id in BTreeSet::from_iter(events().filter_map(Event::job)) {
            let Some(job) = with_retired.jobs.get(id) else { continue };
            let Some(facts) = job_facts(id, job, &with_retired) else { continue };
            if ended.contains(&id) {
                self.stated.insert(id, (batch.head, facts.clone()));
            }
            let found = job.ending.as_ref().map(|ending| (ending.head, facts));
            let expected = self.stated.get(&id);
            ensure(found.as_ref() == expected, || format!("the receipt of {id} has {found:?}; expected {expected:?}"))?;
        }
        Ok(())
    }
}
