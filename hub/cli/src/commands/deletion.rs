//! `forge job delete`, `forge project delete` and `forge project retention`.

use crate::jobs::sweep;
use crate::session::{Session, ids};
use crate::submission::input_files;
use crate::terminal::fail::{CONFLICT, CommandResult, Failure, NOT_FOUND};
use crate::terminal::output::{self, Column, column, field, join};
use crate::terminal::prompt::confirm;
use forge_api::job::Job;
use forge_api::project::{Project, Quota};
use forge_api::readable::{bytes, counted, credits};
use forge_api::retention::{ProjectRetention, ProjectRetentionRequest};
use forge_client::{Body, Request};
use serde::Serialize;
use std::collections::BTreeSet;

/// Maximum number of jobs that a prompt names.
const NAMED_JOBS_MAX: usize = 10;

#[derive(Serialize)]
struct Deleted<'a> {
    deleted: &'a str,
}

/// Deletes the object `id` of a REST resource, and prints its ID.
pub async fn delete(session: &Session, resource: &str, id: &str) -> Result<(), Failure> {
    session.client.send(Request::delete(format!("/v1/{resource}/{id}"))).await?;
    match session.global.output {
        format if format.is_json() => output::json(&Deleted { deleted: id }),
        format if format.is_table() => output::out(&format!("deleted {id}\n")),
        _ => output::out(&format!("{id}\n")),
    }
    Ok(())
}

/// Deletes jobs and sweeps, the latter including the jobs that were retried.
pub async fn jobs_and_sweeps(session: &Session, names: Vec<String>, with_inputs: bool) -> CommandResult {
    let mut jobs = Vec::new();
    for name in names {
        if !ids::is_sweep(&name) {
            jobs.push(name);
            continue;
        }
        let sweep = sweep::get(&session.client, &name).await?.into_inner();
        if let active @ 1.. = sweep.active_count() {
            let detail = format!("sweep {name} has {}", counted(active, "active job"));
            let failure = Failure::new(CONFLICT, forge_api::Code::InvalidTransition.name(), detail);
            return Err(failure.with_fix(format!("wait for it, or run `forge job cancel {name}`")));
        }
        jobs.extend(sweep.rows.into_iter().flat_map(|row| row.replaces.into_iter().chain([row.job])));
    }
    self::jobs(session, &jobs, with_inputs).await
}

/// Deletes jobs and, `with_inputs`, those of their inputs that nothing else holds.
pub async fn jobs(session: &Session, names: &[String], with_inputs: bool) -> CommandResult {
    let client = &session.client;
    let format = session.global.output;
    let mut jobs: Vec<Body<Job>> = Vec::new();
    for name in names {
        let id = ids::JOB.find(client, name).await?;
        if jobs.iter().all(|job| job.id != id) {
            let job: Body<Job> = client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
            jobs.push(job);
        }
    }
    if let Some([one, other]) = jobs.windows(2).find(|pair| pair[0].project != pair[1].project) {
        let one = &one.id;
        let other = &other.id;
        return Err(Failure::usage(format!("{one} and {other} belong to different projects; delete them separately")));
    }
    // An operator can name any project's job, and its inputs are blobs of that project.
    if let Some(job) = jobs.first() {
        client.select_project(&job.project);
    }
    let mut listed = join(jobs.iter().take(NAMED_JOBS_MAX), ", ", |job| match &job.name {
        Some(name) => format!("{} \"{name}\"", job.id),
        None => job.id.clone(),
    });
    if jobs.len() > NAMED_JOBS_MAX {
        listed += &format!(" and {} more", jobs.len() - NAMED_JOBS_MAX);
    }
    let named = jobs.iter().flat_map(|job| &job.inputs).filter(|input| input.bytes.is_some());
    let mut inputs: BTreeSet<String> = named.clone().map(|input| input.digest.clone()).collect();
    let mut files = "results, outputs and the files that were submitted with them".to_string();
    if with_inputs {
        for input in named {
            inputs.extend(input_files::listed_in(session, input).await?);
        }
        files = format!("results, outputs and {}", counted(inputs.len() as u64, "input file"));
    }
    confirm(session.global.yes, &format!("Delete {listed}, including {files}"))?;
    for job in &jobs {
        delete(session, "jobs", &job.id).await?;
    }
    if !with_inputs {
        return Ok(0);
    }
    for digest in &inputs {
        match delete(session, "blobs", digest).await {
            Err(failure) if failure.exit == CONFLICT => output::hint(format, &format!("kept {digest}: a job holds it")),
            // It belonged to one of the jobs, or a manifest lists a file that is already gone.
            Err(failure) if failure.exit == NOT_FOUND => {}
            done => done?,
        }
    }
    Ok(0)
}

pub async fn project(session: &Session, name: &str) -> CommandResult {
    let client = &session.client;
    let id = ids::PROJECT.find(client, name).await?;
    let project: Body<Project> = client.json(Request::get(format!("/v1/projects/{id}"))).await?;
    // A prefix is too easy to mistype when there may be no prompt.
    if name != id && name != project.name {
        let detail = format!("no project is named `{name}`");
        return Err(Failure::not_found(detail).with_fix(format!("did you mean `{}` ({id})?", project.name)));
    }
    let quota: Body<Quota> = client.json(Request::get(format!("/v1/projects/{id}/quota"))).await?;
    let balance =
        if project.unlimited { String::new() } else { format!(" and {} credits", credits(&project.available)) };
    let question = format!(
        "Delete {id} \"{}\" with all its jobs and API keys, {} ({}){balance}",
        project.name,
        counted(quota.used.blob_count, "blob"),
        bytes(quota.used.blob_bytes),
    );
    confirm(session.global.yes, &question)?;
    delete(session, "projects", &id).await?;
    Ok(0)
}

pub fn or_none(period: &Option<String>) -> String {
    period.clone().unwrap_or_else(|| "none".into())
}

const RETENTION: &[Column<ProjectRetention>] = &[
    field!("project", project),
    column("project period", |retention| or_none(&retention.period)),
    column("cluster period", |retention| or_none(&retention.cluster_period)),
    column("effective period", |retention| or_none(&retention.effective_period)),
];

/// Shows a project's retention period, or sets it to `period`, which may be `none`.
pub async fn retention(session: &Session, name: &str, period: Option<String>) -> CommandResult {
    let id = ids::PROJECT.find(&session.client, name).await?;
    let path = format!("/v1/projects/{id}/retention");
    let Some(period) = period else { return session.print(Request::get(path), RETENTION).await };
    let period = Some(period).filter(|period| period != "none");
    if let Some(period) = &period {
        confirm(session.global.yes, &format!("Delete the finished jobs and unused uploads of {id} after {period}"))?;
    }
    session.print(Request::put(path, &ProjectRetentionRequest { period }), RETENTION).await
}
