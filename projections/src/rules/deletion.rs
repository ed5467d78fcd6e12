//! Deletion of blobs, jobs and projects, by request or because their retention period has passed.
//!
//! A deletion without an API key is an expiry, which the leader proposes. It is admitted only if it is due, so an audit
//! can tell that nothing was deleted early.
//!
//! A finished job *retires* when it leaves the replicated state. Each node then keeps the job's record on disk.

use crate::jobs::Job;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::tenants::{Blob, PIN_TIME_MAX};
use crate::world::{RetiredChange, World};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_contract::limits::RETENTION_MS;
use forge_event::{
    BlobDeleted, DurationMs, JobDeleted, JobId, ProjectDeleted, ProjectId, RequestOrigin, Scope, Timestamp,
};

/// Maximum number of jobs that are named as the reason why a blob cannot be deleted.
const REFERRERS_NAMED_MAX: usize = 10;

impl World {
    /// Returns how long a project's finished jobs and unused uploads are kept, or `None` for no limit.
    ///
    /// This is the shorter of its own period and the cluster's. A deleted project keeps nothing.
    pub fn retention_of(&self, id: ProjectId) -> Option<DurationMs> {
        let Some(project) = self.tenants.project(id) else { return Some(DurationMs(0)) };
        project.retention.into_iter().chain(self.tenants.cluster_retention()).min()
    }

    /// Returns when a finished job or an unused upload is due for deletion, or `None` if it is kept forever. `since` is
    /// when the job ended, or when the upload was last used.
    ///
    /// A restore or recovery of the cluster starts every retention period again, so that the hub does not delete what
    /// it has just brought back.
    pub fn expiry_of(&self, project: ProjectId, since: Timestamp) -> Option<Timestamp> {
        let is_deleted = self.tenants.project(project).is_none();
        let start = if is_deleted { Timestamp(0) } else { since.max(self.cluster.recovered_at()) };
        self.retention_of(project).map(|period| start.after(period))
    }

    /// Returns when an upload expires unless a job references it, or `None` for never.
    pub fn expiry_of_blob(&self, project: ProjectId, blob: &Blob) -> Option<Timestamp> {
        let retention_end = self.expiry_of(project, blob.used_at);
        if blob.is_uploaded {
            return retention_end;
        }
        // A blob that a client has uploaded only in order to submit a job is kept just long enough for that job to
        // refer to it.
        let pin_end = blob.used_at.after(PIN_TIME_MAX);
        Some(retention_end.map_or(pin_end, |end| end.min(pin_end)))
    }

    /// Returns whether the time that [`World::expiry_of`] gives has come by `at`.
    pub fn has_expired(&self, project: ProjectId, since: Timestamp, at: Timestamp) -> bool {
        self.expiry_of(project, since).is_some_and(|expiry| expiry <= at)
    }
}

pub(super) fn check_period(period: Option<DurationMs>) -> Admitted {
    ensure(period.is_none_or(|period| RETENTION_MS.contains(&period.0)), || {
        Rejection::out_of_range("/period", "must be between 1s and 36500d")
    })
}

/// Authorises a deletion. A client's API key needs access to the project. An automatic deletion, which has no key,
/// needs `expiry` to have passed by the date `at`.
fn check_requested_or_expired(
    world: &World,
    by: Option<&RequestOrigin>,
    project: ProjectId,
    expiry: Option<Timestamp>,
    at: Timestamp,
) -> Admitted {
    if by.is_some_and(|by| by.key.is_some()) {
        return world.tenants.require_access(by, project).map(drop);
    }
    // The confirmed date leaves out a recent forward jump of the clock, so that a wrong clock deletes nothing.
    ensure(expiry.is_some_and(|expiry| expiry <= world.cluster.timeline().confirmed(at)), || {
        Rejection::invalid_transition("delete it", "its retention period has not passed")
    })
}

/// Checks that a blob's deletion is requested or due, and that no job references it.
pub(super) fn admit_blob(world: &World, by: Option<&RequestOrigin>, e: &BlobDeleted, at: Timestamp) -> Admitted {
    let blobs = world.tenants.blobs();
    let action = "delete the blob";
    let blob = blobs.usable(e.project, &e.digest).ok_or_else(|| Rejection::not_found(format!("blob {}", e.digest)))?;
    check_requested_or_expired(world, by, e.project, world.expiry_of_blob(e.project, blob), at)?;
    let reasons = describe_referrers(world, blobs.referrers(e.project, &e.digest));
    ensure(reasons.is_empty(), || Rejection::invalid_transition(action, reasons.join(". Also, ")))
}

