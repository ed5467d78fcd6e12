//! Fails a command that has printed or saved results which are incomplete or recalled.
//!
//! [`forge_api::delivery`] has the rule. The CLI first delivers what exists, which a person wants to see, and then sets
//! the exit code, which is all that a script reads.

use crate::terminal::fail::{CONFLICT, CommandResult, Failure, JOB_CANCELLED, JOB_FAILED, VERIFICATION, exit_of_state};
use forge_api::delivery::{Shortfall, Wanted};
use forge_api::group::{Group, GroupRow};
use forge_api::job::Job;
use forge_api::readable::counted;
use forge_client::Request;

/// How to accept the results, for a command that has the option `--partial`.
const PASS_PARTIAL: &str = "pass `--partial` to accept that";

/// Returns the request for a job's result document. The document of a recalled job is asked for explicitly, so the
/// caller has to [`check`] the job once it has delivered the document.
pub fn document_request(id: &str, is_recalled: bool) -> Request {
    let query = if is_recalled { "?partial=true" } else { "" };
    Request::get(format!("/v1/jobs/{id}/result{query}"))
}

/// Fails if a job's results are less than is `wanted`. `job` must have been fetched before the results, because it may
/// have finished since.
pub fn check(job: &Job, wanted: Wanted) -> CommandResult {
    let Some(shortfall) = Shortfall::of_job(job, wanted) else { return Ok(0) };
    let failure = failure(shortfall, format!("{}; {PASS_PARTIAL}", shortfall.detail(job)));
    // The remedies for failed tasks are printed with those tasks.
    let remedies = if shortfall == Shortfall::Failed { Vec::new() } else { shortfall.remedies(job) };
    Err(failure.with_remedies(&remedies))
}

/// Fails if a job that the command has waited for was recalled.
pub fn check_not_recalled(job: &Job) -> CommandResult {
    let Some(shortfall) = Shortfall::of_job(job, Wanted::Part) else { return Ok(0) };
    Err(failure(shortfall, shortfall.detail(job))
        .with_remedies(&shortfall.remedies(job))
        .with_fix(format!("to get the results as they are, run `forge job result {} --partial`", job.id)))
}

/// Returns the outcome of a command that has waited for a job, or `None` if the job is still active.
pub fn outcome(job: &Job) -> Option<CommandResult> {
    match exit_of_state(job.state)? {
        0 => Some(check_not_recalled(job)),
        code => Some(Ok(code)),
    }
}

/// Fails if the results of a group's jobs are less than is `wanted`, or if the whole group is wanted and it lacks jobs.
pub fn check_group(group: &Group, wanted: Wanted) -> CommandResult {
    let id = &group.id;
    let accept = format!("`forge job result {id} --partial` accepts that");
    for (shortfall, description) in [
        (Shortfall::Failed, "failed"),
        (Shortfall::Cancelled, "cancelled"),
        (Shortfall::Unfinished, "unfinished"),
        (Shortfall::Recalled, "recalled"),
    ] {
        let is_affected = |row: &&GroupRow| Shortfall::of(row.state, row.recalled, wanted) == Some(shortfall);
        let count = group.rows.iter().filter(is_affected).count() as u64;
        if count > 0 {
            let jobs = counted(count, &format!("{description} job"));
            return Err(failure(shortfall, format!("group {id} has {jobs}; {accept}")));
        }
    }
    match super::group::shortfall(group) {
        Some(missing) if wanted == Wanted::Whole => {
            Err(failure(Shortfall::Unfinished, format!("group {id} is incomplete: {missing}; {accept}")))
        }
        _ => Ok(0),
    }
}

fn failure(shortfall: Shortfall, detail: String) -> Failure {
    match shortfall {
        Shortfall::Failed => Failure::new(JOB_FAILED, "incomplete_results", detail),
        Shortfall::Cancelled => Failure::new(JOB_CANCELLED, "incomplete_results", detail),
        Shortfall::Unfinished => Failure::new(CONFLICT, shortfall.code().name(), detail),
        Shortfall::Recalled => Failure::new(VERIFICATION, shortfall.code().name(), detail),
    }
}
