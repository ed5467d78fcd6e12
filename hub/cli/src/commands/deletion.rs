//! `forge job delete`, `forge project delete` and `forge project set --retention`.

use crate::jobs::group;
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure, NOT_FOUND};
use crate::terminal::output::{self, Column, column, field, join};
use crate::terminal::prompt::{confirm, is_interactive};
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
    print_deleted(session, id);
    Ok(())
}

fn print_deleted(session: &Session, id: &str) {
    match session.global.format {
        format if format.is_json() => output::json(&Deleted { deleted: id }),
        format if format.is_table() => output::out(&format!("deleted {id}\n")),
        _ => output::out(&format!("{id}\n")),
    }
}

/// Deletes jobs and groups by their IDs.
pub async fn jobs(session: &Session, targets: &[String]) -> CommandResult {
    let client = &session.client;
    // `jobs` has one entry for each job or group to delete. A group's entry is the summary row that stands for it in
    // job lists.
    let mut jobs: Vec<Body<Job>> = Vec::new();
    let mut seen = BTreeSet::new();
    for id in targets.iter().filter(|id| seen.insert(*id)) {
        if !ids::is_group(id) {
            let job = match client.get::<Body<Job>>(&format!("/v1/jobs/{id}")).await.map_err(Failure::from) {
                // After a recovery, a job that is gone can still hold files, which deleting it again frees.
                Err(failure) if failure.exit == NOT_FOUND => {
                    delete(session, "jobs", id).await.map_err(|_| failure)?;
                    continue;
                }
                found => found?,
            };
            let goes_with_group = job.group.as_ref().is_some_and(|group| targets.contains(&group.id));
            if !goes_with_group {
                jobs.push(job);
            }
            continue;
        }
        jobs.extend(group::row(client, id).await?.data);
    }

    if jobs.is_empty() && !targets.iter().any(|id| ids::is_group(id)) {
        return Ok(0);
    }
    if let Some([one, other]) = jobs.windows(2).find(|pair| pair[0].project != pair[1].project) {
        let one = &one.id;
        let other = &other.id;
        return Err(Failure::usage(format!("{one} and {other} belong to different projects; delete them separately")));
    }
    // An operator can name any project's job, but a group's ID is unique only within its project.
    if let Some(job) = jobs.first() {
        client.select_project(&job.project);
    }

    let mut job_names = join(jobs.iter().take(NAMED_JOBS_MAX), ", ", |job| match &job.name {
        _ if job.collapsed().is_some() => group::describe(job),
        Some(name) => format!("{} \"{name}\"", job.id),
        None => job.id.clone(),
    });
    if jobs.len() > NAMED_JOBS_MAX {
        job_names += &format!(" and {} more", jobs.len() - NAMED_JOBS_MAX);
    }
    let contents = "results, outputs and the files that were submitted with them";
    confirm(session.global.yes, &format!("Delete {job_names}, including {contents}"))?;

    for job in &jobs {
        match job.collapsed() {
            Some((group, _)) => {
                group::change(client, || Request::delete(format!("/v1/groups/{}", group.id))).await?;
                print_deleted(session, &group.id);
            }
            None => delete(session, "jobs", &job.id).await?,
        }
    }
    Ok(0)
}

pub async fn project(session: &Session, name: &str) -> CommandResult {
    let client = &session.client;
    let id = ids::PROJECT.find(client, name).await?;
    let project: Body<Project> = client.json(Request::get(format!("/v1/projects/{id}"))).await?;
    // Require the full name or ID: a prefix could match the wrong project, and there may be no prompt.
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

/// Asks before the retention period of `projects` is set. A period of less than a day may be a mistake, such as `6m`
/// for six months, and would delete nearly everything at once. So it needs `--yes` where nobody can be asked.
pub fn confirm_retention(yes: bool, projects: &str, period: &str) -> Result<(), Failure> {
    const DAY_MS: u64 = 86_400_000;
    let duration = forge_api::text::duration(period)
        .map_err(|expected| Failure::usage(format!("invalid retention period `{period}`: {expected}")))?;
    if duration.0 >= DAY_MS {
        return confirm(yes, &format!("Delete the finished jobs and unused uploads of {projects} after {period}"));
    }
    let units = [("hour", 3_600_000), ("minute", 60_000), ("second", 1000)];
    let (unit, ms) = units.into_iter().find(|(_, ms)| duration.0.is_multiple_of(*ms)).unwrap_or(("millisecond", 1));
    let in_words = counted(duration.0 / ms, unit);
    if !yes && !is_interactive(yes) {
        return Err(Failure::usage(format!(
            "a retention period of `{period}` means {in_words}, and deletes all older results of {projects} at once"
        ))
        .with_fix("for months, give the period in days, such as `180d`")
        .with_fix("to keep results for less than a day, add `--yes`"));
    }
    confirm(yes, &format!("Delete the finished jobs and unused uploads of {projects} after only {in_words}"))
}

/// Shows a project's retention period, or sets it to `period`, which may be `none`.
pub async fn retention(session: &Session, name: &str, period: Option<String>) -> CommandResult {
    let id = ids::PROJECT.find(&session.client, name).await?;
    let path = format!("/v1/projects/{id}/retention");
    let Some(period) = period else { return session.print(Request::get(path), RETENTION).await };
    let period = if period == "none" { None } else { Some(period) };
    if let Some(period) = &period {
        confirm_retention(session.global.yes, &id, period)?;
    }
    session.print(Request::put(path, &ProjectRetentionRequest { period }), RETENTION).await
}