/// Returns the reasons why the jobs in `referrers` keep a blob from being deleted, each with its remedy. The list is
/// empty if no job references the blob.
fn describe_referrers(world: &World, mut referrers: impl Iterator<Item = JobId>) -> Vec<String> {
    let (unfinished, finished): (Vec<JobId>, Vec<JobId>) =
        referrers.by_ref().take(REFERRERS_NAMED_MAX).partition(|job| world.jobs.unfinished(*job).is_some());
    let list = |jobs: &[JobId]| jobs.iter().map(JobId::to_string).collect::<Vec<_>>().join(", ");
    let mut reasons = Vec::new();
    match &unfinished[..] {
        [] => {}
        [job] => reasons.push(format!("job {job} is using it; wait for the job or cancel it")),
        jobs => reasons.push(format!("jobs {} are using it; wait for them or cancel them", list(jobs))),
    }
    match &finished[..] {
        [] => {}
        [job] => reasons.push(format!("it belongs to job {job}; delete that job first")),
        jobs => reasons.push(format!("it belongs to jobs {}; delete those jobs first", list(jobs))),
    }
    if referrers.next().is_some() {
        reasons.push("more jobs refer to the blob than are named here".into());
    }
    reasons
}

/// Checks that a project can be deleted: it has no operator's key, unfinished job or unsettled payment.
pub(super) fn admit_project(world: &World, e: &ProjectDeleted, at: Timestamp) -> Admitted {
    world.tenants.require(e.project)?;
    let reject = |reason| Err(Rejection::invalid_transition("delete the project", reason));
    let mut keys = world.tenants.keys().filter(|(_, key)| key.project == Some(e.project) && key.is_live(at));
    if let Some((id, _)) = keys.find(|(_, key)| key.has(Scope::ClusterAdmin)) {
        return reject(format!("its API key {id} has the `cluster:admin` scope; revoke that key first"));
    }
    let count = world.jobs.load(e.project).unfinished_count;
    if count > 0 {
        return reject(format!("it has unfinished jobs ({count}); wait for them or cancel them"));
    }
    // Wait until all of the project's paid results are signed. An unsigned one can still be voided, and its refund
    // would go to the closed account.
    if world.ledger.has_unsigned_payments(e.project) {
        return reject("payments for its last jobs are still being settled; try again in a minute".into());
    }
    // The event states the balance with which the project's account is closed, so that amount must still be right.
    if world.ledger.available(e.project) != e.balance {
        return reject("its balance has just changed; try again".into());
    }
    Ok(())
}

/// Returns the error for deleting a job too early: while it is unfinished, or while its payments can still change.
pub fn undeletable(id: JobId, job: &Job) -> Rejection {
    let reason = match job.ended {
        None => format!("{id} is {}; wait for it or cancel it", job.reported_state().name()),
        Some(_) => format!("the payments for {id} are still being settled; try again in a minute"),
    };
    Rejection::invalid_transition("delete the job", reason)
}

/// Checks that a job may be deleted. If the job has already moved from the state to disk, its project and end time
/// cannot be checked here, so the node that proposes the deletion reads them from disk.
pub(super) fn admit_job(world: &World, by: Option<&RequestOrigin>, e: &JobDeleted, at: Timestamp) -> Admitted {
    check_requested_or_expired(world, by, e.project, world.expiry_of(e.project, e.ended_at), at)?;
    let missing = || Rejection::not_found(format!("job {}", e.job));
    match world.jobs.get(e.job) {
        None => ensure(world.jobs.may_be_retired(e.job), missing)?,
        Some(job) => {
            ensure(job.project() == e.project && !world.jobs.deleted().contains_key(&e.job), missing)?;
            // A job is settled once it has finished and no event can change it any more.
            ensure(world.jobs.is_settled(e.job), || undeletable(e.job, job))?;
            ensure(job.ended_at == Some(e.ended_at), || {
                Rejection::internal("the end time in the job's deletion differs from the job's recorded end time")
            })?;
        }
    }
    if let Some(dependent) = world.jobs.dependencies().dependents(e.job).next() {
        let reason = format!("job {dependent} depends on it; wait for that job or cancel it");
        return Err(Rejection::invalid_transition("delete the job", reason));
    }
    Ok(())
}

/// Applies a job's deletion. A job that is still in the state is removed only at the end of the event batch, after any
/// decisions that need it.
pub(super) fn job_deleted(world: &mut World, e: &JobDeleted) {
    world.tenants.blobs_mut().delete_job(e.project, e.job);
    if world.jobs.get(e.job).is_some() {
        world.jobs.delete(e.job, world.batch.index);
    } else {
        world.batch.retired_changes.push(RetiredChange::RemoveJob(e.job));
    }
}
