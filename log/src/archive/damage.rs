//! Damaged and missing segments: quarantined, then replaced from the Raft log or by another node's copy.

use super::read::{NextInLine, RaftLogBatches};
use super::segment::{SegmentFile, SegmentWriter, read_back, segment_name};
use super::{Archive, HeldSegments, io_error};
use crate::apply::AppliedPosition;
use crate::log::{ReadError, SealedSegment};
use forge_event::codec::decode_batch;
use forge_event::{Digest, EventIndex, Head};
use openraft::EntryPayload;
use std::io;

/// Linux's error for a disk block that cannot be read.
const EIO: i32 = 5;
/// Turns that [`Archive::accept_loss`] tries as the first one after the missing history.
const CANDIDATES_MAX: usize = 64;

impl Archive {
    /// First and last event of each damaged or missing segment, in order.
    pub(crate) fn damaged(&self) -> Vec<(EventIndex, EventIndex)> {
        let held = self.held();
        held.damaged_segments().map(|segment| (segment.sealed.first(), segment.sealed.last())).collect()
    }

    /// Handles an error in reading a file: a damaged file is quarantined until there is an intact copy. Gives the error
    /// for the reader.
    pub(super) fn quarantine_damaged(&self, file: &SegmentFile, error: ReadError) -> ReadError {
        let is_damage = match &error {
            ReadError::Corrupt { .. } => true,
            ReadError::Io { source, .. } => {
                source.kind() == io::ErrorKind::NotFound || source.raw_os_error() == Some(EIO)
            }
            _ => false,
        };
        if !is_damage {
            return error;
        }
        let (first, last) = (file.sealed.first(), file.sealed.last());
        let mut held = self.held();
        let is_partial = held.partial.as_ref().is_some_and(|partial| partial.name == file.name);
        let is_held = held.segments.iter().any(|held| held.name == file.name && held.sealed == file.sealed);
        // Only the first reader that finds the damage reports it.
        if is_partial || (is_held && held.damaged.insert(first)) {
            if is_partial {
                held.partial = None;
            }
            drop(held);
            tracing::error!(
                file = file.name, %error, first = first.0, last = last.0,
                "a file of the archive is damaged: these events cannot be read here until there is an intact copy"
            );
            if let Err(error) = self.files.quarantine(&file.name) {
                tracing::error!(file = file.name, %error, "the damaged file could not be moved to quarantine");
            }
        }
        ReadError::Damaged { first, last }
    }

    /// Verifies one segment; the caller counts `at` up to get through all of them.
    pub(super) fn check(&self, at: usize) {
        let file = {
            let held = self.held();
            let count = held.intact_segments().count().max(1);
            held.intact_segments().nth(at % count).cloned()
        };
        if let Some(file) = file
            && let Err(error) = read_back(&self.files, &file)
        {
            // It logs the damage; nobody waits for the error.
            let _ = self.quarantine_damaged(&file, error);
        }
    }

    /// Puts an intact copy in the place of a damaged segment.
    pub(super) fn replace_damaged(&self, intact: SegmentFile) {
        let mut held = self.held();
        let first = intact.sealed.first();
        let Some(at) = held.segments.iter().position(|segment| segment.sealed.first() == first) else { return };
        held.damaged.remove(&first);
        let (name, sealed) = (intact.name.clone(), intact.sealed);
        let lost = std::mem::replace(&mut held.segments[at], intact);
        if lost.sealed.last() > sealed.last() {
            // Several missing segments in a row are listed as one; the rest of them is still missing.
            let rest = SegmentFile::lost(sealed.head, lost.sealed.head, sealed.cluster, lost.sealed.raft_index);
            held.damaged.insert(rest.sealed.first());
            held.segments.insert(at + 1, rest);
        }
        drop(held);
        tracing::warn!(file = name, first = first.0, last = sealed.last().0, "an intact copy replaced a damaged file");
        if let Err(error) = self.files.remove_quarantined(&name) {
            tracing::warn!(file = name, %error, "the damaged file could not be removed");
        }
    }

