//! A retry takes over a checkpoint for every task that had delivered one before the retry was planned and has not succeeded,
//! and for no task that it reuses.

use super::{Invariant, Observation, ensure};
use crate::outcomes::{End, Outcomes};
use forge_event::{Event, JobId, LeaseId, RequeueReason, RevokeReason, ShardIndex};
use forge_tasks::command::TaskResult;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct RetriesResume {
    outcomes: Outcomes,
    /// The tasks of each job that have delivered a checkpoint or taken one over.
    saved: BTreeMap<JobId, BTreeSet<ShardIndex>>,
    /// The leases that were ended in a way that lets them deliver a checkpoint afterwards.
    suspended: BTreeSet<LeaseId>,
    /// The job that each retry resumes.
    resumed: BTreeMap<JobId, JobId>,
    /// For each retry, the tasks that had a checkpoint when its first effect started.
    expected: BTreeMap<JobId, BTreeSet<ShardIndex>>,
}

impl Invariant for RetriesResume {
    fn name(&self) -> &'static str {
        "retries_resume"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        // An error is ignored here, because the invariant `one_outcome_per_task` makes the same call and reports it.
        let _ = self.outcomes.apply(&batch.batch);
        for (index, event) in batch.batch.events() {
            match event {
                Event::JobSubmitted(e) if let Some(earlier) = e.after.iter().find(|after| after.resumes) => {
                    self.resumed.insert(JobId::from_event(index), earlier.job);
                }
                Event::ShardRequeued(e) if e.reason == RequeueReason::Checkpointed => {
                    self.saved.entry(e.job).or_default().extend(e.shards.iter());
                }
                Event::LeaseRevoked(e) if matches!(e.reason, RevokeReason::Cancelled | RevokeReason::Unfunded) => {
                    self.suspended.extend(e.shards.iter().map(|shard| LeaseId {
                        job: e.job,
                        shard,
                        attempt: e.attempt,
                    }));
                }
                Event::AttemptSalvaged(e)
                    if self.suspended.contains(&e.lease())
                        && TaskResult::decode(&e.result).is_some_and(|result| result.checkpoint().is_some()) =>
                {
                    self.saved.entry(e.job).or_default().insert(e.shard);
                }
                Event::TasksResumed(e) => {
                    self.saved.entry(e.job).or_default().extend(e.checkpoints.iter().map(|checkpoint| checkpoint.task));
                }
                Event::EffectStarted(e) if let Some(earlier) = self.resumed.get(&e.effect.job()) => {
                    let saved = self.saved.get(earlier).cloned().unwrap_or_default();
                    self.expected.entry(e.effect.job()).or_insert(saved);
                }
                Event::StagePlanned(e) if let Some(earlier) = self.resumed.get(&e.job) => {
                    let succeeded = BTreeSet::from_iter(self.outcomes.jobs[earlier].with(End::Succeeded));
                    let expected = &self.expected[&e.job] - &succeeded;
                    let reused = BTreeSet::from_iter(self.outcomes.jobs[&e.job].with(End::Succeeded));
                    let found = self.saved.entry(e.job).or_default();
                    ensure(found.is_superset(&expected) && found.is_disjoint(&reused), || {
                        format!("{} resumed {found:?}; expected {expected:?}", e.job)
                    })?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
