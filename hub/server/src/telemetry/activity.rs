//! Turns committed events into per-minute counts for charts, into metrics and into log lines.
//!
//! Each node does this independently, from the events it applies.

use crate::handle::Hub;
use crate::telemetry::log_lines;
use crate::telemetry::metrics::Metrics;
use forge_api::activity::CheckOutcomes;
use forge_event::{Class, Event, JobId, ProjectId, ResultRejection, Timestamp, TrustReason};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::broadcast::error::RecvError;

const MINUTES: usize = 60;
const MINUTE_MS: u64 = 60_000;

/// Activity within one minute.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    pub shards: u64,
    pub jobs_succeeded: u64,
    pub jobs_failed: u64,
    /// The outcomes of spot checks. They are counted only for the whole cluster, and so are always zero for a project.
    pub checks: CheckOutcomes,
}

struct Minute {
    start: Timestamp,
    projects: BTreeMap<ProjectId, Counts>,
    checks: CheckOutcomes,
}

/// Per-minute activity for the last hour, oldest first.
#[derive(Default)]
pub struct Activity(Mutex<VecDeque<Minute>>);

impl Activity {
    /// Returns the counts for each minute since this node started, up to an hour, optionally for a single project.
    pub fn of(&self, project: Option<ProjectId>, now: Timestamp) -> Vec<(Timestamp, Counts)> {
        self.advance(now);
        let minutes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let sum = |minute: &Minute| {
            let mut total = Counts::default();
            if project.is_none() {
                total.checks = minute.checks;
            }
            for (id, counts) in &minute.projects {
                if project.is_none_or(|project| project == *id) {
                    total.shards += counts.shards;
                    total.jobs_succeeded += counts.jobs_succeeded;
                    total.jobs_failed += counts.jobs_failed;
                }
            }
            total
        };
        minutes.iter().map(|minute| (minute.start, sum(minute))).collect()
    }

    /// Slides the one-hour window forward to `now`.
    fn advance(&self, now: Timestamp) {
        let mut minutes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let current_minute = now.0 / MINUTE_MS * MINUTE_MS;
        let oldest_minute = current_minute.saturating_sub((MINUTES as u64 - 1) * MINUTE_MS);
        let first_missing = minutes.back().map_or(current_minute, |last| last.start.0 + MINUTE_MS).max(oldest_minute);
        for start in (first_missing..=current_minute).step_by(MINUTE_MS as usize) {
            let checks = CheckOutcomes::default();
            minutes.push_back(Minute { start: Timestamp(start), projects: BTreeMap::new(), checks });
        }
        while minutes.len() > MINUTES {
            minutes.pop_front();
        }
    }

    /// Adds each project's counts, and the outcomes of the cluster's spot checks, to the current minute.
    fn add(&self, now: Timestamp, counted: &[(ProjectId, Counts)], checks: CheckOutcomes) {
        self.advance(now);
        let mut minutes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(minute) = minutes.back_mut() else { return };
        minute.checks += checks;
        for (project, new) in counted {
            let counts = minute.projects.entry(*project).or_default();
            counts.shards += new.shards;
            counts.jobs_succeeded += new.jobs_succeeded;
            counts.jobs_failed += new.jobs_failed;
        }
    }
}

/// Returns an event's contribution to the counts of its job's project.
fn counts_of(event: &Event) -> Option<(JobId, Counts)> {
    let none = Counts::default();
    match event {
        // A spot check does not count as an additional shard.
        Event::ResultAccepted(e) if e.class != Class::Recomputed => {
            Some((e.job, Counts { shards: e.shards.count(), ..none }))
        }
        Event::JobSucceeded(e) => Some((e.job, Counts { jobs_succeeded: 1, ..none })),
        Event::JobFailed(e) => Some((e.job, Counts { jobs_failed: 1, ..none })),
        _ => None,
    }
}

