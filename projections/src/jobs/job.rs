//! The record of one job.

use super::Reused;
use super::{BoundStage, Execution, Stage, TaskCounts, TaskTimes, Tasks};
use crate::adapter::{Adapter, Adapters, ProgramId, Reliance};
use crate::demand::Demand;
use crate::rejection::Rejection;
use alloc::borrow::Cow;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AgentId, Clocks, Credits, Digest, DurationMs, EffectId, Elapsed, EventIndex, Failure, Head, JobChange, JobId,
    JobLimit, JobSubmitted, NodeId, ProjectId, RequestOrigin, Reuse, ShardIndex, Timestamp, TransferId, Verify,
};
use serde::{Deserialize, Serialize};

pub use forge_contract::states::JobState;

/// The credits reserved for a job.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Funding {
    /// The first `credit.reserved` event.
    pub transfer: TransferId,
    /// The total price of the stages that have been funded and not discarded. For a job of tasks, what it has been
    /// charged plus what is still reserved for it.
    pub amount: Credits,
    /// The `job.admitted` event.
    pub admitted: EventIndex,
}

/// Work that the leader has started for a job outside the rules, such as planning a stage or building the result
/// document, and whose outcome is not in the log yet.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct RunningEffect {
    pub effect: EffectId,
    pub try_number: u8,
    pub node: NodeId,
    pub started: EventIndex,
}

/// A job's result document.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct JobResult {
    pub digest: Digest,
    pub bytes: u64,
    /// The inline document, or `None` if it is stored as a blob.
    #[serde(serialize_with = "forge_event::byte_string::optional")]
    pub document: Option<Arc<[u8]>>,
    /// The encoded one-line summary for job lists, if the document is stored as a blob. See
    /// [`forge_event::JobReduced::summary`].
    #[serde(serialize_with = "forge_event::byte_string::optional")]
    pub summary: Option<Arc<[u8]>>,
    /// The `job.reduced` event.
    pub reduced: EventIndex,
    /// The agents that contributed results which no independent agent has confirmed, in ascending order. An independent
    /// agent is one that the operator trusts, or one of another provider. See [`Job::contributions`].
    pub unchecked_agents: Arc<[AgentId]>,
}

/// Where a job ended in the log, and what it had cost by then. This is kept so that the job's receipt can state both
/// even after that part of the log has been deleted.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Ending {
    /// The log's position and digest after the event batch that finished the job.
    pub head: Head,
    /// What the job had been charged at that point. Later events may still add charges for stopped attempts, or refund
    /// results that were never signed.
    pub charged: Credits,
}

/// Whether a job is waiting for room in its project's blob quota.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct QuotaWait {
    pub is_awaited: bool,
    /// The event with which the latest wait began or ended.
    pub changed: EventIndex,
}

impl QuotaWait {
    /// Returns whether the job has waited at any time after event `index`.
    pub(crate) fn was_awaited_since(self, index: EventIndex) -> bool {
        self.is_awaited || self.changed > index
    }
}

