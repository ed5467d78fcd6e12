//! What became of every job, computed from events without the hub's state or its projection of retired jobs.

use crate::payments::Payments;
use forge_event::{Digest, Elapsed, Event, EventBatch, EventIndex, JobChange, JobId, JobSubmitted, Timestamp};
use forge_projections::jobs::JobState;
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Lifecycles {
    pub jobs: BTreeMap<JobId, Lifecycle>,
    payments: Payments,
}

pub(crate) struct Lifecycle {
    pub submitted: JobSubmitted,
    /// The values that a client has given the job's label, with their events.
    pub labels: BTreeMap<EventIndex, (String, String)>,
    pub end: Option<End>,
    pub retired: Option<EventIndex>,
    pub deleted: Option<EventIndex>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct End {
    pub index: EventIndex,
    pub at: Timestamp,
    pub elapsed: Elapsed,
    pub state: JobState,
    /// The digest of the result document, if the job succeeded.
    pub result: Option<Digest>,
}

/// Returns the job that an event is about, even if its owner does not see the event.
pub(crate) fn job_of(event: &Event) -> Option<JobId> {
    if let Event::JobRetired(e) = event { Some(e.job) } else { event.job() }
}

impl Lifecycles {
    pub fn apply(&mut self, batch: &EventBatch) {
        for (index, event) in batch.events() {
            self.payments.apply(index, event);
            if let Event::JobSubmitted(e) = event {
                let job = Lifecycle {
                    submitted: (**e).clone(),
                    labels: BTreeMap::new(),
                    end: None,
                    retired: None,
                    deleted: None,
                };
                self.jobs.insert(JobId::from_event(index), job);
            }
            let Some(job) = job_of(event).and_then(|id| self.jobs.get_mut(&id)) else { continue };
            let end = |state, result| Some(End { index, at: batch.at, elapsed: batch.elapsed, state, result });
            match event {
                Event::JobSucceeded(e) => job.end = end(JobState::Succeeded, Some(e.digest)),
                Event::JobFailed(_) => job.end = end(JobState::Failed, None),
                Event::JobCancelled(_) => job.end = end(JobState::Cancelled, None),
                Event::JobChanged(e) => {
                    for change in &e.changes {
                        match change {
                            JobChange::Priority(priority) => job.submitted.priority = *priority,
                            JobChange::Label(name, Some(value)) => {
                                drop(job.labels.insert(index, (name.clone(), value.clone())))
                            }
                            _ => {}
                        }
                    }
                }
                Event::JobRetired(_) => job.retired = Some(index),
                Event::JobDeleted(_) => job.deleted = job.deleted.or(Some(index)),
                _ => {}
            }
        }
    }

    /// Returns what a job has paid, in micro-credits.
    pub fn charged(&self, job: JobId) -> u128 {
        self.payments.paid_by_job.get(&job).map_or(0, |paid| paid.unsigned_abs())
    }
}
