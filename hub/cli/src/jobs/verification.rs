//! How a job's results were checked, and what the checks have found.

use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output::{self, Format};
use forge_api::dispute::Disputes;
use forge_api::job::{Job, JobResult};
use forge_api::readable::{counted, grouped};
use forge_api::task_verification::describe_undecided;
use forge_client::Request;

/// Describes how a job's result was checked, with any doubts about it first.
pub fn describe(job: &Job) -> Vec<String> {
    [doubts(job), findings(job)].concat()
}

/// Prints the same to stderr. Doubts are warnings, so that they also reach a script that asks for JSON.
pub fn print(format: Format, job: &Job) {
    for doubt in doubts(job) {
        output::warn(&format!("{}: {doubt}", job.id));
    }
    for finding in findings(job) {
        output::note(format, &finding);
    }
}

/// Says what differed, and between which machines, if the job has failed because a task is not reproducible.
pub async fn disputes(session: &Session, job: &Job) -> Result<Vec<String>, Failure> {
    if !job.has_unconfirmed_task() {
        return Ok(Vec::new());
    }
    let disputes: Disputes = session.client.json(Request::get(format!("/v1/jobs/{}/disputes", job.id))).await?;
    Ok(describe_undecided(&disputes).iter().map(|line| output::escaped_line(line)).collect())
}

fn doubts(job: &Job) -> Vec<String> {
    let mut lines = Vec::new();
    let Some(result) = &job.result else { return lines };
    if result.recalled_index.is_some() {
        let reason = "recalled: contains unchecked results from an agent that was later proven wrong";
        lines.push(format!("{reason}\nrun it again with `forge job retry {}`", job.id));
    }
    if result.unconfirmed {
        lines.push("unconfirmed: no anchor or second provider was available".into());
    }
    if result.skipped_checks > 0 {
        lines.push(format!("{} skipped: no eligible agent", counted(result.skipped_checks, "spot check")));
    }
    lines
}

fn findings(job: &Job) -> Vec<String> {
    let mut lines = match &job.result {
        Some(result) if job.is_verifiable() => coverage(job, result),
        _ => Vec::new(),
    };
    if let Some(count @ 1..) = job.wrong_results {
        lines.push(format!("{} caught and discarded", counted(count, "wrong result")));
    }
    if let Some(verification) = &job.verification {
        lines.extend(verification.notes(job.state.is_final()).iter().map(|note| output::escaped_line(note)));
    }
    lines
}

/// Says how much of a result was checked, and how much of the rest may be wrong.
fn coverage(job: &Job, result: &JobResult) -> Vec<String> {
    let (unit, scope) = if job.tasks().is_some() { ("task", "in this job") } else { ("shard", "on this hub") };
    let checked = result.verification.spot_checked;
    let total = checked + result.verification.structural;
    let mut lines = vec![match checked {
        0 => format!("plausibility checks only; no {unit}s were spot-checked"),
        _ => format!("{} of {} confirmed by spot checks", grouped(checked), counted(total, unit)),
    }];
    // A bound above 1% usually just means that there have been few spot checks.
    if let Ok(bound) = result.error_bound.parse::<f64>()
        && bound <= 0.01
        && checked < total
    {
        lines.push(format!("error rate {scope}: at most {:.2}% (95% confidence)", 100.0 * bound));
    }
    lines
}
