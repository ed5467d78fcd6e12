//! Moves damaged segments of the archive aside (quarantines them), and restores damaged or missing ones from the Raft
//! log or a peer.

use super::format::{SegmentWriter, read_back};
use super::read::{NextBatch, RaftLogBatches};
use super::segment::{SegmentFile, segment_name};
use super::{Archive, LocalSegments, io_error};
use crate::apply::AppliedPosition;
use crate::log::{ReadError, SealedSegment};
use forge_event::codec::decode_header;
use forge_event::{Digest, EventIndex, Head};
use openraft::EntryPayload;
use std::io;

/// The errno for an unreadable disk block.
const EIO: i32 = 5;
/// How many batches at the start of the Raft log [`Archive::accept_loss`] tries, when it looks for the first applied
/// batch after a gap in the history.
const CANDIDATES_MAX: usize = 64;

impl Archive {
    /// Returns the first and last event of each damaged or missing segment, in order. A damaged or missing snapshot
    /// from an upgrade (a handover snapshot) is listed as a range that has only its last event.
    pub(crate) fn damaged(&self) -> Vec<(EventIndex, EventIndex)> {
        let local = self.local();
        let segments = local.damaged_segments().map(|segment| (segment.sealed.first(), segment.sealed.last()));
        let handovers = local.handovers.iter().filter(|(_, file)| file.is_none()).map(|(last, _)| (*last, *last));
        let mut damaged: Vec<_> = segments.chain(handovers).collect();
        damaged.sort_unstable();
        damaged
    }