/// A job, finished or not.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Job {
    /// The submission, with the client's later changes applied.
    pub submitted: Arc<JobSubmitted>,
    /// The name that each of `submitted.inputs` had at submission.
    pub input_names: Arc<[Option<Arc<str>>]>,
    pub reused: Arc<Reused>,
    #[serde(default)]
    pub lineage: Arc<super::Lineage>,
    pub by: RequestOrigin,
    pub execution: Execution,
    pub allows_speculation: bool,
    pub created_at: Timestamp,
    pub created_elapsed: Elapsed,
    /// When the job's first shards were queued.
    #[serde(default)]
    pub admitted_at: Option<Timestamp>,
    /// The job's last event, which may come after its end.
    pub updated: EventIndex,
    pub updated_at: Timestamp,
    /// The event that finished the job.
    pub ended: Option<EventIndex>,
    pub ended_at: Option<Timestamp>,
    /// Where the job ended in the log. It is set at the end of the event batch that finished the job, and stays `None`
    /// if that batch was written in an earlier format of the log.
    #[serde(default)]
    pub ending: Option<Arc<Ending>>,
    pub state: JobState,
    /// The event that paused the job, while it is unfinished and paused.
    pub paused: Option<EventIndex>,
    #[serde(default)]
    pub blob_quota: QuotaWait,
    /// The dependencies that an unfinished job is still waiting for, in the order of `submitted.after`. The job is not
    /// planned until this list is empty.
    pub awaited: Arc<[JobId]>,
    /// Whether the leader still has to read the job's manifest, a list of further input files ([`EffectId::List`]).
    pub needs_listing: bool,
    /// The planned stages. An open job also has one stage for each request that added tasks, until those tasks have
    /// finished.
    pub stages: Vec<Stage>,
    pub running: Option<RunningEffect>,
    /// The version of the price table at submission, which applies to all stages.
    pub prices: u32,
    /// The credits reserved for the job. `None` until the job has been admitted.
    #[serde(rename = "hold")]
    pub funding: Option<Funding>,

    /// Shards planned so far, over all stages.
    pub shard_count: u64,
    /// Shards that have been assigned at least once and have no accepted result. 0 once the job has finished.
    pub started_count: u64,
    /// Shards with an accepted result.
    pub accepted_count: u64,
    /// The number of shards whose result has been signed and merged into the job's aggregate or, in a job of tasks, the
    /// number of tasks with a final outcome.
    pub folded_count: u64,
    /// Leases that agents hold, including those for spot checks and speculative attempts.
    pub in_flight_count: u64,
    pub failed_attempt_count: u64,

    /// Moving median of the time from assignment to acceptance, in sixteenths of a millisecond.
    pub(crate) turnaround_16ms: u64,
    /// Results that failed validation, plus spot checks in which agents disagreed.
    pub wrong_result_count: u64,
    pub error: Option<Failure>,
    pub result: Option<JobResult>,
    /// Hash chain over the events that accepted or voided results: BLAKE3(previous ‖ event), starting from zeros.
    pub evidence: Digest,
    /// Micro-credits charged so far.
    pub charged: u128,
    /// Sum of [`Stage::accumulator_bytes`] over the funded stages that have not been discarded.
    pub accumulator_bytes: u64,
    /// The estimated memory for the first stage's running aggregate of results. It counts against the project's quota
    /// until that stage is funded.
    pub expected_accumulator_bytes: u64,
}

impl Job {
    /// Returns the submitter's folder and user if the job's tasks run in place, that is, directly in that folder on a
    /// shared disk.
    pub fn in_place(&self) -> Option<&crate::adapter::UserFolder> {
        self.tasks()?.policy.consent.in_place.as_ref()
    }

    /// Returns the project that the job belongs to.
    pub fn project(&self) -> ProjectId {
        self.submitted.project
    }

    /// Records where the job ended and what it had cost. `head` is the log's position and digest after the event batch
    /// that finished the job.
    pub(crate) fn record_ending(&mut self, head: Head) {
        self.ending = Some(Arc::new(Ending { head, charged: Credits(self.charged) }));
    }

    /// Applies a client's changes, which the event `index` has recorded.
    pub(crate) fn change(&mut self, changes: &[JobChange], index: EventIndex) {
        let submitted = Arc::make_mut(&mut self.submitted);
        for change in changes {
            match change {
                JobChange::Name(name) => submitted.name = name.clone(),
                JobChange::Label(name, value) => {
                    submitted.labels.retain(|(existing, _)| existing != name);
                    if let Some(value) = value {
                        submitted.labels.push((name.clone(), value.clone()));
                    }
                    submitted.labels.sort_unstable();
                }
                JobChange::Priority(priority) => submitted.priority = *priority,
                JobChange::Limit(limit, amount) => submitted.limits.set(*limit, *amount),
                // A job that is paused already keeps the event that first paused it.
                JobChange::Paused(true) => self.paused = self.paused.or(Some(index)),
                JobChange::Paused(false) => self.paused = None,
                JobChange::TimeLimit(limit) => self.execution.raise_time_limit(*limit),
                JobChange::Closed => self.execution.close(),
            }
        }
    }

