//! Speculative execution.
//!
//! Once all of a job's shards are assigned, the slowest agents determine when it finishes. Their shards are therefore
//! given to other agents as well, and the first result wins.
//!
//! A *grant* is the set of leases from one assignment, and is identified by that event. It is *watched* once it has a
//! time from which it counts as a *straggler*. Those times are on the lease clock, which stops during the hub's
//! outages.

use super::Grant;
use crate::cluster::Deadline;
use crate::collections::CowMap;
use crate::digest::impl_root;
use crate::random::Random;
use alloc::vec::Vec;
use forge_event::{AgentId, EventIndex, JobId, ShardIndex};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Speculation {
    /// The agent of each running assignment that may get speculative attempts, keyed by the time from which it counts
    /// as unusually slow and by its `shard.assigned` event. Only jobs whose shards have all been assigned are listed.
    stragglers: CowMap<(Deadline, EventIndex), AgentId>,
    /// The grants in `stragglers`, indexed by job.
    watched: CowMap<(JobId, EventIndex), Deadline>,
    /// The shard ranges of the watched grants, for finding a shard's grant: first shard and grant, mapped to last shard
    /// and agent. Entries are kept until the job finishes, so they may be stale.
    runs: CowMap<(JobId, (ShardIndex, EventIndex)), (ShardIndex, AgentId)>,
}

impl_root!(Speculation { stragglers, watched, runs });

impl Speculation {
    /// Returns a [sample](CowMap::sample) of the assignments that are unusually slow as of `now`, each as its event and
    /// its agent. The boolean is true if the sample leaves any out.
    pub fn stragglers(&self, now: Deadline, count: usize, random: Random) -> (Vec<(EventIndex, AgentId)>, bool) {
        let (sample, is_partial) = self.stragglers.sample(&(now, EventIndex(u64::MAX)), count, random);
        let mut grants: Vec<_> = sample.into_iter().map(|((_, assigned), agent)| (assigned, agent)).collect();
        grants.sort_unstable();
        (grants, is_partial)
    }

    /// Returns the next time after `now` at which a running assignment starts to count as unusually slow.
    pub fn next_straggler(&self, now: Deadline) -> Option<Deadline> {
        self.stragglers.range_from(&(Deadline(now.0 + 1), EventIndex(0))).next().map(|((since, _), _)| *since)
    }

    /// Returns the agent and the event of each assignment that contained a shard when it began to be watched for
    /// slowness. Its leases may have ended since.
    pub(super) fn grants_with(&self, job: JobId, shard: ShardIndex) -> impl Iterator<Item = (AgentId, EventIndex)> {
        let runs = self.runs.before(&(job, (shard, EventIndex(u64::MAX)))).take_while(move |((of, _), _)| *of == job);
        runs.filter(move |(_, (last, _))| shard <= *last).map(|((_, (_, assigned)), (_, agent))| (*agent, *assigned))
    }

    /// Sets the time from which the leases of one assignment (a grant) count as unusually slow, and may get speculative
    /// attempts.
    pub(super) fn watch(&mut self, agent: AgentId, grant: &Grant, straggles_at: Deadline) {
        self.unwatch(grant.job, grant.assigned);
        self.stragglers.insert((straggles_at, grant.assigned), agent);
        self.watched.insert((grant.job, grant.assigned), straggles_at);
        for run in &grant.shards.0 {
            self.runs.insert((grant.job, (run.first, grant.assigned)), (run.last, agent));
        }
    }

    pub(super) fn unwatch(&mut self, job: JobId, assigned: EventIndex) {
        if let Some(since) = self.watched.remove(&(job, assigned)) {
            self.stragglers.remove(&(since, assigned));
        }
    }

    pub(super) fn unwatch_job(&mut self, job: JobId) {
        for (assigned, since) in self.watched.take_of(job) {
            self.stragglers.remove(&(since, assigned));
        }
        self.runs.take_of(job);
    }
}