    /// If `error` indicates that the segment `file` is damaged, marks it as damaged and moves it aside. Returns the
    /// error to report to the reader.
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
        let first = file.sealed.first();
        let last = file.sealed.last();
        let mut local = self.local();
        // If the segment was pruned while it was being read, its file is gone on purpose. Report that instead of
        // damage.
        if !file.is_base() && last <= local.pruned() {
            return ReadError::Pruned { last: local.pruned() };
        }
        let is_partial = local.partial.as_ref().is_some_and(|partial| partial.name == file.name);
        let is_held = local.segments.iter().any(|segment| segment.name == file.name && segment.sealed == file.sealed);
        // Only the first reader to detect the damage reports it.
        if is_partial || (is_held && local.damaged.insert(first)) {
            if is_partial {
                local.partial = None;
            }
            drop(local);
            tracing::error!(
                file = file.name, %error, first = first.0, last = last.0,
                "archive segment is damaged; its events are unavailable on this node until it is repaired"
            );
            if let Err(error) = self.files.quarantine(&file.name) {
                tracing::error!(file = file.name, %error, "failed to move the damaged archive segment to the \
                    quarantine folder");
            }
        }
        ReadError::Damaged { first, last }
    }

    /// Verifies the first archive file that ends after event `after`, and returns its last event and its size in bytes;
    /// see [`Log::scrub`](crate::Log::scrub).
    pub(crate) fn scrub(&self, after: EventIndex) -> Option<(EventIndex, u64)> {
        let segment = self.local().intact_segments().find(|segment| segment.sealed.last() > after).cloned();
        let handover = self.handovers().into_iter().find(|handover| handover.last() > after);
        let segment_end = segment.as_ref().map(|segment| segment.sealed.last());
        let handover_end = handover.map(|handover| handover.last());
        let last = segment_end.into_iter().chain(handover_end).min()?;

        // A segment and a handover snapshot can end at the same event.
        let mut bytes = 0;
        if let Some(handover) = handover
            && handover.last() == last
            && let Some(file) = self.check_handover(&handover)
        {
            bytes += file.sealed.bytes;
        }
        if let Some(segment) = segment
            && segment.sealed.last() == last
        {
            bytes += segment.sealed.bytes;
            if let Err(error) = read_back(&self.files, &segment) {
                // The damage is logged, and there is no reader to return the error to.
                let _ = self.quarantine_damaged(&segment, error);
            }
        }
        Some((last, bytes))
    }

    /// Replaces a damaged segment with an intact copy.
    pub(super) fn replace_damaged(&self, intact: SegmentFile) {
        let mut local = self.local();
        let first = intact.sealed.first();
        // The segment may have been pruned in the meantime.
        let is_replaced = |segment: &SegmentFile| segment.sealed.first() == first && !segment.is_base();
        let Some(position) = local.segments.iter().position(is_replaced) else { return };
        local.damaged.remove(&first);
        let name = intact.name.clone();
        let sealed = intact.sealed;
        let lost = std::mem::replace(&mut local.segments[position], intact);
        if lost.sealed.last() > sealed.last() {
            // Consecutive missing segments are tracked as one entry, and the remainder is still missing.
            let rest = SegmentFile::lost(sealed.head, lost.sealed.head, sealed.cluster, lost.sealed.raft_index);
            local.damaged.insert(rest.sealed.first());
            local.segments.insert(position + 1, rest);
        }
        drop(local);
        tracing::warn!(
            file = name,
            first = first.0,
            last = sealed.last().0,
            "repaired a damaged segment of the log's archive"
        );
        if let Err(error) = self.files.remove_quarantined(&name) {
            tracing::warn!(file = name, %error, "failed to remove the damaged copy of a repaired archive segment");
        }
    }

    /// Rebuilds damaged segments whose batches are still in the Raft log.
    pub(super) fn reseal(&self, applied: AppliedPosition) -> Result<(), ReadError> {
        // List the damaged segments, each with the Raft index at which it starts.
        let mut lost = Vec::new();
        let mut first_raft_index = 0;
        let local = self.local();
        for segment in &local.segments {
            if !segment.is_base() && local.damaged.contains(&segment.sealed.first()) {
                lost.push((segment.clone(), first_raft_index));
            }
            first_raft_index = segment.sealed.raft_index + 1;
        }
        drop(local);

        for (segment, from) in lost.into_iter().filter(|(_, from)| self.store.holds_from(*from)) {
            if let Some(intact) = self.rewrite_segment(&segment, from, applied)? {
                intact.write_sidecar(&self.files).map_err(|error| io_error(&intact.name, error))?;
                self.replace_damaged(intact);
            }
        }
        Ok(())
    }

    /// Rebuilds the segment `lost` from the Raft log, starting at entry `from`. If `lost` spans several segments,
    /// rebuilds only the first. Returns `None` if the Raft log no longer has the entries.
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
        while let NextBatch::EventBatch(batch, raft_index) = batches.next(self, applied)? {
            writer.push(&batch).map_err(write_error)?;
            // A segment ends with the first batch that reaches the next multiple of `segment_events`.
            if batch.head.events / self.segment_events > before.events / self.segment_events {
                return writer.finish(&self.files, raft_index).map(Some);
            }
        }
        Ok(None)
    }

    /// Records a gap in the history as one damaged segment so that archiving can continue. Used by a node without
    /// peers whose Raft log does not reach back to the end of its archive.
    pub(super) fn accept_loss(&self, applied: AppliedPosition) -> io::Result<()> {
        let Some(purged) = self.store.purged() else { return Ok(()) };
        let archive_end = self.sealed_end().head;
        let entries = self.store.slice(purged + 1, u64::MAX)?;
        let frames = entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(payload) => Some(&payload.0),
            _ => None,
        });
        let batches = frames.take(CANDIDATES_MAX).filter_map(|frame| decode_header(frame).ok());
        let mut batch_starts =
            batches.map(|(header, _)| header.expected).filter(|head| head.events > archive_end.events);
        // The gap ends where the first applied batch in the Raft log begins. That log can also hold batches that were
        // ignored, so take the first one from which the hash chain leads to the current head.
        let Some(head) = batch_starts.find(|head| self.leads_to(purged + 1, *head, applied)) else { return Ok(()) };

        // All zeros if there is no segment to read the cluster ID from.
        let cluster = self.local().segments.first().map_or(Digest::default(), |segment| segment.sealed.cluster);
        let lost = SegmentFile::lost(archive_end, head, cluster, purged);
        let first = lost.sealed.first().0;
        let last = lost.sealed.last().0;
        tracing::error!(first, last, "events are missing from the archive, and there is no peer to fetch them from");
        self.local().damaged.insert(lost.sealed.first());
        self.add(lost);
        Ok(())
    }

    /// Returns whether the Raft entries starting at `from` extend the hash chain from `head` to the applied head.
    fn leads_to(&self, from: u64, head: Head, applied: AppliedPosition) -> bool {
        let mut batches = RaftLogBatches::new(from, head);
        loop {
            match batches.next(self, applied) {
                Ok(NextBatch::EventBatch(batch, _)) if batch.head == applied.head => return true,
                Ok(NextBatch::EventBatch(..)) => {}
                Ok(NextBatch::Gone) | Err(_) => return false,
            }
        }
    }
}

impl LocalSegments {
    /// Segments whose file is damaged or missing.
    pub(super) fn damaged_segments(&self) -> impl Iterator<Item = &SegmentFile> {
        // Every status report calls this. With `take`, the search ends at once if no segment is damaged.
        self.segments.iter().filter(|segment| self.damaged.contains(&segment.sealed.first())).take(self.damaged.len())
    }

    /// Segments that were intact when they were last read.
    pub(super) fn intact_segments(&self) -> impl Iterator<Item = &SegmentFile> {
        self.segments.iter().filter(|segment| !self.damaged.contains(&segment.sealed.first()))
    }
}

impl SegmentFile {
    /// Creates a placeholder for a missing segment, which covers the batches between the hash chain positions `before`
    /// and `head`.
    pub fn lost(before: Head, head: Head, cluster: Digest, raft_index: u64) -> SegmentFile {
        let sealed = SealedSegment { cluster, before, head, raft_index, digest: Digest::default(), bytes: 0 };
        SegmentFile { name: segment_name(sealed.first()), sealed }
    }
}
