//! Which agent computed which shards of a job, and when.

use crate::charts::{Stretch, lane};
use crate::components;
use crate::session::Session;
use forge_api::job::Job;
use forge_api::readable::{counted, span};
use forge_api::shard::{Attempt, Shard};
use forge_api::summary::grouped;
use forge_api::{Problem, page, text};
use maud::{Markup, html};
use std::collections::BTreeMap;

/// Attempts are read from the log. Jobs with a longer history are shown without them. Units: events.
const EVENTS_MAX: u64 = 20_000;
/// Shards and agents that are drawn.
const SHARDS: &str = "400";
const AGENTS_MAX: usize = 12;

/// The latest shards of a job, by agent. `None` if the job has none, or too many.
pub async fn show(session: &Session, job: &Job) -> Result<Option<Markup>, Problem> {
    if job.progress.planned == 0 || job.updated_index - job.created_index > EVENTS_MAX {
        return Ok(None);
    }
    // Most shards of a running job have no attempt yet.
    let begun = if components::is_final(job) { "" } else { "&begun=true" };
    let path = format!("/v1/jobs/{}/shards?order=desc&limit={SHARDS}{begun}", job.id);
    let Some(shards) = session.api.get_if_allowed::<page::Page<Shard>>(path).await? else { return Ok(None) };
    let attempts: Vec<&Attempt> = shards.data.iter().flat_map(|shard| &shard.attempts).collect();
    Ok(Timeline::of(session, &attempts).map(|timeline| timeline.show(session, job, shards.data.len() as u64)))
}

/// Attempts by agent, between two times. Units: ms.
struct Timeline<'a> {
    first: u64,
    last: u64,
    agents: Vec<(&'a str, Vec<&'a Attempt>)>,
    /// Time that an accepted attempt took, in the middle of all.
    median_ms: Option<u64>,
    lost_count: u64,
}

fn milliseconds(time: &str) -> u64 {
    text::time(time).map_or(0, |time| time.0)
}

/// Whether the shard had to be computed again. Leases are also revoked because another agent was faster, for example.
fn is_lost(attempt: &Attempt) -> bool {
    match attempt.outcome.map(|outcome| outcome.name()) {
        Some("revoked") => matches!(attempt.reason.as_deref(), Some("lost" | "removed" | "convicted")),
        outcome => matches!(outcome, Some("failed" | "expired" | "rejected" | "voided" | "recalled")),
    }
}

/// How long the accepted ones among these attempts took, in the middle. Units: ms.
fn median<'a>(attempts: impl Iterator<Item = &'a Attempt>) -> Option<u64> {
    let accepted = attempts.filter(|attempt| attempt.outcome.map(|outcome| outcome.name()) == Some("accepted"));
    let mut times: Vec<u64> = accepted.filter_map(|attempt| Some((attempt.seconds.run? * 1000.0) as u64)).collect();
    times.sort_unstable();
    times.get(times.len() / 2).copied()
}

