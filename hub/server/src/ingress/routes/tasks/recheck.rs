//! Runs a sample of a finished job's tasks again, and reports what differs.

use super::super::job_changes::check_repeatable;
use super::super::jobs::submit_fact;
use super::super::plan::check_inputs;
use super::super::variables;
use super::differences;
use super::table::{Rows, TaskTable, blob_problem};
use crate::bodies;
use crate::handle::Hub;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::job_files::FinishedJob;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use forge_adapters::command::TaskOptions;
use forge_api::fields::Request;
use forge_api::job::Job;
use forge_api::recheck::{RecheckReport, RecheckRequest, SAMPLE_DEFAULT, SIDE_EFFECTS, side_effects};
use forge_api::{Code, Problem};
use forge_event::{AgentId, Dependency, JobId, JobSubmitted, Recheck, ShardIndex};
use forge_projections::jobs::Job as JobRecord;
use forge_projections::random::split_mix;
use forge_projections::{Rejection, Remedy, World};
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Maximum number of tasks that are drawn in search of a sample.
const DRAWS_MAX: u64 = 100_000;

/// Submits a recheck: a job that runs a random sample of a finished job's successful tasks again.
///
/// They keep their numbers and seeds, and go to other agents than before where there are any. The recheck is charged like
/// any job, and changes nothing about the original or its agents. It cannot be retried, reused or depended on.
///
/// If the tasks could have side effects, the problem lists them in `side_effects`. Only its owner can recheck a Python
/// job, or one that has environment variables.
#[utoipa::path(post, path = "/v1/jobs/{id}/recheck", operation_id = "recheckJob", tag = "jobs", params(("id" = String, Path)),
    request_body = RecheckRequest, responses((status = 201, body = Job)), security(("key" = ["submit-jobs"])))]
pub async fn submit(request: ApiRequest, Path(id): Path<String>, body: Body) -> ApiResult {
    let body = request.json_body_or_empty(body).await?;
    let (view, table) = TaskTable::open(&request, &id).await?;
    let options = RecheckRequest::read(&body).map_err(Problem::fields)?;
    let id = table.id;
    let original = table.job.clone();
    view.read(|world| check_repeatable(&request, world, id, &original, "recheck"))?;
    if !table.is_final {
        let problem = Problem::new(Code::NotFinished, format!("job {id} has not finished"));
        return Err(problem.with_remedies([Remedy::WaitFor(id)]).into());
    }
    if original.additions().is_some() {
        return Err(
            refusal(format!("tasks were added to {id} while it was open; reproduce single tasks instead")).into()
        );
    }

    let mut recheck_body = request_for(id, &original);
    if let Some(env) = variables::reveal(&request, id, &original).await? {
        recheck_body["spec"]["env"] = env;
    }
    let mut submission = forge_api::submit::read(&recheck_body, original.project(), request.hub().adapters())?;
    if submission.fact.adapter_version != original.submitted.adapter_version {
        return Err(refusal(format!("{id} ran with another version of its kind")).into());
    }
    let size = options.sample.unwrap_or(SAMPLE_DEFAULT) as usize;
    let hub = request.hub().clone();
    let tasks = table.query(&request, move |rows| draw_sample(&hub, rows, size)).await?;
    submission.fact.recheck = Some(Recheck { job: id, tasks });
    if request.earlier_commit(&body)?.is_none() {
        if options.allow_side_effects != Some(true) {
            view.read(|world| check_side_effects(world, id, &original))?;
        }
        check_inputs(&request, &submission).await?;
    }
    let (committed, job) = submit_fact(&request, &body, &submission.fact).await?;
    Ok(request.created(&committed, Some(format!("/v1/jobs/{}", job.id)), &job))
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

/// Draws up to `size` tasks that have succeeded with the job's inputs, and returns them in order with their agents.
fn draw_sample(hub: &Hub, rows: Rows<'_>, size: usize) -> Result<Vec<(ShardIndex, AgentId)>, Problem> {
    let table = rows.table;
    let inputs_of = |job: &JobRecord| {
        let adapter = hub.adapters().adapter(&job.submitted.kind, job.submitted.adapter_version);
        (adapter.and_then(|adapter| adapter.manifest(&job.submitted.spec)), file_sources(job))
    };
    // Caches, for each job that defined some of the tasks, whether its inputs are the same as this job's.
    let mut has_same_inputs = BTreeMap::from([(table.id, true)]);
    let mut sample = Vec::new();
    for task in shuffled(table.count(), table.index.0).take(DRAWS_MAX as usize) {
        rows.blobs.ensure_wanted().map_err(blob_problem)?;
        let Some(row) = rows.entry(task)?.row.filter(|row| row.has_succeeded) else { continue };
        // A retry reuses the original job's results even if it has other inputs. Skip such tasks, whose results may
        // rightly differ.
        if let Entry::Vacant(unknown) = has_same_inputs.entry(row.described_by()) {
            let earlier = FinishedJob::read(hub, row.described_by()).map_err(blob_problem)?;
            unknown.insert(earlier.is_some_and(|earlier| inputs_of(&earlier.job) == inputs_of(&table.job)));
        }
        if has_same_inputs[&row.described_by()] {
            sample.push((task, row.agent));
        }
        if sample.len() == size {
            break;
        }
    }
    if sample.is_empty() {
        return Err(refusal(format!("found no task that has succeeded with the inputs of {}", table.id)));
    }
    sample.sort_unstable();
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

/// Compares the tasks of a recheck with their first runs: files, fields, a command's stdout and a call's value.
#[utoipa::path(get, path = "/v1/jobs/{id}/recheck", operation_id = "getRecheckReport", tag = "jobs",
    params(("id" = String, Path, description = "The ID of the recheck, not that of the original job")),
    responses((status = 200, body = RecheckReport)), security(("key" = ["read-jobs"])))]
pub async fn report(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let (view, table) = TaskTable::open(&request, &id).await?;
    let Some(recheck) = table.job.submitted.recheck.clone() else {
        return Err(Problem::new(Code::NotFound, format!("job {id} is not a recheck")).into());
    };
    let (_, original) = TaskTable::open(&request, &recheck.job.to_string()).await?;
    let task_count = original.count();
    let compare = move |rows: Rows<'_>| {
        let tasks = recheck.tasks.iter().map(|(task, _)| differences::compare(rows, &original, *task));
        let tasks = tasks.collect::<Result<_, Problem>>()?;
        Ok(RecheckReport { job: rows.table.id.to_string(), recheck_of: recheck.job.to_string(), task_count, tasks })
    };
    let report = table.query(&request, compare).await?;
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &report), view.index())))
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
