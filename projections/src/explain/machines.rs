//! Explains shards that are waiting for a pool to start a machine, or for an agent with enough lifetime left.

use super::{Explainer, Reason, Remedy, Why, time_left};
use crate::agents::{Pool, PoolState};
use crate::jobs::Job;
use crate::scheduler::JobWork;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_event::{EventIndex, JobId, ShardIndex};

/// Maximum number of pools listed in an explanation.
const POOLS_MAX: usize = 20;

impl Explainer<'_> {
    /// Returns the pools that `are_visible`, each with the condition that keeps it from serving a waiting shard, if
    /// any.
    ///
    /// `shard` defaults to the job's next one. Returns nothing if the shard is not waiting for an agent.
    pub fn pools(
        &self,
        id: JobId,
        shard: Option<ShardIndex>,
        are_visible: impl Fn(&Pool) -> bool,
    ) -> Vec<(EventIndex, Option<String>)> {
        let Some(work) = self.scheduler.work(id).filter(|work| !work.is_paused) else { return Vec::new() };
        let is_waiting = |shard: &ShardIndex| work.wait(*shard).is_some() || work.untouched().run_of(*shard).is_some();
        let Some(shard) = shard.or(work.next_shard()).filter(is_waiting) else { return Vec::new() };
        let demand = work.demand(&self.jobs[id], shard);
        let mut pools = Vec::new();
        for (id, pool) in self.agents.pools().iter() {
            if are_visible(pool) {
                pools.push((id, self.pool_excluded_by(pool, &demand, work.history(shard).stay_min)));
            }
        }
        // Suitable pools come first, and within each group the stopped ones come last.
        pools.sort_by_key(|(id, excluded_by)| {
            (excluded_by.is_some(), self.agents.pools()[*id].state() == PoolState::Stopped)
        });
        pools.truncate(POOLS_MAX);
        pools
    }

    /// Explains a shard that waits for a pool, or for an agent that stays longer. `stop` is the reason why no existing
    /// agent can take it.
    pub(super) fn why_no_machine(
        &self,
        job: &Job,
        work: &JobWork,
        shard: ShardIndex,
        stop: Option<Reason>,
    ) -> Option<Why> {
        use Reason::*;
        let outlasting_explanation = self.why_outlasting(job, work, shard);
        if outlasting_explanation.is_none()
            && !matches!(stop, Some(NoAgents | NoMatchingAgent | AllAgentsLost | AllAgentsDraining))
        {
            return None;
        }
        let demand = work.demand(job, shard);
        let stay_min = work.history(shard).stay_min;
        let pools = self.pools_for(&demand).filter(|pool| self.pool_excluded_by(pool, &demand, stay_min).is_none());
        // Report the pool in the best state, preferring one that already has machines pending.
        let Some(pool) = pools.min_by_key(|pool| (pool.state(), pool.pending_count == 0)) else {
            return outlasting_explanation;
        };
        let untouched_since = work.untouched().run_of(shard).map(|run| run.origin);
        let since = untouched_since.or(work.wait(shard).map(|wait| wait.origin));
        // The project's quota of running shards holds back only shards that have never been assigned.
        if untouched_since.is_some() && self.scheduler.queue().is_throttled(job.project()) {
            let (code, headline) = self.why_limited(job.project(), super::unit_of(job));
            return Some(Why::new(code, since, headline));
        }
        // An unrelated provider's pool can run a built-in kind, but the job's project must not see its name or
        // messages.
        let headline = if self.is_pool_of(pool, job.project()) {
            describe_wait_for(pool)
        } else {
            "Waiting for a pool to start a machine".into()
        };
        Some(Why::new(WaitingForMachines, since, headline))
    }

    /// Explains a waiting task that needs more time than any agent has left. Returns `None` for other tasks.
    fn why_outlasting(&self, job: &Job, work: &JobWork, task: ShardIndex) -> Option<Why> {
        let stay_min = work.history(task).stay_min;
        let stays_long_enough = |id| self.scheduler.workers()[id].stays_for(stay_min, self.elapsed());
        if stay_min.0 == 0 || self.agents_for(&work.demand(job, task)).any(stays_long_enough) {
            return None;
        }
        let headline = format!(
            "The task outlasted its agent's time limit without a checkpoint, and waits for an agent that takes work \
             for at least {}",
            time_left(self.at, self.at.after(stay_min))
        );
        let mut why = Why::new(Reason::OutlastsAgents, work.wait(task).map(|wait| wait.origin), headline);
        why.suggestions = vec![Remedy::LengthenAgents, Remedy::SaveCheckpoints];
        Some(why)
    }
}

/// Returns a sentence about the pool that a shard is waiting for.
fn describe_wait_for(pool: &Pool) -> String {
    let name = &pool.name;
    let note = pool.note.as_ref().map(|note| format!(" ({note})")).unwrap_or_default();
    match (pool.error(), pool.pending_count) {
        _ if !pool.is_live() => {
            format!("Waiting for pool `{name}`, which is offline; {} ran it last", pool.spec.runner)
        }
        (Some(error), _) => format!("Waiting for pool `{name}`, which is failing: {error}"),
        (None, 0) => format!("Waiting for pool `{name}` to start a machine"),
        (None, 1) => format!("Waiting for pool `{name}`, which has 1 machine pending{note}"),
        (None, count) => format!("Waiting for pool `{name}`, which has {count} machines pending{note}"),
    }
}