/// Counts the spot checks that these events conclude, by outcome: confirmed, wrong or undecided.
fn check_outcomes<'e>(events: impl Iterator<Item = &'e Event>) -> CheckOutcomes {
    let mut outcomes = CheckOutcomes::default();
    for event in events {
        match event {
            Event::ShardVerified(e) => outcomes.confirmed += e.shards.count(),
            Event::SpotCheckAbandoned(e) => outcomes.undecided += e.shards.count(),
            Event::AgentProvenWrong(_) => outcomes.wrong += 1,
            // The agent has lost a dispute. That counts as a wrong result, although it is not enough proof to remove
            // the agent.
            Event::AgentQuarantined(e) if matches!(e.reason, TrustReason::Outvoted | TrustReason::Refuted) => {
                outcomes.wrong += 1;
            }
            Event::ResultRejected(e) if e.code == ResultRejection::BadResult => outcomes.wrong += e.shards.count(),
            Event::TaskSettled(e) => {
                outcomes.wrong += e.outvoted.len() as u64;
                if e.is_confirmed {
                    outcomes.confirmed += 1;
                } else if e.agreeing.is_empty() {
                    // With an agreeing agent, this is only an ordinary failure that has become final.
                    outcomes.undecided += 1;
                }
            }
            _ => {}
        }
    }
    outcomes
}

/// Feeds every event that this node applies from now on into the metrics and the activity charts. On the leader, also
/// writes log lines for notable events.
pub async fn report(hub: Hub, metrics: Arc<Metrics>, activity: Arc<Activity>) {
    let mut batches = hub.subscribe();
    let mut logged_term = 0;
    // Discard the voided credit amounts of the events that were applied before the subscription.
    hub.take_voided();
    // The only voter of a cluster is elected before this task subscribes to events, so log that election here.
    if hub.is_leader() {
        logged_term = hub.term();
        tracing::info!(target: "cluster", node = %hub.node(), term = logged_term, "leader elected");
    }
    loop {
        let batch = match batches.recv().await {
            Ok(batch) => batch,
            Err(RecvError::Lagged(batches)) => {
                tracing::warn!(batches, "telemetry fell behind; some events are missing from logs, metrics and charts");
                continue;
            }
            Err(RecvError::Closed) => return,
        };
        let counted: Vec<(JobId, Counts)> = batch.batch.events().filter_map(|(_, event)| counts_of(event)).collect();
        // Only the leader logs events, and only those of its own term. Earlier events were logged by the leader of
        // their term.
        let should_log = hub.is_leader() && batch.term == hub.term();
        let read = |world: &forge_projections::World| {
            metrics.events_applied.count(&batch, world);
            let project = |job: &JobId| world.jobs.get(*job).map(|job| job.project());
            let counted = counted.iter().filter_map(|(job, counts)| Some((project(job)?, *counts)));
            (counted.collect::<Vec<_>>(), log_lines::finished_jobs(&batch, world))
        };
        // Include retired jobs in the read, because a job may retire before this task sees the batch in which it ended.
        let jobs: Vec<JobId> = batch.batch.events().filter_map(|(_, event)| event.job()).collect();
        let (counted, ended) = hub.read_jobs(&jobs, read).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read finished jobs from disk; they are missing from logs, metrics and \
                charts");
            hub.read(read)
        });
        metrics.events_applied.count_voided(hub.take_voided());
        // Log outside the state lock, or a blocked log sink would stop events from being applied.
        if should_log {
            log_lines::write(&batch, &ended, &mut logged_term);
        }
        let checks = check_outcomes(batch.batch.events().map(|(_, event)| event));
        if !counted.is_empty() || checks != CheckOutcomes::default() {
            activity.add(hub.clock().now(), &counted, checks);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_hour_is_kept_by_minute_and_project() {
        let activity = Activity::default();
        let at = |minute: u64| Timestamp(minute * MINUTE_MS + 5);
        let shards = |shards| Counts { shards, ..Counts::default() };
        let checks = CheckOutcomes { confirmed: 2, wrong: 1, undecided: 0 };
        activity.add(at(100), &[(ProjectId(1), shards(3)), (ProjectId(2), shards(4))], checks);
        activity.add(at(102), &[(ProjectId(1), shards(5))], CheckOutcomes::default());
        assert_eq!(activity.of(None, at(102))[0].1.checks, checks);
        assert_eq!(activity.of(Some(ProjectId(1)), at(102))[0].1.checks, CheckOutcomes::default());
        let seen =
            |project, now| activity.of(project, now).into_iter().map(|(_, counts)| counts.shards).collect::<Vec<_>>();
        assert_eq!(seen(None, at(102)), [7, 0, 5]);
        assert_eq!(seen(Some(ProjectId(1)), at(103)), [3, 0, 5, 0]);
        assert_eq!(seen(None, at(161)).len(), MINUTES);
        assert_eq!(seen(None, at(161))[0], 5, "minute 100 is over an hour old");
        assert_eq!(activity.of(None, at(5000)).len(), MINUTES);
    }
}
