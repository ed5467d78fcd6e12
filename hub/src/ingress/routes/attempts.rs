//! Reconstructs the attempts of shards from the log, because the state holds only those still running.

use crate::ingress::response::{ApiError, history_problem};
use crate::ingress::state::RestState;
use crate::ingress::view::retired_problem;
use crate::storage::history::{IndexKey, Search};
use forge_api::shard::{Attempt, AttemptOutcome, AttemptSeconds};
use forge_event::*;
use futures::StreamExt;
use std::collections::BTreeMap;

/// Maximum number of events scanned per request. For longer jobs, the oldest attempts are omitted.
const EVENTS_MAX: u64 = 4_000_000;
/// Number of events scanned after a job finishes, because its leases can be revoked later.
const AFTER_END_MAX: u64 = 100_000;

/// The attempts of a range of a job's shards.
pub struct Attempts {
    job: JobId,
    shards: Run,
    /// When each stage's shards became pending.
    pending_since: Vec<(Run, Timestamp)>,
    planned: Option<Run>,
    requeued: BTreeMap<ShardIndex, Timestamp>,
    /// Oldest first, each with its start time.
    attempts: BTreeMap<ShardIndex, Vec<(Timestamp, Attempt)>>,
    /// False if the oldest attempts were omitted or have been pruned.
    pub complete: bool,
}

impl Attempts {
    /// Scans the log from the job's submission to `upto`.
    ///
    /// # Errors
    /// If history cannot be read.
    pub async fn read(
        rest: &RestState,
        job: JobId,
        shards: Run,
        ended: Option<EventIndex>,
        upto: EventIndex,
    ) -> Result<Attempts, ApiError> {
        let end = ended.map_or(upto.0, |ended| upto.0.min(ended.0 + AFTER_END_MAX));
        let from = first_event(rest, job, end).max(rest.hub.log().pruned().0 + 1);
        let mut attempts = Attempts {
            job,
            shards,
            pending_since: Vec::new(),
            planned: None,
            requeued: BTreeMap::new(),
            attempts: BTreeMap::new(),
            complete: from == job.0,
        };
        let project =
            rest.hub.read_jobs(&[job], |w| w.jobs.get(job).map(|job| job.project())).map_err(retired_problem)?;
        let _permit = rest.permit_long_read(project).await;
        let mut batches = rest.history.read(EventIndex(from - 1), Search::default().and([IndexKey::Job(job)]));
        while let Some(read) = batches.next().await {
            let batch = read.map_err(|e| history_problem(&e))?.batch;
            if batch.first().0 > end {
                break;
            }
            for (index, event) in batch.events() {
                attempts.apply(index, batch.at, event);
            }
            // Only running attempts can still change.
            if ended.is_some_and(|ended| ended <= batch.last()) && !attempts.has_running() {
                break;
            }
            // Avoid starving other requests on this thread.
            tokio::task::yield_now().await;
        }
        Ok(attempts)
    }

