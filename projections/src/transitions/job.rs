//! Jobs from submission to their end, with their stages and effects.

use super::spot_check::are_comparable;
use crate::adapter::{Adapters, Plan};
use crate::aggregator::StoredAccumulator;
use crate::digest::digest_of;
use crate::jobs::{Failure, Job, JobResult, JobState, RunningEffect, Stage};
use crate::price::PriceUnit;
use crate::scheduler::{JobWork, UnassignedRun};
use crate::state::{Inputs, PendingFailure, World};
use crate::verification::{JobSpotChecks, RecentChecks};
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use forge_event::*;

impl World {
    pub(super) fn job_submitted(&mut self, by: Option<&RequestOrigin>, e: &JobSubmitted, adapters: &dyn Adapters) {
        let index = self.batch.index;
        let id = JobId::from_event(index);
        let adapter = adapters.adapter(&e.kind, e.adapter_version);
        let expected_accumulator_bytes = adapter.map_or(0, |adapter| adapter.accumulator_bytes_expected(&e.spec));
        let job = Job {
            submitted: Arc::new(e.clone()),
            by: by.copied().unwrap_or_default(),
            created_at: self.at,
            updated: index,
            updated_at: self.at,
            expected_accumulator_bytes,
            ..Job::default()
        };
        self.added.budgets.submitted(e.project, self.at);
        self.jobs.jobs.insert(id, job);
        self.jobs.by_project.insert((e.project, id), ());
        self.jobs.add_effect(e.project, id);
        if let Some(project) = self.projects.projects.get_mut(&e.project) {
            project.open_count += 1;
            project.unplanned_count += 1;
            project.expected_accumulator_bytes += expected_accumulator_bytes;
        }
        if let Some(ms) = e.limits.deadline_ms {
            self.jobs.deadlines.insert((self.at.after(DurationMs(ms)), id), ());
        }
        self.batch.set_project(e.project);
    }

    pub(super) fn effect_started(&mut self, e: &EffectStarted) {
        let started = self.batch.index;
        let job = self.touch(e.effect.job());
        job.running = Some(RunningEffect { effect: e.effect, try_number: e.try_number, node: e.node, started });
    }

    pub(super) fn effect_failed(&mut self, e: &EffectFailed) {
        let job = e.effect.job();
        self.touch(job).running = None;
        let failure = Failure { code: e.code.clone(), detail: e.detail.clone() };
        self.batch.pending_failures.push(PendingFailure { job, cause: self.batch.index, failure });
    }

    pub(super) fn stage_planned(&mut self, e: &StagePlanned, adapters: &dyn Adapters) {
        let index = self.batch.index;
        let submitted = self.job(e.job).submitted.clone();
        let adapter = adapters
            .adapter(&submitted.kind, submitted.adapter_version)
            .expect("a job is admitted only with a family that this program has");
        let plan = Plan { shard_count: e.shards.count(), body: e.plan_body.clone(), last: e.last };
        let accumulator_bytes = adapter.accumulator_bytes_max(&submitted.spec, &plan);
        let shard_cost_ns = adapter.shard_cost_ns(&submitted.spec, &plan);
        let accumulator = StoredAccumulator::new(adapter.new_accumulator(&submitted.spec, &e.plan_body));
        let job = self.touch(e.job);
        let (is_first, is_new, project) = (job.stages.is_empty(), job.hold.is_none(), job.project());
        job.running = None;
        job.shard_count += e.shards.count();
        job.stages.push(Stage {
            shards: e.shards,
            plan_body: e.plan_body.clone().into(),
            planned: index,
            last: e.last,
            accumulator_bytes,
            shard_cost_ns,
        });
        if let Some(project) = self.projects.projects.get_mut(&project) {
            project.remaining_count += e.shards.count();
            project.unplanned_count -= u64::from(is_first);
        }
        self.aggregator.accumulators.insert((e.job, e.stage), accumulator);
        if self.price_of(e.job).is_some_and(|(_, price)| price.unit == PriceUnit::CoreSecond) {
            self.accounting.costs.insert((e.job, e.stage), adapter.shard_costs(&submitted.spec, &plan));
        }
        self.added.recalls.remove(&e.job);
        self.jobs.remove_effect(project, e.job);
        self.jobs.add_unpaid(project, is_new, e.job);
        // The job may be older than the first one that waited so far.
        self.update_payable(project);
        self.batch.planned.push(e.job);
    }

