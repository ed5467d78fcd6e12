//! Reserves quota for a blob before its bytes are written, and holds it until the blob is recorded.
//!
//! Invariant: the blobs that a node is writing for a project, and the project's interrupted uploads on that node, fit
//! into what the recorded blobs leave of its quota. Nodes do not know each other's reservations, so the leader checks
//! the limits again when it records the blob.

use super::claims::{Account, Claims, Denied};
use super::{BlobDir, BlobStore, LEASE_ENDED};
use forge_event::{AgentId, Digest, LeaseId, ProjectId};
use forge_projections::adapter::UploadLimit;
use std::sync::{MutexGuard, PoisonError};

/// Who writes a blob. `digest` names the partial file; it is random if the blob's digest is not known yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Writer {
    /// Planning or reduction.
    Hub,
    /// An upload that may be resumed if it is interrupted.
    Client { digest: Digest },
    /// An upload that also counts against the limit of its attempt.
    Agent { agent: AgentId, lease: LeaseId, digest: Digest },
}

#[derive(Debug, thiserror::Error)]
pub enum LimitError {
    #[error(
        "a blob of at least {bytes} bytes would exceed the blob quota of project {project}: {} bytes and {} blobs \
         remain",
        room.bytes, room.blobs
    )]
    Quota { project: ProjectId, bytes: u64, room: UploadLimit },
    #[error(
        "a blob of at least {bytes} bytes would exceed the upload limit of attempt {lease}: {} bytes and {} blobs remain",
        room.bytes, room.blobs
    )]
    Attempt { lease: LeaseId, bytes: u64, room: UploadLimit },
    #[error("other uploads in progress have reserved the remaining blob quota; try again when they have finished")]
    Contended,
    #[error("{LEASE_ENDED}")]
    LeaseEnded,
}

/// The right to write a number of bytes, released on drop. Drop it only after the writing has stopped.
pub struct Reservation {
    store: BlobStore,
    project: ProjectId,
    writer: Writer,
    write: u64,
    /// The blob's size if the project already has it. That much needs no quota.
    recorded_bytes: Option<u64>,
    reserved_bytes: Option<u64>,
}

/// Returns the claims of a node that has just started: the uploads that were interrupted before.
pub(super) fn left_on_disk(dir: &BlobDir) -> Claims {
    let mut claims = Claims::default();
    for (owner, digest, bytes) in dir.partial_uploads() {
        if let Ok(project) = owner.parse() {
            claims.set_interrupted(project, digest, bytes);
        }
    }
    claims
}

impl BlobStore {
    /// Returns an empty reservation for one blob.
    pub fn reserve(&self, project: ProjectId, writer: Writer) -> Reservation {
        let recorded_bytes = match writer {
            Writer::Hub => None,
            Writer::Client { digest } | Writer::Agent { digest, .. } => {
                self.hub.read(|w| w.tenants.blobs().get(project, &digest).map(|blob| blob.bytes))
            }
        };
        let mut claims = self.claims();
        if let Writer::Client { digest } = writer {
            claims.set_interrupted(project, digest, 0);
        }
        let write = claims.next_write();
        Reservation { store: self.clone(), project, writer, write, recorded_bytes, reserved_bytes: None }
    }

    fn claims(&self) -> MutexGuard<'_, Claims> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn delete_interrupted(&self, project: ProjectId, digests: &[Digest]) {
        let Some(dir) = &self.dir else { return };
        for digest in digests {
            if let Err(error) = dir.discard_upload(&project.to_string(), digest) {
                tracing::warn!(%error, %digest, "failed to delete an interrupted upload");
            }
        }
    }
}

impl Reservation {
    /// Extends the reservation to a blob of `bytes`, deleting interrupted uploads that are in the way.
    ///
    /// # Errors
    /// [`LimitError`], in which case the bytes must not be written.
    pub fn grow_to(&mut self, bytes: u64) -> Result<(), LimitError> {
        if self.reserved_bytes.is_some_and(|reserved| bytes <= reserved) {
            return Ok(());
        }
        let (hub, project) = (&self.store.hub, self.project);
        let error = |denied, too_large| if denied == Denied::Contended { LimitError::Contended } else { too_large };
        // The state is read under the lock. Otherwise another blob could be recorded and released unnoticed.
        let mut claims = self.store.claims();
        if let Writer::Agent { agent, lease, digest } = self.writer {
            let room = hub.read(|w| w.upload_allowance(agent, lease, &digest, hub.adapters()));
            let room = room.ok_or(LimitError::LeaseEnded)?;
            let claimed = claims.claim(Account::Attempt(lease), self.write, UploadLimit::one_blob(bytes), room);
            claimed.map_err(|denied| error(denied, LimitError::Attempt { lease, bytes, room }))?;
        }
        let room = hub.read(|w| w.tenants.blob_quota_left(project));
        let wanted = match self.recorded_bytes {
            Some(recorded) => UploadLimit { bytes: bytes.saturating_sub(recorded), blobs: 0 },
            None => UploadLimit::one_blob(bytes),
        };
        let claimed = claims.claim(Account::Project(project), self.write, wanted, room);
        let free_bytes = claimed.map_err(|denied| error(denied, LimitError::Quota { project, bytes, room }))?;
        let evicted = claims.evict(project, free_bytes);
        drop(claims);
        self.store.delete_interrupted(project, &evicted);
        self.reserved_bytes = Some(bytes);
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let left_behind = match (self.writer, &self.store.dir) {
            (Writer::Client { digest }, Some(dir)) => Some((digest, dir.uploaded(&self.project.to_string(), &digest))),
            _ => None,
        };
        let mut claims = self.store.claims();
        claims.release(Account::Project(self.project), self.write);
        if let Writer::Agent { lease, .. } = self.writer {
            claims.release(Account::Attempt(lease), self.write);
        }
        if let Some((digest, bytes)) = left_behind {
            claims.set_interrupted(self.project, digest, bytes);
        }
    }
}
