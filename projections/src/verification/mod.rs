//! Verification: spot checks, trust levels and recalls. See `hub/docs/explanation/verification.md`.
//!
//! This module holds the state. The rules that need other subsystems, such as choosing an agent for a spot check, are
//! in `rules/builtin` and `rules/tasks`.
//!
//! An *anchor* is an agent that the operator trusts. A *verdict* is an event that finds an agent wrong, and it
//! *recalls* the earlier results that rest on that agent. A result is *decisive* if it determines the size or price of
//! later stages, or is its stage's only result.

mod recalls;
mod report;
mod spot_checks;
mod trust;

pub use recalls::{Recall, Recalls};
pub use report::{JobChecks, RecentChecks};
pub(crate) use spot_checks::Candidate;
pub use spot_checks::{SignedResult, SpotCheck, SpotChecks};
pub use trust::{Reputation, Trust, TrustLevelChange};

use crate::adapter::{ProgramId, Reliance};
use crate::agents::Agent;
use crate::collections::CowMap;
use crate::digest::impl_root;
use crate::jobs::{Job, TaskRow};
use forge_event::{
    AgentId, Contribution, EventIndex, JobId, ProjectId, ProviderId, TrustLevel, VerificationChanged,
    VerificationSetting, Verify,
};
use serde::{Deserialize, Serialize};

/// Once one of a provider's agents has been proven wrong, at least this percentage of the results of its other agents
/// is spot-checked for a while.
const WATCHED_PERCENT: u32 = 50;
/// An agent is checked at `WATCHED_PERCENT` until this many of its results in a row have been confirmed.
const WATCHED_FOR: u32 = 40;
/// Maximum number of findings that a project remembers of one agent being wrong about one program. Beyond that, a
/// finding casts doubt on all of the agent's results in the project, whatever their program.
const PROGRAM_MARKS_MAX: usize = 16_384;

/// Returns the spot checks that a client orders and pays for, as a percentage of the job's results. The project's
/// verification budget pays for the standard ones.
pub fn ordered_checks_percent(verify: Option<Verify>) -> u32 {
    match verify {
        None | Some(Verify::None | Verify::Standard) => 0,
        Some(Verify::Critical) => 100,
        Some(Verify::Redundant { percent }) => percent.into(),
        Some(Verify::Quorum { agree }) => 100 * u32::from(agree - 1),
    }
}

/// Returns the spot checks that a stage's price quote includes, as a percentage of its results: those that the client
/// has ordered. It is at least 100 if the results are decisive, for example because they determine the size or price of
/// later stages, unless the client has turned verification off.
pub fn quoted_checks_percent(verify: Option<Verify>, reliance: Reliance) -> u32 {
    let is_confirmed = reliance.needs_confirmation() && verify != Some(Verify::None);
    ordered_checks_percent(verify).max(if is_confirmed { 100 } else { 0 })
}

/// Returns how many different providers have to compute each shard, or `None` if any agents will do.
pub(crate) fn providers_needed(verify: Option<Verify>) -> Option<u8> {
    match verify? {
        Verify::Quorum { agree } => Some(agree),
        Verify::Critical => Some(2),
        _ => None,
    }
}

/// The state of verification.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Verification {
    /// Only the settings that an operator has changed.
    settings: CowMap<VerificationSetting, u32>,
    trust: Trust,
    spot_checks: SpotChecks,
    recalls: Recalls,
    /// The counts of spot checks of each unfinished job, and of each succeeded job until it leaves the replicated
    /// state.
    jobs: CowMap<JobId, JobChecks>,
    /// The last event in which each agent was outvoted about each of a project's programs. It casts doubt on that
    /// agent's earlier results of that program.
    #[serde(default)]
    program_marks: CowMap<(ProjectId, (AgentId, ProgramId)), EventIndex>,
    /// Like `program_marks`, but casting doubt on an agent's results of all of a project's programs. It is used once
    /// the project has reached `PROGRAM_MARKS_MAX`.
    #[serde(default)]
    marks: CowMap<(ProjectId, AgentId), EventIndex>,
    recent: RecentChecks,
}

impl_root!(Verification { settings, trust, spot_checks, recalls, jobs, program_marks, marks; recent });

/// What a spot check has found out about the result that it was chosen for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CheckOutcome {
    Confirmed,
    Wrong,
}

impl Verification {
    /// Returns the operator's value for a setting, or its default.
    pub fn setting(&self, setting: VerificationSetting) -> u32 {
        self.settings.get(&setting).copied().unwrap_or(setting.default_value())
    }

    /// Returns the reputations of agents and providers.
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Returns the open spot checks.
    pub fn spot_checks(&self) -> &SpotChecks {
        &self.spot_checks
    }

    /// Returns the results that have been recalled from unfinished jobs.
    pub fn recalls(&self) -> &Recalls {
        &self.recalls
    }

    /// Returns the counts of an unfinished or succeeded job's spot checks, which are all zero for any other job.
    pub fn of_job(&self, id: JobId) -> JobChecks {
        self.jobs.get(&id).copied().unwrap_or_default()
    }