    pub(super) fn job_admitted(&mut self, e: &JobAdmitted) {
        let index = self.batch.index;
        let job = self.touch(e.job);
        let project = job.project();
        job.state = JobState::Queued;
        let hold = job.hold.as_mut().expect("credit.held comes just before job.admitted");
        hold.admitted = index;
        let submitted = job.submitted.clone();
        let stage = job.stages.last().expect("only a planned job is admitted");
        let (shards, planned) = (stage.shards, stage.planned);
        self.jobs.remove_unpaid(project, true, e.job);
        self.remove_expected_accumulator(e.job);
        let shape = self.shape_of(&submitted.requirements);
        self.added.numbers.shapes.add(shape);
        let work = JobWork {
            project,
            shape,
            priority: submitted.priority,
            unassigned: alloc::vec![UnassignedRun { next: shards.first, last: shards.last, origin: index }],
            retries: Default::default(),
            accepted: Default::default(),
            partial_shards: Default::default(),
        };
        self.scheduler.work.insert(e.job, work);
        if !submitted.inputs.is_empty() && self.batch.rules_version >= RulesVersion(4) {
            self.note_inputs(e.job, &submitted);
        }
        self.enqueue(e.job);
        self.update_payable(project);
        self.batch.because(planned);
    }

    fn note_inputs(&mut self, job: JobId, submitted: &JobSubmitted) {
        let blobs = submitted.inputs.iter().filter_map(|digest| self.projects.blobs.get(submitted.project, digest));
        let bytes: u64 = blobs.map(|blob| blob.bytes).sum();
        let inputs = Inputs { set: digest_of(&submitted.inputs), blob_bytes: bytes / submitted.inputs.len() as u64 };
        self.added.placement.set_inputs(job, inputs);
    }

    pub(super) fn job_reduced(&mut self, e: &JobReduced) {
        let reduced = self.batch.index;
        let job = self.touch(e.job);
        let project = job.project();
        job.running = None;
        job.result = Some(JobResult {
            version: e.version,
            digest: e.digest,
            bytes: e.bytes,
            document: e.document.as_deref().map(Into::into),
            reduced,
        });
        self.jobs.remove_effect(project, e.job);
        e.outputs.iter().for_each(|digest| self.projects.blobs.keep(project, *digest));
        self.batch.reduced.push(e.job);
    }

    pub(super) fn job_cancel_requested(&mut self, e: &JobCancelRequested) {
        self.batch.cancels.push((self.batch.index, e.clone()));
        self.touch(e.job);
    }

    pub(super) fn job_succeeded(&mut self, e: &JobSucceeded, adapters: &dyn Adapters) {
        let job = self.job(e.job);
        let reduced = job.result.as_ref().map_or(self.batch.index, |r| r.reduced);
        let confirmed_count = job.shard_count.saturating_sub(e.structural);
        let spot_checks = self.added.verification.jobs.get(&e.job).cloned().unwrap_or_default();
        let was_checked = self.batch.rules_version >= RulesVersion(4) && confirmed_count + spot_checks.missed_count > 0;
        let is_checked = was_checked || are_comparable(&self.job(e.job).submitted, adapters);
        let recent = if is_checked { self.added.verification.recent } else { RecentChecks::default() };
        if confirmed_count + spot_checks.missed_count + recent.count > 0 {
            self.added
                .verification
                .of_succeeded
                .insert(e.job, JobSpotChecks { confirmed_count, recent, ..spot_checks });
        }
        if self.batch.rules_version >= RulesVersion(7) {
            let agents = self.added.partitions.agents_of(e.job).filter(|agent| !self.is_removed(*agent));
            let providers: BTreeSet<ProviderId> = agents.map(|agent| self.agent(agent).provider).collect();
            self.added.provider_counts.insert(e.job, providers.len() as u32);
        }
        self.end_job(e.job, JobState::Succeeded);
        self.batch.because(reduced);
    }

    pub(super) fn job_recalled(&mut self, e: &JobRecalled) {
        self.touch(e.job);
        let mut spot_checks = self.added.verification.of_succeeded.get(&e.job).cloned().unwrap_or_default();
        spot_checks.recalled = Some(self.batch.index);
        self.added.verification.of_succeeded.insert(e.job, spot_checks);
        let verdict = self.batch.forfeits.iter().find(|(_, agent)| *agent == e.agent);
        self.batch.because(verdict.expect("only a verdict recalls a job").0);
    }

    pub(super) fn job_failed(&mut self, e: &JobFailed) {
        let cause = self.cause_of_failure(e);
        self.end_job(e.job, JobState::Failed);
        self.job_mut(e.job).error = Some(Failure { code: e.code.clone(), detail: e.detail.clone() });
        self.batch.because(cause);
    }

