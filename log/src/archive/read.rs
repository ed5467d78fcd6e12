//! Reads history across the archive and the Raft log.

use super::format::SegmentReader;
use super::{Archive, ArchiveEnd, corrupt, io_error};
use crate::apply::AppliedPosition;
use crate::log::{ReadBatch, ReadError, ReadFrame};
use crate::types::{Entry, Payload};
use forge_event::codec::decode_up_to;
use forge_event::{Digest, EventIndex, Head};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use openraft::EntryPayload;
use std::collections::VecDeque;
use std::sync::Arc;

/// How many bookmarks are kept for each segment's worth of events in the Raft log. A bookmark is a position at which a
/// later reader can start.
const BOOKMARKS_PER_SEGMENT: u64 = 256;

/// Reads batches in order, first from segments and then from the Raft log.
///
/// Entries can be purged during a read. Their batches are archived by then, so the reader switches back to segments.
pub(super) struct History {
    archive: Arc<Archive>,
    from: EventIndex,
    end: AppliedPosition,
    /// The chain head after the most recently read batch.
    at: Option<Head>,
    source: Option<Source>,
}

enum Source {
    File(Box<SegmentReader>),
    RaftLog(RaftLogBatches),
}

/// Reads accepted batches from the Raft log.
pub(super) struct RaftLogBatches {
    /// Index of the next entry to read.
    next: u64,
    /// The chain head after the most recently read batch.
    head: Head,
    /// Entries read ahead from the store.
    entries: VecDeque<Entry>,
}

impl History {
    /// Reads from the batch that contains event `from` up to `end`.
    pub fn new(archive: Arc<Archive>, from: EventIndex, end: AppliedPosition) -> Self {
        History { archive, from: EventIndex(from.0.max(1)), end, at: None, source: None }
    }

    /// Returns the next batch, with its Raft index if it came from the Raft log, or `None` at the end.
    ///
    /// # Errors
    /// If this node does not have the next batch, or the batch is unreadable or corrupt.
    pub fn next(&mut self) -> Result<Option<(ReadFrame, Option<u64>)>, ReadError> {
        let mut has_retried = false;
        loop {
            if self.at == Some(self.end.head) || self.from.0 > self.end.head.events {
                return Ok(None);
            }
            if self.source.is_none() {
                self.source = Some(self.open_source()?);
            }
            let read = match self.source.as_mut() {
                Some(Source::File(reader)) => {
                    let read = reader.next();
                    let batch = read.map_err(|error| self.archive.quarantine_damaged(reader.file(), error))?;
                    batch.map(|batch| (batch, None))
                }
                Some(Source::RaftLog(batches)) => match batches.next(&self.archive, self.end)? {
                    NextBatch::EventBatch(batch, index) => {
                        self.archive.bookmark_if_due(&batch, index);
                        Some((*batch, Some(index)))
                    }
                    // The entry has left the Raft log, so it may have just been archived. Look for it once more.
                    NextBatch::Gone if !has_retried => {
                        has_retried = true;
                        None
                    }
                    NextBatch::Gone => return Err(ReadError::Incomplete { from: self.from }),
                },
                None => None,
            };
            let Some((read, index)) = read else {
                // This source is exhausted. The next iteration opens the one that follows it.
                self.source = None;
                continue;
            };

            // A newly opened source may start too early. Skip batches that were already returned or not requested.
            let was_read = self.at.is_some_and(|previous| read.head.batches <= previous.batches);
            if was_read || read.head.events < self.from.0 {
                continue;
            }
            if self.at.is_some_and(|previous| previous != read.header.expected) {
                return Err(corrupt(format!("the hash chain after batch {}", read.header.expected.batches)));
            }
            self.at = Some(read.head);
            return Ok(Some((read, index)));
        }
    }

    /// Opens the segment that contains the next batch, or else the Raft log.
    fn open_source(&self) -> Result<Source, ReadError> {
        let next_event = self.at.map_or(self.from.0, |head| head.events + 1);
        let local = self.archive.local();
        let file = local
            .segments
            .iter()
            .chain(&local.partial)
            .find(|segment| segment.sealed.first().0 <= next_event && next_event <= segment.sealed.last().0);
        if let Some(file) = file.cloned() {
            let first = file.sealed.first();
            let last = file.sealed.last();
            if file.is_base() {
                return Err(ReadError::Pruned { last });
            }
            if local.damaged.contains(&first) {
                return Err(ReadError::Damaged { first, last });
            }
            drop(local);
            let reader = SegmentReader::open(self.archive.files.clone(), &file);
            return match reader {
                Ok(mut reader) => {
                    reader.from = EventIndex(next_event);
                    Ok(Source::File(Box::new(reader)))
                }
                Err(error) => Err(self.archive.quarantine_damaged(&file, error)),
            };
        }
        let end = ArchiveEnd::after(local.partial.as_ref().or(local.segments.last()));
        if let Some((event, (index, head))) = local.bookmarks.range(..next_event).next_back()
            && *event > end.head.events
        {
            return Ok(Source::RaftLog(RaftLogBatches::new(index + 1, *head)));
        }
        Ok(Source::RaftLog(RaftLogBatches::new(end.raft_index.map_or(0, |index| index + 1), end.head)))
    }
}

