//! State transitions of jobs.
//!
//! An *effect* is work that the leader does outside the rules, such as planning a stage or reducing the results to a
//! document. A project's *load* is the sum of some counters over its unfinished jobs. `self.pending_work` holds what
//! the current batch's decisions still have to handle. A *row* is the record of a task's final outcome.

use super::dependencies::Unmet;
use super::{
    Execution, Funding, Job, JobResult, JobState, Jobs, ProjectLoad, QuotaWait, RowOutcome, RunningEffect, Stage,
    TaskRow, TaskTimes,
};
use crate::adapter::Adapter;
use crate::cluster::Now;
use crate::demand::Demand;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AgentId, Credits, Digest, DurationMs, EffectStarted, EventIndex, Failure, JobChanged, JobId, JobReduced,
    JobSubmitted, ProjectId, RequestOrigin, TasksResumed, TasksReused, TransferId,
};

impl ProjectLoad {
    /// Returns what one job adds to the totals of its project's unfinished jobs, such as its running shards.
    fn of(job: &Job) -> ProjectLoad {
        if job.ended.is_some() {
            return ProjectLoad::default();
        }
        // Admission of new jobs counts the memory that waiting jobs are expected to need. Once a job is funded, its
        // `accumulator_bytes` replaces that estimate.
        let awaits_admission = job.funding.is_none() && job.awaited.is_empty();
        ProjectLoad {
            unfinished_count: 1,
            unplanned_count: (awaits_admission && job.stages.is_empty()).into(),
            dependency_count: job.submitted.after.len() as u64,
            remaining_count: job.shard_count - job.accepted_count,
            started_count: job.started_count,
            running_count: job.running_count(),
            accumulator_bytes: job.accumulator_bytes,
            expected_accumulator_bytes: if awaits_admission { job.expected_accumulator_bytes } else { 0 },
        }
    }

    /// Updates the project's totals after one job's contribution has changed from `old` to `new`.
    fn replace(&mut self, old: ProjectLoad, new: ProjectLoad) {
        macro_rules! replace_in_fields {
            ($($field:ident),*) => { *self = ProjectLoad { $($field: self.$field - old.$field + new.$field),* } };
        }
        replace_in_fields!(
            unfinished_count,
            unplanned_count,
            dependency_count,
            remaining_count,
            started_count,
            running_count,
            accumulator_bytes,
            expected_accumulator_bytes
        );
    }
}

/// When a project can fund the first of its jobs that is waiting for credits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fundability {
    /// The job can be decided now: either its credits can be reserved, or waiting cannot help any more and the job will
    /// fail.
    Now,
    /// The job may become affordable at midnight UTC, when the project's daily spending limit resets.
    PerhapsAfterMidnight,
    /// No job is waiting, or the job cannot be funded until another event happens, such as credits being added.
    NotNow,
}

impl Jobs {
    /// Changes a job, and updates the totals of its project's unfinished jobs to match.
    pub(super) fn update(&mut self, id: JobId, change: impl FnOnce(&mut Job)) {
        let job = self.jobs.get_mut(&id).expect("events refer only to existing jobs");
        let old = ProjectLoad::of(job);
        change(job);
        let new = ProjectLoad::of(job);
        if old != new {
            self.loads.get_or_default(job.project()).replace(old, new);
        }
    }

    /// Returns a job for a change that does not affect the totals in `ProjectLoad`. Any other change must use `update`.
    fn job_mut(&mut self, id: JobId) -> &mut Job {
        self.jobs.get_mut(&id).expect("events refer only to existing jobs")
    }

