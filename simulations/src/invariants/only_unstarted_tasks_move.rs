//! A task moves to another agent only if its own agent last reported it as not started, and at most twice.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, JobId, LeaseId, Phase, RevokeReason, ShardIndex};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct OnlyUnstartedTasksMove {
    phases: BTreeMap<LeaseId, Phase>,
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
                Event::LeaseRevoked(e) if e.reason == RevokeReason::Moved => {
                    for shard in e.shards.iter() {
                        let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
                        let phase = self.phases.remove(&lease);
                        let count = self.move_counts.entry((e.job, shard)).or_default();
                        *count += 1;
                        ensure(matches!(phase, Some(Phase::Fetching | Phase::Building)) && *count <= 2, || {
                            format!("move {count} of {lease} was in phase {phase:?}")
                        })?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