    fn apply(&mut self, index: EventIndex, at: Timestamp, event: &Event) {
        match event {
            Event::StagePlanned(e) if e.job == self.job => match self.pending_since.is_empty() {
                // Shards of the first stage become pending when the job is admitted.
                true => self.planned = Some(e.shards),
                false => self.pending_since.push((e.shards, at)),
            },
            Event::JobAdmitted(e) if e.job == self.job => {
                self.pending_since.extend(self.planned.take().map(|shards| (shards, at)));
            }
            Event::ShardAssigned(e) if e.job == self.job => {
                for shard in self.within(&e.shards) {
                    let queued = if e.role == Role::Work { self.queued(shard) } else { None };
                    let attempt = Attempt {
                        id: LeaseId { job: self.job, shard, attempt: e.attempt }.to_string(),
                        n: e.attempt,
                        role: e.role,
                        agent: e.agent.to_string(),
                        queued: queued.map(|at| at.to_string()),
                        started: at.to_string(),
                        finished: None,
                        outcome: None,
                        reason: None,
                        log: None,
                        seconds: AttemptSeconds { queue: queued.map(|queued| seconds(queued, at)), run: None },
                        assigned_index: index.0,
                    };
                    match self.attempt(shard, e.attempt) {
                        // Its agent has returned and got it back.
                        Some((_, known)) => {
                            (known.finished, known.outcome, known.reason, known.seconds.run) = Default::default()
                        }
                        None => self.attempts.entry(shard).or_default().push((at, attempt)),
                    }
                }
            }
            Event::ResultAccepted(e) if e.job == self.job => {
                self.ended(&e.shards, e.attempt, at, AttemptOutcome::Accepted, None)
            }
            Event::ResultRejected(e) if e.job == self.job && e.code == ResultRejection::BadResult => {
                self.ended(&e.shards, e.attempt, at, AttemptOutcome::Rejected, Some(e.code.name()));
            }
            Event::AttemptLogged(e) if e.job == self.job => {
                if let Some((_, attempt)) = self.attempt(e.shard, e.attempt) {
                    attempt.log = Some(e.text.clone());
                }
            }
            Event::ShardReportedFailed(e) if e.job == self.job => {
                self.ended(&e.shards, e.attempt, at, AttemptOutcome::Failed, Some(e.code.name()));
            }
            Event::LeaseExpired(e) if e.job == self.job => {
                self.ended(&e.shards, e.attempt, at, AttemptOutcome::Expired, None)
            }
            Event::LeaseRevoked(e) if e.job == self.job => {
                self.ended(&e.shards, e.attempt, at, AttemptOutcome::Revoked, Some(e.reason.name()));
            }
            Event::ShardRequeued(e) if e.job == self.job => {
                for shard in self.within(&e.shards) {
                    self.requeued.insert(shard, at);
                    if e.reason == RequeueReason::Recalled {
                        // The event does not identify the accepted attempt.
                        let attempts = self.attempts.get_mut(&shard).into_iter().flatten().map(|(_, attempt)| attempt);
                        for attempt in
                            attempts.filter(|a| a.outcome == Some(AttemptOutcome::Accepted) && a.role.is_work())
                        {
                            attempt.outcome = Some(AttemptOutcome::Recalled);
                        }
                    }
                    if let Some((_, attempt)) = self.attempt(shard, e.attempt).filter(|_| e.reason.follows_result()) {
                        let outcome = if e.reason.ending().blame == forge_event::Blame::Nobody {
                            AttemptOutcome::Revoked
                        } else {
                            AttemptOutcome::Failed
                        };
                        attempt.outcome = Some(outcome);
                        attempt.reason = Some(e.reason.name().into());
                    }
                    let outcome = self.attempt(shard, e.attempt).and_then(|(_, attempt)| attempt.outcome.as_mut());
                    if let (RequeueReason::Voided, Some(outcome)) = (e.reason, outcome) {
                        *outcome = AttemptOutcome::Voided;
                    }
                }
            }
            _ => {}
        }
    }

    fn has_running(&self) -> bool {
        self.attempts.values().flatten().any(|(_, attempt)| attempt.outcome.is_none())
    }

    fn attempt(&mut self, shard: ShardIndex, number: AttemptNumber) -> Option<&mut (Timestamp, Attempt)> {
        self.attempts.get_mut(&shard)?.iter_mut().find(|(_, attempt)| attempt.n == number)
    }

    /// Returns the intersection of `shards` and `self.shards`.
    fn within(&self, shards: &Runs) -> Vec<ShardIndex> {
        let intersection = |run: &Run| run.first.max(self.shards.first)..=run.last.min(self.shards.last);
        shards.0.iter().flat_map(intersection).collect()
    }

    /// Returns when the shard was last queued.
    fn queued(&self, shard: ShardIndex) -> Option<Timestamp> {
        let planned = self.pending_since.iter().find(|(run, _)| run.first <= shard && shard <= run.last);
        self.requeued.get(&shard).copied().or(planned.map(|(_, at)| *at))
    }

    fn ended(
        &mut self,
        shards: &Runs,
        number: AttemptNumber,
        at: Timestamp,
        outcome: AttemptOutcome,
        reason: Option<&str>,
    ) {
        for shard in self.within(shards) {
            let running = self.attempt(shard, number).filter(|(_, attempt)| attempt.outcome.is_none());
            let Some((started, attempt)) = running else { continue };
            attempt.finished = Some(at.to_string());
            attempt.outcome = Some(outcome);
            attempt.reason = reason.map(String::from);
            attempt.seconds.run = Some(seconds(*started, at));
        }
    }

    /// Returns a shard's attempts, oldest first.
    pub fn of(&self, shard: ShardIndex) -> Vec<Attempt> {
        self.attempts.get(&shard).into_iter().flatten().map(|(_, attempt)| attempt.clone()).collect()
    }
}

fn seconds(from: Timestamp, to: Timestamp) -> f64 {
    to.since(from).0 as f64 / 1000.0
}

/// Returns the index to start from so that at most [`EVENTS_MAX`] events up to `end` are scanned.
fn first_event(rest: &RestState, job: JobId, end: u64) -> u64 {
    let mut left = EVENTS_MAX;
    for range in rest.history.event_ranges(EventIndex(job.0 - 1), Search::default().and([IndexKey::Job(job)])).rev() {
        let first = *range.start();
        let last = end.min(*range.end());
        match left.checked_sub((last + 1).saturating_sub(first)) {
            Some(rest) => left = rest,
            None => return last + 1 - left,
        }
    }
    job.0
}