    /// Returns the latest event that has cast doubt on a job's results or inputs, by finding that an agent which
    /// contributed to them was wrong. Returns `None` if there is no such event.
    ///
    /// This needs only the job's record and the list of such events, so finished jobs never have to be updated when an
    /// agent is found wrong.
    pub fn recalled_at(&self, job: &Job) -> Option<EventIndex> {
        // No verdict depends on the job's ID.
        let contributions = job.contributions(JobId::default()).chain(job.input_contributions().iter().copied());
        contributions.filter_map(|contribution| self.recall_of(job.project(), &contribution)).max()
    }

    /// Returns the oldest job that is the source of one of these contributions, among those whose agent has since been
    /// found wrong.
    pub fn recalled_source(&self, project: ProjectId, contributions: &[Contribution]) -> Option<JobId> {
        let recalled = contributions.iter().filter(|contribution| self.recall_of(project, contribution).is_some());
        recalled.map(|contribution| contribution.source).min()
    }

    /// Returns the latest event that has found a contribution's agent wrong since the contribution was made, or `None`
    /// if the contribution is not in doubt.
    pub fn recall_of(&self, project: ProjectId, contribution: &Contribution) -> Option<EventIndex> {
        let Contribution { agent, has_tasks, program, since, .. } = *contribution;
        let verdict =
            if has_tasks { self.verdict_for_tasks(project, agent, program) } else { self.trust.last_verdict(agent) };
        verdict.filter(|verdict| *verdict > since)
    }

    /// Returns whether a task's success is recalled, because an agent that has computed or confirmed it has been found
    /// wrong since the task began.
    pub fn is_marked(&self, project: ProjectId, row: &TaskRow) -> bool {
        let mut started = row.start.map(|start| start.index);
        // A row does not say when its checkpoints were saved, so those count from the job's submission.
        if !row.resumed_from.is_empty() {
            let (job, _) = row.ran_as();
            // A job's ID is the index of the event that submitted it.
            started = Some(EventIndex(job.0));
        }
        // `None` sorts before every event. An agent without a verdict therefore never matches, and any verdict matches
        // a row whose start is unknown.
        row.has_succeeded
            && row.contributors().any(|agent| self.verdict_for_tasks(project, agent, row.program) > started)
    }

    /// Returns the last event that casts doubt on an agent's results of a project's program. In that event, the agent
    /// was outvoted about this program, was found wrong in a job of a built-in kind, or was declared dishonest by an
    /// operator.
    pub fn verdict_for_tasks(
        &self,
        project: ProjectId,
        agent: AgentId,
        program: Option<ProgramId>,
    ) -> Option<EventIndex> {
        let of_program = program.and_then(|program| self.program_marks.get(&(project, (agent, program))));
        of_program.max(self.marks.get(&(project, agent))).copied().max(self.trust.last_verdict(agent))
    }

    /// Returns, for each agent that has been found wrong, the last such finding that may cast doubt on the results of a
    /// project's tasks.
    pub fn verdicts_in(&self, project: ProjectId) -> alloc::collections::BTreeMap<AgentId, EventIndex> {
        let of_programs = self.program_marks.of(project).map(|((agent, _), verdict)| (agent, verdict));
        let mut verdicts = alloc::collections::BTreeMap::new();
        for (agent, verdict) in of_programs.chain(self.marks.of(project)).chain(self.trust.verdicts()) {
            let last = verdicts.entry(*agent).or_insert(*verdict);
            *last = (*verdict).max(*last);
        }
        verdicts
    }

    pub(crate) fn mark_results(&mut self, project: ProjectId, agent: AgentId, program: ProgramId, verdict: EventIndex) {
        if self.program_marks.of(project).count() < PROGRAM_MARKS_MAX {
            self.program_marks.insert((project, (agent, program)), verdict);
        } else {
            self.marks.insert((project, agent), verdict);
        }
    }

    pub(crate) fn forget_project(&mut self, project: ProjectId) {
        self.program_marks.take_of(project);
        self.marks.take_of(project);
    }

    /// Returns the percentage of a trusted agent's results that are checked in a job with this verification mode,
    /// whoever pays for it. It is above 100 if several agents check each result.
    pub fn checks_percent(&self, verify: Option<Verify>) -> u32 {
        match verify {
            None | Some(Verify::Standard) => self.setting(VerificationSetting::StandardPercent),
            Some(_) => ordered_checks_percent(verify),
        }
    }

