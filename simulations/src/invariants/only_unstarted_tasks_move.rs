//! The hub asks only for tasks that were last reported as not started. A task is requeued as not started only if its
//! own agent has handed it back, and it moves at most twice.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, FailureCode, JobId, LeaseId, Phase, RequeueReason, ShardIndex};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct OnlyUnstartedTasksMove {
    phases: BTreeMap<LeaseId, Phase>,
    requested: BTreeSet<LeaseId>,
    handed_back: BTreeSet<LeaseId>,
    move_counts: BTreeMap<(JobId, ShardIndex), u32>,
}

impl Invariant for OnlyUnstartedTasksMove {
    fn name(&self) -> &'static str {
        "only_unstarted_tasks_move"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (_, event) in batch.batch.events() {
            match event {
                Event::AttemptsObserved(e) => {
                    self.phases.extend(e.attempts.iter().map(|seen| (seen.lease, seen.phase)))
                }
                Event::MoveRequested(e) => {
                    let lease = e.lease();
                    let phase = self.phases.get(&lease);
                    ensure(matches!(phase, Some(Phase::Fetching | Phase::Building)), || {
                        format!("{lease} was asked to move in phase {phase:?}")
                    })?;
                    self.requested.insert(lease);
                }
                Event::ShardReportedFailed(e) if e.code == FailureCode::NotStartedInTime => {
                    self.handed_back.extend(e.shards.iter().map(|shard| LeaseId {
                        job: e.job,
                        shard,
                        attempt: e.attempt,
                    }));
                }
                Event::ShardRequeued(e) if matches!(e.reason, RequeueReason::Moved | RequeueReason::HandedBack) => {
                    let lease = LeaseId { job: e.job, shard: e.shards.0[0].first, attempt: e.attempt };
                    ensure(self.handed_back.remove(&lease), || {
                        format!("{lease} was taken from an agent that may have started it")
                    })?;
                    if e.reason == RequeueReason::Moved {
                        ensure(self.requested.remove(&lease), || format!("{lease} moved without a request"))?;
                        let count = self.move_counts.entry((e.job, lease.shard)).or_default();
                        *count += 1;
                        ensure(*count <= 2, || format!("{lease} was move {count} of its task"))?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
