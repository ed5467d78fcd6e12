//! The record of one stage of a job.

use super::AddedStage;
use crate::adapter::{Reliance, TaskNeeds};
use crate::demand::Demand;
use alloc::borrow::Cow;
use alloc::sync::Arc;
use forge_event::{EventIndex, JobSubmitted, KeyId, Run, ShardIndex};
use serde::{Deserialize, Serialize};

/// A planned stage.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Stage {
    pub shards: Run,
    #[serde(serialize_with = "forge_event::byte_string::serialize")]
    pub plan_body: Arc<[u8]>,
    /// The `stage.planned` event.
    pub planned: EventIndex,
    /// Whether this is the job's last stage.
    pub last: bool,
    /// Whether the stage was planned from results that turned out to be wrong. It then contributes nothing.
    pub discarded: bool,
    /// Upper bound on the memory for the stage's running aggregate of results, which counts against the project's
    /// quota.
    pub accumulator_bytes: u64,
    /// Run time of a typical shard, according to the adapter's cost model.
    pub shard_cost_ns: u64,
    pub reliance: Reliance,
    /// The spot checks that the stage's price includes, as a percentage of its results.
    pub checks_percent: u32,
    /// What each shard demands of its agent.
    pub demand: Arc<Demand>,
    /// The resource needs of individual tasks, where they differ from `demand`.
    pub needs: Arc<TaskNeeds>,
    /// See [`Reducer::kept_bytes`](crate::adapter::Reducer::kept_bytes).
    #[serde(default)]
    pub kept_bytes: u64,
    /// Set if the stage consists of tasks that were added to an open job.
    pub added: Option<AddedStage>,
    /// The API key that submitted the job, or added these tasks.
    pub submitter: Option<KeyId>,
}

impl Stage {
    /// Returns the spec that the stage was planned from.
    pub fn spec<'a>(&'a self, job: &'a JobSubmitted) -> &'a [u8] {
        self.added.as_ref().map_or(&job.spec, |added| &added.spec)
    }

    /// Returns what the first attempt at a shard of this stage demands of its agent.
    pub fn demand_of(&self, shard: ShardIndex) -> Cow<'_, Demand> {
        let mut demand = Cow::Borrowed(&*self.demand);
        if let Some(cpus) = &self.needs.cpus {
            demand.to_mut().required.cpus = cpus.of(self.local(shard));
        }
        if let Some(memory) = &self.needs.memory_mib {
            demand.to_mut().required.memory_bytes = u64::from(memory.of(self.local(shard))) << 20;
        }
        demand
    }

    /// Returns a shard's zero-based position within the stage.
    pub fn local(&self, shard: ShardIndex) -> ShardIndex {
        shard - self.shards.first
    }
}