    /// Returns the percentage of an agent's results in a job that are checked.
    pub(crate) fn sampling_percent(&self, job: &Job, id: AgentId, agent: &Agent) -> u32 {
        let verify = job.submitted.verify;
        let reputation = &self.trust[id];
        // A result is chosen at most once, even if several agents then check it.
        let wanted_percent = self.checks_percent(verify).min(100);
        let is_standard = matches!(verify, None | Some(Verify::Standard));
        // Check an agent more often for a while if one of its provider's agents was proven wrong. They tend to be wrong
        // together, and one that rarely lies can pass the few checks of quarantine.
        let is_watched =
            !agent.anchor && self.trust.strikes(agent.provider) > 0 && reputation.confirmed_in_row < WATCHED_FOR;
        match reputation.trust_level {
            TrustLevel::Quarantined | TrustLevel::Removed => 100,
            // An anchor's results are not sampled, because they are the reference that others are compared with.
            TrustLevel::Trusted if agent.anchor && is_standard => 0,
            _ if is_watched && wanted_percent > 0 => wanted_percent.max(WATCHED_PERCENT),
            _ => wanted_percent,
        }
    }

    // Trust, spot checks and recalls are exposed for mutation, because no invariant spans them and each keeps its own
    // fields private.
    pub(crate) fn trust_mut(&mut self) -> &mut Trust {
        &mut self.trust
    }

    pub(crate) fn spot_checks_mut(&mut self) -> &mut SpotChecks {
        &mut self.spot_checks
    }

    pub(crate) fn recalls_mut(&mut self) -> &mut Recalls {
        &mut self.recalls
    }

    pub(crate) fn change_settings(&mut self, e: &VerificationChanged) {
        for (setting, value) in &e.settings {
            self.settings.insert(*setting, *value);
        }
    }

    /// Adds the outcome of a spot check to the sample that error bounds are computed from.
    ///
    /// A result from quarantine is left out: all of those are checked, so they would bias the sample.
    pub(crate) fn record_outcome(&mut self, result: &SignedResult, outcome: CheckOutcome) {
        if !self.trust[result.agent].was_suspect_at(result.received) {
            self.recent.add(outcome == CheckOutcome::Wrong);
        }
    }

    /// Counts a lost dispute as a wrong result although it was not proven, so that error bounds stay conservative.
    pub(crate) fn record_lost_dispute(&mut self) {
        self.recent.add(true);
    }

    /// Adds to the number of a job's results that have been confirmed.
    pub(crate) fn count_confirmed(&mut self, id: JobId, count: u64) {
        self.jobs.get_or_default(id).confirmed_count += count;
    }

    /// Subtracts confirmations that no longer count from those of a job.
    pub(crate) fn count_withdrawn(&mut self, id: JobId, count: u64) {
        let checks = self.jobs.get_or_default(id);
        checks.confirmed_count = checks.confirmed_count.saturating_sub(count);
    }

    /// Adds to the number of a job's spot checks that were due, but could not be carried out.
    pub(crate) fn count_missed(&mut self, id: JobId, count: u64) {
        self.jobs.get_or_default(id).missed_count += count;
    }

    /// Records the final counts of a succeeded job's spot checks, and drops the rest of its verification state.
    ///
    /// `provider_count` is the number of providers that computed the result. `is_unconfirmed` says that a result which
    /// had to be confirmed was computed by only one provider, and not by an agent that the operator trusts (an anchor).
    pub(crate) fn job_succeeded(&mut self, id: JobId, job: &Job, provider_count: u32, is_unconfirmed: bool) {
        let mut checks = self.of_job(id);
        checks.confirmed_count = checks.confirmed_count.min(job.shard_count);
        checks.provider_count = provider_count;
        checks.is_unconfirmed = is_unconfirmed;
        // Copy the cluster's recent check statistics, from which the job's error bound is computed. They do not apply
        // to a job that had no checks of its own and whose results may legitimately differ between agents.
        if job.has_tasks() {
            // For a job of tasks, only its own checks say anything about its program, so the cluster's statistics are
            // not used.
            let counts = job.task_verification().map(|verification| verification.counts).unwrap_or_default();
            checks.confirmed_count = job.confirmed_task_count();
            checks.missed_count = counts.skipped + counts.empty;
            checks.recent = RecentChecks { count: checks.confirmed_count, wrong_count: 0 };
        } else if job.is_reproducible() || checks.confirmed_count + checks.missed_count > 0 {
            checks.recent = self.recent;
        }
        // `remove_job` drops the running tally too, so the final one is inserted afterwards. It stays until the job
        // retires.
        self.remove_job(id);
        self.jobs.insert(id, checks);
    }

    /// Drops the verification state of an agent that no unfinished job refers to. Any finding that the agent was wrong
    /// is kept.
    pub(crate) fn forget_agent(&mut self, id: AgentId, provider: ProviderId) {
        self.trust.forget_agent(id, provider);
        self.spot_checks.forget_agent(id);
    }

    /// See [`World::reinstate`](crate::World::reinstate).
    pub(crate) fn reinstate(&mut self, id: JobId, checks: JobChecks) {
        self.jobs.insert(id, checks);
    }

    pub(crate) fn remove_job(&mut self, id: JobId) {
        self.jobs.remove(&id);
        self.trust.forget_reruns(id);
        self.spot_checks.remove_job(id);
        self.recalls.remove_job(id);
    }
}
