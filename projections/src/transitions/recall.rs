//! Results that are taken out of an open job again, because an agent that contributed to them turned out to be wrong.

use crate::adapter::{Adapter, Adapters};
use crate::aggregator::{Outcome, Room, ShardRuns, StoredAccumulator};
use crate::jobs::{Job, JobState, Stage};
use crate::scheduler::UnassignedRun;
use crate::state::{Recall, World};
use alloc::vec::Vec;
use forge_event::*;

impl World {
    /// Gives the last stage of a job as many partitions as there is room for. Call it once its credits are held.
    pub(super) fn add_partitions(&mut self, id: JobId, adapters: &dyn Adapters) {
        let number = self.job(id).stages.len() as u16 - 1;
        let (adapter, stage) = self.adapter_and_stage((id, number), adapters);
        let room = Room {
            free_bytes: 0,
            shard_count: stage.shards.count(),
            accumulator_bytes: if adapter.accumulators_are_small() { 0 } else { stage.accumulator_bytes },
        };
        let project = self.job(id).project();
        let known = self.projects.projects.get(&project).expect("a job's project exists");
        let free_bytes = known.accumulator_bytes_max().saturating_sub(known.accumulator_bytes);
        self.added.partitions.add_stage(project, (id, number), Room { free_bytes, ..room });
    }

