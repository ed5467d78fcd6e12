//! Submits a job that runs a random sample of a finished job's successful tasks again.

use super::{Submitter, variables};
use crate::bodies;
use crate::budget::Meter;
use crate::handle::Hub;
use crate::records::blobs::blob_problem;
use crate::records::job_files::FinishedJob;
use crate::records::tasks::{StoredTasks, differences};
use crate::storage::blobs::View;
use forge_adapters::command::TaskOptions;
use forge_api::job::Job;
use forge_api::recheck::{RecheckRequest, SAMPLE_DEFAULT, SIDE_EFFECTS, side_effects};
use forge_api::{Code, Problem};
use forge_event::{Dependency, JobId, JobSubmitted, Recheck, RecheckedResult, ShardIndex};
use forge_projections::adapter::Fault;
use forge_projections::jobs::Job as JobRecord;
use forge_projections::random::split_mix;
use forge_projections::{Committed, Rejection, Remedy, TaskRow, World};
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Maximum number of tasks that are drawn in search of a sample.
const DRAWS_MAX: usize = 100_000;

impl Submitter<'_> {
    /// Submits a recheck of the job `id`, which has tasks.
    ///
    /// # Errors
    /// If the job cannot be rechecked, or as for [`Submitter::submit`].
    pub async fn recheck(
        &self,
        id: JobId,
        original: &JobRecord,
        options: &RecheckRequest,
    ) -> Result<(Committed, Job), Problem> {
        self.check_repeatable(id, original, "recheck")?;
        if !original.state.is_final() {
            let problem = Problem::new(Code::NotFinished, format!("job {id} has not finished"));
            return Err(problem.with_remedies([Remedy::WaitFor(id)]));
        }
        if original.additions().is_some() {
            return Err(refusal(format!("tasks were added to {id} while it was open; reproduce single tasks instead")));
        }

        let mut request = request_for(id, original);
        if let Some(env) = variables::reveal(self.requester, id, original).await? {
            request["spec"]["env"] = env;
        }
        let mut draft = self.draft(original.project(), &request)?;
        if draft.submission.fact.adapter_version != original.submitted.adapter_version {
            return Err(refusal(format!("{id} ran with another version of its kind")));
        }

        let size = options.sample.unwrap_or(SAMPLE_DEFAULT) as usize;
        let hub = self.requester.hub.clone();
        let job = original.clone();
        let draw = move |view: View<'_>, meter: &Meter| -> Result<Recheck, Problem> {
            let sample = StoredTasks::read(&hub, id, |stored| draw_sample(&hub, stored, id, &job, size));
            let mut recheck = Recheck { job: id, tasks: Vec::new(), results: Vec::new() };
            for row in sample.map_err(blob_problem)? {
                let product = differences::stored_product(&row, &meter.watch(&view)).map_err(blob_problem)?;
                recheck.tasks.push((row.task, row.agent));
                recheck.results.push(RecheckedResult { product, provider: row.provider });
            }
            Ok(recheck)
        };
        let recheck = self.requester.run_with_blobs(original.project(), None, draw).await?;
        if recheck.tasks.is_empty() {
            let reason = format!("found no task that has succeeded with the inputs of {id}, and without a checkpoint");
            return Err(refusal(reason));
        }
        draft.submission.fact.recheck = Some(recheck);
        if options.allow_side_effects != Some(true) {
            draft.refusal = self.requester.hub.read(|world| check_side_effects(world, id, original)).err();
        }
        self.create_job(draft).await
    }
}

fn refusal(reason: String) -> Problem {
    Rejection::InvalidTransition { asked: "recheck".into(), reason }.into()
}

/// Returns a request for the same tasks, with nothing by which the new job could be mistaken for the original.
fn request_for(id: JobId, original: &JobRecord) -> Value {
    let submitted = JobSubmitted {
        name: Some(format!("recheck of {id}")),
        group: None,
        labels: Vec::new(),
        is_open: false,
        // The mode only gives the copies the conditions under which a verified job has run.
        verify: if original.submitted.asks_for_verification() { Some(forge_event::Verify::Standard) } else { None },
        after: file_sources(original),
        ..bodies::current_submission(original).into_owned()
    };
    forge_api::submit::request_of(&submitted).into()
}

