//! Reads the attempts at shards and tasks from the log, because the state holds only those still running.

use super::AttemptHistory;
use crate::records::FoundJob;
use crate::records::history::{History, IndexKey, Search, history_problem};
use crate::requester::Requester;
use forge_api::Problem;
use forge_event::{EventIndex, JobId, Run};
use futures::StreamExt;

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
    let from = first_event(log, job, end).max(hub.horizon().0 + 1);
    let adapter = hub.adapters().adapter(&record.submitted.kind, record.submitted.adapter_version);
    let starts_at_submission = from == job.0;
    let mut history =
        AttemptHistory::new(job, shards, adapter.and_then(|adapter| adapter.tasks()), starts_at_submission);
    let _permit = requester.budget.admit_scan(Some(record.project()), requester.user).await;
    let mut batches = log.read(EventIndex(from - 1), Search::default().and([IndexKey::Job(job)]));
    while let Some(read) = batches.next().await {
        let batch = read.map_err(|error| history_problem(&error))?.batch;
        if batch.first().0 > end {
            break;
        }
        for (index, event) in batch.events() {
            history.apply(index, batch.at, event);
        }
        if ended.is_some_and(|ended| ended <= batch.last()) && !history.may_change() {
            break;
        }
        // Avoid starving other requests on this thread.
        tokio::task::yield_now().await;
    }
    Ok(history)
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