/// The outcome of [`RaftLogBatches::next`].
pub(super) enum NextBatch {
    /// A batch and its Raft index.
    EventBatch(Box<ReadFrame>, u64),
    /// The next entry was purged or replaced by a snapshot.
    Gone,
}

impl RaftLogBatches {
    /// Reads the accepted batches after `head`, starting at Raft entry `next`.
    pub fn new(next: u64, head: Head) -> RaftLogBatches {
        RaftLogBatches { next, head, entries: VecDeque::new() }
    }

    /// Returns the next applied batch up to `end`, or `NextBatch::Gone` if the Raft log no longer holds it.
    ///
    /// # Errors
    /// If an entry is unreadable or corrupt, or no entry up to `end` continues the hash chain.
    pub fn next(&mut self, archive: &Archive, end: AppliedPosition) -> Result<NextBatch, ReadError> {
        let last = end.log_id.map_or(0, |id| id.index);
        loop {
            if self.entries.is_empty() {
                if self.next > last {
                    return Err(corrupt("the hash chain between the archive and the end of the log"));
                }
                if !archive.store.holds_from(self.next) {
                    return Ok(NextBatch::Gone);
                }
                let slice = archive.store.slice(self.next, last + 1).map_err(|e| io_error("the Raft log", e))?;
                if slice.first().is_none_or(|entry| entry.log_id.index() != self.next) {
                    return Ok(NextBatch::Gone);
                }
                self.entries = slice.into();
            }
            while let Some(entry) = self.entries.pop_front() {
                let index = entry.log_id.index();
                self.next = index + 1;
                let EntryPayload::Normal(Payload(frame)) = entry.payload else { continue };
                let read = ReadFrame::first_in(&frame).map_err(|_| corrupt(format!("the batch in entry {index}")))?;
                // The Raft log also contains batches that did not extend the head and were never applied.
                if read.header.expected == self.head {
                    self.head = read.head;
                    return Ok(NextBatch::EventBatch(Box::new(read), index));
                }
            }
        }
    }
}

impl Archive {
    /// Remembers the Raft index of an applied batch at regular intervals, so that later readers can start there.
    fn bookmark_if_due(&self, read: &ReadFrame, raft_index: u64) {
        let interval = self.segment_events.div_ceil(BOOKMARKS_PER_SEGMENT);
        if read.head.events / interval > read.header.expected.events / interval {
            self.local().bookmarks.insert(read.head.events, (raft_index, read.head));
        }
    }

    /// Decodes the events of a batch as those of the cluster format `format`, which may be later than its own.
    pub(crate) fn decode(ReadFrame { frame, head, .. }: ReadFrame, format: u8) -> Result<ReadBatch, ReadError> {
        let (batch, spans, _) = decode_up_to(format, &frame).map_err(|_| corrupt(format!("batch {}", head.batches)))?;
        Ok(ReadBatch { batch, frame, spans, head })
    }

    /// Streams the undecoded batches from the one that contains event `from` up to `end`. This implements
    /// `Log::read_frames`.
    pub(crate) fn read(
        self: Arc<Self>,
        from: EventIndex,
        end: AppliedPosition,
    ) -> BoxStream<'static, Result<ReadFrame, ReadError>> {
        if from.0 > end.head.events + 1 {
            let error = ReadError::BeyondEnd { asked: from, last: EventIndex(end.head.events) };
            return stream::iter([Err(error)]).boxed();
        }
        let history = History::new(self, from, end);
        stream::unfold(Some(history), |history| async move {
            let mut history = history?;
            // Reading a batch blocks briefly, so yield between batches.
            tokio::task::yield_now().await;
            match history.next() {
                Ok(None) => None,
                Ok(Some((batch, _))) => Some((Ok(batch), Some(history))),
                Err(error) => Some((Err(error), None)),
            }
        })
        .boxed()
    }

    /// Returns the cluster ID: BLAKE3 of the first batch's frame, or all zeros if the log is empty.
    pub(super) fn cluster(self: &Arc<Self>, end: AppliedPosition) -> Result<Digest, ReadError> {
        let local = self.local();
        if let Some(file) = local.segments.first().or(local.partial.as_ref()) {
            return Ok(file.sealed.cluster);
        }
        drop(local);
        let genesis = History::new(self.clone(), EventIndex(1), end).next()?;
        Ok(genesis.map_or(Digest::default(), |(batch, _)| Digest::of(&batch.frame)))
    }
}
