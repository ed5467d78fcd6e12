//! Replaces the oldest segments with the *base*: a snapshot of the state at their end.
//!
//! The base takes the place of all events up to that point, as the archive's first segment. It is therefore listed,
//! checked, fetched and repaired like any other segment. It is durable before anything is removed.

use super::format::digest_of;
use super::segment::{SegmentFile, base_name, remove_pruned};
use super::{Archive, LocalSegments};
use crate::files::AsWrite;
use crate::log::SealedSegment;
use crate::machine::FrozenState;
use crate::snapshot::{self, SnapshotFile, SnapshotWriter};
use forge_event::{EventIndex, Head, Version};
use std::io;
use tokio::sync::OwnedSemaphorePermit;

impl LocalSegments {
    pub(super) fn base(&self) -> Option<&SegmentFile> {
        self.segments.first().filter(|first| first.is_base())
    }

    /// Returns the last event that has been pruned, or 0 if none has.
    pub(super) fn pruned(&self) -> EventIndex {
        self.base().map_or(EventIndex(0), |base| base.sealed.last())
    }
}

impl Archive {
    pub(crate) fn pruned(&self) -> EventIndex {
        self.local().pruned()
    }

    /// Returns the snapshot that replaces the pruned events, and its last event. Returns `None` if there is no such
    /// snapshot, or if it is damaged.
    pub(crate) fn base(&self) -> Option<(SnapshotFile, EventIndex)> {
        let local = self.local();
        let base = local.intact_segments().next().filter(|first| first.is_base())?;
        Some((SnapshotFile { files: self.files.clone(), name: base.name.clone() }, base.sealed.last()))
    }

    /// Returns the segment that ends at `head`.
    pub(crate) fn segment_ending_at(&self, head: Head) -> io::Result<SealedSegment> {
        let found = self.local().segments.iter().map(|segment| segment.sealed).find(|sealed| sealed.head == head);
        found.ok_or_else(|| io::Error::other(format!("no segment on this node ends at event {}", head.events)))
    }

    /// Returns the permit for writing or fetching the snapshot that replaces pruned events. Fails if it is in use.
    pub(crate) fn begin_pruning(&self) -> io::Result<OwnedSemaphorePermit> {
        let busy = |_| io::Error::new(io::ErrorKind::ResourceBusy, "the archive is already being pruned");
        self.pruning.clone().try_acquire_owned().map_err(busy)
    }

    /// Prunes the archive up to the end of `last_segment`, given the state at that point. Blocks.
    pub(crate) fn prune(&self, last_segment: SealedSegment, version: Version, state: FrozenState) -> io::Result<()> {
        let _permit = self.begin_pruning()?;
        if last_segment.last() <= self.pruned() {
            return Ok(());
        }
        let name = base_name(last_segment.last());
        let mut file = self.files.create(&name)?;
        SnapshotWriter::new(AsWrite(&mut *file), version, last_segment.head)?.section(state)?;
        file.finish()?;
        SnapshotFile { files: self.files.clone(), name: name.clone() }.verify()?;
        let bytes = self.files.length(&name)?;
        let digest = digest_of(&self.files, &name, bytes).map_err(io::Error::other)?;
        self.set_base(SegmentFile {
            name,
            sealed: SealedSegment { before: Head::default(), digest, bytes, ..last_segment },
        })
    }

    /// Installs a verified snapshot as the start of the archive (its base), and removes everything that precedes it.
    /// The snapshot must not be older than the current base.
    pub(super) fn set_base(&self, base: SegmentFile) -> io::Result<()> {
        base.write_sidecar(&self.files)?;
        let SealedSegment { cluster, head, .. } = base.sealed;
        let last = base.sealed.last();
        let mut local = self.local();
        let replaced_count = local.segments.partition_point(|segment| segment.sealed.last() <= last);
        let removed: Vec<SegmentFile> = local.segments.splice(..replaced_count, [base.clone()]).collect();
        local.damaged.retain(|first| *first > last);
        local.partial.take_if(|partial| partial.sealed.first() <= last);
        // Consecutive missing segments are tracked as one entry, which may overlap the new base. Trim that entry so
        // that it starts right after the base.
        if let Some(lost) = local.segments.get_mut(1).filter(|next| next.sealed.first() <= last) {
            *lost = SegmentFile::lost(head, lost.sealed.head, cluster, lost.sealed.raft_index);
            local.damaged.insert(EventIndex(last.0 + 1));
        }
        self.count.send_replace(local.count());
        drop(local);

        remove_pruned(&self.files, &base)?;
        removed.iter().try_for_each(|segment| self.files.remove_quarantined(&segment.name))?;
        self.remove_handovers(last)?;
        snapshot::remove_before(&self.files, last)?;

        let segments = removed.iter().filter(|segment| !segment.is_base());
        let bytes = segments.clone().map(|segment| segment.sealed.bytes).sum::<u64>();
        let segments = segments.count();
        tracing::info!(last = last.0, segments, bytes, "pruned the archive of the event log");
        Ok(())
    }
}
