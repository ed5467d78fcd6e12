//! A client pays for at most 20 preemptions of a task between two of its checkpoints, whatever its agents claim.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, JobId, RequeueReason, ShardIndex};
use std::collections::BTreeMap;

const PREEMPTIONS_MAX: u32 = 20;

#[derive(Default)]
pub struct PreemptionsAreBounded {
    counts: BTreeMap<(JobId, ShardIndex), u32>,
}

impl Invariant for PreemptionsAreBounded {
    fn name(&self) -> &'static str {
        "preemptions_are_bounded"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for event in &batch.batch.decisions {
            let Event::ShardRequeued(e) = event else { continue };
            for task in e.shards.iter() {
                let count = self.counts.entry((e.job, task)).or_default();
                match e.reason {
                    RequeueReason::Preempted => *count += 1,
                    RequeueReason::Checkpointed => *count = 0,
                    _ => {}
                }
                ensure(*count <= PREEMPTIONS_MAX, || format!("{}.{task} was preempted {count} times", e.job))?;
            }
        }
        Ok(())
    }
}
