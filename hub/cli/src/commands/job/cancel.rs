//! `forge cancel`: jobs by name or by filter, and single tasks.

use super::filters::Filters;
use crate::jobs::{group, job_output};
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::join;
use crate::terminal::prompt::{confirm, is_interactive};
use clap::Args;
use forge_api::job::{Job, JobState};
use forge_api::readable::counted;
use forge_api::requests::ReasonRequest;
use forge_client::{Body, Request};
use forge_event::ShardId;
use forge_event::limits::CANCELLED_TASKS_MAX;
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;

/// Number of jobs that are cancelled concurrently.
const REQUESTS_MAX: usize = 8;

#[derive(Args)]
#[command(after_help = "Examples:
  forge cancel last
  forge cancel j1842.17            one task; the others go on
  forge cancel last --task 3,17
  forge cancel --label run=7       your active jobs that have this label")]
pub struct Cancel {
    /// Job, task or group IDs, names, or `last`
    #[arg(required_unless_present = "Filters", conflicts_with = "Filters")]
    ids: Vec<String>,
    /// Cancel only these tasks of the job, counting from 0 (comma-separated)
    #[arg(long, value_name = "N", value_delimiter = ',', conflicts_with_all = ["Filters", "reason"])]
    task: Vec<u32>,
    /// Reason to record in the log
    #[arg(long)]
    reason: Option<String>,
    #[command(flatten)]
    filters: Filters,
}

/// Cancels the named jobs, groups or tasks. If none is named, cancels the active jobs that match the filters.
pub async fn run(session: &Session, Cancel { ids: names, task, reason, filters }: Cancel) -> CommandResult {
    let client = &session.client;
    let mut resolved_ids = Vec::new();
    for name in &names {
        if ids::is_group(name) {
            resolved_ids.push(name.clone());
        } else {
            let found = ids::job_or_shard(client, name).await;
            resolved_ids.push(ids::or_group(client, name, found).await?);
        }
    }
    if let [id] = &resolved_ids[..]
        && ids::is_group(id)
        && task.is_empty()
    {
        return group::cancel(session, id, reason).await;
    }

    // Maps each job's ID to the tasks to cancel, or to `None` if the whole job is to be cancelled.
    let mut targets: BTreeMap<String, Option<Vec<u32>>> = BTreeMap::new();
    for id in group::expand(client, &resolved_ids).await? {
        let (job, tasks) = match id.parse() {
            Ok(ShardId { job, shard }) => (job.to_string(), [&task[..], &[shard]].concat()),
            Err(_) => (id, task.clone()),
        };
        // Naming a whole job overrides any selection of its tasks, in either order.
        match targets.entry(job).or_insert(Some(Vec::new())) {
            Some(selected) if !tasks.is_empty() => selected.extend(tasks),
            target => *target = None,
        }
    }
    if names.is_empty() {
        let active = join(JobState::ALL.iter().filter(|state| !state.is_final()), ",", ToString::to_string);
        let path = filters.or_own().or_in_states(active).apply("/v1/jobs")?;
        let jobs = client.list::<Job>(&path, usize::MAX).await?.data;
        targets.extend(jobs.iter().filter(|job| !job.state.is_final()).map(|job| (job.id.clone(), None)));
    }
    if is_interactive(session.global.yes) && !targets.is_empty() {
        confirm(false, &format!("Cancel {}", describe(session, &targets).await?))?;
    }

    let body = ReasonRequest { reason };
    let is_single = targets.len() == 1 && !names.is_empty();
    let cancel = async |(id, tasks): (&String, &Option<Vec<u32>>)| -> Result<Body<Job>, Failure> {
        let requests = match tasks {
            None => vec![Request::post(format!("/v1/jobs/{id}/cancel"), &body)],
            Some(tasks) => tasks
                .chunks(CANCELLED_TASKS_MAX as usize)
                .map(|tasks| Request::post(format!("/v1/jobs/{id}/tasks/cancel"), &serde_json::json!({"tasks": tasks})))
                .collect(),
        };
        // Send every request even if one fails, and keep the first error.
        let mut outcome = Ok(());
        for request in requests {
            outcome = outcome.and(client.send(request).await.map(drop));
        }
        let job: Body<Job> = client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
        // When several jobs are cancelled, some may finish before their turn. A failed request is ignored for those.
        if is_single || !job.state.is_final() {
            outcome?;
        }
        Ok(job)
    };
    let jobs: Vec<_> = futures::stream::iter(&targets).map(cancel).buffered(REQUESTS_MAX).try_collect().await?;
    if is_single {
        job_output::print(session, &jobs[0]);
    } else {
        let as_of_index = jobs.iter().map(|job| job.updated_index).max().unwrap_or(0);
        job_output::print_list(session, &forge_api::page::Page { data: jobs, next_page_token: None, as_of_index });
    }
    Ok(0)
}

/// Describes what would be cancelled, for the prompt: one job in detail, or the number of jobs.
async fn describe(session: &Session, targets: &BTreeMap<String, Option<Vec<u32>>>) -> Result<String, Failure> {
    let [(id, tasks)] = Vec::from_iter(targets)[..] else { return Ok(counted(targets.len() as u64, "job")) };
    let job: Job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    let tasks = join(tasks, "", |tasks| format!("{} of ", counted(tasks.len() as u64, "task")));
    Ok(format!("{tasks}{id}{} ({}, {})", join(&job.name, "", |name| format!(" \"{name}\"")), job.kind, job.state))
}
