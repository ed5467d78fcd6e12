//! Stands in for the planner: computes the outcomes of effects with the jobs' adapters, and without any blobs.

use crate::{MemoryHub, NODE};
use forge_event::{Digest, EffectId, EffectStarted, Event, JobId, JobInputsListed, JobReduced, Run, StagePlanned};
use forge_projections::adapter::{Accumulator, Adapter, Blobs, Fault, FinishedStage, JobProgress, NoBlobs, PlanHints};

impl MemoryHub {
    /// Starts and finishes a job's effect in one batch, if one is due. A rejected outcome is dropped.
    pub fn run_effect(&mut self, job: JobId) {
        if let Some((started, outcome)) = self.effect(job) {
            self.commit_admitted(vec![started.into(), outcome.into()]);
        }
    }

    /// Returns the start and the outcome of a job's effect, if one is due, without committing them.
    pub fn effect(&self, job: JobId) -> Option<(EffectStarted, Event)> {
        let (effect, try_number) = self.world.jobs.effect_due(job, &self.world.cluster)?;
        Some((EffectStarted { effect, try_number, node: NODE }, self.outcome(effect, try_number)))
    }

    /// Returns the successful outcome of an effect. Every manifest is taken to be empty.
    pub fn outcome(&self, effect: EffectId, try_number: u8) -> Event {
        match effect {
            EffectId::Plan { job, stage } => self.plan(job, stage, try_number).into(),
            EffectId::Reduce { job } => self.reduce(job, try_number).into(),
            EffectId::List { job } => JobInputsListed { job, digests: Vec::new(), is_complete: true }.into(),
            EffectId::Check { .. } => unreachable!("result checks are never due"),
        }
    }

    /// Returns the merged results of a stage.
    pub fn accumulator(&self, id: JobId, stage: u16) -> Box<dyn Accumulator> {
        let job = &self.world.jobs[id];
        let plan = &job.stages[usize::from(stage)].plan_body;
        let reducer = self.adapter(id).reducer().expect("the job has no tasks");
        let parts = self.world.aggregation.accumulators().of_stage(id, stage).expect("the job is unfinished");
        parts.merged(|bytes| reducer.decode_accumulator(&job.submitted.spec, plan, bytes)).expect("accumulators decode")
    }

    fn adapter(&self, id: JobId) -> &dyn Adapter {
        let submitted = &self.world.jobs[id].submitted;
        self.adapters.adapter(&submitted.kind, submitted.adapter_version).expect("the job was admitted")
    }

    fn plan(&self, id: JobId, stage: u16, try_number: u8) -> StagePlanned {
        let job = &self.world.jobs[id];
        let accumulators: Vec<_> = job.valid_stages().map(|(number, _)| self.accumulator(id, number)).collect();
        let mut stages = Vec::new();
        for ((_, done), accumulator) in job.valid_stages().zip(&accumulators) {
            let shard_count = done.shards.count();
            stages.push(FinishedStage { plan: &done.plan_body, shard_count, accumulator: accumulator.as_ref() });
        }
        let past = JobProgress { spec: &job.submitted.spec, stages: &stages };
        let plan = self.adapter(id).plan(&past, PlanHints::default(), &DiscardedBlobs).expect("the plan reads no blob");

        let first = job.shard_count as u32;
        let shards = Run { first, last: first + (plan.shard_count - 1) as u32 };
        StagePlanned { job: id, stage, try_number, shards, last: plan.last, plan_body: plan.body }
    }

    fn reduce(&self, id: JobId, try_number: u8) -> JobReduced {
        let job = &self.world.jobs[id];
        let document = match self.adapter(id).tasks() {
            // The tasks' results are left out, because only a node's disk has them.
            Some(tasks) => tasks.document(job.shard_count, &mut std::iter::empty()),
            None => self.accumulator(id, job.stages.len() as u16 - 1).finish().expect("all shards are done"),
        };
        let digest = Digest::of(&document);
        let bytes = document.len() as u64;
        JobReduced { job: id, try_number, digest, bytes, document: Some(document), summary: None }
    }
}

/// Discards what a plan writes, which only real agents would read.
struct DiscardedBlobs;

impl Blobs for DiscardedBlobs {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        NoBlobs.bytes(digest)
    }

    fn read(&self, digest: &Digest, offset: u64, into: &mut [u8]) -> Result<(), Fault> {
        NoBlobs.read(digest, offset, into)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let bytes = parts.collect::<Result<Vec<_>, _>>()?.concat();
        Ok((Digest::of(&bytes), bytes.len() as u64))
    }
}
