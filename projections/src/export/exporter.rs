//! Collects the lines of an export while a [`World`] folds.

use super::json::Object;
use super::{EventPlace, Exported, render};
use crate::adapter::Adapters;
use crate::state::World;
use crate::transitions::RecordedBatch;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::*;

/// Collects the events of a range.
#[derive(Debug)]
pub struct Exporter {
    first: EventIndex,
    last: EventIndex,
    ready: Vec<Exported>,
    /// First and last event of the export so far.
    seen: Option<(EventIndex, EventIndex)>,
    batches: u64,
    head: Digest,
}

impl Exporter {
    /// Exports the events `first..=last`.
    pub fn new(first: EventIndex, last: EventIndex) -> Self {
        Exporter { first, last, ready: Vec::new(), seen: None, batches: 0, head: Digest::default() }
    }

    /// Folds a turn, and collects its events.
    pub fn fold(&mut self, world: &mut World, recorded: RecordedBatch<'_>, adapters: &dyn Adapters) {
        let (range, batch) = (self.first..=self.last, recorded.batch);
        let mut events = Vec::new();
        world.fold_observed(recorded, adapters, |index, by, event, metadata, world| {
            if range.contains(&index) {
                events.push(render(EventPlace::of(index, batch), by, event, Some(metadata), world));
            }
        });
        let Some(last) = events.last_mut() else { return };
        if last.place.index == batch.last() {
            last.head = Some(recorded.head.digest);
        }
        let (first, last) = (events[0].place.index, events[events.len() - 1].place.index);
        self.seen = Some((self.seen.map_or(first, |(first, _)| first), last));
        self.head = recorded.head.digest;
        self.batches += 1;
        self.ready.append(&mut events);
    }

    /// Events of the turns that were folded since the last call.
    pub fn take(&mut self) -> Vec<Exported> {
        core::mem::take(&mut self.ready)
    }

    /// [`Exporter::take`] as ndjson lines.
    pub fn lines(&mut self) -> String {
        let mut text = String::new();
        for event in self.take() {
            text.push_str(&event.line());
            text.push('\n');
        }
        text
    }

    /// The last line of the export, with a newline.
    ///
    /// Shape: `turns` counts the turns with exported events; an empty export has `last` = `first` − 1.
    pub fn trailer(&self) -> String {
        let (first, last) = self.seen.unwrap_or((self.first, EventIndex(self.first.0.saturating_sub(1))));
        let mut line = Object::new()
            .field("end", true)
            .field("first", first)
            .field("last", last)
            .field("batches", self.batches)
            .field("head", self.head)
            .end();
        line.push('\n');
        line
    }
}
