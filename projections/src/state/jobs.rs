//! Jobs, their stages, and the effects (planning, reducing) that the hub runs for them.

use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

named! {
    /// A job's state in the API.
    #[derive(Default)]
    pub enum JobState {
        #[default]
        Planning = "planning",
        Queued = "queued",
        Running = "running",
        Reducing = "reducing",
        Succeeded = "succeeded",
        Failed = "failed",
        Cancelled = "cancelled",
        /// All results are there, and some are being computed again.
        Verifying = "verifying",
        /// What [`World::state_of`](crate::World::state_of) gives for a paused job. [`Job::state`] never has it.
        Paused = "paused",
    }
}

impl JobState {
    pub fn is_final(self) -> bool {
        matches!(self, JobState::Succeeded | JobState::Failed | JobState::Cancelled)
    }
}

/// A planned stage.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Stage {
    pub shards: Run,
    pub plan_body: Arc<[u8]>,
    pub planned: EventIndex,
    /// Whether this is the job's last stage.
    pub last: bool,
    /// Upper bound of the stage's accumulator, counted against the project's budget. Units: bytes.
    pub accumulator_bytes: u64,
    /// Time of a usual shard by the family's cost model. Units: nanoseconds.
    pub shard_cost_ns: u64,
}

impl Stage {
    /// A shard's number within the stage, from 0.
    pub fn local(&self, shard: ShardIndex) -> ShardIndex {
        shard - self.shards.first
    }
}

/// Credits that were moved from the project to the job's escrow.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Hold {
    /// The first `credit.held`.
    pub transfer: TransferId,
    pub amount: Credits,
    /// The `job.admitted`.
    pub admitted: EventIndex,
    /// Version of the price table that the job was admitted under.
    pub prices: u32,
    pub rate: Rate,
}

/// An effect without an outcome yet.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct RunningEffect {
    pub effect: EffectId,
    pub try_number: u8,
    pub node: NodeId,
    pub started: EventIndex,
}

/// The result document.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct JobResult {
    pub version: u32,
    pub digest: Digest,
    pub bytes: u64,
    pub document: Option<Arc<[u8]>>,
    /// The `job.reduced`.
    pub reduced: EventIndex,
}

/// Why a job failed or was cancelled.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Failure {
    /// Kebab-case: one of the constants below, or an effect's own code.
    pub code: String,
    /// For people. The log records this text as part of a decision, so other words here are another policy.
    pub detail: String,
}

impl Failure {
    pub const DEADLINE: &str = "deadline-exceeded";
    pub const ATTEMPTS: &str = "attempts-exhausted";
    pub const EXCEPTIONS: &str = "too-many-exceptions";
    pub const QUOTA: &str = "quota-exceeded";
    pub const NO_PRICE: &str = "no-price";
    pub const CRASHED: &str = "effect-crashed";
    pub const ACCUMULATOR_TOO_LARGE: &str = "mid-state-budget-exceeded";
    /// Never recorded: the job waits until other jobs free the memory.
    pub(crate) const ACCUMULATOR_BUDGET_TAKEN: &str = "mid-state-budget-taken";
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Job {
    /// What the client asked for, with its later changes.
    pub submitted: Arc<JobSubmitted>,
    pub by: RequestOrigin,
    pub created_at: Timestamp,
    pub updated: EventIndex,
    pub updated_at: Timestamp,
    pub state: JobState,
    pub stages: Vec<Stage>,
    pub running: Option<RunningEffect>,
    pub hold: Option<Hold>,
    /// Shards planned so far, all stages.
    pub shard_count: u64,
    /// Shards that were assigned at least once and have no accepted result. 0 once the job has ended.
    pub started_count: u64,
    /// Shards with an accepted result.
    pub accepted_count: u64,
    /// Shards whose result is signed and folded into an accumulator.
    pub folded_count: u64,
    /// Leases that agents hold, also for checks and backups.
    pub in_flight_count: u64,
    pub failed_attempt_count: u64,
    /// Usual time from assignment to acceptance: a moving median, or before version 3 of the policy a mean. Units: 1/16 ms.
    pub(crate) turnaround_16ms: u64,
    pub error: Option<Failure>,
    pub result: Option<JobResult>,
    /// Hash chain over the events that accepted or voided results: BLAKE3(previous ‖ event bytes), from 32 zero bytes.
    pub evidence: Digest,
    /// The event that ended the job.
    pub ended: Option<EventIndex>,
    /// Charged so far. Units: micro-credits.
    pub charged: u128,
    /// Expected size of the first stage's accumulator. Units: bytes. Not in snapshots, see `transitions/restore.rs`.
    #[serde(skip)]
    pub expected_accumulator_bytes: u64,
}

impl Job {
    pub fn project(&self) -> ProjectId {
        self.submitted.project
    }