/// Returns the dependencies that provide a job's input files, with the reuse of results and checkpoints turned off.
fn file_sources(job: &JobRecord) -> Vec<Dependency> {
    let sources = job.submitted.after.iter().filter(|after| after.folder.is_some());
    let plain = |after: &Dependency| Dependency {
        job: after.job,
        folder: after.folder.clone(),
        accepts_failure: true,
        ..Dependency::default()
    };
    sources.map(plain).collect()
}

/// Rejects a recheck if running the job's tasks again could have side effects.
fn check_side_effects(world: &World, id: JobId, job: &JobRecord) -> Result<(), Problem> {
    let options: TaskOptions = serde_json::from_slice(&job.submitted.spec).expect("the spec has just been validated");
    let may_run = |agent| job.stages.iter().any(|stage| world.scheduler.workers().meets(agent, &stage.demand));
    let may_be_unconfined =
        world.agents.iter().any(|(id, agent)| agent.capabilities.commands.unconfined && may_run(id));
    let means = side_effects(&options, may_be_unconfined);
    if means.is_empty() {
        return Ok(());
    }
    let detail = format!("the tasks of {id} could have side effects, through {}", means.join(" and "));
    let problem = Problem::new(Code::InvalidRequest, detail).with(SIDE_EFFECTS, means);
    Err(problem.with_fix("if it is safe to run them again, set `allow_side_effects`"))
}

/// Draws up to `size` tasks that have succeeded with the job's inputs, and returns their rows in order.
fn draw_sample(
    hub: &Hub,
    stored: StoredTasks<'_>,
    id: JobId,
    job: &JobRecord,
    size: usize,
) -> Result<Vec<TaskRow>, Fault> {
    let inputs_of = |job: &JobRecord| {
        let adapter = hub.adapters().adapter(&job.submitted.kind, job.submitted.adapter_version);
        (adapter.and_then(|adapter| adapter.manifest(&job.submitted.spec)), file_sources(job))
    };
    // Caches, for each job that defined some of the tasks, whether its inputs are the same as this job's.
    let mut has_same_inputs = BTreeMap::from([(id, true)]);
    let mut sample = Vec::new();
    let seed = hub.read(|world| world.head.events);
    for task in shuffled(job.shard_count, seed).take(DRAWS_MAX) {
        let Some(row) = stored.row(id, job, task)?.filter(|row| row.has_succeeded) else { continue };
        // A task that has resumed has only part of its stdout, for which its agent must not be outvoted.
        if stored.checkpoint(id, job, task, Some(&row))?.delivered.is_some() {
            continue;
        }
        // A retry reuses the original job's results even if it has other inputs. Skip such tasks, whose results may
        // rightly differ.
        if let Entry::Vacant(unknown) = has_same_inputs.entry(row.described_by()) {
            let earlier = FinishedJob::read(hub, row.described_by())?;
            unknown.insert(earlier.is_some_and(|earlier| inputs_of(&earlier.job) == inputs_of(job)));
        }
        if has_same_inputs[&row.described_by()] {
            sample.push(row);
        }
        if sample.len() == size {
            break;
        }
    }
    sample.sort_unstable_by_key(|row| row.task);
    Ok(sample)
}

/// Returns `0..count` in a random order, by a Fisher-Yates shuffle that stores only the elements that it has moved.
fn shuffled(count: u64, seed: u64) -> impl Iterator<Item = ShardIndex> {
    let mut moved = BTreeMap::new();
    (0..count).map(move |position| {
        let chosen = position + split_mix(seed, position) % (count - position);
        let displaced = moved.get(&position).copied().unwrap_or(position);
        // Complete the swap, and yield the element that was at `chosen`. An element that has never moved equals its
        // index.
        moved.insert(chosen, displaced).unwrap_or(chosen) as ShardIndex
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn shuffle_gives_every_permutation_and_nothing_else() {
        let orders = BTreeSet::from_iter((0..1000).map(|seed| Vec::from_iter(shuffled(4, seed))));
        assert_eq!(orders.len(), 24);
        for order in orders {
            assert_eq!(BTreeSet::from_iter(order), BTreeSet::from([0, 1, 2, 3]));
        }
    }
}
