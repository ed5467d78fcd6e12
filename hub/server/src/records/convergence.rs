//! Recomputes from the log how a job's estimate of its final result changed as its shards finished.

use super::history::{History, IndexKey, Search, history_problem};
use crate::requester::Requester;
use forge_api::Problem;
use forge_api::convergence::Estimate;
use forge_event::{AttemptNumber, Class, Event, EventIndex, JobId, ShardIndex};
use forge_projections::adapter::Accumulator;
use forge_projections::jobs::Job;
use futures::StreamExt;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Maximum number of events scanned per request. For longer jobs, the series is truncated.
const EVENTS_MAX: u64 = 200_000;

/// Identifies one attempt of one shard.
type Attempt = (AttemptNumber, ShardIndex);

/// Accumulates the results of a single-stage job in order of acceptance.
struct Folded {
    accumulator: Box<dyn Accumulator>,
    shard_count: u64,
    /// The accepted attempt of each shard.
    accepted: HashMap<ShardIndex, AttemptNumber>,
    /// Accepted results that were later withdrawn, for example by a recall. An accumulator cannot remove a result, so
    /// these come from a first pass over the same events and are skipped.
    known_withdrawn: HashSet<Attempt>,
    /// Withdrawn results that this pass found and that are not in `known_withdrawn`.
    withdrawn: HashSet<Attempt>,
    /// Results that have been received but not yet accepted.
    received: HashMap<Attempt, Arc<[u8]>>,
    estimates: Vec<Estimate>,
}

/// Replays a job's results from the log, and returns the estimate of its final result after 1, 2, 4, … shards. The list
/// is empty unless the job has a single stage and its kind gives estimates.
pub async fn estimates(
    requester: &Requester,
    history: &History,
    job: JobId,
    record: &Job,
    upto: EventIndex,
) -> Result<Vec<Estimate>, Problem> {
    let adapter = requester.hub.adapters().adapter(&record.submitted.kind, record.submitted.adapter_version);
    let Some(adapter) = adapter.and_then(|adapter| adapter.reducer()) else { return Ok(Vec::new()) };
    let [stage] = &record.stages[..] else { return Ok(Vec::new()) };
    // A job's ID is the index of its first event. If that can no longer be read, there is nothing to replay.
    if job.0 <= requester.hub.horizon().0 {
        return Ok(Vec::new());
    }
    let new_fold = |known_withdrawn| Folded {
        accumulator: adapter.new_accumulator(&record.submitted.spec, &stage.plan_body),
        shard_count: 0,
        accepted: HashMap::new(),
        known_withdrawn,
        withdrawn: HashSet::new(),
        received: HashMap::new(),
        estimates: Vec::new(),
    };
    let _permit = requester.budget.admit_scan(Some(record.project()), requester.user).await;
    let end = record.ended.unwrap_or(upto).0.min(job.0 + EVENTS_MAX);
    let mut folded = new_fold(HashSet::new()).read(history, job, end).await?;
    if !folded.withdrawn.is_empty() {
        // Fold again, without the results that turned out to be withdrawn later.
        folded = new_fold(folded.withdrawn).read(history, job, end).await?;
    }
    Ok(folded.estimates)
}

impl Folded {
    /// Reads the job's events up to `end`.
    async fn read(mut self, history: &History, job: JobId, end: u64) -> Result<Folded, Problem> {
        let mut batches = history.read(EventIndex(job.0 - 1), Search::default().and([IndexKey::Job(job)]));
        while let Some(read) = batches.next().await {
            let batch = read.map_err(|error| history_problem(&error))?.batch;
            if batch.first().0 > end {
                break;
            }
            for (_, event) in batch.events() {
                // Stop early if the kind has no running estimate.
                if !self.apply(job, event) {
                    return Ok(self);
                }
            }
            // Avoid starving other requests on this thread.
            tokio::task::yield_now().await;
        }
        self.record_estimate();
        Ok(self)
    }

    /// Applies one event of the log, and records an estimate whenever the number of results doubles. Returns `false` if
    /// the accumulator has no estimate.
    fn apply(&mut self, job: JobId, event: &Event) -> bool {
        match event {
            Event::ResultReceived(e) if e.job == job => {
                let results = e.results.iter().flat_map(|run| {
                    let result: Option<Arc<[u8]>> = run.inline.as_deref().map(Arc::from);
                    std::iter::repeat_n(result, run.count as usize)
                });
                let shards = e.shards.0.iter().flat_map(|run| run.first..=run.last);
                let pairs = shards.zip(results).filter_map(|(shard, result)| Some(((e.attempt, shard), result?)));
                self.received.extend(pairs);
            }
            Event::ResultAccepted(e) if e.job == job && e.class != Class::Recomputed => {
                for shard in e.shards.0.iter().flat_map(|run| run.first..=run.last) {
                    let Some(result) = self.received.remove(&(e.attempt, shard)) else { continue };
                    if self.known_withdrawn.contains(&(e.attempt, shard)) {
                        continue;
                    }
                    self.accepted.insert(shard, e.attempt);
                    // Once a result has been withdrawn, the caller will start over without it. The rest of this pass
                    // then only has to find the other withdrawals.
                    if !self.withdrawn.is_empty() {
                        continue;
                    }
                    self.accumulator.fold(shard, &result);
                    self.shard_count += 1;
                    if self.shard_count.is_power_of_two() && !self.record_estimate() {
                        return false;
                    }
                }
            }
            // Requeueing a shard withdraws its accepted result, if it has one.
            Event::ShardRequeued(e) if e.job == job => {
                let shards = e.shards.0.iter().flat_map(|run| run.first..=run.last);
                self.withdrawn.extend(shards.filter_map(|shard| Some((self.accepted.remove(&shard)?, shard))));
            }
            _ => {}
        }
        true
    }

    /// Records the estimate for the results so far. Returns `false` if the job's kind gives no estimate.
    fn record_estimate(&mut self) -> bool {
        let is_new = self.estimates.last().is_none_or(|last| last.shards < self.shard_count);
        if self.shard_count == 0 || !is_new {
            return true;
        }
        let Some(found) = self.accumulator.estimate() else { return false };
        let samples = found.samples;
        let value = found.value;
        let error = found.error;
        self.estimates.push(Estimate { shards: self.shard_count, samples, value, error });
        true
    }
}
