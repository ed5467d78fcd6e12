//! `forge explain`: why a job, shard or agent is in its current state.

use super::{CommandResult, Session};
use crate::client::Request;
use crate::ids;
use crate::output::{Column, column, field, join, wide};
use forge_api::explain::Explanation;
use forge_api::readable::counted;
use forge_event::AgentId;

const COLUMNS: &[Column<Explanation>] = &[
    field!("subject", subject),
    field!("state", state),
    field!("summary", headline),
    wide(field!("reason", reason)),
    column("cost", |explanation| join(&explanation.cost, "", ToString::to_string)),
    column("last failure", |explanation| {
        join(&explanation.last_failure, "", |failure| format!("{}: {}", failure.attempt, failure.log))
    }),
    // The agents for a job, or the jobs for an agent, that remain after each filter.
    column("candidates", |explanation| {
        join(&explanation.funnel, " → ", |step| format!("{} {}", step.remaining, step.filter))
    }),
    column("suggestions", suggestions),
];

pub fn suggestions(explanation: &Explanation) -> String {
    join(&explanation.suggestions, "\n", |suggestion| match (&suggestion.command, suggestion.additional_agents) {
        (Some(command), _) => format!("{}: {command}", suggestion.change),
        (None, Some(count)) => format!("{} ({} would match)", suggestion.change, counted(count, "more agent")),
        (None, None) => suggestion.change.clone(),
    })
}

pub async fn run(session: &Session, id: &str) -> CommandResult {
    let path = match id.parse::<AgentId>() {
        Ok(agent) => format!("/v1/agents/{agent}/explain"),
        Err(_) => {
            let id = ids::job_or_shard(&session.client, id).await?;
            let resource = if id.contains('.') { "shards" } else { "jobs" };
            format!("/v1/{resource}/{id}/explain")
        }
    };
    session.print(Request::get(path), COLUMNS).await
}
