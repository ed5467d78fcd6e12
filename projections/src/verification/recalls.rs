//! Recalls: results that were taken out of an unfinished job because an agent that contributed to them was discredited.
//!
//! Recalled shards of finished stages are rerun alongside the current stage. Most of a dishonest agent's results are
//! correct, so the stage usually adds up to the same bytes as before and the job carries on. Otherwise the later stages
//! are discarded and planned again, under new stage and shard numbers so that no late result can pass for a new one.
//!
//! A wrong result can also make later shards impossible to compute. While a stage is in doubt, such shards are skipped
//! instead of failing the job.

use crate::collections::{CowMap, ShardSet};
use crate::digest::impl_root;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::{AgentId, AttemptNumber, Digest, EventIndex, JobId, Run, Runs, ShardIndex};
use serde::{Deserialize, Serialize};

/// The shards whose results have been taken out of a job, because an agent behind them was discredited, since the job's
/// current stage was planned.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Recall {
    /// The job's highest attempt number when results were last taken out. The new attempts at those shards are numbered
    /// after it, so that no number is used twice.
    pub attempt: AttemptNumber,
    /// The event that caused the last recall.
    pub cause: EventIndex,
    /// All shards that are being rerun or have been.
    shards: ShardSet,
    /// The recalled shards that have yet to be requeued. That happens in portions, because the size of a batch is
    /// limited.
    unqueued: ShardSet,
    /// Shards whose first part was taken out of the job while an agent was still computing the rest. That agent's
    /// result is paid for, but is not merged into the job's result.
    orphaned: ShardSet,
}

impl Recall {
    /// Returns whether a shard's result has been taken out of the job, to be computed again.
    pub fn contains(&self, shard: ShardIndex) -> bool {
        self.shards.contains(shard)
    }

    pub(crate) fn unqueued(&self) -> impl Iterator<Item = Run> {
        self.unqueued.runs()
    }

    pub(crate) fn is_orphaned(&self, shard: ShardIndex) -> bool {
        self.orphaned.contains(shard)
    }
}

/// The results that have been taken out of each unfinished job because an agent behind them was discredited. Most jobs
/// have none.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Recalls {
    recalls: CowMap<JobId, Recall>,
    /// Finished stages that are being partly rerun, with the digest of the results that the next stage was planned
    /// from. It is `None` once a later shard has been skipped, which forces the later stages to be planned again.
    doubted: CowMap<(JobId, u16), Option<Digest>>,
    /// The number of each agent's results that were recalled or discarded, and that no rerun has replaced yet.
    replaced: CowMap<(JobId, AgentId), u64>,
}

impl_root!(Recalls { recalls, doubted, replaced });

impl Recalls {
    /// Returns the results that have been taken out of a job because their agent was discredited, or `None` if there
    /// are none.
    pub fn of_job(&self, job: JobId) -> Option<&Recall> {
        self.recalls.get(&job)
    }

    /// Returns the attempt number after which a shard's attempts count. That is the job's highest number when the
    /// shard's result was taken back (recalled), or 0 if it never was.
    pub(crate) fn attempt_offset(&self, job: JobId, shard: ShardIndex) -> AttemptNumber {
        match self.of_job(job) {
            Some(recall) if recall.contains(shard) => recall.attempt,
            _ => 0,
        }
    }

    pub(crate) fn jobs_with_unqueued_shards(&self) -> impl Iterator<Item = JobId> {
        self.recalls.iter().filter(|(_, recall)| !recall.unqueued.is_empty()).map(|(job, _)| *job)
    }

    /// Returns, in order, a job's finished stages that are being partly computed again. Each comes with the digest of
    /// the results that the next stage was planned from, or `None` if the later stages have to be planned again in any
    /// case.
    pub(crate) fn doubted_stages(&self, job: JobId) -> impl Iterator<Item = (u16, Option<Digest>)> {
        self.doubted.of(job).map(|(stage, digest)| (*stage, *digest))
    }

    /// Returns the last stage before `stage` that is being partly computed again, if any. The plan of `stage` may then
    /// rest on wrong results.
    pub(crate) fn doubted_before(&self, job: JobId, stage: u16) -> Option<u16> {
        self.doubted_stages(job).map(|(doubted, _)| doubted).take_while(|doubted| *doubted < stage).last()
    }

    pub(crate) fn jobs_with_doubted_stages(&self) -> BTreeSet<JobId> {
        self.doubted.keys().map(|(job, _)| *job).collect()
    }

    pub(crate) fn add(&mut self, job: JobId, shards: &Runs, last_attempt: AttemptNumber, cause: EventIndex) {
        let recall = self.recalls.get_or_default(job);
        recall.shards.insert_all(shards);
        recall.unqueued.insert_all(shards);
        recall.attempt = last_attempt;
        recall.cause = cause;
    }

    /// Marks recalled shards as queued, and returns the event that caused the recall.
    pub(crate) fn mark_queued(&mut self, job: JobId, shards: &Runs) -> EventIndex {
        let recall = self.recalls.get_mut(&job).expect("the job has a recall");
        assert!(recall.unqueued.remove_all(shards) == shards.count(), "the shards must have been recalled");
        recall.cause
    }

    /// Records how many results of each agent were dropped from a job.
    pub(crate) fn add_replaced(&mut self, job: JobId, authors: Vec<(AgentId, u64)>) {
        for (agent, count) in authors.into_iter().filter(|(_, count)| *count > 0) {
            *self.replaced.get_or_default((job, agent)) += count;
        }
    }

    /// Matches up to `count` recomputed shards with results that were dropped from a job. Removes those results from
    /// the list, and returns the agent that had delivered each of them.
    pub(crate) fn take_replaced(&mut self, job: JobId, count: u64) -> Vec<AgentId> {
        let mut agents = Vec::new();
        // Take one result at a time from the first agent that has any left, and drop that agent's entry at zero.
        while (agents.len() as u64) < count {
            let Some((agent, unmatched_count)) =
                self.replaced.of(job).next().map(|(agent, unmatched_count)| (*agent, *unmatched_count))
            else {
                break;
            };
            agents.push(agent);
            match unmatched_count {
                1 => self.replaced.remove(&(job, agent)),
                _ => self.replaced.insert((job, agent), unmatched_count - 1),
            };
        }
        agents
    }

    pub(crate) fn add_orphan(&mut self, job: JobId, shard: ShardIndex) {
        self.recalls.get_or_default(job).orphaned.insert(Run { first: shard, last: shard });
    }

    /// Removes a shard from those whose first part was taken back while an agent was still computing the rest. Returns
    /// whether the shard was among them.
    pub(crate) fn take_orphan(&mut self, job: JobId, shard: ShardIndex) -> bool {
        self.of_job(job).is_some_and(|recall| recall.is_orphaned(shard))
            && self.recalls.get_or_default(job).orphaned.remove(Run { first: shard, last: shard }) > 0
    }

    pub(crate) fn doubt(&mut self, stage: (JobId, u16), earlier_results: Option<Digest>) {
        self.doubted.insert(stage, earlier_results);
    }

    pub(crate) fn clear_doubts(&mut self, job: JobId) {
        self.doubted.take_of(job);
    }

    /// Forgets a job's recalled shards, once its next stage has been planned.
    pub(crate) fn clear_shards(&mut self, job: JobId) {
        self.recalls.remove(&job);
    }

    pub(super) fn remove_job(&mut self, job: JobId) {
        self.clear_shards(job);
        self.clear_doubts(job);
        self.replaced.take_of(job);
    }
}