    /// Follows from the log alone, so that a follower names the cause that the leader had.
    fn cause_of_failure(&self, e: &JobFailed) -> EventIndex {
        let submitted = EventIndex(e.job.0);
        if let Some(pending) = self.batch.pending_failures.iter().find(|pending| pending.job == e.job) {
            return pending.cause;
        }
        match e.code.as_str() {
            Failure::DEADLINE => submitted,
            Failure::QUOTA | Failure::NO_PRICE | Failure::ACCUMULATOR_TOO_LARGE => {
                self.job(e.job).stages.last().map_or(submitted, |stage| stage.planned)
            }
            // Too many attempts, or an error that the family calls permanent.
            _ => self.batch.requeued.filter(|(job, _)| *job == e.job).map_or(submitted, |(_, ended)| ended),
        }
    }

    pub(super) fn job_cancelled(&mut self, e: &JobCancelled) {
        let requested = self.batch.cancels.iter().find(|(_, asked)| asked.job == e.job).map(|(at, _)| *at);
        self.end_job(e.job, JobState::Cancelled);
        let reason = e.reason.clone().unwrap_or_default();
        self.job_mut(e.job).error = Some(Failure { code: "cancelled".into(), detail: reason });
        self.batch.because(requested.unwrap_or(EventIndex(e.job.0)));
    }

    /// Once a job is admitted or over, its project no longer counts the expected size of its first accumulator.
    fn remove_expected_accumulator(&mut self, id: JobId) {
        let job = self.job(id);
        let (project, bytes) = (job.project(), job.expected_accumulator_bytes);
        if let Some(project) = self.projects.projects.get_mut(&project) {
            project.expected_accumulator_bytes -= bytes;
        }
    }

    /// Ends a job and frees everything it holds, except its leases: `decide` revokes those.
    fn end_job(&mut self, id: JobId, state: JobState) {
        if self.job(id).state == JobState::Planning {
            self.remove_expected_accumulator(id);
        }
        let index = self.batch.index;
        let job = self.touch(id);
        let (project, is_new) = (job.project(), job.hold.is_none());
        job.state = state;
        job.ended = Some(index);
        job.running = None;
        if state != JobState::Succeeded {
            job.result = None;
        }
        let (started, remaining) = (core::mem::take(&mut job.started_count), job.shard_count - job.accepted_count);
        let is_unplanned = job.stages.is_empty();
        let has_leases = job.in_flight_count > 0;
        let stages = job.stages.len() as u16;
        let deadline = job.submitted.limits.deadline_ms.map(|ms| job.created_at.after(DurationMs(ms)));
        let waits = self.jobs.remove_unpaid(project, is_new, id);
        let accumulator_bytes = self.charged_accumulator_bytes(id, waits);
        if let Some(deadline) = deadline {
            self.jobs.deadlines.remove(&(deadline, id));
        }
        self.jobs.remove_effect(project, id);
        (0..stages).for_each(|stage| self.remove_results(project, (id, stage)));
        self.added.earlier_stages.planned_on.take_of(id);
        self.added.earlier_stages.costs_after.take_of(id);
        self.added.recalls.remove(&id);
        self.added.paused.remove(&id);
        self.update_project(project, |project| {
            project.open_count -= 1;
            project.unplanned_count -= u64::from(is_unplanned);
            project.remaining_count -= remaining;
            project.accumulator_bytes -= accumulator_bytes;
            project.started_count -= started;
        });
        self.remove_blobs_of(id, project);
        self.remove_work(id);
        if waits {
            self.update_payable(project);
        }
        if has_leases {
            self.scheduler.ended_jobs.insert(id, ());
        }
    }

    /// Frees the results of a stage, and the costs of its shards.
    pub(super) fn remove_results(&mut self, project: ProjectId, stage: (JobId, u16)) {
        self.aggregator.accumulators.remove(&stage);
        self.accounting.costs.remove(&stage);
        self.added.partitions.remove_stage(project, stage);
        self.added.vacant_partitions.take_of(stage);
    }

    /// What a job counts for in its project's accumulator budget. A stage that waits for credits does not count yet.
    fn charged_accumulator_bytes(&self, id: JobId, waits: bool) -> u64 {
        let job = self.job(id);
        let stages = if job.hold.is_some() { job.stages.as_slice() } else { &[] };
        let charged = stages.len() - usize::from(waits && !stages.is_empty());
        stages[..charged].iter().map(|stage| stage.accumulator_bytes).sum()
    }
}