    /// Returns the state of a job of tasks, or `None` for a built-in kind.
    pub fn tasks(&self) -> Option<&Tasks> {
        match &self.execution {
            Execution::Tasks(tasks) => Some(tasks),
            Execution::BuiltIn { .. } => None,
        }
    }

    pub(super) fn tasks_mut(&mut self) -> &mut Tasks {
        let Execution::Tasks(tasks) = &mut self.execution else { panic!("the job must have tasks") };
        tasks
    }

    /// Returns whether the job runs the client's own code, as opposed to a built-in kind.
    pub fn has_tasks(&self) -> bool {
        self.tasks().is_some()
    }

    /// Returns whether the client can still add tasks to the job. See [`Tasks::accepts_more`].
    pub fn accepts_tasks(&self) -> bool {
        self.tasks().is_some_and(|tasks| tasks.accepts_more)
    }

    /// Returns whether the job starts no shards, because it is paused or is waiting for room in its project's blob
    /// quota.
    pub fn is_paused_or_over_quota(&self) -> bool {
        self.paused.is_some() || self.blob_quota.is_awaited
    }

    /// Returns whether the job has tasks to start, but not enough reserved credits for the next one. See
    /// [`Tasks::is_starved`].
    pub fn is_starved(&self) -> bool {
        self.tasks().is_some_and(|tasks| tasks.is_starved)
    }

    /// Returns the number of finished tasks by outcome, which are all 0 for a built-in kind.
    pub fn task_counts(&self) -> TaskCounts {
        self.tasks().map(|tasks| tasks.counts).unwrap_or_default()
    }

    /// Returns whether the job's shards require a GPU.
    pub fn uses_gpu(&self) -> bool {
        self.stages.first().is_some_and(|stage| stage.demand.required.gpu.is_some())
    }

    /// Returns the ID of the program that a job of tasks runs. Returns `None` for a built-in kind, and for a job that
    /// had already finished when the state was converted from an earlier format.
    pub fn program(&self) -> Option<ProgramId> {
        self.tasks()?.program
    }

    pub(crate) fn task_times(&self) -> TaskTimes {
        self.tasks().map(|tasks| tasks.times).unwrap_or_default()
    }

    /// Returns whether the job's results are spot-checked, and can be discarded if their agent is proven wrong. That is
    /// true of all built-in kinds, and of jobs of tasks that ask for verification.
    pub fn is_verifiable(&self) -> bool {
        !self.has_tasks() || self.task_verification().is_some()
    }

    /// Returns whether all honest agents return identical bytes for a shard.
    pub fn is_reproducible(&self) -> bool {
        matches!(self.execution, Execution::BuiltIn { is_reproducible: true, .. })
    }

    /// Returns the exact software builds, such as one build of `ffmpeg`, that every agent of this job must use. It is
    /// empty if the job is not tied to any.
    pub(crate) fn builds(&self) -> &[String] {
        match &self.execution {
            Execution::BuiltIn { builds, .. } => builds,
            Execution::Tasks(_) => &[],
        }
    }

    /// Checks that a client can still act on the job. `action` describes the request in the error.
    ///
    /// # Errors
    /// [`Rejection::InvalidTransition`] if the job has finished.
    pub fn require_unfinished(&self, action: &str) -> Result<(), Rejection> {
        let Some(ended) = self.ended else { return Ok(()) };
        let reason = alloc::format!("it already finished at index {ended} ({})", self.state.name());
        Err(Rejection::invalid_transition(action, reason))
    }

    /// Checks that tasks can be added to the job now.
    ///
    /// # Errors
    /// If no tasks can be added to the job now, for example because it has finished.
    pub fn require_room_for_tasks(&self) -> Result<(), Rejection> {
        self.require_unfinished("add tasks")?;
        let reason = match self {
            _ if !self.accepts_tasks() => "the job was not submitted as open, or has been closed",
            Job { funding: None, .. } => "the job has not started yet",
            _ => return Ok(()),
        };
        Err(Rejection::invalid_transition("add tasks", reason))
    }

