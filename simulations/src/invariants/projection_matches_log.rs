//! Every node's projection of retired jobs has exactly the jobs that retired and were not deleted, as they ended and
//! with their latest labels.
//!
//! It is read after every restart and every installed snapshot, at intervals, and at the end. It may be ahead of the
//! node's state, but never behind it. Nor may the part that would survive a crash be behind a snapshot.

use super::{Invariant, Observation, ensure};
use crate::lifecycles::{End, Lifecycle, Lifecycles};
use forge_event::{EventIndex, JobId};
use forge_hub::retired::{RetiredJobs, merge};
use forge_projections::jobs::JobState;
use forge_projections::{RetiredJob, World};
use std::io;

#[derive(Default)]
pub struct ProjectionMatchesLog(Lifecycles);

impl Invariant for ProjectionMatchesLog {
    fn name(&self) -> &'static str {
        "projection_matches_log"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Committed { batch, .. } => {
                self.0.apply(&batch.batch);
                Ok(())
            }
            Observation::Projection { node, world, retired, is_final } => {
                let applied = EventIndex(world.head.events);
                let mut jobs = self.0.jobs.iter();
                jobs.try_for_each(|(id, job)| self.check_job(*id, job, applied, retired))
                    .and_then(|()| if *is_final { self.check_indexes(world, retired) } else { Ok(()) })
                    .map_err(|reason| format!("n{node} after event {applied}: {reason}"))
            }
            _ => Ok(()),
        }
    }
}

impl ProjectionMatchesLog {
    fn check_job(&self, id: JobId, job: &Lifecycle, applied: EventIndex, retired: &RetiredJobs) -> Result<(), String> {
        let is_applied = |index: Option<EventIndex>| index.is_some_and(|index| index <= applied);
        let Some(record) = retired.get(id).map_err(|error| error.to_string())? else {
            return ensure(!is_applied(job.retired) || job.deleted.is_some(), || {
                format!("retired job {id} is missing")
            });
        };
        ensure(!is_applied(job.deleted), || format!("deleted job {id} is still there"))?;
        let RetiredJob { retired, job: stored, .. } = record;
        let result = match &stored.result {
            Some(result) if stored.state == JobState::Succeeded => Some(result.digest),
            _ => None,
        };
        // A retired job records the date of its end but not the elapsed time. Use the expected value for that, so that
        // it does not affect the comparison.
        let elapsed = job.end.map(|end| end.elapsed).unwrap_or_default();
        let end = stored.ended.zip(stored.ended_at).map(|(index, at)| End {
            index,
            at,
            elapsed,
            state: stored.state,
            result,
        });
        let label = job.labels.range(..=applied.max(stored.updated)).next_back().map(|(_, label)| label.clone());
        let mut submitted = job.submitted.clone();
        submitted.labels.extend(label);
        let found = (Some(retired), end, stored.charged, *stored.submitted == submitted);
        let expected = (job.retired, job.end, self.0.charged(id), true);
        ensure(found == expected, || format!("{id} is stored as {found:?}; expected {expected:?}"))
    }

    /// Checks the lists and the totals. Call it last: a scan flushes the queued changes, which would hide their loss.
    fn check_indexes(&self, world: &World, retired: &RetiredJobs) -> Result<(), String> {
        let found = retired.scan(|reader| {
            let classes = reader.classes(None)?;
            let ids = merge(reader.ids(&classes, 0..u64::MAX, false)?, false).collect::<io::Result<Vec<JobId>>>()?;
            let totals = reader.totals(world, classes, 0..u64::MAX)?;
            let count = totals.values().map(|t| t.count).sum();
            let charged = totals.values().map(|t| t.charged.0).sum();
            Ok((ids, count, charged))
        });
        let found: (Vec<JobId>, u64, u128) = found.map_err(|error| error.to_string())?;
        let kept = self.0.jobs.iter().filter(|(_, job)| job.retired.is_some() && job.deleted.is_none());
        let ids: Vec<JobId> = kept.map(|(id, _)| *id).collect();
        let expected = (ids.clone(), ids.len() as u64, ids.iter().map(|id| self.0.charged(*id)).sum());
        ensure(found == expected, || format!("the ids, count and cost are {found:?}; expected {expected:?}"))
    }
}