    /// Adds a submitted job and indexes it. `prices` is the version of the current price table.
    ///
    /// `input_names` has the name that each of the job's input blobs has now, and `by` is the request that submitted
    /// the job.
    pub(crate) fn submit(
        &mut self,
        e: &JobSubmitted,
        input_names: Arc<[Option<Arc<str>>]>,
        by: RequestOrigin,
        adapter: &dyn Adapter,
        prices: u32,
        now: Now,
    ) {
        let id = JobId::from_event(now.index);
        let policy = adapter.policy(&e.spec);
        let dependencies = e.after.iter().map(|dependency| dependency.job);
        // The job waits only for the dependencies that have not finished.
        let awaited: Arc<[JobId]> = dependencies.filter(|job| self.unfinished(*job).is_some()).collect();
        let job = Job {
            // A manifest lists further input files. Planning reads it, but a job that has to wait reads it beforehand,
            // so that the job references those files while it waits.
            needs_listing: !awaited.is_empty() && adapter.manifest(&e.spec).is_some(),
            awaited,
            submitted: Arc::new(e.clone()),
            input_names,
            by,
            allows_speculation: policy.allows_speculation,
            execution: Execution::new(policy, e),
            created_at: now.at,
            created_elapsed: now.elapsed,
            prices,
            expected_accumulator_bytes: adapter
                .reducer()
                .map_or(0, |reducer| reducer.accumulator_bytes_expected(&e.spec)),
            ..Job::default()
        };
        // The job is new, so it has contributed nothing to its project's load so far.
        self.loads.get_or_default(e.project).replace(ProjectLoad::default(), ProjectLoad::of(&job));
        self.jobs.insert(id, job);
        self.identify_program(id, adapter);
        self.set_deadline_indexed(id, true);
        self.by_project.insert((e.project, id));
        self.dependencies.add(id, &e.after);
        self.index_first_effect(id);
    }

    /// Records which program a job runs, if it has tasks.
    pub(crate) fn identify_program(&mut self, id: JobId, adapter: &dyn Adapter) {
        if let Some(adapter) = adapter.tasks() {
            let job = self.job_mut(id);
            job.tasks_mut().program = Some(adapter.program(&job.submitted.spec));
        }
    }

    /// Schedules the leader's first piece of work for a new job: reading its manifest of input files, or planning it.
    /// Nothing is scheduled while the job only has to wait for its dependencies.
    fn index_first_effect(&mut self, id: JobId) {
        let job = &self[id];
        let is_due = (job.needs_listing || job.awaited.is_empty()) && !self.outdated.contains(&id);
        self.effects.set_member((job.project(), id), is_due);
    }

    /// Records that the leader has read the job's manifest of input files ([`forge_event::EffectId::List`]), and
    /// schedules the job's planning unless it still waits for dependencies.
    pub(crate) fn finish_listing(&mut self, id: JobId) {
        self.end_effect(id);
        self.job_mut(id).needs_listing = false;
        self.index_first_effect(id);
    }

    /// Tells the jobs that are waiting for a job that it has finished, and releases its own dependencies.
    fn resolve_dependencies(&mut self, id: JobId, state: JobState, now: Now) {
        let submitted = self[id].submitted.clone();
        self.dependencies.remove(id, &submitted.after);
        for dependent in self.dependencies.dependents(id).collect::<Vec<_>>() {
            let accepts_failure =
                || self[dependent].submitted.after.iter().any(|after| after.job == id && after.accepts_failure);
            if state == JobState::Succeeded || accepts_failure() {
                self.update(dependent, |job| {
                    job.awaited = job.awaited.iter().copied().filter(|job| *job != id).collect()
                });
                // Make this event part of the dependent job's history.
                self.touch(dependent, now);
                // If that was its last dependency, the job is now due for planning.
                self.index_first_effect(dependent);
            } else {
                // The dependent job can never start. The rules find this record and fail that job.
                self.dependencies.set_unmet(dependent, Unmet { dependency: id, state, ended: now.index });
            }
        }
    }

    /// Records the current event as the job's most recent one.
    pub(crate) fn touch(&mut self, id: JobId, now: Now) {
        let job = self.job_mut(id);
        job.updated = now.index;
        job.updated_at = now.at;
    }

    /// Applies a client's changes to a job, and indexes its deadline again, since that may be among them.
    pub(crate) fn change(&mut self, e: &JobChanged, index: EventIndex) {
        self.set_deadline_indexed(e.job, false);
        self.job_mut(e.job).change(&e.changes, index);
        self.set_deadline_indexed(e.job, self[e.job].ended.is_none());
    }

    fn set_deadline_indexed(&mut self, id: JobId, is_indexed: bool) {
        if let Some(deadline) = self[id].deadline() {
            self.deadlines.set_member((deadline.elapsed, id), is_indexed);
            self.deadline_dates.set_member((deadline.at, id), is_indexed);
        }
    }

