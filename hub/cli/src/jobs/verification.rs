//! How a job's results were checked, and what the checks have found.

use crate::terminal::output::{self, Format};
use forge_api::job::{Job, JobResult};
use forge_api::readable::{counted, grouped};

/// Describes how a job's result was checked, with any doubts about it first.
pub fn describe(job: &Job) -> Vec<String> {
    [doubts(job), findings(job)].concat()
}

/// Prints to stderr how a job's result was checked. Any doubts about the result are printed as warnings, so that they
/// also reach a script that asks for JSON.
pub fn print(format: Format, job: &Job) {
    for doubt in doubts(job) {
        output::warn(&format!("{}: {doubt}", job.id));
    }
    for finding in findings(job) {
        output::note(format, &finding);
    }
}

/// If a job's results have been recalled, because an agent that computed them was found wrong, returns a message that
/// says why and what to do about it.
pub fn recall(job: &Job) -> Option<String> {
    let recall = job.recall.clone()?;
    let steps = output::join(&recall.suggestions, "", |step| format!("\n{}", step.for_cli()));
    Some(format!("recalled: {}{steps}", recall.detail))
}

/// Returns the hub's one-line summary of how a verified job's tasks were checked, if there is one.
fn summary(job: &Job) -> Option<String> {
    Some(output::escaped_line(job.verification.as_ref()?.summary.as_ref()?))
}

fn has_skipped_checks(job: &Job) -> bool {
    job.result.as_ref().is_some_and(|result| result.skipped_checks > 0)
}

fn doubts(job: &Job) -> Vec<String> {
    let mut lines = Vec::from_iter(recall(job));
    let Some(result) = &job.result else { return lines };
    if result.unconfirmed {
        lines.push("unconfirmed: no anchor or second provider was available to check the result".into());
    }
    if result.skipped_checks > 0 {
        let skipped = format!("{} skipped: no eligible agent", counted(result.skipped_checks, "spot check"));
        lines.push(summary(job).unwrap_or(skipped));
    }
    lines
}

fn findings(job: &Job) -> Vec<String> {
    if let Some(line) = summary(job) {
        // With skipped checks, the line is one of the doubts.
        return if has_skipped_checks(job) { Vec::new() } else { vec![line] };
    }
    let mut lines = match &job.result {
        Some(result) if job.tasks().is_none() => coverage(result),
        _ => Vec::new(),
    };
    if let Some(count @ 1..) = job.wrong_results {
        lines.push(format!("{} caught and discarded", counted(count, "wrong result")));
    }
    lines
}

/// Says how much of a built-in kind's result was checked, and how much of the rest may be wrong.
fn coverage(result: &JobResult) -> Vec<String> {
    let checked = result.verification.spot_checked;
    let total = checked + result.verification.structural;
    let mut lines = vec![match checked {
        0 => "plausibility checks only; no shards were spot-checked".into(),
        _ => format!("{} of {} confirmed by spot checks", grouped(checked), counted(total, "shard")),
    }];
    // A bound above 1% usually just means that there have been few spot checks.
    if let Ok(bound) = result.error_bound.parse::<f64>()
        && bound <= 0.01
        && checked < total
    {
        lines.push(format!("error rate on this hub: at most {:.2}% (95% confidence)", 100.0 * bound));
    }
    lines
}
