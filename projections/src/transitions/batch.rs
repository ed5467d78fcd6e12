//! Folding a turn.
//!
//! A leader begins a turn, applies facts as they come, decides, and finishes the turn. Everybody else folds what the log recorded. Both
//! apply each event by the same code.

use crate::adapter::Adapters;
use crate::decide::RULES_VERSION;
use crate::projects::{IDEMPOTENCY_MS, Remembered};
use crate::state::{EventMetadata, World};
use alloc::vec::Vec;
use forge_event::codec::EventSpans;
use forge_event::*;

/// A turn that was read from the log.
#[derive(Clone, Copy, Debug)]
pub struct RecordedBatch<'a> {
    pub batch: &'a EventBatch,
    pub frame: &'a [u8],
    /// The log's head after the turn.
    pub head: Head,
    /// Where the events are in the frame. If it is known, they need not be encoded again to be hashed.
    pub spans: Option<&'a EventSpans>,
}

impl<'a> RecordedBatch<'a> {
    /// `frame` are the bytes that `turn` was read from.
    pub fn new(batch: &'a EventBatch, frame: &'a [u8]) -> Self {
        RecordedBatch { batch, frame, head: batch.expected.after(frame, batch.len()), spans: None }
    }
}

impl World {
    /// Folds a turn of the log: its facts, then its decisions as recorded.
    ///
    /// # Panics
    /// If the turn does not follow this state's head, or was decided by rules that are newer than this program; see also [`World::apply`].
    pub fn fold(&mut self, recorded: RecordedBatch<'_>, adapters: &dyn Adapters) {
        self.fold_observed(recorded, adapters, |_, _, _, _, _| ());
    }

    /// As [`World::fold`]. Calls `observe` with each event, and with the state right after it.
    pub fn fold_observed(
        &mut self,
        recorded: RecordedBatch<'_>,
        adapters: &dyn Adapters,
        mut observe: impl FnMut(EventIndex, Option<&RequestOrigin>, &Event, &EventMetadata, &World),
    ) {
        let RecordedBatch { batch, frame, head, spans } = recorded;
        assert!(batch.expected == self.head, "a turn is folded only onto the head that it expects");
        assert!(
            batch.rules_version <= RULES_VERSION,
            "the cluster's leader runs a newer version of this program: update this node"
        );
        self.begin_batch(batch.at, batch.salt, batch.rules_version);
        let mut encoded = spans.map(|spans| spans.events(frame));
        let facts = batch.facts.iter().map(|fact| (fact.origin.as_ref(), &fact.event));
        for (by, event) in facts.chain(batch.decisions.iter().map(|event| (None, event))) {
            let bytes = encoded.as_mut().and_then(Iterator::next);
            let metadata = self.apply_encoded(by, event, bytes, adapters);
            observe(self.batch.index, by, event, &metadata, self);
        }
        self.end_batch(frame, head);
        // The log does not say whether the leader's budget left work for the next turn.
        self.batch.leftover = true;
    }

    /// Begins a turn. `policy` is the version of the rules that it is decided by.
    ///
    /// # Panics
    /// If time would go back.
    pub fn begin_batch(&mut self, at: Timestamp, salt: [u8; 32], rules_version: RulesVersion) {
        assert!(at >= self.at, "log time never goes back");
        let woken = self.added.budgets.woken(self.at, at);
        self.at = at;
        self.batch.begin(salt, rules_version, EventIndex(self.head.events));
        woken.into_iter().for_each(|project| self.update_payable(project));
    }

    /// Folds one event of the running turn. Never fails for a fact that was admitted, or a decision that was derived.
    ///
    /// # Panics
    /// If the event is neither: the log was forged, or this program has a bug.
    pub fn apply(&mut self, by: Option<&RequestOrigin>, event: &Event, adapters: &dyn Adapters) -> EventMetadata {
        self.apply_encoded(by, event, None, adapters)
    }

    /// [`World::apply`] of an event whose canonical bytes may be known.
    pub(crate) fn apply_encoded(
        &mut self,
        by: Option<&RequestOrigin>,
        event: &Event,
        bytes: Option<&[u8]>,
        adapters: &dyn Adapters,
    ) -> EventMetadata {
        self.batch.add(event, bytes);
        self.apply_event(by, event, adapters);
        if let Some(by) = by {
            self.remember(by);
        }
        self.number_in_project();
        core::mem::take(&mut self.batch.metadata)
    }

    /// Length of the last applied event in the turn. Units: bytes.
    pub fn applied_len(&self) -> usize {
        self.batch.event().len()
    }

    /// Ends the turn that this state derived; gives its frame.
    ///
    /// # Panics
    /// If `turn` is not the running one.
    pub fn finish_batch(&mut self, batch: &EventBatch) -> Vec<u8> {
        // The events were encoded when they were applied.
        let frame = codec::assemble_batch(batch, self.batch.events());
        self.end_batch(&frame, self.head.after(&frame, batch.len()));
        frame
    }

    /// Ends the running turn. `head` is the log's head after it.
    pub(crate) fn end_batch(&mut self, frame: &[u8], head: Head) {
        if self.head.batches == 0 {
            self.genesis = Digest::of(frame);
        }
        self.head = head;
        self.batch.end();
    }

    fn remember(&mut self, by: &RequestOrigin) {
        let Some(idempotency) = by.idempotency else { return };
        let project = self.projects.memory_of(by.key);
        let expires_at = self.at.after(IDEMPOTENCY_MS);
        let request = Remembered { request: by.request, index: self.batch.index, expires_at };
        self.projects.remember(project, idempotency, request, self.at);
    }

    /// Assigns the event the next sequence number of its project.
    fn number_in_project(&mut self) {
        if let Some(project) = self.batch.metadata.project.and_then(|id| self.projects.projects.get_mut(&id)) {
            project.seq += 1;
            self.batch.metadata.seq = project.seq;
        }
    }
}
