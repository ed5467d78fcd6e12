//! `forge job recheck`: runs a sample of a job's tasks again, and reports which outputs differ.

use crate::jobs::tasks::losses;
use crate::jobs::watch;
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure, JOB_FAILED, VERIFICATION, exit_of_state};
use crate::terminal::output::{self, Column, Format, column, field, join};
use crate::terminal::prompt;
use clap::Args;
use forge_api::job::Job;
use forge_api::readable::{counted, grouped};
use forge_api::recheck::{RecheckReport, RecheckRequest, RecheckVerdict, RecheckedTask, SAMPLE_DEFAULT, SIDE_EFFECTS};
use forge_client::Request;
use std::collections::BTreeMap;

/// Maximum number of tasks that are named for one finding.
const EXAMPLES_MAX: usize = 5;

#[derive(Args)]
#[command(
    after_help = "Exit code: 0 if all are identical, 9 if any differs or fails, 3 or 4 if some could not be compared.

Examples:
  forge job recheck last
  forge job recheck j1842 --sample 100 -o wide    one row for each task, with both agents"
)]
pub struct Recheck {
    /// Job ID, name, or `last`; for a job that is itself a recheck, its report is shown
    id: String,
    /// How many of the tasks that succeeded to run again
    #[arg(long, value_name = "N", default_value_t = SAMPLE_DEFAULT)]
    sample: u32,
    /// Do not ask before repeating tasks that have the network, a writable volume, secrets or no sandbox
    #[arg(long)]
    allow_side_effects: bool,
}

const COLUMNS: &[Column<RecheckedTask>] = &[
    field!("TASK", task),
    field!("VERDICT", verdict),
    field!("FIRST AGENT", first_agent),
    field!("SECOND AGENT", second_agent),
    column("FINDINGS", |task| findings(task).join("; ")),
];

/// Submits a recheck of a job, waits for it and prints its report. If the job is itself a recheck, none is submitted.
pub async fn run(session: &Session, options: &Recheck) -> CommandResult {
    let format = session.global.format;
    let mut id = ids::JOB.find(&session.client, &options.id).await?;
    let named: Job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    if named.tasks().is_none() {
        let detail = format!("only commands and Python calls can be rechecked, but {id} is a `{}` job", named.kind);
        return Err(Failure::usage(detail).with_fix("submit it with `--verify` to have other agents recompute it"));
    }
    if let Some(original) = &named.recheck_of {
        output::note(
            format,
            &format!("showing the recheck {id}; for a new sample, use `forge job recheck {original}`"),
        );
    } else {
        id = submit(session, &id, options).await?.id;
        output::note(format, &format!("submitted {id}; `forge job recheck {id}` shows its report at any time"));
    }
    let job = watch::until_finished(session, &id).await?;
    let report: RecheckReport = session.client.json(Request::get(format!("/v1/jobs/{id}/recheck"))).await?;
    match format {
        Format::Table => print_findings(&report),
        _ => output::list(format, &report, &report.tasks, COLUMNS),
    }
    if format.is_table() {
        output::err(&summary(&report));
    }
    if let Some(discarded) = losses::summary(session, &job).await?.discarded {
        output::warn(&output::escaped_line(&format!("only outputs were compared; {}", discarded.detail)));
    }
    let has_verdict = |verdict| report.tasks.iter().any(|task| task.verdict == verdict);
    if let Some(error) = &job.error
        && !error.detail.is_empty()
        && has_verdict(RecheckVerdict::NotCompared)
    {
        output::warn(&format!("{id} did not compare all of its tasks: {}", error.detail));
    }
    if has_verdict(RecheckVerdict::Different) {
        output::hint(format, &format!("get the second run's files with `forge job result {id} --save DIR`"));
    }
    if report.tasks.iter().any(|task| task.outvoted.contains(&task.first_agent)) {
        let retry = format!("forge job retry {} --failed", report.recheck_of);
        output::hint(format, &format!("run the tasks of outvoted agents again with `{retry}`"));
    }
    if has_verdict(RecheckVerdict::Failed) {
        output::hint(format, &format!("see why tasks failed with `forge logs {id} --failed`"));
    }
    if has_verdict(RecheckVerdict::Different) || has_verdict(RecheckVerdict::Failed) {
        return Ok(VERIFICATION);
    }
    match exit_of_state(job.state) {
        Some(0) if has_verdict(RecheckVerdict::NotCompared) => Ok(JOB_FAILED),
        code => Ok(code.unwrap_or(JOB_FAILED)),
    }
}

