//! Collects the lines of an export while a [`World`] folds the log.
//!
//! To *fold* an event batch is to apply its events to the state. The log's batches form a hash chain, and the *head* is
//! the chain's digest after a batch. `recorded` is a batch together with that head.

use super::{EventPlace, Exported, render};
use crate::adapter::Adapters;
use crate::rules::{Incompatible, RecordedBatch};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{Digest, EventBatch, EventIndex};
use serde::Serialize;

/// The final line of an export of the log. An export that lacks this line has been truncated.
#[derive(Serialize, Debug)]
pub struct Trailer {
    end: bool,
    first: EventIndex,
    /// The last event, or `first` − 1 if the export is empty.
    last: EventIndex,
    /// The number of batches with at least one exported event.
    batches: u64,
    head: Digest,
}

/// Collects the exported form of a range of events.
#[derive(Debug)]
pub struct Exporter {
    first: EventIndex,
    last: EventIndex,
    ready: Vec<Exported>,
    /// First and last event exported so far.
    seen: Option<(EventIndex, EventIndex)>,
    batches: u64,
    head: Digest,
}

impl Exporter {
    /// Creates an exporter for the events `first..=last`.
    pub fn new(first: EventIndex, last: EventIndex) -> Self {
        Exporter { first, last, ready: Vec::new(), seen: None, batches: 0, head: Digest::default() }
    }

    /// Applies an event batch to `world`, and collects the batch's events that are within the exported range.
    ///
    /// # Errors
    /// If this build lacks the batch's version of the rules, or the code for one of its kinds of job.
    pub fn fold(
        &mut self,
        world: &mut World,
        recorded: RecordedBatch<'_>,
        adapters: &dyn Adapters,
    ) -> Result<(), Incompatible> {
        let range = self.first..=self.last;
        let batch = recorded.batch;
        let mut events = Vec::new();
        // The closure runs after each event has been applied, and sees the state at that point.
        world.fold_observed(recorded, adapters, |index, by, event, metadata, world| {
            if range.contains(&index) {
                events.push(render(EventPlace::of(index, batch), by, event, Some(metadata), world));
            }
        })?;
        self.add(batch, recorded.head.digest, events);
        Ok(())
    }

    /// Collects those of a batch's rendered `events` that are within the exported range. `head` is the log's hash after
    /// the batch.
    pub fn add(&mut self, batch: &EventBatch, head: Digest, mut events: Vec<Exported>) {
        events.retain(|event| (self.first..=self.last).contains(&event.place.index));
        let (Some(first), Some(last)) = (events.first(), events.last()) else { return };
        // The trailer reports these totals.
        self.seen = Some((self.seen.map_or(first.place.index, |(earlier, _)| earlier), last.place.index));
        self.head = head;
        self.batches += 1;
        self.ready.extend(events.into_iter().map(|event| event.in_chain(batch, head)));
    }

    /// Returns the events collected since the last call.
    pub fn take(&mut self) -> Vec<Exported> {
        core::mem::take(&mut self.ready)
    }

    /// Returns the final line of the export.
    pub fn trailer(&self) -> Trailer {
        let (first, last) = self.seen.unwrap_or((self.first, EventIndex(self.first.0.saturating_sub(1))));
        Trailer { end: true, first, last, batches: self.batches, head: self.head }
    }
}