    pub(crate) fn start_effect(&mut self, e: &EffectStarted, started: EventIndex) {
        let EffectStarted { effect, try_number, node } = *e;
        self.job_mut(effect.job()).running = Some(RunningEffect { effect, try_number, node, started });
    }

    /// Ends the planning, manifest reading or result building that the leader is doing, or is due to do, for a job. If
    /// an outcome of that work arrives later, it is rejected.
    pub(crate) fn end_effect(&mut self, id: JobId) {
        self.job_mut(id).running = None;
        self.effects.remove(&(self[id].project(), id));
    }

    /// Adds a planned stage, which then waits for funding. Reused tasks count as done from the start.
    pub(crate) fn add_stage(&mut self, id: JobId, stage: Stage) {
        // The stage is the outcome of the job's planning effect.
        self.end_effect(id);
        self.update(id, |job| {
            job.shard_count += stage.shards.count();
            job.stages.push(stage);
            // Only a job of tasks reuses results, and it has a single stage, so these counters are still zero. A task
            // counts as *folded* once it has its row.
            if let reused_count @ 1.. = job.reused_task_count() {
                job.accepted_count = reused_count;
                job.folded_count = reused_count;
                job.tasks_mut().counts.succeeded = reused_count;
            }
        });
        // The funding queue keeps the job for as long as it lacks credits, whereas the pending work has this batch try
        // to fund the stage at once.
        self.set_unfunded(id, true);
        self.pending_work.planned.push(id);
    }

    /// Records that a job reuses the results of some tasks of an earlier job. `index` is the current event.
    ///
    /// Returns the rows (records of finished tasks) to store: one for each range of tasks, which refers to the earlier
    /// job's rows. Each task takes up one sequence number.
    pub(crate) fn reuse_tasks(&mut self, e: &TasksReused, index: EventIndex) -> Vec<TaskRow> {
        let reused = Arc::make_mut(&mut self.job_mut(e.job).reused);
        for range in &e.ranges {
            reused.tasks.push_run(range.tasks);
        }
        reused.changes.clone_from(&e.changes);
        let mut rows = Vec::new();
        for range in &e.ranges {
            rows.push(TaskRow::reference(e.job, *range, self.row_count + 1, index));
            self.row_count += range.tasks.count();
        }
        rows
    }

    pub(crate) fn resume_tasks(&mut self, e: &TasksResumed) {
        let reused = Arc::make_mut(&mut self.job_mut(e.job).reused);
        reused.checkpoints.extend_from_slice(&e.checkpoints);
        reused.undelivered_count = e.undelivered_count;
    }

    /// Changes what all of a job's tasks require of an agent.
    fn change_demand(&mut self, id: JobId, change: impl Fn(&mut Demand)) {
        for stage in &mut self.job_mut(id).stages {
            change(Arc::make_mut(&mut stage.demand));
        }
    }

    /// Adds a job to its project's queue of jobs that wait for credits, or removes it. In both cases, the job stops
    /// being marked as blocked by its own `max_credits`.
    fn set_unfunded(&mut self, id: JobId, is_unfunded: bool) {
        let job = &self[id];
        let is_new = job.funding.is_none();
        self.unfunded.set_member((job.project(), (is_new, id)), is_unfunded);
        self.capped.remove(&id);
    }

    /// Removes a job from its project's funding queue while it needs more than its `max_credits`, or puts it back.
    pub(crate) fn set_capped(&mut self, id: JobId, is_capped: bool) {
        self.set_unfunded(id, !is_capped);
        self.capped.set_member(id, is_capped);
    }

    /// Records when a project can fund its first unfunded job.
    pub(crate) fn set_fundability(&mut self, project: ProjectId, fundability: Fundability) {
        self.fundable.set_member(project, fundability == Fundability::Now);
        self.awaiting_midnight.set_member(project, fundability == Fundability::PerhapsAfterMidnight);
    }