impl<'a> Timeline<'a> {
    fn of(session: &Session, attempts: &[&'a Attempt]) -> Option<Timeline<'a>> {
        let first = attempts.iter().map(|attempt| milliseconds(&attempt.started)).min()?;
        let end = |attempt: &&Attempt| attempt.finished.as_deref().map_or(session.clock.now.0, milliseconds);
        let last = attempts.iter().map(end).max()?.max(first + 1);
        let mut agents: BTreeMap<&str, Vec<&Attempt>> = BTreeMap::new();
        for attempt in attempts {
            agents.entry(&attempt.agent).or_default().push(attempt);
        }
        let mut agents: Vec<(&str, Vec<&Attempt>)> = agents.into_iter().collect();
        // Agents that lost a shard first, then those with the most shards.
        agents.sort_by_key(|(_, own)| (!own.iter().any(|attempt| is_lost(attempt)), usize::MAX - own.len()));
        let lost_count = attempts.iter().filter(|attempt| is_lost(attempt)).count() as u64;
        Some(Timeline { first, last, agents, median_ms: median(attempts.iter().copied()), lost_count })
    }

    fn stretch(&self, attempt: &Attempt) -> Stretch {
        let share = |at: u64| at.saturating_sub(self.first) as f64 / (self.last - self.first) as f64;
        let class = match attempt.outcome {
            _ if is_lost(attempt) => "f-bad",
            _ if attempt.is_spot_check() => "f-spot-check",
            None => "f active",
            Some(_) => "f",
        };
        let end = attempt.finished.as_deref().map_or(self.last, milliseconds);
        let name = format!("{}, {}", attempt.id, attempt.outcome.map(|outcome| outcome.name()).unwrap_or("running"));
        Stretch { name, class, start: share(milliseconds(&attempt.started)), end: share(end) }
    }

    fn headline(&self) -> String {
        let pace = self
            .median_ms
            .map_or_else(|| "No shard is done".into(), |ms| format!("An agent returns a shard after {}", span(ms)));
        match self.lost_count {
            0 => pace,
            1 => format!("{pace}; one attempt was lost"),
            count => format!("{pace}; {count} attempts were lost"),
        }
    }

    fn show(&self, session: &Session, job: &Job, shard_count: u64) -> Markup {
        let shown = self.agents.len().min(AGENTS_MAX);
        let links = session.may(&["agents:admin"]);
        let time = |ms: u64| session.clock.exactly_at(&forge_event::Timestamp(ms).to_string());
        html! {
            section #shards {
                div class="row between" {
                    h2 { (self.headline()) }
                    a href={ "/jobs/" (job.id) "/shards" } { "All shards" }
                }
                p class="muted" {
                    @if shard_count < job.progress.planned {
                        "The latest "
                        (counted(shard_count, "shard"))
                        ", by agent and time. "
                    } @else if shown < self.agents.len() {
                        (shown)
                        " of "
                        (counted(self.agents.len() as u64, "agent"))
                        ", by time. "
                    } @else { "By agent and time. " }
                    span class="key f" { "computed" }
                    " "
                    span class="key f-spot-check" { "computed to check another" }
                    " "
                    span class="key f-bad" { "lost" }
                }
                div class="scroll" {
                    table {
                        thead {
                            tr {
                                th scope="col" { "Agent" }
                                th scope="col" class="wide" {
                                    span class="row between" { (time(self.first)) (time(self.last)) }
                                }
                                th scope="col" class="num" { "Shards" }
                                th scope="col" class="num hide-sm" { "Median" }
                                th scope="col" class="num hide-sm" { "Lost" }
                            }
                        }
                        tbody {
                            @for (agent, own) in self.agents.iter().take(AGENTS_MAX) {
                                tr {
                                    th scope="row" {
                                        @if links {
                                            a class="id" href={ "/agents/" (agent) } { (agent) }
                                        } @else {
                                            span class="id" { (agent) }
                                        }
                                    }
                                    td class="wide" {
                                        @let stretches: Vec<_> = own.iter().map(|one| self.stretch(one)).collect();
                                        (lane(&stretches))
                                    }
                                    td class="num" { (grouped(own.len() as u64)) }
                                    td class="num hide-sm" {
                                        (median(own.iter().copied()).map_or_else(|| "–".into(), span))
                                    }
                                    td class="num hide-sm" { (own.iter().filter(|attempt| is_lost(attempt)).count()) }
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_attempt_is_lost_with_its_agent_but_not_to_a_faster_one() {
        let ended = |outcome: &str, reason: Option<&str>| -> Attempt {
            let attempt = json!({"id": "j1.0.1", "n": 1, "role": "work", "agent": "a7", "queued": null, "staged": null, "started": "",
                "finished": null, "outcome": outcome, "reason": reason, "log": null, "seconds": {}, "assigned_index": 5});
            serde_json::from_value(attempt).expect("an attempt")
        };
        assert!(is_lost(&ended("revoked", Some("lost"))) && is_lost(&ended("expired", None)));
        assert!(!is_lost(&ended("revoked", Some("raced"))) && !is_lost(&ended("accepted", None)));
    }
}
