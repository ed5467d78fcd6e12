//! What an unfinished job was given or has written is never deleted, and no job or shard fails for lack of a blob.

use super::{Invariant, Observation, ensure};
use crate::holds::Holds;
use forge_event::{Event, FailureCode};
use forge_projections::genesis::PROJECT;

/// Failures that only the hub can be blamed for, given what clients submit.
const HUB_FAILURES: [FailureCode; 5] = [
    FailureCode::BlobLost,
    FailureCode::BlobMissing,
    FailureCode::BlobNotGranted,
    FailureCode::WrongOutput,
    FailureCode::EffectPanicked,
];

#[derive(Default)]
pub struct UnfinishedJobsKeepTheirBlobs(Holds);

impl Invariant for UnfinishedJobsKeepTheirBlobs {
    fn name(&self) -> &'static str {
        "unfinished_jobs_keep_their_blobs"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let mut outcome = Ok(());
        for (index, event) in batch.batch.events() {
            self.0.apply(index, event);
            let is_valid = match event {
                Event::JobFailed(e) => !HUB_FAILURES.contains(&e.failure.code()),
                Event::ShardReportedFailed(e) => !HUB_FAILURES.contains(&e.code),
                Event::BlobDeleted(e) => self.0.of_unfinished_jobs().all(|(_, digest)| digest != e.digest),
                _ => true,
            };
            outcome = outcome.and(ensure(is_valid, || format!("event {index} is {event:?}")));
        }
        let lost = self.0.of_unfinished_jobs().find(|(_, digest)| world.tenants.blobs().get(PROJECT, digest).is_none());
        outcome.and(lost.map_or(Ok(()), |(job, digest)| Err(format!("unfinished job {job} has lost blob {digest}"))))
    }
}
