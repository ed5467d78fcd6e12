//! What the current batch has to decide about jobs.

use super::Jobs;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::{EventIndex, Failure, JobCancelRequested, JobId};

/// A job that has to fail.
#[derive(Clone, Debug)]
pub(crate) struct PendingFailure {
    pub job: JobId,
    pub failure: Failure,
    pub cause: EventIndex,
}

#[derive(Clone, Debug, Default)]
pub(super) struct PendingWork {
    pub planned: Vec<JobId>,
    pub reduced: Vec<JobId>,
    pub ended: Vec<JobId>,
    escrows_to_review: Vec<JobId>,
    pub deleted: BTreeMap<JobId, EventIndex>,
    cancel_requests: Vec<(EventIndex, JobCancelRequested)>,
    pending_failures: Vec<PendingFailure>,
}

impl Jobs {
    pub(crate) fn clear_pending_work(&mut self) {
        self.pending_work = PendingWork::default();
    }

    /// Returns the jobs that have had a stage planned in this batch.
    pub(crate) fn newly_planned(&self) -> &[JobId] {
        &self.pending_work.planned
    }

    /// Returns the jobs whose result documents have arrived in this batch.
    pub(crate) fn newly_reduced(&self) -> &[JobId] {
        &self.pending_work.reduced
    }

    /// Returns the jobs that this batch has finished, and forgets them.
    pub(crate) fn take_ended(&mut self) -> Vec<JobId> {
        core::mem::take(&mut self.pending_work.ended)
    }

    /// Notes that the current event batch has to check whether a job of tasks needs more or fewer reserved credits.
    pub(crate) fn request_escrow_review(&mut self, id: JobId) {
        self.pending_work.escrows_to_review.push(id);
    }

    /// Returns the jobs whose reserved credits this event batch has to check, in the order of the requests. A job can
    /// appear more than once.
    pub(crate) fn escrows_to_review(&self) -> &[JobId] {
        &self.pending_work.escrows_to_review
    }

    /// Notes that a deleted job has to be removed from the state in this event batch, without being stored on disk.
    /// `index` is its `job.deleted` event.
    pub(crate) fn delete(&mut self, id: JobId, index: EventIndex) {
        self.pending_work.deleted.insert(id, index);
    }

    /// Returns the jobs that this event batch has deleted and that are still in the state, with their `job.deleted`
    /// events.
    pub(crate) fn deleted(&self) -> &BTreeMap<JobId, EventIndex> {
        &self.pending_work.deleted
    }

    pub(crate) fn request_cancellation(&mut self, e: &JobCancelRequested, index: EventIndex) {
        self.pending_work.cancel_requests.push((index, e.clone()));
    }

    /// Returns this batch's requests to cancel jobs, in order.
    pub(crate) fn cancel_requests(&self) -> &[(EventIndex, JobCancelRequested)] {
        &self.pending_work.cancel_requests
    }

    /// Notes that a job has to fail in this batch.
    pub(crate) fn request_failure(&mut self, job: JobId, failure: Failure, cause: EventIndex) {
        self.pending_work.pending_failures.push(PendingFailure { job, failure, cause });
    }

    pub(crate) fn pending_failures(&self) -> &[PendingFailure] {
        &self.pending_work.pending_failures
    }
}
