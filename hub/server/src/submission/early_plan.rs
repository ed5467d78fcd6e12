//! Plans a small job while it is being submitted, so that one batch has the job, its pickles, its plan and its first
//! assignments.
//!
//! This only saves time, and changes no outcome. If anything prevents planning early, here or on the leader, the job is
//! committed without a plan, and the planner handles it like any other job.

use super::Submitter;
use super::inputs::{DraftBlobs, Validated};
use super::pickles::Pickle;
use super::references::failure;
use crate::budget::Meter;
use crate::requester::Requester;
use crate::storage::blobs::{Replicated, Reservation, View};
use forge_api::Problem;
use forge_event::limits::{INLINE_BYTES_MAX, LISTED_INPUTS_MAX};
use forge_event::{BlobRecorded, Fact, codec};
use forge_projections::command::EarlyPlan;
use forge_projections::{Command, Committed};
use std::time::Duration;

/// Maximum number of tasks for a job to be planned while it is being submitted.
const TASKS_MAX: u64 = 1024;
/// Maximum size of a blob that may be written when a job is planned during its submission. A job whose plan needs a
/// larger blob is planned afterwards.
const BLOB_BYTES_MAX: usize = 1 << 20;
/// How long a submission waits for its plan to be stored.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A job with its plan, ready to be committed.
pub struct Planned {
    command: Command,
    /// The blobs that have been stored for the plan, each with its share of the quota.
    stored: Vec<(Replicated, Reservation)>,
}

/// Plans a job before it is committed, if it is small and depends on no other job. Returns `None` if the job has to be
/// left to the planner.
pub async fn prepare(submitter: &Submitter<'_>, validated: &Validated, pickles: &[Pickle]) -> Option<Planned> {
    let Validated { adapter, fact, listed, task_count } = validated;
    let adapter = adapter.tasks()?;
    let is_small =
        task_count.is_some_and(|count| (1..=TASKS_MAX).contains(&count)) && listed.len() <= LISTED_INPUTS_MAX;
    if !is_small || !fact.after.is_empty() || !adapter.argument_jobs(&fact.spec).is_empty() {
        return None;
    }

    let hub = submitter.requester.hub.clone();
    // A second voter may be promoted before the commit, which would then acknowledge a plan that only one disk has.
    let status = hub.log().status();
    if status.voters().len() == 1 && status.members.len() > 1 {
        return None;
    }

    let store = submitter.requester.blobs.clone();
    let pickles = pickles.to_vec();
    let project = fact.project;
    let spec = fact.spec.clone();
    let inputs = Vec::from_iter(listed.iter().copied().filter(|digest| !fact.inputs.contains(digest)));
    let submission = Fact { origin: Some(submitter.origin), event: fact.clone().into() };
    let work = move |view: View<'_>, meter: &Meter| {
        let blobs = DraftBlobs::new(&hub, project, &view, BLOB_BYTES_MAX);
        for Pickle { blob, contents } in &pickles {
            blobs.written.borrow_mut().insert(blob.digest, (blob.bytes, contents.clone()));
        }
        let Ok(plan) = adapter.plan_with_files(&spec, Vec::new(), &meter.watch(&blobs)) else { return Ok(None) };
        let task_count = plan.shard_count as u32;
        let mut plan =
            EarlyPlan { uploads: Vec::new(), inputs: inputs.clone(), blobs: Vec::new(), task_count, body: plan.body };
        let written = blobs.written.take();
        let fits_batch = codec::encoded_len(&(&submission, &plan)) <= INLINE_BYTES_MAX;
        if !fits_batch || written.values().any(|(bytes, _)| *bytes > BLOB_BYTES_MAX as u64) {
            return Ok(None);
        }

        let mut stored = Vec::new();
        for (digest, (bytes, contents)) in written {
            let is_reused = store.has_local_copy(project, &digest);
            match pickles.iter().find(|pickle| pickle.blob.digest == digest) {
                Some(pickle) => plan.uploads.push(BlobRecorded { is_reused, ..pickle.blob.clone() }),
                None => {
                    if !is_reused {
                        // Store nothing for a job that is going to be rejected, because no quota would count it.
                        hub.read(|world| world.admit(&submission, world.at, hub.adapters()))?;
                    }
                    plan.blobs.push(BlobRecorded { project, digest, bytes, is_reused, ..BlobRecorded::default() });
                }
            }
            if !is_reused {
                stored.push(view.store_unrecorded(contents).map_err(|fault| failure("/spec", fault))?);
            }
        }
        Ok(Some(Planned { command: Command::SubmitPlanned(submission.clone(), plan.into()), stored }))
    };
    match tokio::time::timeout(TIMEOUT, submitter.requester.run_with_blobs(project, None, work)).await {
        Ok(Ok(planned)) => planned,
        Ok(Err(_)) | Err(_) => None,
    }
}

impl Planned {
    /// Commits the job and its plan.
    ///
    /// # Errors
    /// The leader's rejection of the job, or a failure to reach it.
    pub async fn commit(self, requester: &Requester) -> Result<Committed, Problem> {
        let committed = requester.command(self.command).await?;
        for (blob, _) in &self.stored {
            // The job exists by now, and a repeated request would succeed, so only log a failure. The background repair
            // makes any missing copy.
            if let Err(error) = requester.blobs.confirm(blob).await {
                tracing::warn!(%error, "failed to confirm that a blob of a new job's plan is replicated");
            }
        }
        Ok(committed)
    }
}
