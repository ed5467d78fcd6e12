//! The timeline of a job: which agent ran which attempts, and when.

use super::shard::{format_ms, outcome_of};
use crate::charts::{Segment, lane};
use crate::components::{Properties, label, unit_of};
use crate::links::id_link;
use crate::session::Session;
use forge_api::attempt::{Attempt, AttemptOutcome};
use forge_api::job::Job;
use forge_api::readable::{counted, grouped};
use forge_api::shard::Shard;
use forge_api::{Problem, page, text};
use forge_event::Timestamp;
use maud::{Html, html};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

/// Attempts are read from the log, so a job that spans more events than this has no timeline.
const EVENTS_MAX: u64 = 20_000;
const SHARDS_MAX: usize = 400;
const AGENTS_MAX: usize = 12;

/// How the timeline shows an attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mark {
    Work,
    SpotCheck,
    /// The program or the agent failed, so there was no result.
    Failed,
    /// The result is known to be wrong.
    Wrong,
    /// The result was discarded as a precaution, and is not known to be wrong.
    Recalled,
}

impl Mark {
    fn of(attempt: &Attempt) -> Mark {
        if attempt.wrong {
            Mark::Wrong
        } else if attempt.outcome == Some(AttemptOutcome::Recalled) {
            Mark::Recalled
        } else if attempt.failed {
            Mark::Failed
        } else if attempt.is_spot_check() {
            Mark::SpotCheck
        } else {
            Mark::Work
        }
    }

    /// Returns the mark's name in the legend, and its CSS class.
    fn style(self) -> (&'static str, &'static str) {
        match self {
            Mark::Work => ("Work", "f"),
            Mark::SpotCheck => ("Spot check", "f-spot-check"),
            Mark::Failed => ("Failed", "f-warn"),
            Mark::Wrong => ("Wrong", "f-bad"),
            Mark::Recalled => ("Recalled", "f-soft"),
        }
    }

    fn count(self, attempts: &[&Attempt]) -> usize {
        attempts.iter().filter(|attempt| Mark::of(attempt) == self).count()
    }
}

/// Loads the job's latest shards with their attempts. Returns none if the job has too many events.
pub async fn load(session: &Session, job: &Job) -> Result<Vec<Shard>, Problem> {
    if job.progress.total == 0 || job.ended_index.unwrap_or(job.updated_index) - job.created_index > EVENTS_MAX {
        return Ok(Vec::new());
    }
    // The last shards of a running job have usually not started and have nothing to draw, so ask only for those that
    // have.
    let started_only_filter = if job.state.is_final() { "" } else { "&begun=true" };
    let path = format!("/v1/jobs/{}/shards?order=desc&limit={SHARDS_MAX}{started_only_filter}", job.id);
    let shards = session.api.get_if_allowed::<page::Page<Shard>>(path).await?;
    Ok(shards.map(|page| page.data).unwrap_or_default())
}

/// Draws a job's timeline as a Gantt chart, with one row of attempts per agent. Returns `None` if there are no
/// attempts.
pub fn section(session: &Session, job: &Job, shards: &[Shard]) -> Option<Html> {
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
    // Agents with wrong results come first, then those with failures, then the busiest.
    agents.sort_by_key(|(_, attempts)| {
        Reverse((Mark::Wrong.count(attempts) > 0, Mark::Failed.count(attempts) > 0, attempts.len()))
    });
    // Only the marks that occur get an entry in the legend, and the bad ones also get a total and a column.
    let occurring = |marks: &[Mark]| Vec::from_iter(marks.iter().copied().filter(|mark| mark.count(&attempts) > 0));
    let legend = occurring(&[Mark::Work, Mark::SpotCheck, Mark::Wrong, Mark::Recalled, Mark::Failed]);
    let columns = occurring(&[Mark::Wrong, Mark::Recalled, Mark::Failed]);
    let mut stats = Properties::new()
        .add(format!("{} latency (p50)", label(unit_of(job))), format_ms(median_ms(&attempts)))
        .add("Agents", agents.len());
    for mark in &columns {
        stats = stats.add(mark.style().0, mark.count(&attempts));
    }
    let time = |ms: u64| session.clock.seconds(&Timestamp(ms).to_string());
    Some(html! {
        section #timeline {
            div class="row between" { h2 { "Timeline" } a href={ "/jobs/" (job.id) "/shards" } { "All " (unit_of(job)) "s" } }
            (stats.stats())
            p class="muted legend" {
                @for (name, class) in legend.iter().map(|mark| mark.style()) { span class={ "key " (class) } { (name) } " " }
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
                            @for mark in &columns { th scope="col" class="num hide-sm" { (mark.style().0) } }
                        }
                    }
                    tbody {
                        @for (agent, attempts) in agents.iter().take(AGENTS_MAX) {
                            @let segments: Vec<_> = attempts.iter().map(|attempt| segment(attempt, &period)).collect();
                            tr {
                                th scope="row" { @if let Some(host) = hosts.get(agent) { (host) " " } (id_link(agent)) }
                                td class="wide" { (lane(&segments)) }
                                td class="num" { (grouped(attempts.len() as u64)) }
                                td class="num hide-sm" { (format_ms(median_ms(attempts))) }
                                @for mark in &columns { td class="num hide-sm" { (mark.count(attempts)) } }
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
    let class = match Mark::of(attempt) {
        Mark::Work if attempt.outcome.is_none() => "f active",
        mark => mark.style().1,
    };
    let start = epoch_ms(&attempt.started_at);
    let end = attempt.finished_at.as_deref().map_or(period_ms.end, epoch_ms);
    Segment {
        name: format!("{}, {}", attempt.id, outcome_of(attempt)),
        class,
        start: position(start),
        end: position(end),
    }
}

fn epoch_ms(time: &str) -> u64 {
    text::time(time).map_or(0, |time| time.0)
}

/// Returns the median run time of the accepted attempts.
fn median_ms(attempts: &[&Attempt]) -> Option<u64> {
    let accepted = attempts.iter().filter(|attempt| attempt.outcome == Some(AttemptOutcome::Accepted));
    let mut times: Vec<u64> = accepted.filter_map(|attempt| attempt.run_ms).collect();
    times.sort_unstable();
    times.get(times.len() / 2).copied()
}
