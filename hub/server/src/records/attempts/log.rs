//! Reads the attempts at the shards of built-in job kinds from the log, because the state holds only the attempts that
//! are still running.

use super::Lease;
use crate::records::FoundJob;
use crate::records::history::{History, IndexKey, Search, history_problem};
use crate::records::shard_places::{BUCKET_SHARDS, concerned_shards};
use crate::requester::Requester;
use forge_api::Problem;
use forge_api::attempt::Attempt;
use forge_event::{
    AttemptNumber, Event, EventBatch, EventIndex, JobId, RequeueReason, ResultReceived, ResultRejection, RevokeReason,
    Run, Runs, ShardAssigned, ShardId, ShardIndex, ShardRequeued, Timestamp,
};
use forge_projections::jobs::AttemptStart;
use forge_projections::verification::Trust;
use futures::StreamExt;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};

/// Maximum number of events scanned per request. For longer jobs, the oldest attempts are omitted.
const EVENTS_MAX: u64 = 4_000_000;
/// Number of events scanned after a job finishes, because its leases can be revoked later.
const AFTER_END_MAX: u64 = 100_000;

/// Reads the attempts of a job's `shards` from the log.
///
/// # Errors
/// If the log cannot be read.
pub async fn read(
    requester: &Requester,
    log: &History,
    found: FoundJob<'_>,
    shards: Run,
) -> Result<AttemptHistory, Problem> {
    let FoundJob { id: job, record, hub, .. } = found;
    let ended = record.ended;
    let upto = found.index();
    let end = ended.map_or(upto.0, |ended| upto.0.min(ended.0 + AFTER_END_MAX));
    let from = first_event(log, job, end).max(hub.log().pruned().0 + 1);
    let mut history = AttemptHistory {
        job,
        shards,
        stages: Vec::new(),
        requeued: BTreeMap::new(),
        leases: BTreeMap::new(),
        is_complete: from == job.0,
    };
    let _permit = requester.budget.admit_scan(Some(record.project()), requester.user).await;
    let mut places = log.places.take(job, from);
    for range in places.of(shards) {
        let range = from.max(*range.start())..=end.min(*range.end());
        scan(log, job, range, |batch| {
            history.apply_batch(batch);
            ControlFlow::Continue(())
        })
        .await?;
    }
    let is_settled = |history: &AttemptHistory, next: u64| {
        ended.is_some_and(|ended| ended.0 < next) && history.leases.values().all(|lease| lease.ended_at.is_some())
    };
    if !is_settled(&history, places.next) {
        scan(log, job, places.next..=end, |batch| {
            history.apply_batch(batch);
            places.add(batch);
            if is_settled(&history, places.next) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
        .await?;
    }
    if record.shard_count > BUCKET_SHARDS.into() {
        log.places.keep(places);
    }
    Ok(history)
}

/// Calls `visit` for the batches that have any of these events, apart from segments that do not mention the job.
async fn scan(
    log: &History,
    job: JobId,
    events: RangeInclusive<u64>,
    mut visit: impl FnMut(&EventBatch) -> ControlFlow<()>,
) -> Result<(), Problem> {
    if events.is_empty() {
        return Ok(());
    }
    let mut batches = log.read(EventIndex(events.start() - 1), Search::default().and([IndexKey::Job(job)]));
    while let Some(read) = batches.next().await {
        let batch = read.map_err(|error| history_problem(&error))?.batch;
        if batch.first().0 > *events.end() || visit(&batch).is_break() || batch.last().0 >= *events.end() {
            break;
        }
        // Avoid starving other requests on this thread.
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Returns the index to start from so that at most [`EVENTS_MAX`] events up to `end` are scanned.
fn first_event(log: &History, job: JobId, end: u64) -> u64 {
    let mut events_left = EVENTS_MAX;
    for range in log.event_ranges(EventIndex(job.0 - 1), Search::default().and([IndexKey::Job(job)])).rev() {
        let first = *range.start();
        let last = end.min(*range.end());
        let count = (last + 1).saturating_sub(first);
        if count > events_left {
            return last + 1 - events_left;
        }
        events_left -= count;
    }
    job.0
}

/// The attempts at a range of a job's shards.
pub struct AttemptHistory {
    job: JobId,
    shards: Run,
    /// When each stage's shards were first queued.
    stages: Vec<(Run, Timestamp)>,
    /// When each shard was last requeued after an attempt.
    requeued: BTreeMap<ShardIndex, Timestamp>,
    leases: BTreeMap<(ShardIndex, AttemptNumber), Lease>,
    /// `false` if the scan of the log began after the job's submission, so that the oldest attempts may be missing.
    pub is_complete: bool,
}

impl AttemptHistory {
    /// Returns a shard's attempts, oldest first.
    ///
    /// A spot check proves only one of a dishonest agent's results wrong. The hub then takes back the agent's other
    /// results without checking them, along with the honest results that were aggregated with them. Only computing them
    /// again shows which were really wrong. An attempt is therefore reported as wrong if its agent has been proven
    /// wrong since, and its result differs from the shard's currently accepted result.
    pub fn of(&self, shard: ShardIndex, trust: &Trust) -> Vec<Attempt> {
        let leases = || self.leases.range((shard, 0)..=(shard, AttemptNumber::MAX)).map(|(_, lease)| lease);
        let accepted = leases().filter(|lease| lease.role().is_work() && lease.reason.is_none());
        let standing_result = accepted.filter_map(|lease| lease.result).next_back();
        let attempts = leases().filter_map(|lease| {
            let differs = lease.result.zip(standing_result).is_some_and(|(own, standing)| own != standing);
            let was_caught_since = trust.last_verdict(lease.agent) > lease.start.map(|start| start.index);
            let lease = Lease { is_refuted: differs && was_caught_since, ..lease.clone() };
            lease.attempt(ShardId { job: self.job, shard })
        });
        attempts.collect()
    }

    /// Applies the next batch of the log. Events of other jobs are ignored.
    fn apply_batch(&mut self, batch: &EventBatch) {
        for (index, event) in batch.events() {
            if forge_projections::job_of(index, event) == Some(self.job) && !concerned_shards(event).is_empty() {
                self.apply(index, batch.at, event);
            }
        }
    }

    fn apply(&mut self, index: EventIndex, at: Timestamp, event: &Event) {
        match event {
            Event::StagePlanned(e) => self.stages.push((e.shards, at)),
            // The shards of the first stage wait for agents only once the job has been admitted.
            Event::JobAdmitted(_) => self.stages.iter_mut().for_each(|(_, queued_at)| *queued_at = at),
            Event::ShardAssigned(e) => self.assign(index, at, e),
            Event::ResultReceived(e) => self.receive(e),
            Event::ResultAccepted(e) => self.update(&e.shards, e.attempt, |lease| lease.ended_at = Some(at)),
            Event::ResultRejected(e) if e.code == ResultRejection::BadResult => {
                self.end(&e.shards, e.attempt, at, RequeueReason::Rejected);
            }
            Event::AttemptLogged(e) => {
                self.update(&Runs::one(e.shard), e.attempt, |lease| lease.log = Some(e.text.clone()))
            }
            Event::ShardReportedFailed(e) => {
                self.update(&e.shards, e.attempt, |lease| lease.code = Some(e.code));
                self.end(&e.shards, e.attempt, at, RequeueReason::Failed);
            }
            Event::LeaseExpired(e) => self.end(&e.shards, e.attempt, at, RequeueReason::Expired),
            Event::LeaseRevoked(e) => self.end(&e.shards, e.attempt, at, reason_of(e.reason)),
            Event::ShardRequeued(e) => self.requeue(at, e),
            Event::JobReplanned(_) => {
                for lease in self.leases.values_mut().filter(|lease| lease.ended_at.is_none()) {
                    lease.ended_at = Some(at);
                    lease.reason = Some(RequeueReason::Cancelled);
                }
            }
            _ => {}
        }
    }

    /// Starts a lease for each assigned shard that is in the history's range.
    fn assign(&mut self, index: EventIndex, at: Timestamp, e: &ShardAssigned) {
        for shard in within(&e.shards, self.shards) {
            let stage = self.stages.iter().find(|(run, _)| (run.first..=run.last).contains(&shard));
            let queued_at = self.requeued.get(&shard).or(stage.map(|(_, at)| at)).copied();
            let start = Some(AttemptStart { index, at, role: e.role });
            let lease = Lease { number: e.attempt, agent: e.agent, start, queued_at, ..Lease::default() };
            self.leases.insert((shard, e.attempt), lease);
        }
    }

    /// Records the digest of each result. If an agent sends a result twice, the first one counts.
    fn receive(&mut self, e: &ResultReceived) {
        let digests = e.results.iter().flat_map(|run| std::iter::repeat_n(run.digest, run.count as usize));
        for (shard, digest) in e.shards.iter().zip(digests) {
            if let Some(lease) = self.leases.get_mut(&(shard, e.attempt))
                && lease.agent == e.agent
            {
                lease.result.get_or_insert(digest);
            }
        }
    }

    /// Records that this attempt at `shards` ended at `at` for `reason`, without an accepted result.
    fn end(&mut self, shards: &Runs, attempt: AttemptNumber, at: Timestamp, reason: RequeueReason) {
        self.update(shards, attempt, |lease| {
            lease.ended_at = Some(at);
            lease.reason = Some(reason);
        });
    }

    /// Applies a `shard.requeued` event. Its reason is the final word on why the lease ended, and replaces any reason
    /// that was inferred from an earlier event.
    fn requeue(&mut self, at: Timestamp, e: &ShardRequeued) {
        for shard in within(&e.shards, self.shards) {
            self.requeued.insert(shard, at);
            if e.reason == RequeueReason::Recalled {
                // A recall withdraws an accepted result, but the event does not say which attempt produced it. So mark
                // every ended work attempt that has no other reason as recalled.
                for (_, lease) in self.leases.range_mut((shard, 0)..=(shard, AttemptNumber::MAX)) {
                    if lease.role().is_work() && lease.ended_at.is_some() {
                        lease.reason.get_or_insert(e.reason);
                    }
                }
            } else if let Some(lease) = self.leases.get_mut(&(shard, e.attempt)) {
                lease.ended_at.get_or_insert(at);
                lease.reason = Some(e.reason);
            }
        }
    }

    /// Applies `change` to the leases of this attempt at those of `shards` that are in the history's range.
    fn update(&mut self, shards: &Runs, attempt: AttemptNumber, change: impl Fn(&mut Lease)) {
        for shard in within(shards, self.shards) {
            self.leases.entry((shard, attempt)).and_modify(&change);
        }
    }
}

fn reason_of(revocation: RevokeReason) -> RequeueReason {
    match revocation {
        RevokeReason::Lost => RequeueReason::Revoked,
        RevokeReason::Raced => RequeueReason::Raced,
        RevokeReason::Cancelled => RequeueReason::Cancelled,
        RevokeReason::Disallowed => RequeueReason::Disallowed,
        RevokeReason::Unfunded => RequeueReason::Unfunded,
        RevokeReason::PreemptedTooOften => RequeueReason::PreemptedTooOften,
    }
}

/// Returns the shards that are also in `range`.
fn within(shards: &Runs, range: Run) -> impl Iterator<Item = ShardIndex> {
    shards.0.iter().flat_map(move |run| run.first.max(range.first)..=run.last.min(range.last))
}
