//! Reserves quota for a blob before its bytes are written, and holds it until the blob is recorded.
//!
//! Invariant: the blobs that a node is writing for a project, and the project's interrupted uploads on that node,
//! together fit into the part of the project's quota that its recorded blobs do not use. Nodes do not know each other's
//! reservations, so the leader checks the limits again when it records the blob.

use super::unrecorded::{Account, Denied, Partial, Unrecorded};
use super::{BlobDir, BlobError, BlobStore, LEASE_ENDED, Part, Parts, transfer};
use forge_event::{JobId, LeaseId, ProjectId};
use forge_projections::adapter::UploadLimit;
use std::sync::{MutexGuard, PoisonError};

/// Who writes a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Writer {
    /// The hub itself, while it plans the given job or computes its result. `None` means that the blob is for a
    /// submission that is not a job yet.
    Hub(Option<JobId>),
    /// An upload, which may be resumed if it is interrupted. An agent's upload also counts against its attempt's limit.
    Upload(Partial),
}

/// Why space for a blob could not be reserved.
#[derive(Debug, thiserror::Error)]
pub enum LimitError {
    #[error(
        "a blob of at least {bytes} bytes would exceed the blob quota of project {project}, which has room for {} more \
         bytes and {} more blobs",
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

/// Quota that is reserved for writing one blob. Dropping it releases the quota, so drop it only after the writing has
/// stopped.
pub struct Reservation {
    store: BlobStore,
    project: ProjectId,
    writer: Writer,
    write: u64,
    /// The blob's size if the project already has it. Uploading that many bytes again needs no quota.
    recorded_bytes: Option<u64>,
    reserved_bytes: Option<u64>,
}

/// Finds the interrupted uploads that are on this node's disk when the node starts, so that they count against quotas.
pub(super) fn left_on_disk(dir: &BlobDir) -> Unrecorded {
    let mut unrecorded = Unrecorded::default();
    for (owner, digest, bytes) in dir.partial_uploads() {
        if let Some(upload) = Partial::parse(&owner, digest) {
            unrecorded.set_interrupted(upload, bytes);
        }
    }
    unrecorded
}

impl BlobStore {
    /// Returns an empty reservation for one blob.
    pub fn reserve(&self, project: ProjectId, writer: Writer) -> Reservation {
        // If the project already has this blob, uploading it again needs no quota up to its recorded size.
        let recorded_bytes = match writer {
            Writer::Hub(_) => None,
            // Parts always need quota. Otherwise each part of an existing blob could be as large as that blob for free.
            Writer::Upload(Partial { part: Some(_), .. }) => None,
            Writer::Upload(Partial { digest, .. }) => {
                self.hub.read(|world| world.tenants.blobs().get(project, &digest).map(|blob| blob.bytes))
            }
        };
        let mut unrecorded = self.unrecorded();
        if let Writer::Upload(upload) = writer {
            // The upload is active again, so its bytes no longer count as interrupted.
            unrecorded.set_interrupted(upload, 0);
        }
        let write = unrecorded.next_write();
        Reservation { store: self.clone(), project, writer, write, recorded_bytes, reserved_bytes: None }
    }

    fn unrecorded(&self) -> MutexGuard<'_, Unrecorded> {
        self.unrecorded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the concatenated contents of the given parts of an upload, and deletes their files. Skips parts that do
    /// not exist or are still being written.
    ///
    /// # Errors
    /// Fails if a part's file cannot be opened.
    pub fn take_parts(&self, parts: impl Iterator<Item = Partial>) -> Result<Parts, BlobError> {
        let dir = self.dir()?;
        let parts = Vec::from_iter(parts.filter(|part| !dir.is_busy(&part.owner(), &part.digest)));
        let files = parts.iter().filter_map(|part| dir.open_upload(&part.owner(), &part.digest).transpose());
        let files = files.collect::<Result<_, _>>()?;
        self.delete_interrupted(&parts);
        Ok(transfer::concatenate(files))
    }

    /// Joins the separately uploaded parts of a blob into the single upload `whole`, or deletes them if any part is
    /// incomplete. Returns whether they were joined.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn join_parts(&self, whole: Partial, blob_bytes: u64) -> Result<bool, BlobError> {
        let is_joined = self.dir()?.join(&whole.owner(), &whole.digest, blob_bytes)?;
        let parts = Vec::from_iter(Part::all(blob_bytes).map(|part| Partial { part: Some(part), ..whole }));
        self.delete_interrupted(&parts);
        Ok(is_joined)
    }

    /// Deletes the interrupted uploads of attempts that have ended.
    pub(super) fn delete_abandoned_uploads(&self) {
        let mut uploads = Vec::from_iter(self.unrecorded().interrupted());
        let has_ended = |(agent, lease)| self.hub.read(|world| world.upload_grant(agent, lease).is_none());
        uploads.retain(|upload| upload.uploader.is_some_and(has_ended));
        self.delete_interrupted(&uploads);
    }

