//! A run in which every agent computes a long shard and a stream of short ones, while leaders are killed and agents are
//! cut off for a minute.

use crate::clients::submission;
use crate::invariants::Observation;
use crate::node::Cluster;
use crate::oracle::Oracle;
use crate::plan::{AGENT_MEMORY_BYTES, AgentKind, Fault, Plan, Target};
use crate::rng::SimRng;
use crate::setup;
use forge_adapters::null::SLEEP_US_MAX;
use forge_event::{JobId, Verify};
use serde_json::json;
use std::time::Duration;

const AGENT_COUNT: u64 = 4;
const MINUTE_MS: u64 = 60_000;
/// Maximum duration of a long shard. A longer one would outlast its lease, even with a `null` job's longest estimate.
const MINUTES_MAX: u64 = 12 * 60;
/// A deliberately low estimate for shards that end within a lease's minimum timeout of 10 minutes. With an accurate
/// one, the lease's first term would outlast them, and would never be renewed.
const UNDERESTIMATE_MS: u64 = 3_000;
/// Earliest time of a disconnect. From this age on, the grace period of any shard's lease covers one.
const DISCONNECTS_FROM_MS: u64 = 280_000;
/// A disconnect starts at least this long before the long shards end, so that it never falls between the delivery of a
/// result and its signature.
const DISCONNECTS_UNTIL_MS: u64 = 20_000;
/// The period in which two leaders are killed and each agent is disconnected once. Reconnecting extends a lease, so the
/// period must exceed the longest lease term, 30 minutes, for leases to depend on being renewed.
const FAULT_PERIOD_MS: u64 = 120 * MINUTE_MS;

/// The run time of the long shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LongShards {
    duration_ms: u64,
}

impl LongShards {
    /// The shortest shards that the hub lets survive a disconnect of a minute.
    pub const SHORTEST: LongShards = LongShards { duration_ms: 6 * MINUTE_MS };

    /// Returns the scenario whose long shards take this many minutes.
    ///
    /// # Errors
    /// States the permitted range.
    pub fn of_minutes(minutes: u64) -> Result<LongShards, String> {
        let minutes_min = LongShards::SHORTEST.duration_ms / MINUTE_MS;
        if (minutes_min..=MINUTES_MAX).contains(&minutes) {
            Ok(LongShards { duration_ms: minutes * MINUTE_MS })
        } else {
            Err(format!("long shards must take between {minutes_min} and {MINUTES_MAX} minutes"))
        }
    }

    fn estimate_ms(self) -> u64 {
        if self.duration_ms < 10 * MINUTE_MS { UNDERESTIMATE_MS } else { self.duration_ms.min(SLEEP_US_MAX / 1000) }
    }

    /// Returns how long a shard with this estimate really takes.
    pub(crate) fn run_time_ms(self, estimate_ms: u64) -> u64 {
        if estimate_ms == self.estimate_ms() { self.duration_ms } else { estimate_ms }
    }

    pub(crate) fn plan(self, seed: u64) -> Plan {
        let rng = &mut SimRng::of(seed, "long shards");
        let mut schedule = Vec::new();
        let last_ms = self.duration_ms - DISCONNECTS_UNTIL_MS;
        for from_ms in (0..last_ms).step_by(FAULT_PERIOD_MS as usize) {
            let until_ms = last_ms.min(from_ms + FAULT_PERIOD_MS);
            // No leader is killed in the first minute. A leader change extends all leases, which would hide a failure
            // to renew the short first lease term of an underestimated shard.
            for earliest_ms in [MINUTE_MS, DISCONNECTS_FROM_MS] {
                let kill = Fault::Crash { target: Target::Leader, down_ms: rng.between(1_000, 20_000) };
                schedule.push((rng.between(from_ms.max(earliest_ms), until_ms), kill));
            }
            for agent in 1..=AGENT_COUNT {
                // Keep an agent's disconnects apart, so that they do not merge into a longer one.
                let earliest_ms = from_ms + DISCONNECTS_FROM_MS;
                if earliest_ms <= until_ms {
                    schedule
                        .push((rng.between(earliest_ms, until_ms), Fault::AgentOffline { agent, for_ms: MINUTE_MS }));
                }
            }
        }
        schedule.sort_by_key(|(at_ms, _)| *at_ms);
        Plan {
            agent_kinds: vec![AgentKind::Honest; AGENT_COUNT as usize],
            clients: 1,
            jobs_each: 12 + self.duration_ms / (5 * MINUTE_MS),
            schedule,
            faults_ms: last_ms + MINUTE_MS,
            awaits_sweep: false,
            long_shards: Some(self),
            ..Plan::of(seed)
        }
    }

    /// Submits the job, and waits until every agent has one of its shards.
    pub(crate) async fn start(self, cluster: &Cluster, oracle: &Oracle) -> Result<(), String> {
        let spec = json!({"shards": AGENT_COUNT, "sleep_us": self.estimate_ms() * 1000});
        let mut job = submission("null", &spec, None);
        // An agent has memory for only one long shard, and so none for a speculative attempt.
        job.requirements.memory_bytes = AGENT_MEMORY_BYTES / 4 * 3;
        job.verify = Some(Verify::None);
        let id = JobId::from_event(setup::admin(cluster, "long job", job.into()).await?);
        oracle.observe(&Observation::LongJob(id));
        let assigned = async {
            while oracle.read(|world| world.scheduler.leases().of_job(id).count() as u64) < AGENT_COUNT {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), assigned)
            .await
            .map_err(|_| "the long shards did not start".into())
    }
}
