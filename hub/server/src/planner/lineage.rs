//! Collects the agents behind the rows and the inputs that a job takes from earlier jobs.

use super::effect::Context;
use crate::records::job_files::FinishedJob;
use forge_event::{AgentId, Contribution, EffectFailure, EventIndex, JobId, LineageRecorded, ProgramId, ProjectId};
use forge_projections::TaskRow;
use forge_projections::jobs::Job;
use forge_projections::verification::Verification;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The earliest contribution of each agent to each program. A verdict that recalls a later one recalls this one too.
#[derive(Default)]
struct Contributions(BTreeMap<(AgentId, bool, Option<ProgramId>), Contribution>);

impl Contributions {
    fn extend(&mut self, contributions: impl Iterator<Item = Contribution>) {
        for new in contributions {
            let earliest = self.0.entry((new.agent, new.has_tasks, new.program)).or_insert(new);
            if new.since < earliest.since {
                *earliest = new;
            }
        }
    }

    /// Returns as many as a job can keep: first those that are recalled, and then the most recent.
    fn bounded(&self, verification: &Verification, project: ProjectId) -> Vec<Contribution> {
        let mut all = Vec::from_iter(self.0.values().copied());
        all.sort_by_cached_key(|one| Reverse((verification.recall_of(project, one), one.since)));
        all.truncate(LineageRecorded::CONTRIBUTIONS_MAX);
        all
    }
}

/// What a job that is being planned takes from earlier jobs.
#[derive(Default)]
pub(super) struct Lineage {
    job: JobId,
    project: ProjectId,
    reused: Contributions,
    confirmed_count: u64,
    inputs: Contributions,
}

impl Lineage {
    /// Starts with the jobs whose files or values the job `id` reads.
    pub fn of_inputs(context: Context<'_>, id: JobId) -> Result<Lineage, EffectFailure> {
        let submitted = context.hub.read(|world| world.jobs.get(id).map(|job| job.submitted.clone()));
        let submitted = submitted.ok_or(EffectFailure::JobUnreadable)?;
        let with_files = submitted.after.iter().filter(|dependency| dependency.folder.is_some());
        let mut sources = Vec::from_iter(with_files.map(|dependency| dependency.job));
        let adapter = context.hub.adapters().adapter(&submitted.kind, submitted.adapter_version);
        if let Some(tasks) = adapter.and_then(|adapter| adapter.tasks()) {
            sources.extend(tasks.argument_jobs(&submitted.spec));
        }
        let mut lineage = Lineage { job: id, project: submitted.project, ..Lineage::default() };
        for source in sources {
            let earlier = FinishedJob::read(context.hub, source)?.ok_or(EffectFailure::DependencyDeleted(source))?.job;
            lineage.inputs.extend(earlier.contributions(source));
            lineage.add_inputs_of(&earlier);
        }
        Ok(lineage)
    }

    pub fn add_inputs_of(&mut self, earlier: &Job) {
        self.inputs.extend(earlier.input_contributions().iter().copied());
    }

    pub fn has_recalled_input(&self, verification: &Verification) -> bool {
        self.inputs.0.values().any(|input| verification.recall_of(self.project, input).is_some())
    }

    /// Adds a row that the job reuses. No verdict had recalled it when the job was submitted.
    pub fn add_row(&mut self, row: &TaskRow) {
        let source = self.job;
        let since = EventIndex(source.0);
        let contribution =
            |&agent: &AgentId| Contribution { agent, source, has_tasks: true, program: row.program, since };
        self.reused.extend(row.confirmed_by.iter().chain([&row.agent]).map(contribution));
        if !row.confirmed_by.is_empty() {
            self.confirmed_count += 1;
        }
    }

    /// Returns the fact that records the lineage, or `None` if the job takes nothing from earlier jobs.
    pub fn into_fact(self, context: Context<'_>) -> Option<LineageRecorded> {
        if self.reused.0.is_empty() && self.inputs.0.is_empty() {
            return None;
        }
        let verification = context.hub.read(|world| world.verification.clone());
        Some(LineageRecorded {
            job: self.job,
            reused: self.reused.bounded(&verification, self.project),
            confirmed_count: self.confirmed_count,
            inputs: self.inputs.bounded(&verification, self.project),
        })
    }
}