    /// Whether the results of all shards planned so far are folded.
    pub fn is_complete(&self) -> bool {
        self.hold.is_some() && self.folded_count == self.shard_count
    }

    /// Shards without a result that agents have now. Checks are left out, because clients must not learn of them.
    pub fn running_count(&self) -> u64 {
        self.in_flight_count.min(self.started_count)
    }

    /// Planned shards without a result that no agent has now. 0 once the job is over.
    pub fn queued_count(&self) -> u64 {
        match self.state.is_final() {
            true => 0,
            false => self.shard_count.saturating_sub(self.accepted_count).saturating_sub(self.running_count()),
        }
    }

    pub fn stage_of(&self, shard: ShardIndex) -> Option<&Stage> {
        self.stages.get(usize::from(self.stage_number_of(shard)))
    }

    /// The number of a shard's stage; the number of stages if the job has no such shard.
    pub(crate) fn stage_number_of(&self, shard: ShardIndex) -> u16 {
        self.stages.partition_point(|stage| stage.shards.last < shard) as u16
    }

    /// Estimated time until all planned shards have results. `None` before the first result, and while further stages are unknown.
    ///
    /// Shards that take a time t, of which n are computed at once, end at the rate n/t (Little's law). Units: ms.
    pub fn remaining_ms(&self) -> Option<u64> {
        let left = self.shard_count.saturating_sub(self.accepted_count);
        let is_known = self.running_count() > 0 && self.turnaround_16ms > 0 && !self.has_next_stage();
        let total = u128::from(left) * u128::from(self.turnaround_16ms) / 16;
        is_known.then(|| u64::try_from(total / u128::from(self.running_count())).unwrap_or(u64::MAX))
    }

    /// Whether another stage must be planned after the current one.
    pub fn has_next_stage(&self) -> bool {
        self.stages.last().is_none_or(|stage| !stage.last)
    }
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Jobs {
    pub jobs: CowMap<JobId, Job>,
    /// Jobs by project.
    pub by_project: CowMap<(ProjectId, JobId), ()>,
    /// Jobs that need an effect: plan the next stage, or reduce.
    pub(crate) effects: CowMap<JobId, ()>,
    /// Jobs whose next stage is planned but has no credits held yet. They wait for credits or for accumulator memory.
    pub(crate) waiting: CowMap<(ProjectId, JobId), ()>,
    /// Projects that can pay for their first waiting job now.
    pub(crate) payable: CowMap<ProjectId, ()>,
    /// Open jobs by deadline.
    pub(crate) deadlines: CowMap<(Timestamp, JobId), ()>,
    /// `effects` by project, so that projects take turns. Not in snapshots, see `transitions/restore.rs`.
    #[serde(skip)]
    pub effects_due: CowMap<(ProjectId, JobId), ()>,
    /// `waiting` in the order of payment. Jobs that are not admitted yet (`true`) come after admitted ones, which can only
    /// end and free what they hold if their next stage runs. Not in snapshots.
    #[serde(skip)]
    pub(crate) unpaid: CowMap<(ProjectId, bool, JobId), ()>,
}

impl Jobs {
    pub(crate) fn add_effect(&mut self, project: ProjectId, job: JobId) {
        self.effects.insert(job, ());
        self.effects_due.insert((project, job), ());
    }

    pub(crate) fn remove_effect(&mut self, project: ProjectId, job: JobId) {
        self.effects.remove(&job);
        self.effects_due.remove(&(project, job));
    }

    pub(crate) fn add_unpaid(&mut self, project: ProjectId, is_new: bool, job: JobId) {
        self.waiting.insert((project, job), ());
        self.unpaid.insert((project, is_new, job), ());
    }

    /// False if the job did not wait.
    pub(crate) fn remove_unpaid(&mut self, project: ProjectId, is_new: bool, job: JobId) -> bool {
        self.unpaid.remove(&(project, is_new, job));
        self.waiting.remove(&(project, job)).is_some()
    }

    /// Whether a job's next stage waits for credits or for accumulator memory.
    pub fn is_unpaid(&self, id: JobId, job: &Job) -> bool {
        self.unpaid.contains(&(job.project(), job.hold.is_none(), id))
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[
            self.jobs.root(),
            self.by_project.root(),
            self.effects.root(),
            self.waiting.root(),
            self.payable.root(),
            self.deadlines.root(),
        ])
    }
}
