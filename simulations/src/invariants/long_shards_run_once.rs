//! Leader kills and disconnects of a minute cost a long shard neither its lease nor its result, and its job succeeds.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, JobFailed, JobId, LeaseExpired, LeaseRevoked, ShardRequeued};

#[derive(Default)]
pub struct LongShardsRunOnce {
    job: Option<JobId>,
}

impl Invariant for LongShardsRunOnce {
    fn name(&self) -> &'static str {
        "long_shards_run_once"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::LongJob(job) => self.job = Some(*job),
            Observation::Committed { batch, .. } => {
                for (index, event) in batch.batch.events() {
                    let job = match event {
                        // Only first attempts must keep their leases. A later one is speculative, and is rightly
                        // revoked when the first attempt finishes.
                        Event::LeaseRevoked(e) if e.attempt > 1 => continue,
                        Event::LeaseRevoked(LeaseRevoked { job, .. })
                        | Event::LeaseExpired(LeaseExpired { job, .. })
                        | Event::ShardRequeued(ShardRequeued { job, .. })
                        | Event::JobFailed(JobFailed { job, .. }) => *job,
                        _ => continue,
                    };
                    ensure(self.job != Some(job), || format!("event {index} is {event:?}"))?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
