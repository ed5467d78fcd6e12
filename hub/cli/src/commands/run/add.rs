//! `forge run --job`: adds tasks to an open job.

use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Format};
use forge_api::change::AddedTasks;
use forge_api::job::Job;
use forge_client::{Client, Error, Request};
use serde_json::{Value, json};

/// Maximum number of retries when another client adds tasks to the same open job first, and so takes the task numbers
/// that this command asked for.
const CONFLICTS_MAX: u32 = 1000;

/// Adds the tasks in `spec` to the open job `name`, and prints their numbers.
pub async fn run(session: &Session, name: &str, spec: &Value) -> CommandResult {
    if session.global.idempotency_key.is_some() {
        let failure = Failure::usage("`--idempotency-key` does not apply to adding tasks");
        return Err(failure.with_fix(format!("leave it out; `forge job result {name}` lists the tasks so far")));
    }
    let id = ids::JOB.find(&session.client, name).await?;
    let AddedTasks { first, count } = append(&session.client, &id, spec).await?;
    match session.global.format {
        Format::Id => (first..first + count).for_each(|task| output::out(&format!("{id}.{task}\n"))),
        format if format.is_json() => output::json(&json!({"id": id, "first": first, "count": count})),
        _ if count == 1 => output::out(&format!("added task {first} to {id}\n")),
        _ => output::out(&format!("added tasks {first} to {} to {id}\n", first + count - 1)),
    }
    Ok(0)
}

/// Adds tasks after the job's last one, while other clients may be doing the same.
async fn append(client: &Client, id: &str, spec: &Value) -> Result<AddedTasks, Error> {
    let job: Job = client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    let mut first = job.tasks().map_or(0, |tasks| tasks.total);
    let mut conflict_count = 0;
    loop {
        let body = json!({"first": first, "nonce": client.idempotency_key(), "spec": spec});
        match client.json(Request::post(format!("/v1/jobs/{id}/tasks"), &body)).await {
            Err(Error::Problem(problem)) if conflict_count < CONFLICTS_MAX => {
                // If another client added tasks first, the hub names the next free number, so retry with that. Any
                // other problem is returned.
                first = problem.more.get("next_task").and_then(Value::as_u64).ok_or(Error::Problem(problem))?;
                conflict_count += 1;
            }
            Err(Error::Unavailable(mut failed)) => {
                // The tasks may have been added, and repeating the command would add them again under new numbers.
                // Clear the idempotency key, so that the error message does not call a retry safe.
                failed.idempotency_key = None;
                return Err(Error::Unavailable(failed));
            }
            outcome => return outcome,
        }
    }
}
