//! `forge explain`: why a job, shard or agent is in its current state.

use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, NOT_FOUND};
use crate::terminal::output::{Column, column, field, join, wide};
use forge_api::explain::{Explanation, Reason};
use forge_api::job::Job;
use forge_api::remedy::Suggestion;
use forge_client::Request;
use forge_event::AgentId;

const COLUMNS: &[Column<Explanation>] = &[
    field!("subject", subject),
    field!("state", state),
    field!("summary", headline),
    wide(field!("reason", reason)),
    column("cost", |explanation| join(&explanation.cost, "", ToString::to_string)),
    column("reuse", |explanation| explanation.reuse.join("\n")),
    column("last failure", |explanation| {
        // The summary of a failed job already quotes the last failure.
        if explanation.reason == Reason::JobFinished {
            return String::new();
        }
        join(&explanation.last_failure, "", |failure| format!("{}: {}", failure.attempt, failure.log))
    }),
    column("attempts", |explanation| {
        join(&explanation.attempts, "\n", |attempt| {
            let outcome = attempt.detail.as_deref().unwrap_or(attempt.status());
            format!("attempt {} on {}: {outcome}", attempt.n, attempt.agent)
        })
    }),
    // The agents for a job, or the jobs for an agent, that remain after each filter.
    column("candidates", |explanation| {
        join(&explanation.funnel, " → ", |step| format!("{} {}", step.remaining, step.filter))
    }),
    column("pools", |explanation| {
        join(&explanation.pools, "\n", |verdict| format!("{}: {}", verdict.pool.name, verdict.status()))
    }),
    column("suggestions", suggestions),
];

pub fn suggestions(explanation: &Explanation) -> String {
    join(&explanation.suggestions, "\n", Suggestion::for_cli)
}

/// Returns what the hub suggests if the job has failed.
pub fn remedies(job: &Job) -> Vec<String> {
    job.error.iter().flat_map(|error| &error.suggestions).map(Suggestion::for_cli).collect()
}

/// Prints the hub's explanation of the state of an agent, a shard or a job.
pub async fn run(session: &Session, id: &str) -> CommandResult {
    let path = match id.parse::<AgentId>() {
        Ok(agent) => format!("/v1/agents/{agent}/explain"),
        Err(_) => match ids::job_or_shard(&session.client, id).await {
            Ok(shard) if shard.contains('.') => format!("/v1/shards/{shard}/explain"),
            Ok(job) => format!("/v1/jobs/{job}/explain"),
            // A name that no job has may be an agent's host name.
            Err(missing) if missing.exit == NOT_FOUND && id != "last" => {
                let agent = ids::AGENT.find(&session.client, id).await.map_err(|_| missing)?;
                format!("/v1/agents/{agent}/explain")
            }
            Err(failure) => return Err(failure),
        },
    };
    session.print(Request::get(path), COLUMNS).await
}