    /// Records that credits have been reserved for the job's current stage, which costs `price`, and takes the job out
    /// of the queue for credits.
    pub(crate) fn fund_stage(&mut self, id: JobId, price: Credits, index: EventIndex) {
        self.set_unfunded(id, false);
        self.update(id, |job| {
            // A job's first funding creates the record, and later stages only add to its amount. `admitted` is a
            // placeholder until `admit` sets it.
            let no_funding = Funding { transfer: TransferId::from_event(index), amount: Credits(0), admitted: index };
            job.funding.get_or_insert(no_funding).amount.0 += price.0;
            // The stage's accumulator counts against the project's memory quota from now on.
            let (_, stage) = job.current_stage();
            job.accumulator_bytes += stage.accumulator_bytes;
        });
    }

    /// Records that the credits reserved for a job of tasks have grown or shrunk by `amount` micro-credits. The job
    /// must have been admitted.
    pub(crate) fn adjust_funding(&mut self, id: JobId, amount: i128) {
        let funding = self.job_mut(id).funding.as_mut().expect("the job is admitted");
        funding.amount.0 = funding.amount.0.saturating_add_signed(amount);
    }

    pub(crate) fn pin(&mut self, id: JobId, builds: Arc<[alloc::string::String]>) {
        self.job_mut(id).execution = Execution::BuiltIn { is_reproducible: false, builds };
    }

    pub(crate) fn set_blob_quota(&mut self, id: JobId, wait: QuotaWait) {
        self.job_mut(id).blob_quota = wait;
    }

    pub(crate) fn set_starved(&mut self, id: JobId, is_starved: bool) {
        self.job_mut(id).tasks_mut().is_starved = is_starved;
        self.set_unfunded(id, is_starved);
    }

    /// Updates the measured run times of a job's tasks, and decides again whether the tasks are short enough to be sent
    /// to agents before a CPU is free.
    pub(crate) fn time_tasks(&mut self, id: JobId, change: impl FnOnce(&mut TaskTimes)) {
        let job = self.job_mut(id);
        change(&mut job.tasks_mut().times);
        let demand = &job.stages[0].demand;
        let sharing = demand.sharing_if(job.task_times().are_worth_prefetching());
        if demand.sharing != sharing {
            self.change_demand(id, |demand| demand.sharing = sharing);
        }
    }

    pub(crate) fn admit(&mut self, id: JobId, now: Now) {
        let job = self.job_mut(id);
        job.state = JobState::Queued;
        job.funding.as_mut().expect("credit.reserved precedes job.admitted").admitted = now.index;
        job.admitted_at = Some(now.at);
    }

    /// Adjusts what a job has been charged, in micro-credits.
    pub(crate) fn charge(&mut self, id: JobId, amount: i128) {
        let job = self.job_mut(id);
        job.charged = job.charged.saturating_add_signed(amount);
    }

    pub(crate) fn usage_mut(&mut self, id: JobId) -> &mut super::UsageSummary {
        &mut self.job_mut(id).tasks_mut().usage
    }

    pub(crate) fn count_wrong_results(&mut self, id: JobId, count: u64) {
        self.job_mut(id).wrong_result_count += count;
    }

    /// Counts the tasks of `row`, the record of their final outcome, as finished, and gives the row its sequence
    /// number.
    pub(crate) fn finish_tasks(&mut self, row: &mut TaskRow) {
        let job = self.job_mut(row.job);
        job.finish_added_tasks(row.batch);
        let count = row.batch.count();
        // Tasks have no aggregate to be folded into, so a task counts as folded once it has its row.
        job.folded_count += count;
        let counts = &mut job.tasks_mut().counts;
        match row.outcome {
            RowOutcome::Cancelled => counts.cancelled += count,
            _ if row.has_succeeded => counts.succeeded += count,
            _ => counts.failed += count,
        }
        // Sequence numbers start at 1. Each task takes up one, and the row has that of its first task.
        row.sequence = self.row_count + 1;
        self.row_count += count;
    }