    fn delete_interrupted(&self, uploads: &[Partial]) {
        let Some(dir) = &self.dir else { return };
        for upload @ Partial { digest, .. } in uploads {
            self.relays.abandon(*upload);
            self.unrecorded().set_interrupted(*upload, 0);
            if let Err(error) = dir.discard_upload(&upload.owner(), digest) {
                tracing::warn!(%error, %digest, "failed to delete an interrupted upload");
            }
        }
    }
}

impl Reservation {
    /// Extends the reservation to cover a blob of `bytes`. Deletes interrupted uploads if their share of the quota is
    /// needed.
    ///
    /// # Errors
    /// [`LimitError`], in which case the bytes must not be written.
    pub fn grow_to(&mut self, bytes: u64) -> Result<(), LimitError> {
        if self.reserved_bytes.is_some_and(|reserved| bytes <= reserved) {
            return Ok(());
        }
        let mut unrecorded = self.store.unrecorded();
        let (attempt_free_bytes, project_free_bytes) = self.reserve_quota(&mut unrecorded, bytes)?;

        // Interrupted uploads may use only the quota that is still free. Delete those that exceed the attempt's free
        // quota, and then those that exceed the project's.
        let mut evicted = Vec::new();
        if let (Writer::Upload(own), Some(free_bytes)) = (self.writer, attempt_free_bytes) {
            evicted = unrecorded.evict(self.project, free_bytes, |upload| upload.uploader == own.uploader);
        }
        evicted.extend(unrecorded.evict(self.project, project_free_bytes, |_| true));
        drop(unrecorded);
        self.store.delete_interrupted(&evicted);
        self.reserved_bytes = Some(bytes);
        Ok(())
    }

    /// Checks that a blob of `bytes` would fit now, without reserving or deleting anything.
    ///
    /// # Errors
    /// As for [`Reservation::grow_to`].
    ///
    /// # Panics
    /// If the reservation has already grown.
    pub fn check(&self, bytes: u64) -> Result<(), LimitError> {
        assert!(self.reserved_bytes.is_none(), "only an empty reservation is checked");
        let mut unrecorded = self.store.unrecorded();
        let reserved = self.reserve_quota(&mut unrecorded, bytes);
        self.release(&mut unrecorded);
        reserved.map(drop)
    }

    /// Reserves `bytes`, and returns the bytes that remain free for the attempt, if there is one, and for the project.
    ///
    /// The reservations stay locked while the remaining quota is read from the state. Otherwise another blob could be
    /// recorded and release its reservation between the two steps, and would be counted in neither.
    fn reserve_quota(&self, unrecorded: &mut Unrecorded, bytes: u64) -> Result<(Option<u64>, u64), LimitError> {
        let hub = &self.store.hub;
        let project = self.project;
        let limit_error =
            |denied, too_large| if denied == Denied::Contended { LimitError::Contended } else { too_large };
        let is_part = matches!(self.writer, Writer::Upload(Partial { part: Some(_), .. }));
        let whole_blob = UploadLimit { blobs: if is_part { 0 } else { 1 }, bytes };

        // An agent's upload must fit its attempt's upload limit as well as the project's quota.
        let mut attempt_free_bytes = None;
        if let Writer::Upload(Partial { uploader: Some((agent, lease)), digest, .. }) = self.writer {
            let room = hub.read(|world| world.upload_limit(agent, lease, &digest, hub.adapters()));
            let room = room.ok_or(LimitError::LeaseEnded)?;
            let reserved = unrecorded.reserve_quota(Account::Attempt(lease), self.write, whole_blob, room);
            let free_bytes =
                reserved.map_err(|denied| limit_error(denied, LimitError::Attempt { lease, bytes, room }))?;
            attempt_free_bytes = Some(free_bytes);
        }

        let job = match self.writer {
            Writer::Hub(job) => job,
            Writer::Upload(upload) => upload.uploader.map(|(_, lease)| lease.job),
        };
        let room = hub.read(|world| world.tenants.blob_quota_left(project, job));
        let wanted = match self.recorded_bytes {
            Some(recorded) => UploadLimit { bytes: bytes.saturating_sub(recorded), blobs: 0 },
            None => whole_blob,
        };
        let reserved = unrecorded.reserve_quota(Account::Project(project), self.write, wanted, room);
        let free_bytes = reserved.map_err(|denied| limit_error(denied, LimitError::Quota { project, bytes, room }))?;
        Ok((attempt_free_bytes, free_bytes))
    }

    fn release(&self, unrecorded: &mut Unrecorded) {
        unrecorded.release(Account::Project(self.project), self.write);
        if let Writer::Upload(Partial { uploader: Some((_, lease)), .. }) = self.writer {
            unrecorded.release(Account::Attempt(lease), self.write);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let left_behind = match (self.writer, &self.store.dir) {
            (Writer::Upload(upload), Some(dir)) => Some((upload, dir.uploaded(&upload.owner(), &upload.digest))),
            _ => None,
        };
        // Delete an empty partial upload, because such files count against no limit and could pile up.
        if let Some((upload, 0)) = left_behind {
            self.store.delete_interrupted(&[upload]);
        }
        let mut unrecorded = self.store.unrecorded();
        self.release(&mut unrecorded);
        if let Some((upload, bytes)) = left_behind {
            unrecorded.set_interrupted(upload, bytes);
        }
    }
}
