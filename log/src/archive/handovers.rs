//! Keeps the *handover snapshots*. A handover is a point in the log at which an upgrade ended one cluster format. The
//! snapshot at that point lets an auditor repeat the conversion of the state to the next format.
//!
//! Every snapshot's header lists the log's handovers, so a node knows which of these files it lacks.

use super::Archive;
use super::format::digest_of;
use super::segment::SegmentFile;
use crate::handover::Handover;
use crate::log::SealedSegment;
use forge_event::{Digest, EventIndex};
use std::io;

impl Archive {
    /// Returns every point in the log's history at which an upgrade ended a cluster format, including those that have
    /// been pruned.
    pub(crate) fn all_handovers(&self) -> Vec<Handover> {
        self.handovers.borrow().clone()
    }

    /// Returns the points at which an upgrade ended a cluster format and that have not been pruned, oldest first.
    pub(crate) fn handovers(&self) -> Vec<Handover> {
        let pruned = self.pruned();
        self.all_handovers().into_iter().filter(|handover| handover.last() >= pruned).collect()
    }

    /// Verifies the snapshot that was kept at an upgrade (`handover`), and remembers the outcome. Returns `None` if it
    /// is damaged or missing.
    pub(crate) fn check_handover(&self, handover: &Handover) -> Option<SegmentFile> {
        let verified = self.verify_handover(handover);
        if let Err(error) = &verified {
            tracing::debug!(%error, "the snapshot from an earlier upgrade is damaged or missing");
        }
        let file = verified.ok();
        self.local().handovers.insert(handover.last(), file.clone());
        file
    }

    /// Verifies the snapshot that was kept at an upgrade, and describes it as a segment without batches, so that it can
    /// be copied like a segment.
    fn verify_handover(&self, handover: &Handover) -> io::Result<SegmentFile> {
        let file = handover.file(&self.files);
        let head = handover.head;
        if file.verify()?.head != head {
            return Err(file.named(io::Error::other("the snapshot belongs to another point of the log")));
        }
        let bytes = self.files.length(&file.name)?;
        let digest = digest_of(&self.files, &file.name, bytes).map_err(io::Error::other)?;
        let sealed = SealedSegment { cluster: Digest::default(), before: head, head, raft_index: 0, digest, bytes };
        Ok(SegmentFile { name: file.name, sealed })
    }

    /// Returns the upgrade points whose snapshot is damaged or missing. First verifies the snapshots that have not been
    /// checked yet.
    pub(super) fn lost_handovers(&self) -> Vec<Handover> {
        let mut handovers = self.handovers();
        handovers.retain(|handover| {
            let checked = self.local().handovers.get(&handover.last()).cloned();
            checked.unwrap_or_else(|| self.check_handover(handover)).is_none()
        });
        handovers
    }

    /// Removes the snapshots that were kept at upgrades before event `pruned`.
    pub(super) fn remove_handovers(&self, pruned: EventIndex) -> io::Result<()> {
        self.local().handovers.retain(|last, _| *last >= pruned);
        let mut outdated = self.all_handovers().into_iter().filter(|handover| handover.last() < pruned);
        outdated.try_for_each(|handover| self.files.remove(&handover.file(&self.files).name))
    }
}