    /// Writes damaged segments again if the Raft log still holds their turns.
    pub(super) fn reseal(&self, applied: AppliedPosition) -> Result<(), ReadError> {
        let lost: Vec<(SegmentFile, u64)> = {
            let held = self.held();
            let start = |at: usize| at.checked_sub(1).map_or(0, |before| held.segments[before].sealed.raft_index + 1);
            let starts = held.segments.iter().enumerate().map(|(at, segment)| (segment.clone(), start(at)));
            starts.filter(|(segment, _)| held.damaged.contains(&segment.sealed.first())).collect()
        };
        for (segment, from) in lost.into_iter().filter(|(_, from)| self.store.holds_from(*from)) {
            if let Some(intact) = self.rewrite_segment(&segment, from, applied)? {
                intact.write_note(&self.files).map_err(|error| io_error(&intact.name, error))?;
                self.replace_damaged(intact);
            }
        }
        Ok(())
    }

    /// Writes a damaged segment again, from Raft entry `from` on. If several are missing in a row, writes the first.
    fn rewrite_segment(
        &self,
        lost: &SegmentFile,
        from: u64,
        applied: AppliedPosition,
    ) -> Result<Option<SegmentFile>, ReadError> {
        let write_error = |error| io_error(&lost.name, error);
        let SealedSegment { cluster, before, .. } = lost.sealed;
        let writer = SegmentWriter::create(&self.files, lost.name.clone(), cluster, before);
        let mut writer = writer.map_err(write_error)?;
        let mut batches = RaftLogBatches::new(from, before);
        while let NextInLine::EventBatch(batch, raft_index) = batches.next(self, applied)? {
            writer.push(&batch).map_err(write_error)?;
            if batch.head.events / self.segment_events > before.events / self.segment_events {
                return writer.finish(&self.files, raft_index).map(Some);
            }
        }
        Ok(None)
    }

    /// Lists the missing history as one damaged segment, so that later turns can be archived. For a node without peers
    /// whose Raft log does not reach back to its archive.
    pub(super) fn accept_loss(&self, applied: AppliedPosition) -> io::Result<()> {
        let Some(purged) = self.store.purged() else { return Ok(()) };
        let end = self.sealed_end().head;
        let entries = self.store.slice(purged + 1, u64::MAX)?;
        let frames = entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(payload) => Some(&payload.0),
            _ => None,
        });
        let batches = frames.take(CANDIDATES_MAX).filter_map(|frame| decode_batch(frame).ok());
        let mut heads = batches.map(|(batch, _)| batch.expected).filter(|head| head.events > end.events);
        // The first turns may have been ignored. An accepted one leads to the present head.
        let Some(head) = heads.find(|head| self.leads_to(purged + 1, *head, applied)) else { return Ok(()) };
        // Zeros if there is no segment to take it from.
        let cluster = self.held().segments.first().map_or(Digest::default(), |segment| segment.sealed.cluster);
        let lost = SegmentFile::lost(end, head, cluster, purged);
        let (first, last) = (lost.sealed.first().0, lost.sealed.last().0);
        tracing::error!(first, last, "these events are missing from the archive, and no other node can give them");
        self.held().damaged.insert(lost.sealed.first());
        self.add(lost);
        Ok(())
    }

    fn leads_to(&self, from: u64, head: Head, applied: AppliedPosition) -> bool {
        let mut batches = RaftLogBatches::new(from, head);
        loop {
            match batches.next(self, applied) {
                Ok(NextInLine::EventBatch(batch, _)) if batch.head == applied.head => return true,
                Ok(NextInLine::EventBatch(..)) => {}
                Ok(NextInLine::Gone) | Err(_) => return false,
            }
        }
    }
}

impl HeldSegments {
    /// Segments whose file is damaged or missing.
    pub(super) fn damaged_segments(&self) -> impl Iterator<Item = &SegmentFile> {
        self.segments.iter().filter(|segment| self.damaged.contains(&segment.sealed.first()))
    }

    /// Segments that were intact when they were last read.
    pub(super) fn intact_segments(&self) -> impl Iterator<Item = &SegmentFile> {
        self.segments.iter().filter(|segment| !self.damaged.contains(&segment.sealed.first()))
    }
}

impl SegmentFile {
    /// An entry for missing turns between two heads.
    pub fn lost(before: Head, head: Head, cluster: Digest, raft_index: u64) -> SegmentFile {
        let sealed = SealedSegment { cluster, before, head, raft_index, digest: Digest::default(), bytes: 0 };
        SegmentFile { name: segment_name(sealed.first()), sealed }
    }
}