    fn adapter_and_stage<'w>(
        &'w self,
        (id, number): (JobId, u16),
        adapters: &'w dyn Adapters,
    ) -> (&'w dyn Adapter, &'w Stage) {
        let job = self.job(id);
        let JobSubmitted { kind, adapter_version, .. } = &*job.submitted;
        let adapter = adapters.adapter(kind, *adapter_version).expect("admitted with this family");
        (adapter, &job.stages[usize::from(number)])
    }

    /// Takes an agent's results out of a job. The next decisions queue their shards, and those of agents whose
    /// results were in the same accumulator. Does nothing if the job is over.
    ///
    /// Results that the agent has not signed yet stay: refuse its signatures from now on, and they are voided as usual.
    pub fn recall_results(&mut self, agent: AgentId, id: JobId, adapters: &dyn Adapters) {
        let is_running = |job: &&Job| job.ended.is_none() && job.result.is_none() && job.hold.is_some();
        if self.jobs.jobs.get(&id).filter(is_running).is_none() {
            return;
        }
        self.drop_checkpoints(agent, id);
        let mut earlier: Vec<u16> = self.valid_stages(id).map(|(number, _)| number).collect();
        let last = earlier.pop().expect("an admitted job has a stage");
        if self.batch.rules_version >= RulesVersion(7) {
            earlier.into_iter().for_each(|number| self.recall_from_earlier_stage(agent, (id, number), adapters));
        }
        let taken = self.take_results(agent, (id, last), adapters);
        self.recall_shards(id, taken);
    }

    /// Takes an agent's results out of a finished stage, and notes what the next stage was planned on.
    fn recall_from_earlier_stage(&mut self, agent: AgentId, stage: (JobId, u16), adapters: &dyn Adapters) {
        if !self.added.partitions.has_agent(stage, agent) {
            return;
        }
        let before = self.stage_accumulators(stage.0, stage.1).expect("an open job keeps the results of valid stages");
        let taken = self.take_results(agent, stage, adapters);
        // If `planned_on` has the stage, results of another agent are out already, and `before` is not what the plan saw.
        if !taken.is_empty() && !self.added.earlier_stages.planned_on.contains(&stage) {
            let digest = self.digest_of_results(stage, &before, adapters);
            self.added.earlier_stages.planned_on.insert(stage, Some(digest));
        }
        self.recall_shards(stage.0, taken);
    }

    /// Empties the accumulators of a stage that have results of an agent; gives the shards whose results were in them.
    fn take_results(&mut self, agent: AgentId, stage: (JobId, u16), adapters: &dyn Adapters) -> Runs {
        if self.batch.rules_version >= RulesVersion(7) && self.reputation_of(agent).lease_limit() == 0 {
            self.added.partitions.vacate(stage, agent, &mut self.added.vacant_partitions);
        }
        self.added.partitions.take(stage, agent).unwrap_or_else(|| self.empty_accumulator(stage, adapters))
    }

    /// Notes that shards whose results were taken out must be done again.
    fn recall_shards(&mut self, id: JobId, mut taken: Runs) {
        if taken.is_empty() {
            return;
        }
        let mut recall = self.added.recalls.remove(&id).unwrap_or_default();
        let work = self.scheduler.work.get_mut(&id).expect("an open, admitted job has work");
        let partial = work.partial_shards.iter().filter(|(shard, part)| part.cells_done > 0 && taken.contains(*shard));
        let partial: Vec<ShardIndex> = partial.map(|(shard, _)| shard).collect();
        for shard in &partial {
            if work.retries.get(shard).is_some_and(|retry| retry.pending) {
                work.partial_shards.remove(*shard);
            } else {
                recall.partly_recalled.insert(*shard, ());
            }
        }
        taken.subtract(&Runs::ascending(partial));
        recall.add(&taken, self.last_attempt(id), self.batch.index);
        self.added.recalls.insert(id, recall);
        self.forget_spot_checks_of(id, &taken);
        if taken.is_empty() {
            return;
        }
        let job = self.cancel_effect(id);
        job.folded_count -= taken.count();
        if matches!(job.state, JobState::Verifying | JobState::Reducing) {
            job.state = JobState::Running;
        }
    }

    /// Stops a plan or a reduction that is due or running: its outcome will not count. Gives the job.
    pub(super) fn cancel_effect(&mut self, id: JobId) -> &mut Job {
        self.jobs.remove_effect(self.job(id).project(), id);
        let job = self.job_mut(id);
        job.running = None;
        job
    }

    /// Takes back what a wrong agent contributed to all open jobs: its results, and its confirmations of others.
    pub(super) fn recall_all_results(&mut self, agent: AgentId, adapters: &dyn Adapters) {
        if self.batch.rules_version >= RulesVersion(7) {
            self.recheck_results_of_witness(agent);
        }
        let jobs: Vec<JobId> = self.scheduler.work.iter().map(|(job, _)| *job).collect();
        jobs.into_iter().for_each(|job| self.recall_results(agent, job, adapters));
    }

    /// Lets a job go on whose earlier stages were computed again: without the stages that were planned on wrong results.
    pub(super) fn stages_compared(&mut self, e: &StagesCompared) {
        self.batch.because(self.added.recalls.get(&e.job).expect("results were taken back").cause);
        self.touch(e.job);
        self.added.earlier_stages.planned_on.take_of(e.job);
        if let Some(changed) = e.changed {
            self.discard_stages_after(e.job, changed);
        }
        self.finish_stage(e.job);
    }

    fn discard_stages_after(&mut self, id: JobId, changed: u16) {
        let later: Vec<u16> =
            self.valid_stages(id).map(|(number, _)| number).filter(|number| *number > changed).collect();
        later.into_iter().for_each(|number| self.discard_stage((id, number)));
        // The stages that run instead must fit into the job's limit of credits.
        if let Some(before) = self.added.earlier_stages.costs_after.get(&(id, changed)).copied() {
            self.job_mut(id).hold.iter_mut().for_each(|hold| hold.amount = before.held);
        }
        if let Some(spot_checks) = self.added.verification.jobs.get_mut(&id) {
            spot_checks.credits = Credits(0);
        }
    }

    /// Counts requeued shards as done, without a result. Their stage will be discarded.
    pub(super) fn shard_skipped(&mut self, e: &ShardSkipped) {
        let doubted = e.shards.iter().next().and_then(|first| self.doubted_stage_before(e.job, first));
        self.added
            .earlier_stages
            .planned_on
            .insert((e.job, doubted.expect("only shards of a doubted plan are skipped")), None);
        let work = self.scheduler.work.get_mut(&e.job).expect("only an open job's shards are skipped");
        for shard in e.shards.iter() {
            let retry = work.retries.remove(&shard).expect("skipped shards were requeued just before");
            self.scheduler.backoff.remove(&(retry.ready_at, e.job, shard));
            self.batch.because(retry.origin);
            work.accepted.insert(shard);
        }
        self.remove_partial_shards(e.job, e.shards.iter());
        self.added.backups.forget_shards(e.job, &e.shards);
        let (count, job) = (e.shards.count(), self.touch(e.job));
        job.started_count -= count;
        job.accepted_count += count;
        job.folded_count += count;
        let project = job.project();
        self.update_project(project, |project| {
            project.started_count -= count;
            project.remaining_count -= count;
        });
        self.finish_stage(e.job);
    }

    fn discard_stage(&mut self, (id, number): (JobId, u16)) {
        let job = self.job_mut(id);
        let project = job.project();
        let stage = &mut job.stages[usize::from(number)];
        // Other stages follow now, even if this one was to be the last.
        stage.last = false;
        let (shards, bytes) = (stage.shards, core::mem::take(&mut stage.accumulator_bytes));
        self.added.earlier_stages.discarded.insert((id, number), ());
        self.remove_results(project, (id, number));
        self.forget_spot_checks_of(id, &Runs(alloc::vec![shards]));
        self.update_project(project, |project| project.accumulator_bytes -= bytes);
        self.update_payable(project);
    }

    /// Removes the checkpoints of an agent's running attempts at a job.
    fn drop_checkpoints(&mut self, agent: AgentId, id: JobId) {
        let grants = self.scheduler.leases.of(agent).iter().filter(|grant| grant.job == id);
        let shards: Vec<Runs> = grants.map(|grant| grant.shards.clone()).collect();
        shards.iter().for_each(|shards| self.remove_checkpoints(id, shards));
    }

    /// Empties the accumulator of a stage that has only one; gives the shards whose results were in it.
    fn empty_accumulator(&mut self, (id, number): (JobId, u16), adapters: &dyn Adapters) -> Runs {
        let (adapter, stage) = self.adapter_and_stage((id, number), adapters);
        let empty = adapter.new_accumulator(&self.job(id).submitted.spec, &stage.plan_body);
        let within = stage.shards;
        self.aggregator.accumulators.insert((id, number), StoredAccumulator::new(empty));
        let Some(work) = self.scheduler.work.get(&id) else { return Runs::default() };
        let mut folded = work.accepted.runs(within);
        let unsealed = self.aggregator.unsealed.iter().map(|(_, _, result)| result);
        let unsealed = unsealed.filter(|result| result.lease.job == id && result.outcome == Outcome::Accepted);
        folded.subtract(&Runs::unsorted(unsealed.map(|result| result.lease.shard).collect()));
        if let Some(recall) = self.added.recalls.get(&id) {
            folded.subtract(&Runs(recall.unqueued.iter().collect()));
        }
        let partial = work.partial_shards.iter().filter(|(_, part)| part.cells_done > 0).map(|(shard, _)| shard);
        let partial = partial.filter(|shard| (within.first..=within.last).contains(shard));
        let mut all = ShardRuns::default();
        folded.0.iter().for_each(|run| all.insert(*run));
        partial.for_each(|shard| all.insert(Run { first: shard, last: shard }));
        Runs(all.iter().collect())
    }

    /// Queues shards again whose results were taken back. They are assigned like new ones.
    pub(super) fn shards_recalled(&mut self, e: &ShardRequeued) {
        self.add_evidence(e.job);
        let recall = self.added.recalls.get_mut(&e.job).expect("only shards that were taken back are recalled");
        recall.unqueued.remove_first(&e.shards);
        let cause = recall.cause;
        let work = self.scheduler.work.get_mut(&e.job).expect("only an open job's shards are requeued");
        for run in &e.shards.0 {
            assert!(work.accepted.remove_run(*run) == run.count(), "recalled shards were accepted");
            work.unassigned.push(UnassignedRun { next: run.first, last: run.last, origin: self.batch.index });
        }
        // Their attempts are counted anew.
        let excused: Vec<ShardIndex> = self.added.excused_counts.of(e.job).map(|(shard, _)| *shard).collect();
        for shard in excused.into_iter().filter(|shard| e.shards.contains(*shard)) {
            self.added.excused_counts.remove(&(e.job, shard));
        }
        self.added.backups.forget_shards(e.job, &e.shards);
        self.enqueue(e.job);
        let count = e.shards.count();
        let job = self.job_mut(e.job);
        job.accepted_count -= count;
        let project = job.project();
        self.update_project(project, |project| project.remaining_count += count);
        self.batch.because(cause);
    }

    /// The number of the next attempt at an unassigned shard.
    pub(crate) fn first_attempt(&self, job: JobId, shard: ShardIndex) -> AttemptNumber {
        self.recall_of(job, shard).map_or(1, |recall| recall.attempt + 1)
    }

    /// The highest number of an attempt at any shard of a job.
    fn last_attempt(&self, job: JobId) -> AttemptNumber {
        self.added.verification.jobs.get(&job).map_or(1, |spot_checks| spot_checks.last_attempt.max(1))
    }

    /// What was taken back of a job, if the shard was part of it.
    pub(crate) fn recall_of(&self, job: JobId, shard: ShardIndex) -> Option<&Recall> {
        self.added.recalls.get(&job).filter(|recall| recall.shards.contains(shard))
    }

    /// Separates the shards whose first cells were taken back while an agent did the others: these start over. Gives the others.
    pub(super) fn without_partly_recalled(&mut self, job: JobId, shards: Vec<ShardIndex>) -> Vec<ShardIndex> {
        if self.added.recalls.get(&job).is_none_or(|recall| recall.partly_recalled.is_empty()) {
            return shards;
        }
        let (last_attempt, cause) = (self.last_attempt(job), self.batch.index);
        let recall = self.added.recalls.get_mut(&job).expect("looked up above");
        let (again, whole) = shards.into_iter().partition(|shard| recall.partly_recalled.remove(shard).is_some());
        let again = Runs::unsorted(again);
        recall.add(&again, last_attempt, cause);
        self.forget_spot_checks_of(job, &again);
        whole
    }

    /// Shards whose first cells were taken back, and whose last attempt ended, start over.
    pub(super) fn restart_partly_recalled(&mut self, job: JobId, shards: &Runs) {
        if self.added.recalls.get(&job).is_none_or(|recall| recall.partly_recalled.is_empty()) {
            return;
        }
        let recall = self.added.recalls.get_mut(&job).expect("looked up above");
        let again: Vec<ShardIndex> =
            shards.iter().filter(|shard| recall.partly_recalled.remove(shard).is_some()).collect();
        self.remove_partial_shards(job, again.into_iter());
    }
}
