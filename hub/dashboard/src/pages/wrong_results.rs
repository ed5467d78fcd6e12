//! The notice at the top of a job's page when verification has caught a wrong result.

use crate::components::{link, unit_of};
use crate::links::id_link;
use crate::session::Session;
use forge_api::Problem;
use forge_api::agent::{Agent, TrustLevel};
use forge_api::job::{Job, JobState};
use forge_api::readable::counted;
use forge_api::shard::Shard;
use maud::{Html, html};
use std::collections::BTreeMap;

/// Maximum number of agents that are named.
const AGENTS_MAX: usize = 3;

/// Renders a notice that verification has caught a wrong result in this job, or nothing if it has not.
///
/// `shards` are the ones that were loaded for the job's timeline. For a large job, they may not include the wrong
/// attempts, and the notice then names no agent.
pub async fn notice(session: &Session, job: &Job, shards: &[Shard]) -> Result<Html, Problem> {
    // The API reveals this number only once the job has ended.
    if job.wrong_results.unwrap_or(0) == 0 {
        return Ok(html! {});
    }
    let mut wrong_shards: BTreeMap<&str, Vec<&Shard>> = BTreeMap::new();
    for shard in shards {
        for attempt in shard.attempts.iter().filter(|attempt| attempt.wrong) {
            wrong_shards.entry(&attempt.agent).or_default().push(shard);
        }
    }
    let mut culprits = Vec::new();
    for (agent, shards) in wrong_shards.iter().take(AGENTS_MAX) {
        culprits.push(culprit(session, job, agent, shards).await?);
    }
    Ok(html! {
        section #wrong-results class="failure" {
            h2 { "Wrong result caught" }
            @for culprit in &culprits { (culprit) }
            @if wrong_shards.len() > AGENTS_MAX {
                p { "The timeline shows " (counted((wrong_shards.len() - AGENTS_MAX) as u64, "more agent")) "." }
            }
            p {
                @if job.state == JobState::Succeeded {
                    "The hub discarded the results that it found to be wrong, and the job’s result does not include \
                     them."
                } @else {
                    "The hub discarded the results that it found to be wrong."
                }
            }
        }
    })
}

/// Renders a paragraph on the wrong results that one agent has returned. If the viewer may see the agent, it also says
/// whether the agent has been removed or quarantined.
async fn culprit(session: &Session, job: &Job, id: &str, shards: &[&Shard]) -> Result<Html, Problem> {
    let agent: Option<Agent> = session.api.get_if_allowed(format!("/v1/agents/{id}")).await?;
    let example = shards.last().map_or("", |shard| shard.id.as_str());
    let example_url = format!("/jobs/{}", example.replace('.', "/shards/"));
    Ok(html! {
        p {
            "Agent " (id_link(id))
            @if let Some(agent) = &agent { " (" (agent.host) ", of " (agent.provider_name) ")" }
            @if shards.len() == 1 {
                " returned a wrong result for " (unit_of(job)) " "
            } @else {
                " returned wrong results for " (counted(shards.len() as u64, unit_of(job))) ", such as "
            }
            (link(&example_url, example)) "."
            @match agent.map(|agent| agent.trust_level) {
                Some(TrustLevel::Removed) => " The agent has been removed.",
                Some(TrustLevel::Quarantined) => " The agent is in quarantine.",
                _ => {}
            }
        }
    })
}