/// Submits the recheck. If the hub refuses because the tasks may have side effects, asks the user and submits it again.
async fn submit(session: &Session, id: &str, options: &Recheck) -> Result<Job, Failure> {
    let post = async |is_allowed| {
        let body = RecheckRequest { sample: Some(options.sample), allow_side_effects: Some(is_allowed) };
        session.client.json::<Job>(Request::post(format!("/v1/jobs/{id}/recheck"), &body)).await
    };
    match post(options.allow_side_effects).await {
        Err(forge_client::Error::Problem(problem)) if problem.to_value().get(SIDE_EFFECTS).is_some() => {
            // Passing `false` ignores `--yes`, which does not count as consent to side effects.
            if !prompt::is_interactive(false) {
                let fix = "if it is safe to run them again, add `--allow-side-effects`";
                return Err(Failure::usage(problem.detail.clone()).with_fix(fix));
            }
            output::warn(&problem.detail);
            prompt::ask("Run them again?")?;
            Ok(post(true).await?)
        }
        job => Ok(job?),
    }
}

/// Returns a phrase for each way in which a task is not known to be identical.
fn findings(task: &RecheckedTask) -> Vec<String> {
    let listed = task.differences.iter().map(|difference| match &difference.name {
        Some(name) => format!("{} `{name}` {}", difference.product, difference.change),
        None => format!("{} {}", difference.product, difference.change),
    });
    let mut findings = Vec::from_iter(listed);
    let unlisted = task.difference_count.saturating_sub(findings.len() as u64);
    if unlisted > 0 {
        findings.push(counted(unlisted, "more difference"));
    }
    if let Some(detail) = &task.detail {
        findings.push(format!("{} ({detail})", words(task.verdict)));
    }
    findings.extend(task.outvoted.iter().map(|agent| format!("agent {agent} was outvoted")));
    findings
}

fn words(verdict: RecheckVerdict) -> String {
    verdict.name().replace('_', " ")
}

/// Prints each finding once, with the tasks that it applies to.
fn print_findings(report: &RecheckReport) {
    let mut tasks_by_finding = BTreeMap::<String, Vec<u32>>::new();
    for task in &report.tasks {
        for finding in findings(task) {
            tasks_by_finding.entry(finding).or_default().push(task.task);
        }
    }
    for (finding, tasks) in tasks_by_finding {
        let count = counted(tasks.len() as u64, "task");
        let examples = join(tasks.iter().take(EXAMPLES_MAX), ", ", ToString::to_string);
        let more = if tasks.len() > EXAMPLES_MAX { ", …" } else { "" };
        output::out(&format!("{}: {count} ({examples}{more})\n", output::escaped_line(&finding)));
    }
}

/// Says how much was compared, and where.
fn summary(report: &RecheckReport) -> String {
    let count = |verdict| report.tasks.iter().filter(|task| task.verdict == verdict).count();
    let verdicts = RecheckVerdict::ALL.into_iter().filter(|verdict| count(*verdict) > 0);
    let verdicts = join(verdicts, ", ", |verdict| format!("{} {}", count(verdict), words(verdict)));
    let has_moved = |task: &&RecheckedTask| task.second_agent.as_ref().is_some_and(|agent| *agent != task.first_agent);
    let moved_count = report.tasks.iter().filter(has_moved).count();
    let moved_count_text = if moved_count == 0 { "none".into() } else { grouped(moved_count as u64) };
    let total = counted(report.task_count, "task");
    format!(
        "rechecked {} of {total} of {}, {moved_count_text} on another agent: {verdicts}",
        report.tasks.len(),
        report.recheck_of
    )
}
