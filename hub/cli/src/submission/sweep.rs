//! Validates, previews and submits the jobs of a sweep, which form a group.

use super::grid::{self, Combination};
use super::submit::Submit;
use crate::jobs::group::{REQUESTS_MAX, table};
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure, INTERRUPTED};
use crate::terminal::output::{self, Column, column, field, wide, wide_if};
use crate::terminal::progress::Progress;
use crate::terminal::retry_command::retry_command;
use forge_api::group::{Group, SIZE_LABEL};
use forge_api::job::Job;
use forge_api::plan::Plan;
use forge_api::readable::counted;
use forge_client::{Body, Request};
use forge_event::Digest;
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of characters of the jobs' name that are used in the name of their group.
const NAME_CHARS_MAX: usize = 32;
/// How long a submission is retried. A large sweep has to wait until the project may have more unfinished jobs.
const RETRY_FOR: Duration = Duration::from_secs(600);

/// A job that the hub has validated, and that has not been submitted yet.
#[derive(Serialize)]
struct Member {
    #[serde(skip)]
    combination: Combination,
    #[serde(skip)]
    body: Value,
    params: BTreeMap<String, String>,
    plan: Body<Plan>,
}

const PLANS: &[Column<Member>] = &[
    column("PARAMETERS", |member| member.combination.to_string()),
    field!("SHARDS", plan.shards.count),
    wide_if(column("COST", |member| member.plan.credits.to_string()), |member| member.plan.credits.unlimited),
    wide(field!("PLAN", plan.digest)),
    column("WARNINGS", |member| member.plan.warnings.join("; ")),
];

/// Returns a name for a sweep's group of jobs. The name is derived from the idempotency key, so repeating the command
/// with the same key adds to the same group.
fn group_name(body: &Value, idempotency_key: &str) -> String {
    let start: String = body["name"].as_str().unwrap_or("sweep").chars().take(NAME_CHARS_MAX).collect();
    format!("{start}-{}", &Digest::of(idempotency_key.as_bytes()).hex()[..10])
}

/// Uploads the inputs of all jobs, and has the hub plan each of them without submitting it.
async fn validate(session: &Session, request: &Submit) -> Result<Vec<Member>, Failure> {
    if request.expect_plan.is_some() {
        return Err(Failure::usage("`--expect-plan` cannot be combined with `--each`: each job has its own plan"));
    }

    let combinations = grid::combinations(&request.each)?;
    let variations: Vec<Vec<String>> = combinations.iter().map(Combination::pairs).collect();
    let bodies = request.upload_each(session, &variations).await?;
    let size = combinations.len();
    if bodies.iter().any(|body| body["kind"] == forge_tasks::command::KIND) {
        return Err(Failure::usage("a sweep cannot vary a command, which runs as one job with many tasks")
            .with_fix("use `forge run --each`"));
    }
    if bodies.iter().any(|body| body["kind"] == forge_tasks::python::KIND) {
        return Err(Failure::usage("a sweep cannot vary Python calls, which run as one job with many tasks")
            .with_fix("use `hub.map` in Python"));
    }

    let check = async |(index, (combination, mut body)): (usize, (Combination, Value))| {
        if body["group"].is_null() {
            body["group"] = group_name(&body, session.client.idempotency_key()).into();
        }
        for (name, value) in [(SIZE_LABEL.to_owned(), size.to_string())].into_iter().chain(combination.labels()) {
            if !(body["labels"].is_object() || body["labels"].is_null()) || !body["labels"][&name].is_null() {
                return Err(
                    Failure::usage(format!("a sweep sets the label `{name}` itself")).with_fix("remove that label")
                );
            }
            body["labels"][&name] = value.into();
        }
        let plan = session.client.json(Request::post("/v1/plans", &body)).await.map_err(|failure| {
            let context = format!("job {} of {size} ({combination}) was rejected, so none was submitted", index + 1);
            request.with_fixes(failure.into(), session.global.format).with_context(&context)
        })?;
        Ok(Member { params: combination.values().collect(), combination, body, plan })
    };
    let members = futures::stream::iter(combinations.into_iter().zip(bodies).enumerate());
    members.map(check).buffered(REQUESTS_MAX).try_collect().await
}

