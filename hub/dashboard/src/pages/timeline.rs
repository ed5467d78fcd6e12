//! The timeline of a job: which agent ran which attempts, and when.

use super::shard::format_ms;
use crate::charts::{Segment, lane};
use crate::components::{Properties, id_link, label, unit_of};
use crate::session::Session;
use forge_api::attempt::{Attempt, AttemptOutcome};
use forge_api::job::Job;
use forge_api::readable::{counted, grouped};
use forge_api::shard::Shard;
use forge_api::{Problem, page, text};
use forge_event::Timestamp;
use maud::{Markup, html};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

/// Attempts are read from the log, so a job that spans more events than this has no timeline.
const EVENTS_MAX: u64 = 20_000;
const SHARDS_MAX: usize = 400;
const AGENTS_MAX: usize = 12;

/// Renders the attempts of the job's latest shards by agent. Returns `None` if there are none, or too many events.
pub async fn section(session: &Session, job: &Job) -> Result<Option<Markup>, Problem> {
    if job.progress.total == 0 || job.ended_index.unwrap_or(job.updated_index) - job.created_index > EVENTS_MAX {
        return Ok(None);
    }
    // The last shards of a running job have usually not started and have nothing to draw, so ask only for those that
    // have.
    let started_only_filter = if job.state.is_final() { "" } else { "&begun=true" };
    let path = format!("/v1/jobs/{}/shards?order=desc&limit={SHARDS_MAX}{started_only_filter}", job.id);
    let shards = session.api.get_if_allowed::<page::Page<Shard>>(path).await?;
    Ok(shards.and_then(|shards| render(session, job, &shards.data)))
}

/// Draws one lane of attempts per agent. Returns `None` if there are no attempts.
fn render(session: &Session, job: &Job, shards: &[Shard]) -> Option<Markup> {
    let attempts: Vec<&Attempt> = shards.iter().flat_map(|shard| &shard.attempts).collect();
    let end_ms = |attempt: &&Attempt| attempt.finished_at.as_deref().map_or(session.clock.now.0, epoch_ms);
    let start = attempts.iter().map(|attempt| epoch_ms(&attempt.started_at)).min()?;
    let end = attempts.iter().map(end_ms).max()?;
    // Positions are fractions of the period, so it must not be empty.
    let period = start..end.max(start + 1);
    let mut by_agent: BTreeMap<&str, Vec<&Attempt>> = BTreeMap::new();
    for attempt in &attempts {
        by_agent.entry(&attempt.agent).or_default().push(attempt);
    }
    let hosts =
        BTreeMap::from_iter(shards.iter().filter_map(|shard| shard.agent.as_deref().zip(shard.host.as_deref())));
    let mut agents: Vec<_> = by_agent.into_iter().collect();
    // Agents with failures come first, then the busiest.
    agents.sort_by_key(|(_, attempts)| Reverse((failed_count(attempts) > 0, attempts.len())));
    let stats = Properties::new()
        .add(format!("{} latency (p50)", label(unit_of(job))), format_ms(median_ms(&attempts)))
        .add("Agents", agents.len())
        .add("Failed attempts", failed_count(&attempts));
    let time = |ms: u64| session.clock.seconds(&Timestamp(ms).to_string());
    Some(html! {
        section #timeline {
            div class="row between" { h2 { "Timeline" } a href={ "/jobs/" (job.id) "/shards" } { "All " (unit_of(job)) "s" } }
            (stats.stats())
            p class="muted legend" {
                span class="key f" { "Work" } " "
                @if job.tasks().is_none() { span class="key f-spot-check" { "Spot check" } " " }
                span class="key f-bad" { "Failed" }
                @if (shards.len() as u64) < job.progress.total {
                    " Showing the latest " (counted(shards.len() as u64, unit_of(job))) "."
                }
                @if agents.len() > AGENTS_MAX { " Showing " (AGENTS_MAX) " of " (agents.len()) " agents." }
            }
            div class="scroll" {
                table {
                    thead {
                        tr {
                            th scope="col" { "Agent" }
                            th scope="col" class="wide" {
                                span class="row between" { (time(period.start)) (time(period.end)) }
                            }
                            th scope="col" class="num" { "Attempts" }
                            th scope="col" class="num hide-sm" { "p50" }
                            th scope="col" class="num hide-sm" { "Failed" }
                        }
                    }
                    tbody {
                        @for (agent, attempts) in agents.iter().take(AGENTS_MAX) {
                            @let segments: Vec<_> = attempts.iter().map(|attempt| segment(attempt, &period)).collect();
                            tr {
                                th scope="row" { @if let Some(host) = hosts.get(agent) { (host) " " } (id_link(session, agent)) }
                                td class="wide" { (lane(&segments)) }
                                td class="num" { (grouped(attempts.len() as u64)) }
                                td class="num hide-sm" { (format_ms(median_ms(attempts))) }
                                td class="num hide-sm" { (failed_count(attempts)) }
                            }
                        }
                    }
                }
            }
        }
    })
}

/// Places an attempt within the timeline's period. An unfinished attempt extends to its end.
fn segment(attempt: &Attempt, period_ms: &Range<u64>) -> Segment {
    let position = |ms: u64| ms.saturating_sub(period_ms.start) as f64 / (period_ms.end - period_ms.start) as f64;
    let class = match attempt.outcome {
        _ if attempt.failed => "f-bad",
        _ if attempt.is_spot_check() => "f-spot-check",
        None => "f active",
        Some(_) => "f",
    };
    let start = epoch_ms(&attempt.started_at);
    let end = attempt.finished_at.as_deref().map_or(period_ms.end, epoch_ms);
    Segment { name: format!("{}, {}", attempt.id, attempt.status()), class, start: position(start), end: position(end) }
}

fn epoch_ms(time: &str) -> u64 {
    text::time(time).map_or(0, |time| time.0)
}

fn failed_count(attempts: &[&Attempt]) -> usize {
    attempts.iter().filter(|attempt| attempt.failed).count()
}

/// Returns the median run time of the accepted attempts.
fn median_ms(attempts: &[&Attempt]) -> Option<u64> {
    let accepted = attempts.iter().filter(|attempt| attempt.outcome == Some(AttemptOutcome::Accepted));
    let mut times: Vec<u64> = accepted.filter_map(|attempt| attempt.run_ms).collect();
    times.sort_unstable();
    times.get(times.len() / 2).copied()
}