    /// Schedules what follows once a job's tasks or shards have finished. If too many tasks have failed, or the job is
    /// complete but some tasks did not succeed, the job is marked to end without success. Otherwise, if the stage is
    /// complete, the next stage is planned or the result document is built.
    ///
    /// `index` is the current event.
    pub(crate) fn conclude(&mut self, id: JobId, index: EventIndex) {
        let job = &self[id];
        let has_too_many_failures = job
            .tasks()
            .and_then(|tasks| tasks.policy.max_failures)
            .is_some_and(|max| job.task_counts().failed >= max.max(1));
        let is_complete_without_success =
            job.is_complete() && job.task_counts().failed + job.task_counts().cancelled > 0;
        if has_too_many_failures || is_complete_without_success {
            // Mark the job as due to fail or be cancelled, and keep the first event that made it so.
            self.with_failed_tasks.get_or_insert_with(id, || index);
        } else if job.is_complete() {
            self.finish_stage(id);
        }
    }

    /// Notes that an attempt was recorded on disk, so that `has_records_on_disk` holds even if no task has finished.
    pub(crate) fn count_attempt_record(&mut self) {
        self.row_count = self.row_count.max(1);
    }

    /// Excludes an agent from a job's tasks, or ends its exclusion. An agent whose result other agents have outvoted in
    /// this job stays excluded.
    pub(crate) fn set_excluded(&mut self, id: JobId, agent: AgentId, is_excluded: bool) {
        let is_excluded = is_excluded || self[id].has_outvoted(agent);
        self.change_demand(id, |Demand { excluded, .. }| match excluded.binary_search(&agent) {
            Err(index) if is_excluded => excluded.insert(index, agent),
            Ok(index) if !is_excluded => drop(excluded.remove(index)),
            _ => {}
        });
    }

    /// Changes the providers that may compute a job of a built-in kind.
    pub(crate) fn set_providers(&mut self, id: JobId, providers: Option<crate::demand::Providers>) {
        self.change_demand(id, |demand| demand.providers = providers);
    }

    pub(crate) fn set_evidence(&mut self, id: JobId, evidence: Digest) {
        self.job_mut(id).evidence = evidence;
    }

    /// Holds back a job whose stage is complete until its spot checks are done.
    pub(crate) fn await_verification(&mut self, id: JobId) {
        self.end_effect(id);
        self.with_failed_tasks.remove(&id);
        self.job_mut(id).state = JobState::Verifying;
    }

    /// Schedules the work that follows a completed stage: planning the next stage or, after the last stage, building
    /// the result document.
    fn finish_stage(&mut self, id: JobId) {
        let job = self.job_mut(id);
        job.state = if job.has_next_stage() { JobState::Running } else { JobState::Reducing };
        self.effects.insert((self[id].project(), id));
    }

    /// Discards all stages after `last_valid`. If `held` is given, it becomes the job's reserved amount again.
    pub(crate) fn discard_stages_after(&mut self, id: JobId, last_valid: u16, held: Option<Credits>) {
        self.update(id, |job| {
            for stage in &mut job.stages[usize::from(last_valid) + 1..] {
                // Clear `last` as well, so that the job plans new stages to replace the discarded ones.
                stage.discarded = true;
                stage.last = false;
                job.accumulator_bytes -= core::mem::take(&mut stage.accumulator_bytes);
            }
            if let (Some(funding), Some(held)) = (&mut job.funding, held) {
                funding.amount = held;
            }
        });
    }

    /// Discards all stages of a job whose kind an upgrade has changed, and lists the job as outdated.
    pub(crate) fn discard_all_stages(&mut self, id: JobId) {
        self.end_effect(id);
        self.set_unfunded(id, false);
        self.outdated.insert(id);
        self.update(id, |job| {
            if let Execution::BuiltIn { builds, .. } = &mut job.execution {
                *builds = Arc::default();
            }
            let Some(funding) = &mut job.funding else {
                // No shard has been assigned, so the new plan can use the same numbers.
                job.stages = Vec::new();
                job.shard_count = 0;
                return;
            };
            funding.amount = Credits(0);
            for stage in &mut job.stages {
                stage.discarded = true;
                stage.last = false;
                stage.accumulator_bytes = 0;
            }
            // The shards of discarded stages count as done.
            job.accepted_count = job.shard_count;
            job.folded_count = job.shard_count;
            job.started_count = 0;
            job.accumulator_bytes = 0;
            if matches!(job.state, JobState::Verifying | JobState::Reducing) {
                job.state = JobState::Running;
            }
        });
    }

    /// Returns the oldest job that an upgrade has stopped, and that has yet to be planned again.
    pub(crate) fn first_outdated(&self) -> Option<JobId> {
        self.outdated.first().copied()
    }