/// Runs `forge submit --dry-run --each`: prints the plan of each job of the sweep, and submits nothing.
pub async fn plan(session: &Session, request: &Submit) -> CommandResult {
    let members = validate(session, request).await?;
    output::list(session.global.format, &BTreeMap::from([("data", &members)]), &members, PLANS);
    Ok(0)
}

/// Submits a sweep, with one job for each combination of the `--each` values. Unless detached, it waits for them.
pub async fn submit(session: &Session, request: &Submit) -> CommandResult {
    let format = session.global.format;
    let members = validate(session, request).await?;
    if request.should_wait() {
        session.stay_with_job();
    }
    let mut jobs = Vec::new();
    let mut progress = Progress::new(format);
    let outcome = tokio::select! { biased;
        _ = tokio::signal::ctrl_c() => {
            Err(Failure::new(INTERRUPTED, "interrupted", "stopped by Ctrl-C").with_outcome_unknown(true))
        }
        outcome = submit_all(session, &members, &mut jobs, &mut progress) => outcome,
    };
    progress.clear();
    // Until a job has been accepted, only the group's name is known.
    let id = match jobs.first().and_then(|job| job.group.as_ref()) {
        Some(group) => group.id.clone(),
        None => output::join(members.first(), "", |member| output::text(&member.body["group"])),
    };
    if let Err(failure) = outcome {
        return Err(incomplete(session, request.with_fixes(failure, format), &id, &members, &jobs));
    }
    if request.should_wait() {
        output::hint(format, &format!("submitted group {id} with {}", counted(jobs.len() as u64, "job")));
        return crate::jobs::group::wait(session, &id, request.save.as_deref()).await;
    }
    let as_of_index = jobs.iter().map(|job| job.created_index).max().unwrap_or_default();
    let group = Group::of(jobs.into_iter().map(|job| (job, Vec::new())).collect(), as_of_index);
    table::print(format, &group, &group);
    output::hint(format, &format!("wait for the results with `forge job wait {id}`"));
    Ok(0)
}

/// Submits a sweep's jobs one at a time. Their IDs then follow the order of the combinations, and after a failure there
/// is at most one job of which it is unknown whether it was submitted.
async fn submit_all(
    session: &Session,
    members: &[Member],
    jobs: &mut Vec<Job>,
    progress: &mut Progress,
) -> Result<(), Failure> {
    for (index, member) in members.iter().enumerate() {
        let line = format!("{index}/{} jobs submitted", members.len());
        progress.show_line((100 * index / members.len()) as u64, "submitting", &line);
        let idempotency_key = Some(format!("{}.job{index}", session.client.idempotency_key()));
        let request = Request { idempotency_key, retry_for: RETRY_FOR, ..Request::post("/v1/jobs", &member.body) };
        jobs.push(session.client.json(request).await?);
    }
    Ok(())
}

/// Extends the error of a partly submitted sweep, to say which of its jobs exist and how to submit the others.
fn incomplete(session: &Session, failure: Failure, id: &str, members: &[Member], jobs: &[Job]) -> Failure {
    let is_unknown = failure.is_outcome_unknown();
    if jobs.is_empty() && !is_unknown {
        return failure.with_context("no job was submitted");
    }
    let next = members.get(jobs.len()).map(|member| member.combination.to_string()).unwrap_or_default();
    let context = format!(
        "group {id} has the first {} of its {} jobs, and the next one ({next}) {}",
        jobs.len(),
        members.len(),
        if is_unknown { "may have been submitted" } else { "was not submitted" }
    );
    let key = session.client.idempotency_key();
    let resume = format!("submit the rest with: {}", retry_command(key));
    let list_or_cancel =
        format!("list its jobs with `forge jobs --group {id}`, or cancel them with `forge cancel {id}`");
    failure.with_context(&context).with_fix(list_or_cancel).with_retry_command(key, resume)
}
