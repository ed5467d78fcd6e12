//! `forge explain`: why a job, shard or agent is in its current state.

use crate::session::client::Request;
use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{Column, column, field, join, wide};
use forge_api::explain::{Explanation, Reason};
use forge_api::job::{Job, JobState};
use forge_api::readable::counted;
use forge_event::AgentId;

const COLUMNS: &[Column<Explanation>] = &[
    field!("subject", subject),
    field!("state", state),
    field!("summary", headline),
    wide(field!("reason", reason)),
    column("cost", |explanation| join(&explanation.cost, "", ToString::to_string)),
    column("last failure", |explanation| {
        // The summary of a job that has failed already quotes it.
        let failure = explanation.last_failure.as_ref().filter(|_| explanation.reason != Reason::JobFinished);
        join(failure, "", |failure| format!("{}: {}", failure.attempt, failure.log))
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

/// Returns what the hub suggests if the job has failed. They only add to its error, so a failed request yields none.
pub async fn remedies(session: &Session, job: &Job) -> Vec<String> {
    if job.state != JobState::Failed {
        return Vec::new();
    }
    let explanation = session.client.json::<Explanation>(Request::get(format!("/v1/jobs/{}/explain", job.id))).await;
    explanation.map(|explanation| suggestions(&explanation).lines().map(String::from).collect()).unwrap_or_default()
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