    /// Returns the state that clients see. A paused job is reported as such while it still has shards to start, and
    /// one that is waiting for its dependencies as queued.
    pub fn reported_state(&self) -> JobState {
        let can_pause = matches!(self.state, JobState::Planning | JobState::Queued | JobState::Running);
        match self.paused {
            Some(_) if can_pause => JobState::Paused,
            _ if self.is_awaiting_dependencies() => JobState::Queued,
            _ => self.state,
        }
    }

    /// Returns whether the job is unfinished and some of its dependencies are not met yet.
    pub fn is_awaiting_dependencies(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Returns whether every shard planned so far has its final result, and no more tasks can be added. The job may
    /// still have further stages to plan.
    pub fn is_complete(&self) -> bool {
        !self.accepts_tasks() && self.funding.is_some() && self.folded_count == self.shard_count
    }

    /// Returns whether the leader must record an `effect.started` event before it runs `effect`, such as planning a
    /// stage of this job. That event lets the hub reject the outcome of an earlier try, whose inputs may have changed.
    ///
    /// An unverified job of tasks mostly needs no such event, because nothing that its effects read can change while
    /// they are due.
    pub fn needs_start_of(&self, effect: EffectId) -> bool {
        if self.is_verifiable() || self.running.is_some() {
            return true;
        }
        // What a job takes over from its dependencies is recorded in parts, while its plan is running.
        !self.submitted.after.is_empty() && !matches!(effect, EffectId::Reduce { .. })
    }

    /// Returns the number of tasks whose results are reused from an earlier job. It is 0 until the job has been
    /// planned.
    pub fn reused_task_count(&self) -> u64 {
        self.reused.tasks.count().min(self.shard_count)
    }

    /// Returns the number of tasks that a recheck leaves out, or 0 for any other job. A *recheck* reruns a sample of
    /// another job's tasks, and exists only in a state that was converted from an earlier format. The tasks left out
    /// count as done, but have no outcome.
    pub fn skipped_count(&self) -> u64 {
        let Some(recheck) = &self.submitted.recheck else { return 0 };
        self.shard_count.saturating_sub(recheck.tasks.len() as u64)
    }

    /// Returns the earlier job whose task results this job reuses, and the setting that says which results are reused.
    pub fn reused_dependency(&self) -> Option<(JobId, Reuse)> {
        self.submitted.after.iter().find_map(|after| Some((after.job, after.reuse?)))
    }

    /// Returns the job from whose checkpoints this one starts.
    pub fn resumed_dependency(&self) -> Option<JobId> {
        self.submitted.after.iter().find(|after| after.resumes).map(|after| after.job)
    }

    /// Returns whether the job's first stage is known to be its only one.
    pub fn is_single_stage(&self) -> bool {
        self.stages.first().is_some_and(|stage| stage.last)
    }

    /// Returns whether another stage has to be planned after the current one.
    pub fn has_next_stage(&self) -> bool {
        self.stages.last().is_none_or(|stage| !stage.last)
    }

    /// Returns the number of shards that agents are working on. Spot checks are excluded, since clients must not see
    /// them.
    pub fn running_count(&self) -> u64 {
        self.in_flight_count.min(self.started_count)
    }

    /// Returns the number of planned shards that have neither a result nor an agent. 0 once the job has finished.
    pub fn queued_count(&self) -> u64 {
        if self.state.is_final() {
            0
        } else {
            self.shard_count.saturating_sub(self.accepted_count).saturating_sub(self.running_count())
        }
    }

    /// Estimates the time until all shards of a built-in kind have results, by Little's law.
    ///
    /// Returns `None` before the first result and while later stages are still unplanned.
    pub fn remaining_ms(&self) -> Option<u64> {
        if self.running_count() == 0 || self.turnaround_16ms == 0 || self.has_next_stage() {
            return None;
        }
        // Each running shard takes one turnaround, so the time left is the turnarounds of all remaining shards, divided
        // by the number that run at once.
        let remaining_count = self.shard_count.saturating_sub(self.accepted_count);
        // The turnaround is stored in sixteenths of a millisecond.
        let total_ms = u128::from(remaining_count) * u128::from(self.turnaround_16ms) / 16;
        Some(u64::try_from(total_ms / u128::from(self.running_count())).unwrap_or(u64::MAX))
    }

    /// Returns the typical time from assignment to acceptance, or 0 before the first result.
    pub fn turnaround_ms(&self) -> u64 {
        self.turnaround_16ms / 16
    }

    /// Returns the stages that have not been discarded, with their numbers. Later plans and the result derive from
    /// these.
    pub fn valid_stages(&self) -> impl Iterator<Item = (u16, &Stage)> {
        (0..).zip(&self.stages).filter(|(_, stage)| !stage.discarded)
    }

    /// Returns a shard's stage, or `None` if the shard has not been planned or belongs to an addition that has
    /// finished.
    pub fn stage_of(&self, shard: ShardIndex) -> Option<&Stage> {
        self.stages.get(usize::from(self.stage_number_of(shard))).filter(|stage| stage.shards.first <= shard)
    }

    /// Returns what a shard demands of its agent.
    ///
    /// # Panics
    /// If the shard has not been planned.
    pub fn demand(&self, shard: ShardIndex) -> Cow<'_, Demand> {
        self.stage_or_first(shard).expect("the shard has been planned").demand_of(shard)
    }

