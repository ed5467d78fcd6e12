//! Reads the history from before the last upgrade.
//!
//! Those events can be read, but not replayed. Their exported form therefore lacks the causes and the sequence numbers,
//! and whatever else follows from a replay is worked out from the events themselves.

use crate::handle::{Hub, committed};
use forge_event::{Event, EventIndex};
use forge_log::{ReadBatch, ReadError, SnapshotReader};
use forge_projections::export::{self, Chronicle, EventPlace, Exported};
use forge_projections::ledger::{Books, Payments};
use forge_projections::{EventMetadata, job_of};
use futures::{StreamExt, TryStreamExt};
use std::io;
use std::sync::Arc;

fn unreadable(what: &str) -> impl FnOnce(io::Error) -> ReadError {
    move |source| ReadError::Io { what: what.into(), source: Arc::new(source) }
}

/// Returns the exported form of those events of a batch that `is_wanted` selects.
///
/// # Errors
/// If a job's record cannot be read, or the payment that an event reverses.
pub async fn render(
    hub: &Hub,
    read: &ReadBatch,
    is_wanted: impl Fn(EventIndex) -> bool,
) -> Result<Vec<Exported>, ReadError> {
    let batch = &read.batch;
    let wanted = || batch.events().enumerate().filter(|(_, (index, _))| is_wanted(*index));
    let mut voided = Vec::new();
    for (_, (index, event)) in Vec::from_iter(wanted()) {
        voided.push(entries_of_void(hub, index, event).await?);
    }
    let mut jobs = Vec::from_iter(wanted().filter_map(|(_, (index, event))| job_of(index, event)));
    jobs.dedup();
    let rendered = hub.read_jobs(&jobs, |world| {
        Vec::from_iter(wanted().zip(voided).map(|((position, (index, event)), entries)| {
            let by = batch.facts.get(position).and_then(|fact| fact.origin.as_ref());
            let project = world.project_of(index, event);
            let metadata = entries.map(|entries| EventMetadata { entries, project, ..EventMetadata::default() });
            let exported = export::render(EventPlace::of(index, batch), by, event, metadata.as_ref(), world);
            exported.in_chain(batch, read.head.digest)
        }))
    });
    rendered.map_err(unreadable("the records of finished jobs"))
}

/// Returns the ledger entries of a `credit.voided` event, which follow from the events since the payment that it
/// reverses. Returns `None` for any other event.
async fn entries_of_void(
    hub: &Hub,
    index: EventIndex,
    event: &Event,
) -> Result<Option<Vec<forge_projections::ledger::Entry>>, ReadError> {
    let Event::CreditVoided(void) = event else { return Ok(None) };
    let mut payments = Payments::default();
    let mut batches = hub.log().read(EventIndex(void.of.0));
    while let Some(read) = batches.try_next().await? {
        for (at, event) in read.batch.events().filter(|(_, event)| event.job() == Some(void.job)) {
            let entries = hub.read(|world| payments.entries(at, event, &world.ledger));
            if at == index {
                return Ok(Some(entries));
            }
        }
    }
    Err(ReadError::Incomplete { from: index })
}

/// Adds up what projects have spent up to the event `last`, as far as the log has not been pruned. The formats that
/// this is for kept no daily totals.
///
/// # Errors
/// If the log cannot be read.
pub async fn spending(hub: &Hub, last: EventIndex) -> Result<Books, ReadError> {
    let mut books = Books::default();
    let pruned = hub.log().pruned();
    if pruned >= last {
        return Ok(books);
    }
    let start = || match hub.log().snapshot_between(EventIndex(pruned.0.saturating_sub(1)), pruned)? {
        Some(snapshot) => SnapshotReader::open(snapshot)?.section(committed::decode)?.map(Chronicle::after),
        None => Ok(Chronicle::default()),
    };
    let mut chronicle = start().map_err(unreadable("the snapshot at the start of the log"))?;
    let mut batches = hub.log().read(EventIndex(pruned.0 + 1));
    while let Some(read) = batches.next().await.transpose()?.filter(|read| read.batch.first() <= last) {
        chronicle.add_spending(&read.batch, &mut books);
        // Avoid starving other requests on this thread.
        tokio::task::yield_now().await;
    }
    Ok(books)
}