    /// Gives an outdated job this release's version of its kind and of its spec, and schedules its planning.
    pub(crate) fn replan(&mut self, id: JobId, adapter_version: u16, spec: Vec<u8>) {
        let submitted = Arc::make_mut(&mut self.job_mut(id).submitted);
        submitted.adapter_version = adapter_version;
        submitted.spec = spec;
        self.outdated.remove(&id);
        self.index_first_effect(id);
    }

    pub(crate) fn set_result(&mut self, e: &JobReduced, unchecked_agents: Arc<[AgentId]>, reduced: EventIndex) {
        self.end_effect(e.job);
        let [document, summary] = [&e.document, &e.summary].map(|bytes| bytes.as_deref().map(Into::into));
        let JobReduced { digest, bytes, .. } = *e;
        self.job_mut(e.job).result = Some(JobResult { digest, bytes, document, summary, reduced, unchecked_agents });
        self.pending_work.reduced.push(e.job);
    }

    /// Moves a job to a final state. `error` is `None` exactly if the job succeeded.
    pub(crate) fn finish(&mut self, id: JobId, state: JobState, error: Option<Failure>, now: Now) {
        self.end_effect(id);
        self.set_unfunded(id, false);
        self.set_deadline_indexed(id, false);
        self.with_failed_tasks.remove(&id);
        self.outdated.remove(&id);
        self.resolve_dependencies(id, state, now);
        // The job records the head of the log after this batch, which is known only once the batch is complete.
        self.pending_work.ended.push(id);
        self.update(id, |job| {
            job.state = state;
            job.ended = Some(now.index);
            job.ended_at = Some(now.at);
            job.paused = None;
            job.started_count = 0;
            // An open job accepts no more tasks once it has ended.
            job.execution.close();
            job.awaited = Arc::default();
            if error.is_some() {
                job.result = None;
            }
            job.error = error;
        });
    }

    /// Stores in a finished job the log's position and digest (`head`) at the end of the batch that finished it. See
    /// [`Job::record_ending`].
    pub(crate) fn record_ending(&mut self, id: JobId, head: forge_event::Head) {
        self.job_mut(id).record_ending(head);
    }

    pub(crate) fn set_retire_after(&mut self, delay: Option<DurationMs>) {
        self.retire_after = delay.or(self.retire_after);
    }

    /// Records whether a finished job is *settled*: no event can change it any more, so it may be moved from the state
    /// to disk.
    pub(crate) fn set_settled(&mut self, id: JobId, is_settled: bool) {
        self.settled.set_member((self[id].ended_at.expect("the job has finished"), id), is_settled);
    }

    /// Removes and returns a finished job that no event can change any more, so that it can be stored on disk.
    pub(crate) fn retire(&mut self, id: JobId) -> Job {
        let mut job = self.jobs.remove(&id).expect("events refer only to existing jobs");
        // A job that was stopped may still have additions whose tasks never finished.
        job.stages.retain(|stage| stage.added.is_none());
        let was_settled = job.ended_at.is_some_and(|at| self.settled.remove(&(at, id)));
        assert!(was_settled, "only a settled job can retire");
        self.by_project.remove(&(job.project(), id));
        self.retired_max = self.retired_max.max(Some(id));
        // A deleted job has to retire in the batch that deleted it, which has now happened.
        self.pending_work.deleted.remove(&id);
        job
    }

    /// Puts a job that was moved to disk back into a reader's private copy of the state. See
    /// [`World::reinstate`](crate::World::reinstate).
    pub(crate) fn reinstate(&mut self, id: JobId, job: Job) {
        self.jobs.insert(id, job);
    }

    /// Changes a job's record and nothing else, if there is such a job. This is only for a
    /// [`Chronicle`](crate::export::Chronicle), whose state is never folded.
    pub(crate) fn sketch(&mut self, id: JobId, change: impl FnMut(&mut Job)) {
        self.jobs.get_mut(&id).into_iter().for_each(change);
    }

    /// Like [`Jobs::sketch`], but removes the record.
    pub(crate) fn forget_sketch(&mut self, id: JobId) {
        self.jobs.remove(&id);
    }
}