    /// Returns whether a shard's result matters so much that it has to come from an anchor (an agent that the operator
    /// trusts), or be confirmed by another provider's agent.
    pub(crate) fn is_decisive(&self, shard: ShardIndex) -> bool {
        self.submitted.verify != Some(Verify::None)
            && self.stage_of(shard).is_some_and(|stage| stage.reliance.needs_confirmation())
    }

    /// Returns whether a shard's result says what an agent has found in files on a volume.
    pub(crate) fn is_observed(&self, shard: ShardIndex) -> bool {
        self.stage_of(shard).is_some_and(|stage| stage.reliance == Reliance::Observed)
    }

    /// Returns whether every result has to be confirmed, however long that takes.
    pub(crate) fn is_critical(&self) -> bool {
        matches!(self.submitted.verify, Some(Verify::Quorum { .. } | Verify::Critical))
    }

    /// Returns whether the job has yet to be tied to particular software builds. A job whose results are not
    /// bit-reproducible uses the builds of its first agent for all shards, so this is true while no shard is leased or
    /// done.
    pub(crate) fn is_unpinned(&self) -> bool {
        matches!(self.execution, Execution::BuiltIn { is_reproducible: false, .. })
            && self.stages.iter().position(|stage| !stage.discarded).is_some_and(|first| first + 1 == self.stages.len())
            // The shards of discarded stages count as accepted.
            && self.accepted_count + self.in_flight_count == u64::from(self.current_stage().1.shards.first)
    }

    /// Returns how long a task may run. Returns `None` for a shard of a built-in kind, or one that has not been
    /// planned.
    pub fn time_limit(&self, shard: ShardIndex) -> Option<DurationMs> {
        let tasks = self.tasks()?;
        let stage = self.stage_or_first(shard)?;
        // A stage can give each task its own limit, in seconds. Otherwise all tasks have the job's limit.
        let submitted_limit = match &stage.needs.time_limit_s {
            Some(limits) => DurationMs(u64::from(limits.of(stage.local(shard))) * 1000),
            None => tasks.policy.metering.time_limit,
        };
        Some(submitted_limit.max(tasks.raised_time_limit.unwrap_or_default()))
    }

    /// Returns how many more leases the job's `max_concurrency` allows, or `None` if it has no such limit.
    pub fn concurrency_left(&self) -> Option<u64> {
        Some(self.submitted.limits.get::<u64>(JobLimit::MaxConcurrency)?.saturating_sub(self.running_count()))
    }

