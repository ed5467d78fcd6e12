//! Finished stages of a job whose results were taken back, and the later stages that were planned on them.
//!
//! The shards are computed again, beside the running stage. Most results of a convicted agent are right, so mostly the stage adds up to
//! the same bytes as before, and the job goes on. If it does not, the later stages are discarded and planned again. The new stages get
//! new numbers and new shards, so that no late result of a discarded shard can pass for a new one.
//!
//! A wrong result can also make later shards impossible. While it is in doubt, such shards are skipped instead of failing the job.

use super::World;
use super::aggregator::StageAccumulators;
use super::jobs::{JobState, Stage};
use crate::adapter::Adapters;
use crate::cow::CowMap;
use crate::digest::digest_of;
use forge_event::*;
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct EarlierStages {
    /// Stages that are partly computed again: the digest of the results on which the next stage was planned. `None` once a later
    /// shard was skipped: then the later stages are planned again in any case.
    pub(crate) planned_on: CowMap<(JobId, u16), Option<Digest>>,
    /// Finished stages of open jobs: what the job had cost when the next stage began.
    pub(crate) costs_after: CowMap<(JobId, u16), CostSoFar>,
    /// Stages that were planned on wrong results, also of jobs that are over.
    pub(crate) discarded: CowMap<(JobId, u16), ()>,
}

#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub(crate) struct CostSoFar {
    pub charged: Credits,
    pub held: Credits,
}

impl EarlierStages {
    pub(crate) fn is_empty(&self) -> bool {
        self.planned_on.is_empty() && self.costs_after.is_empty() && self.discarded.is_empty()
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[self.planned_on.root(), self.costs_after.root(), self.discarded.root()])
    }
}

impl World {
    /// The stages of a job with their numbers, in order, without discarded ones. Plans and the job's result come from these.
    pub fn valid_stages(&self, id: JobId) -> impl Iterator<Item = (u16, &Stage)> {
        let stages = (0..).zip(self.jobs.jobs.get(&id).into_iter().flat_map(|job| &job.stages));
        stages.filter(move |(number, _)| !self.is_discarded(id, *number))
    }

    /// Whether a stage was planned on wrong results, and counts for nothing.
    pub fn is_discarded(&self, job: JobId, stage: u16) -> bool {
        self.added.earlier_stages.discarded.contains(&(job, stage))
    }

    /// The last stage before that of a shard whose results are in doubt, so that the shard's plan is too.
    pub(crate) fn doubted_stage_before(&self, id: JobId, shard: ShardIndex) -> Option<u16> {
        let own = self.job(id).stage_number_of(shard);
        self.added.earlier_stages.planned_on.of(id).map(|(stage, _)| *stage).filter(|stage| *stage < own).last()
    }

    /// What a job was charged for all that came after a stage, with the checks that its client ordered.
    pub(crate) fn charged_after(&self, id: JobId, stage: u16) -> Credits {
        let before = self.added.earlier_stages.costs_after.get(&(id, stage));
        Credits(before.map_or(0, |before| self.job(id).charged.saturating_sub(before.charged.0)))
    }

    /// Whether a job waits for nothing but the comparison of its earlier stages.
    pub(crate) fn is_ready_to_compare(&self, id: JobId) -> bool {
        self.job(id).state == JobState::Verifying && !self.waits_for_spot_checks(id)
    }

    /// The first stage whose results differ from those on which the next one was planned. Costs a merge of each compared stage.
    pub(crate) fn first_changed_stage(&self, id: JobId, adapters: &dyn Adapters) -> Option<u16> {
        let is_changed = |(stage, before): &(&u16, &Option<Digest>)| {
            let results = self.stage_accumulators(id, **stage).expect("an open job keeps the results of valid stages");
            before.is_none_or(|before| self.digest_of_results((id, **stage), &results, adapters) != before)
        };
        self.added.earlier_stages.planned_on.of(id).find(is_changed).map(|(stage, _)| *stage)
    }

    /// Digest of all results of a stage, whichever agents gave them. It may depend on where checkpoints cut a shard: then later
    /// stages run again without need.
    pub(crate) fn digest_of_results(
        &self,
        (id, stage): (JobId, u16),
        results: &StageAccumulators,
        adapters: &dyn Adapters,
    ) -> Digest {
        let job = self.job(id);
        let JobSubmitted { kind, adapter_version, spec, .. } = &*job.submitted;
        let adapter = adapters.adapter(kind, *adapter_version).expect("admitted with this family");
        let plan = &job.stages[usize::from(stage)].plan_body;
        let merged = results.merged(|bytes| adapter.decode_accumulator(spec, plan, bytes));
        Digest::of(&merged.expect("a family reads every accumulator that its version wrote").encode())
    }
}
