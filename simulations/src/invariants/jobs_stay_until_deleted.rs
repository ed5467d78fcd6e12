//! An acknowledged job can be read until it is deleted, and not afterwards. Only a finished job is deleted, and only
//! if a client asked for it or its retention period has passed.

use super::{Invariant, Observation, ensure};
use crate::lifecycles::Lifecycles;
use forge_event::{DurationMs, Event, Fact, JobDeleted};
use forge_log::CommittedBatch;

#[derive(Default)]
pub struct JobsStayUntilDeleted {
    lifecycles: Lifecycles,
    retention: Option<DurationMs>,
}

impl Invariant for JobsStayUntilDeleted {
    fn name(&self) -> &'static str {
        "jobs_stay_until_deleted"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Committed { batch, world, .. } => {
                self.lifecycles.apply(&batch.batch);
                self.check_deletions(batch)?;
                let mut live = self.lifecycles.jobs.iter().filter(|(_, job)| job.retired.or(job.deleted).is_none());
                let lost = live.find(|(id, _)| world.jobs.get(**id).is_none());
                lost.map_or(Ok(()), |(id, _)| Err(format!("{id} left the state without retiring or being deleted")))
            }
            Observation::ReadBack { node, job, applied, found } => {
                let deleted = self.lifecycles.jobs.get(job).and_then(|job| job.deleted);
                // A node that has applied the deletion must not find the job. It may stop finding it earlier, because
                // its store of retired jobs can be ahead of its state.
                let is_valid =
                    if *found { deleted.is_none_or(|deleted| deleted > *applied) } else { deleted.is_some() };
                ensure(is_valid, || format!("n{node} at event {applied}: {job} found: {found}, deleted: {deleted:?}"))
            }
            _ => Ok(()),
        }
    }
}

impl JobsStayUntilDeleted {
    fn check_deletions(&mut self, CommittedBatch { batch, .. }: &CommittedBatch) -> Result<(), String> {
        for Fact { origin, event } in &batch.facts {
            match event {
                Event::ProjectRetentionSet(e) => self.retention = e.period,
                Event::JobDeleted(JobDeleted { job, .. }) => {
                    let end = self.lifecycles.jobs.get(job).and_then(|job| job.end);
                    let end = end.ok_or_else(|| format!("{job} was deleted before it finished"))?;
                    // The job's age is the smaller of those by the date and by the elapsed time. The hub trusts a jump
                    // of the date only after longer than any simulation runs, so a jump must not expire a job.
                    let age = batch.at.since(end.at).min(batch.elapsed.since(end.elapsed));
                    let has_expired = self.retention.is_some_and(|period| age >= period);
                    let is_requested = origin.is_some_and(|origin| origin.key.is_some());
                    ensure(is_requested || has_expired, || format!("{job} was deleted before it expired"))?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