    /// Returns how many tasks to batch into each of the job's next leases.
    pub(crate) fn batch_size(&self) -> u32 {
        let Some(tasks) = self.tasks() else { return 1 };
        // A job that limits `agent_retries` is not batched: if a batch is lost, nobody knows which of its tasks have
        // had an attempt. Nor is a verified job, which compares each task.
        if self.is_verifiable() || self.submitted.limits.get::<u16>(JobLimit::AgentRetries).is_some() {
            return 1;
        }
        tasks.times.batch_size().min(tasks.policy.batch_size_max)
    }

    /// Returns the number of a shard's stage, or the number of stages if there is no such shard.
    ///
    /// For tasks that were added to an open job, the number is only the stage's current position in `stages`. It
    /// changes when earlier added tasks finish, so it must not be stored.
    pub(crate) fn stage_number_of(&self, shard: ShardIndex) -> u16 {
        self.stages.partition_point(|stage| stage.shards.last < shard) as u16
    }

    /// Returns the most recently planned stage and its number.
    ///
    /// # Panics
    /// If no stage has been planned.
    pub(crate) fn current_stage(&self) -> (u16, &Stage) {
        let stage = self.stages.last().expect("the job has a plan");
        (self.stages.len() as u16 - 1, stage)
    }

    /// Returns the cost model's run time for a typical shard of the current stage.
    pub(crate) fn shard_cost_ns(&self) -> u64 {
        self.stages.last().map_or(0, |stage| stage.shard_cost_ns)
    }

    /// Returns when the job fails unless it has finished, both as a date and in elapsed time.
    pub(crate) fn deadline(&self) -> Option<Clocks> {
        let created = Clocks { at: self.created_at, elapsed: self.created_elapsed };
        self.submitted.limits.deadline_ms().map(|ms| created.after(DurationMs(ms)))
    }

    /// Returns how long the job stays open for more tasks while its client is inactive.
    pub fn idle_timeout(&self) -> Option<DurationMs> {
        self.submitted.limits.get(JobLimit::IdleTimeout).map(DurationMs)
    }

    /// Returns whether the shards of a stage may read or write blobs. If not, everything that they need and produce
    /// travels in their assignments and results.
    pub fn uses_blobs(&self, stage: &Stage, adapter: &dyn Adapter) -> bool {
        self.has_tasks()
            || !self.submitted.inputs.is_empty()
            || adapter.shard_uploads(stage.spec(&self.submitted), &stage.plan_body, 0).blobs > 0
    }

    /// Returns the adapter of an unfinished job: the code that plans, checks and aggregates its kind of job. It is
    /// newer than the job's own version until an upgrade has had the job planned again.
    ///
    /// # Panics
    /// If this build lacks the kind. [`World::check_unfinished_jobs`](crate::World::check_unfinished_jobs) and
    /// [`World::fold`](crate::World::fold) rule that out for unfinished jobs, but a finished job may outlive its
    /// adapter.
    pub(crate) fn adapter<'a>(&self, adapters: &'a dyn Adapters) -> &'a dyn Adapter {
        Job::adapter_of(&self.submitted, adapters)
    }

    /// Like [`Job::adapter`], for a job that is being submitted.
    pub(crate) fn adapter_of<'a>(e: &JobSubmitted, adapters: &'a dyn Adapters) -> &'a dyn Adapter {
        let adapter = adapters.adapter(&e.kind, e.adapter_version).or_else(|| adapters.newest(&e.kind));
        adapter.expect("every unfinished job has an adapter")
    }

    /// Returns a stage of an unfinished job together with the job's spec and the code that aggregates the stage's
    /// results.
    pub(crate) fn bind<'a>(&'a self, stage: u16, adapters: &'a dyn Adapters) -> BoundStage<'a> {
        BoundStage {
            reducer: self.adapter(adapters).reducer(),
            spec: &self.submitted.spec,
            stage: &self.stages[usize::from(stage)],
        }
    }
}
