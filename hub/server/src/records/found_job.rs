//! Describes one job for the API, as far as that is possible without reading its tasks.

use crate::bodies;
use crate::handle::Hub;
use forge_api::delivery::{Shortfall, Wanted};
use forge_api::job::Job;
use forge_api::running::RunningShards;
use forge_api::{Code, Problem};
use forge_event::{EventIndex, JobId};
use forge_projections::World;
use forge_projections::explain::{Supplies, message};
use forge_projections::jobs::{Job as JobRecord, JobResult, JobState};

/// A job that a lookup has found, together with the cluster's state in which it was found.
#[derive(Clone, Copy)]
pub struct FoundJob<'w> {
    pub id: JobId,
    pub record: &'w JobRecord,
    pub world: &'w World,
    pub(super) hub: &'w Hub,
    pub(super) is_past: bool,
}

impl FoundJob<'_> {
    /// Returns the index of the state's last event.
    pub fn index(self) -> EventIndex {
        EventIndex(self.world.head.events)
    }

    /// Returns whether the job was found in a past state, and has been deleted since.
    pub fn is_erased(self) -> bool {
        self.is_past && super::is_deleted(self.hub, self.id)
    }

    /// Returns an ETag that changes whenever the job does.
    pub fn etag(self) -> String {
        format!("\"{}@{}\"", self.id, bodies::last_change(self.record, self.world))
    }

    /// Returns the job as lists show it.
    pub fn status(self) -> Job {
        self.status_with(&mut Supplies::default())
    }

    /// Like [`FoundJob::status`], but for describing many jobs of one cluster state. `supplies` caches what the agents
    /// can offer, so that this is not computed for each job.
    pub(super) fn status_with(self, supplies: &mut Supplies) -> Job {
        let now = if self.is_past { self.world.at } else { self.hub.clock().now() };
        let mut job =
            bodies::job(self.id, self.record, self.world, self.hub.adapters(), &self.running_shards(), now, supplies);
        if !self.is_past && self.record.ended.is_none() {
            job.progress.fetching = self.hub.progress().fetching(self.id);
        }
        // An error message can quote the job's data.
        if self.is_erased() {
            job.error.iter_mut().for_each(|error| error.detail.clear());
            job.provisional_failures = None;
        }
        job
    }

    /// Like [`FoundJob::status`], but with the job's metadata, inputs and request.
    pub fn detailed(self) -> Job {
        bodies::with_details(self.status(), self.id, self.record, self.world, self.hub.adapters())
    }

    /// Checks that the job's results may be delivered to a request. Every operation that delivers them calls this.
    ///
    /// # Errors
    /// 409 if they are less than is `wanted`.
    pub fn check_delivery(self, wanted: Wanted) -> Result<(), Problem> {
        let is_recalled = self.world.verification.recalled_at(self.record).is_some();
        match Shortfall::of(self.record.state, is_recalled, wanted) {
            Some(shortfall) => Err(shortfall.problem(&self.status())),
            None => Ok(()),
        }
    }

    /// Returns the job's result.
    ///
    /// # Errors
    /// If the job has not succeeded, or if its result has been recalled and such a result is not `wanted`.
    pub fn result(self, wanted: Wanted) -> Result<JobResult, Problem> {
        let FoundJob { id, record: job, .. } = self;
        match job.state {
            JobState::Succeeded => {
                self.check_delivery(wanted)?;
                job.result.clone().ok_or_else(|| Problem::new(Code::Internal, Code::Internal.example()))
            }
            JobState::Failed | JobState::Cancelled => {
                let verb = if job.state == JobState::Cancelled { "was cancelled" } else { "failed" };
                let cause = job.error.as_ref().map(|failure| message::of_job(id, failure)).unwrap_or_default();
                let separator = if cause.is_empty() { "" } else { ": " };
                Err(Problem::new(Code::NoResult, format!("job {id} {verb}{separator}{cause}")))
            }
            state => Err(Problem::new(Code::NotFinished, format!("job {id} is {}", state.name()))),
        }
    }

    /// Returns the condition on which a long poll for this job ends. The condition holds for a state in which the job
    /// has changed after event `since` or, if `since` is `None`, in which the job has ended.
    pub fn watch(self, since: Option<u64>) -> impl Fn(&World) -> bool + use<> {
        let id = self.id;
        let record = self.record.clone();
        move |world: &World| match (since, world.jobs.get(id)) {
            (None, _) => world.jobs.has_ended(id),
            (Some(since), Some(job)) => bodies::last_change(job, world).0 > since,
            // The job has retired. A recall of its result still ends the wait, but a change of its labels does not.
            (Some(since), None) => record.ended.is_none() || bodies::last_change(&record, world).0 > since,
        }
    }

    /// Returns the progress of the job's running shards. A past state has none, because progress is not in the log.
    pub(super) fn running_shards(self) -> RunningShards {
        if self.is_past { RunningShards::new() } else { self.hub.progress().of_job(self.id, self.world) }
    }
}
