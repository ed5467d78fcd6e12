//! `forge explain`: why a job, shard or agent is in its current state, and why an attempt went to its agent.

use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure, NOT_FOUND};
use crate::terminal::output::{Column, column, field, join, wide};
use forge_api::explain::{Explanation, Reason};
use forge_api::job::Job;
use forge_api::remedy::Suggestion;
use forge_api::scheduling::{AssignmentExplanation, ComparedAgent};
use forge_client::Request;
use forge_event::{AgentId, LeaseId};

const COLUMNS: &[Column<Explanation>] = &[
    field!("subject", subject),
    field!("state", state),
    field!("summary", headline),
    wide(field!("reason", reason)),
    column("in use by", |explanation| {
        join(&explanation.holders, "\n", |holder| format!("{}: {}", holder.name(), holder.resources()))
    }),
    column("starts by", |explanation| {
        join(&explanation.latest_start, "", |at| format!("{at}, if nothing else is submitted"))
    }),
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

const ASSIGNMENT_COLUMNS: &[Column<AssignmentExplanation>] = &[
    field!("attempt", attempt),
    field!("agent", agent),
    field!("event", assigned_index),
    field!("why this job", why_job),
    field!("why this agent", why_agent),
    column("compared", |explanation| {
        join(&explanation.compared, "\n", |ComparedAgent { id, verdict, cost }| {
            let cost = join(cost, "", |cost| format!("; costs {} ({})", cost.total(), cost.parts()));
            format!("{}: {verdict}{cost}", id.as_deref().unwrap_or("another agent"))
        })
    }),
    column("other agents", |explanation| {
        join(&explanation.others, "\n", |group| format!("{} {}", group.count, group.reason))
    }),
    column("asked about", |explanation| explanation.asked.clone().unwrap_or_default()),
];

#[derive(clap::Args)]
#[command(after_help = "Examples:
  forge explain last                    why your latest job waits, or why it failed
  forge explain j12.3.1                 why attempt 1 at task 3 went to its agent
  forge explain j12.3.1 --why-not a7    and why it did not go to a7")]
pub struct Explain {
    /// Job ID, name or `last`, with .N for one of its tasks or shards; an attempt's ID; or an agent's ID or host name
    id: String,
    /// For an attempt, also say why it did not go to this agent
    #[arg(long, value_name = "AGENT")]
    why_not: Option<String>,
}

pub fn suggestions(explanation: &Explanation) -> String {
    join(&explanation.suggestions, "\n", Suggestion::for_cli)
}

/// Returns what the hub suggests if the job has failed.
pub fn remedies(job: &Job) -> Vec<String> {
    job.error.iter().flat_map(|error| &error.suggestions).map(Suggestion::for_cli).collect()
}

/// Prints the hub's explanation of the state of an agent, a shard or a job, or of an attempt's assignment.
pub async fn run(session: &Session, Explain { id, why_not }: &Explain) -> CommandResult {
    if id.parse::<LeaseId>().is_ok() {
        let query = match why_not {
            Some(agent) => format!("?agent={}", ids::AGENT.find(&session.client, agent).await?),
            None => String::new(),
        };
        return session.print(Request::get(format!("/v1/attempts/{id}/explain{query}")), ASSIGNMENT_COLUMNS).await;
    }
    if why_not.is_some() {
        return Err(Failure::usage("--why-not applies only to an attempt").with_fix("name an attempt, such as j12.3.1"));
    }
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
