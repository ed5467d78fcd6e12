//! Collects a job's *lineage*: which agents computed the results, input files and checkpoints that the job takes from
//! earlier jobs. If one of those agents is later found wrong, the lineage shows that this job is affected too.

use crate::handle::Hub;
use crate::records::job_files::FinishedJob;
use forge_event::{Contribution, EffectFailure, EventIndex, JobId, JobSubmitted, LineageRecorded};
use forge_projections::TaskRow;
use forge_projections::jobs::{Contributions, Job, Lineage};

/// Returns which agents computed the files and values that a new job, or a set of added tasks, reads from earlier jobs.
/// Blocks the thread.
pub fn of_inputs(hub: &Hub, submitted: &JobSubmitted) -> Result<Lineage, EffectFailure> {
    let with_files = submitted.after.iter().filter(|dependency| dependency.folder.is_some());
    let mut sources = Vec::from_iter(with_files.map(|dependency| dependency.job));
    let adapter = hub.adapters().adapter(&submitted.kind, submitted.adapter_version);
    if let Some(tasks) = adapter.and_then(|adapter| adapter.tasks()) {
        sources.extend(tasks.argument_jobs(&submitted.spec));
    }
    let mut lineage = Lineage::default();
    for source in sources {
        let earlier = FinishedJob::read(hub, source)?.ok_or(EffectFailure::DependencyDeleted(source))?;
        add_source(&mut lineage, source, &earlier.job);
    }
    // These jobs can be deleted at any time. Their files are then like any other upload.
    for &source in &submitted.input_jobs {
        if let Some(earlier) = FinishedJob::read(hub, source)? {
            add_source(&mut lineage, source, &earlier.job);
        }
    }
    Ok(lineage)
}

/// Records in `lineage` that a job reads the results of the job `source`. Adds the agents that computed those results,
/// and the agents that computed the inputs of `source`.
pub(super) fn add_source(lineage: &mut Lineage, id: JobId, source: &Job) {
    lineage.inputs.extend(source.contributions(id).chain(source.input_contributions().iter().copied()));
}

/// Records in `lineage` the agents behind a task result that `job` reuses. The result had not been recalled when `job`
/// was submitted, so only later findings against those agents affect it.
pub(super) fn add_row(lineage: &mut Lineage, job: JobId, row: &TaskRow) {
    let since = EventIndex(job.0);
    let contribution = |agent| Contribution { agent, source: job, has_tasks: true, program: row.program, since };
    lineage.reused.extend(row.contributors().map(contribution));
    if !row.confirmed_by.is_empty() {
        lineage.confirmed_count += 1;
    }
}

/// Returns the facts that record which agents' results `job` builds on, leaving out the parts of `lineage` that the log
/// already has.
pub fn facts(hub: &Hub, job: JobId, lineage: &Lineage) -> Vec<LineageRecorded> {
    let Some(recorded) = hub.read(|world| world.jobs.unfinished(job).map(|job| job.lineage.clone())) else {
        return Vec::new();
    };
    let parts = |wanted: &Contributions, recorded: &Contributions| {
        let missing = Vec::from_iter(wanted.as_slice().iter().copied().filter(|one| !recorded.covers(one)));
        Vec::from_iter(missing.chunks(LineageRecorded::PART_MAX).map(<[_]>::to_vec))
    };
    let empty = || LineageRecorded { job, confirmed_count: lineage.confirmed_count, ..LineageRecorded::default() };
    let of_rows =
        parts(&lineage.reused, &recorded.reused).into_iter().map(|reused| LineageRecorded { reused, ..empty() });
    let of_inputs =
        parts(&lineage.inputs, &recorded.inputs).into_iter().map(|inputs| LineageRecorded { inputs, ..empty() });
    of_rows.chain(of_inputs).collect()
}
