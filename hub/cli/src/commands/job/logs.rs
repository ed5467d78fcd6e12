//! `forge logs`: what the tasks of a command have printed, or the error output of another kind's failed attempts.

use crate::jobs::tasks::logs::{self, Selection};
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, field, join};
use clap::Args;
use forge_api::delivery::Wanted;
use forge_api::event::{EventData, LogEntry};
use forge_api::job::Job;
use forge_api::shard::Shard;
use forge_api::task::Task;
use forge_client::Request;
use forge_event::{LeaseId, ShardId};
use serde::Serialize;
use serde_json::json;

#[derive(Args)]
#[command(after_help = "Examples:
  forge logs last --follow    all tasks as they run, with the task before each line
  forge logs last --failed    only the tasks that have failed
  forge logs last --task 17   the stdout and stderr of one task, unchanged
  forge logs last --raw       the output of all tasks, unchanged and in order, like `parallel -k`
  forge logs j1842.17.2       the output of attempt 2 of task 17, and why it ended")]
pub struct Logs {
    /// Job ID, name or `last`; add .N for one task or shard, or use an attempt ID such as j1842.17.2
    id: String,
    /// Show only this task, without prefixes; tasks count from 0
    #[arg(long, value_name = "N", conflicts_with = "failed")]
    task: Option<u32>,
    /// Keep printing until the job finishes
    #[arg(short, long)]
    follow: bool,
    /// Show only the tasks that have failed
    #[arg(long)]
    failed: bool,
    /// Print the tasks in order without prefixes, with their stdout on stdout and their stderr on stderr
    #[arg(long, conflicts_with = "follow")]
    raw: bool,
    /// Exit with 0 even if the output is incomplete or has been recalled
    #[arg(long, requires = "raw")]
    partial: bool,
}

#[derive(Serialize)]
struct AttemptLog {
    id: String,
    agent: String,
    log: String,
}

const COLUMNS: &[Column<AttemptLog>] = &[field!("ID", id), field!("AGENT", agent), field!("LOG", log)];

pub async fn run(session: &Session, Logs { id, task, follow, failed, raw, partial }: Logs) -> CommandResult {
    if follow {
        session.stay_with_job();
    }
    let wanted = Wanted::Whole.or_anything_if(partial);
    print(session, &id, Selection { task, attempt: None, follow, failed_only: failed, raw, wanted }).await
}

/// Prints the logs of the attempt, task, shard or job that `id` names.
async fn print(session: &Session, id: &str, selection: Selection) -> CommandResult {
    let format = session.global.format;
    // A lease ID names a single attempt.
    if let Ok(LeaseId { job, shard, attempt }) = id.parse() {
        let job_details: Job = session.client.json(Request::get(format!("/v1/jobs/{job}"))).await?;
        let history: Shard = session.client.json(Request::get(format!("/v1/shards/{job}.{shard}"))).await?;
        let recorded = history.attempts.into_iter().find(|recorded| recorded.n == attempt);
        if job_details.tasks().is_some() {
            // An attempt is missing from the history if the task was reused from another job. Its output still exists,
            // so also accept any number up to the task's latest attempt.
            let task: Task = session.client.json(Request::get(format!("/v1/jobs/{job}/tasks/{shard}"))).await?;
            if recorded.is_none() && !(1..=task.attempt.unwrap_or(0)).contains(&attempt) {
                return Err(Failure::not_found(format!("task {shard} of {job} has had no attempt {attempt}")));
            }
            if let Some(detail) = recorded.and_then(|recorded| recorded.detail) {
                output::note(format, &format!("attempt {attempt} ended: {detail}"));
            }
            return logs::run(
                session,
                &job_details,
                Selection { task: Some(shard), attempt: Some(attempt), ..selection },
            )
            .await;
        }
        let recorded = recorded.ok_or_else(|| Failure::not_found(format!("attempt {id} not found")))?;
        let log = recorded.log.unwrap_or_default();
        if format.is_json() {
            output::json(&json!({"id": id, "log": log}));
        } else if log.is_empty() {
            output::err(&format!("no logs for {id}: it did not fail, or produced no output"));
        } else {
            output::out(&format!("{log}\n"));
        }
        return Ok(0);
    }

    let id = ids::job_or_shard(&session.client, id).await?;
    let shard = id.parse::<ShardId>().ok();
    let job = shard.map_or(id.clone(), |shard| shard.job.to_string());
    let job: Job = session.client.json(Request::get(format!("/v1/jobs/{job}"))).await?;
    if job.tasks().is_some() {
        let task = shard.map(|shard| shard.shard).or(selection.task);
        return logs::run(session, &job, Selection { task, ..selection }).await;
    }
    if selection.task.is_some() || selection.follow || selection.raw {
        let detail =
            format!("`--task`, `--follow` and `--raw` need a job with tasks, but {} is a `{}` job", job.id, job.kind);
        return Err(Failure::usage(detail).with_fix(format!("follow it with `forge job events {} --follow`", job.id)));
    }
    let logs = attempt_logs(session, &id).await?;
    if logs.is_empty() && !format.is_json() {
        output::err(&format!("no logs for {id}: no failed attempt produced output"));
    }
    if format.is_table() {
        for AttemptLog { id, agent, log } in &logs {
            output::out(&format!("{id} on {agent}\n{}", join(log.lines(), "", |line| format!("  {line}\n"))));
        }
    } else {
        output::list(format, &json!({"data": logs}), &logs, COLUMNS);
    }
    Ok(0)
}

/// Collects the logs of a job or shard from the job's events, since there may be too many shards to query one by one.
async fn attempt_logs(session: &Session, id: &str) -> Result<Vec<AttemptLog>, Failure> {
    let wanted_shard = id.parse::<ShardId>().ok();
    if wanted_shard.is_some() {
        // Report an unknown shard as an error, rather than as a shard without logs.
        session.client.send(Request::get(format!("/v1/shards/{id}"))).await?;
    }
    let job = wanted_shard.map_or(id.to_owned(), |shard| shard.job.to_string());
    let path = format!("/v1/events?subject={job}&type=attempt.logged");
    let events = session.client.list::<LogEntry>(&path, usize::MAX).await?.data;
    let logs = events.iter().filter_map(|event| match event.payload()? {
        EventData::AttemptLogged { agent, attempt, shard, text, .. }
            if wanted_shard.is_none_or(|wanted_shard| wanted_shard.shard == shard) =>
        {
            Some(AttemptLog { id: format!("{job}.{shard}.{attempt}"), agent, log: text })
        }
        _ => None,
    });
    Ok(logs.collect())
}
