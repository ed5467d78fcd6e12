//! Blob access for adapters, the code that plans jobs and computes their results. All methods block, so call them from
//! the blocking thread pool.
//!
//! A transient storage error [interrupts](Meter::interrupt) the adapter's work, whose outcome is then discarded, so
//! that such an error never fails the job.

use super::Owner;
use super::dir::BlobFile;
use super::download::COPIES_MAX;
use super::{BlobError, BlobStore, LimitError, Replicated, Reservation, Writer};
use crate::blocking::block_on;
use crate::budget::Meter;
use bytes::Bytes;
use forge_event::{BlobRecorded, Digest, FailureCode, JobId, KeyId, ProjectId, RequestOrigin};
use forge_projections::adapter::{Blobs, Fault};
use forge_projections::{CommandError, Rejection};
use forge_protocol::blocks::BLOCK_BYTES;
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use tokio::runtime::Handle;

/// Maximum number of blobs that a view keeps open.
const OPEN_MAX: usize = 8;
/// Maximum number of blobs that one `View` records in the log concurrently.
const RECORDING_MAX: usize = 16;

/// A blocking view of one project's blobs that implements [`Blobs`].
pub struct View<'h> {
    store: &'h BlobStore,
    /// The runtime used for network I/O.
    runtime: Handle,
    meter: &'h Meter,
    project: ProjectId,
    job: Option<JobId>,

    /// The blobs that were opened last, oldest first.
    open: RefCell<VecDeque<(Digest, BlobFile)>>,
    /// Whose blobs can be read. By default, the project's.
    pub owner: Owner,
}

fn unreadable(error: impl std::fmt::Display) -> Fault {
    Fault::new(FailureCode::BlobUnreadable, error.to_string())
}

fn unwritable(error: &BlobError) -> Fault {
    match error {
        BlobError::Record(CommandError::Rejected(Rejection::QuotaExceeded { detail })) => {
            Fault::new(FailureCode::BlobQuotaExceeded, detail)
        }
        _ => Fault::new(FailureCode::BlobUnwritable, error.to_string()),
    }
}

/// For blobs of at least this size, header reads go straight to the object store instead of fetching the whole blob.
const LARGE_BYTES_MIN: u64 = 64 << 20;
const HEAD_BYTES_MAX: u64 = 1 << 20;

impl<'h> View<'h> {
    /// Creates a view of a project's blobs. Any blobs that the adapter writes are kept for `job`, and are released when
    /// the job finishes, unless its result references them. If `job` is `None`, as during validation, written blobs are
    /// only hashed and not stored.
    pub fn new(
        store: &'h BlobStore,
        runtime: Handle,
        meter: &'h Meter,
        project: ProjectId,
        job: Option<JobId>,
    ) -> View<'h> {
        View { store, runtime, meter, project, job, open: RefCell::default(), owner: Owner::Project(project) }
    }

    /// Returns a blob's size after checking that `owner` has it. Merely knowing a digest must not grant access.
    ///
    /// # Errors
    /// `blob_missing`, or `blob_unreadable` if the node cannot tell.
    pub fn bytes_for(&self, owner: Owner, digest: &Digest) -> Result<u64, Fault> {
        let bytes = owner.bytes_of(&self.store.hub, digest);
        let bytes = bytes.map_err(|error| unreadable(self.interrupt_if_transient(error.into())))?;
        bytes.ok_or_else(|| Fault::new(FailureCode::BlobMissing, format!("the project has no blob {digest}")))
    }

    /// If this node has marked a blob as lost, because no copy could be found, tries again to fetch it.
    ///
    /// # Errors
    /// `blob_lost` if there is still no copy.
    pub fn check_not_lost(&self, digest: &Digest) -> Result<(), Fault> {
        if self.store.dir().is_ok_and(|dir| dir.is_lost(digest)) {
            self.fetch(digest)?;
        }
        Ok(())
    }

    /// Writes and replicates a blob that the caller is about to record. Keep the reservation until then.
    ///
    /// # Errors
    /// As for [`Blobs::put`].
    pub fn store_unrecorded(&self, contents: Vec<u8>) -> Result<(Replicated, Reservation), Fault> {
        let mut reservation = self.store.reserve(self.project, Writer::Hub(self.job));
        let (digest, bytes) = self.write(self.project, &mut reservation, &mut std::iter::once(Ok(contents)))?;
        // Stop waiting for a slow store if the work is cancelled. Nobody needs the answer then, and other work is
        // waiting for this work's permit to run.
        let replication = self.meter.stop().run_until_cancelled(self.store.replicate(digest, bytes));
        let replicated = self.wait_for(async { replication.await.unwrap_or(Err(BlobError::NoMajority)) });
        Ok((replicated.map_err(|error| unwritable(&error))?, reservation))
    }

    /// Fills `buffer` from the local copy of a blob. Fails with `NotFound` if there is no intact one.
    fn read_local(&self, digest: &Digest, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        // `open` caches the most recently used files. Take this one out, and put it back at the end after a successful
        // read.
        let mut open = self.open.borrow_mut();
        let file = match open.iter().rposition(|(opened, _)| opened == digest).and_then(|index| open.remove(index)) {
            Some((_, file)) => file,
            None => BlobFile::open(self.store.dir().map_err(io::Error::other)?, *digest)?,
        };
        // Read at most up to the next block boundary at a time.
        while !buffer.is_empty() {
            let (part, rest) = buffer.split_at_mut(buffer.len().min((BLOCK_BYTES - offset % BLOCK_BYTES) as usize));
            let end = offset.saturating_add(part.len() as u64);
            part.copy_from_slice(&file.read(offset..end)?);
            offset = end;
            buffer = rest;
        }
        if open.len() == OPEN_MAX {
            open.pop_front();
        }
        open.push_back((*digest, file));
        Ok(())
    }

    /// Blocks until a transfer or a command has ended.
    fn wait_for<T>(&self, operation: impl Future<Output = Result<T, BlobError>>) -> Result<T, BlobError> {
        self.meter.wait_for(|| block_on(&self.runtime, operation)).map_err(|error| self.interrupt_if_transient(error))
    }

    /// Interrupts the work if the error is transient, and returns the error.
    fn interrupt_if_transient(&self, error: BlobError) -> BlobError {
        let is_over_quota = matches!(error, BlobError::Record(CommandError::Rejected(Rejection::QuotaExceeded { .. })));
        if error.is_transient() || (is_over_quota && self.may_wait_for_quota()) {
            self.meter.interrupt(error.to_string());
        }
        error
    }

    /// Returns whether the view's job may wait for its project's blob quota to free up, instead of failing. A job with
    /// tasks may, and so may a job that is already waiting for quota. A running job of a built-in kind may not.
    fn may_wait_for_quota(&self) -> bool {
        let Some(id) = self.job else { return false };
        self.store.hub.read(|world| world.jobs.get(id).is_some_and(|job| job.has_tasks() || job.blob_quota.is_awaited))
    }

    /// Returns the error for a blob that exceeds a quota. If the blob could fit once other blobs or uploads are gone,
    /// and the job may wait, also interrupts the work, so that the job does not fail.
    fn over_limit(&self, error: &LimitError) -> Fault {
        let can_wait = match *error {
            LimitError::Quota { project, bytes, .. } => {
                self.may_wait_for_quota()
                    && bytes <= self.store.hub.read(|world| world.tenants[project].blob_bytes_max())
            }
            LimitError::Contended => true,
            LimitError::Attempt { .. } | LimitError::LeaseEnded => false,
        };
        if can_wait {
            self.meter.interrupt(error.to_string());
        }
        Fault::new(FailureCode::BlobQuotaExceeded, error.to_string())
    }

    /// Reads near the start of a large blob straight from the object store, which avoids downloading all of it. Returns
    /// `false` if a local copy must be used instead.
    fn read_head(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<bool, BlobError> {
        let end = first.saturating_add(buffer.len() as u64);
        let Some(bytes) = self.recorded_bytes(digest) else { return Ok(false) };
        if buffer.is_empty() || end > HEAD_BYTES_MAX || bytes < LARGE_BYTES_MIN {
            return Ok(false);
        }
        let read = async || match self.store.read_from_bucket(*digest, first..end, bytes).await? {
            Some(parts) => Ok(parts.try_collect::<Vec<Bytes>>().await.ok().map(|parts| parts.concat())),
            None => Ok(None),
        };
        let Some(read) = self.wait_for(read())? else { return Ok(false) };

        buffer.copy_from_slice(&read);
        Ok(true)
    }

    /// Writes a blob to the local disk, reserving quota for each part before it is written.
    fn write(
        &self,
        project: ProjectId,
        reservation: &mut Reservation,
        parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>,
    ) -> Result<(Digest, u64), Fault> {
        let dir = self.store.dir().map_err(|e| unwritable(&e))?;
        let failed = |error: io::Error| {
            dir.report_new_blob_failure(&error);
            unwritable(&self.interrupt_if_transient(error.into()))
        };
        let mut blob = dir.create().map_err(failed)?;
        // A successful write returns from inside the loop, which breaks only when a part exceeds the quota.
        let (part, error) = loop {
            let Some(part) = parts.next().transpose()? else { return blob.finish().map_err(failed) };
            match reservation.grow_to(blob.bytes() + part.len() as u64) {
                Ok(()) => blob.append(&part).map_err(failed)?,
                Err(error) => break (part, error),
            }
        };

        // Work that is repeated writes a blob that the project already has, which needs no quota. Hash the rest to see
        // if this is such a blob, but stop once it is larger than all of the project's blobs together.
        let mut hasher = blob.discard();
        hasher.update(&part);
        let used_bytes = self.store.hub.read(|world| world.tenants.blobs().usage(project).bytes);
        while hasher.bytes() <= used_bytes {
            let Some(part) = parts.next() else {
                let digest = hasher.finish().digest;
                let is_known = self.store.hub.read(|world| world.tenants.blobs().get(project, &digest).is_some());
                return if is_known { Ok((digest, self.fetch(&digest)?)) } else { Err(self.over_limit(&error)) };
            };
            hasher.update(&part?);
        }
        Err(self.over_limit(&error))
    }

    /// Stores the concatenation of `parts` as a blob called `name`, and returns its digest. The blob is recorded as if
    /// the API key `key` had uploaded it only in order to submit a job, so it belongs to the jobs that use it. Without
    /// a name, the blob is [private](BlobRecorded::is_private).
    ///
    /// # Errors
    /// As for [`Blobs::put`].
    pub fn upload(
        &self,
        key: KeyId,
        name: Option<&str>,
        parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>,
    ) -> Result<Digest, Fault> {
        let project = self.project;
        let mut reservation = self.store.reserve(project, Writer::Hub(self.job));
        let (digest, bytes) = self.write(project, &mut reservation, parts)?;
        let is_private = name.is_none();
        let name = name.and_then(forge_api::file::sanitize);
        let media_type = forge_api::file::media_type(None, name.as_deref());
        let blob = BlobRecorded {
            project,
            digest,
            bytes,
            name,
            media_type,
            is_private,
            is_implicit: true,
            ..BlobRecorded::default()
        };
        let by = Some(RequestOrigin { key: Some(key), ..RequestOrigin::default() });
        self.wait_for(self.store.record(by, blob)).map_err(|error| unwritable(&error))?;
        Ok(digest)
    }

    fn is_kept_by(&self, job: JobId, digest: &Digest) -> Result<bool, Fault> {
        let bytes = Owner::KeptBy(self.project, job).bytes_of(&self.store.hub, digest);
        Ok(bytes.map_err(|error| unreadable(self.interrupt_if_transient(error.into())))?.is_some())
    }

    /// Returns the blob's size as recorded in the state.
    fn recorded_bytes(&self, digest: &Digest) -> Option<u64> {
        self.store.hub.read(|world| world.tenants.blobs().bytes_of(digest))
    }

    /// Ensures that a blob is on the local disk, and returns its size.
    fn fetch(&self, digest: &Digest) -> Result<u64, Fault> {
        let dir = self.store.dir().map_err(|e| Fault::new(FailureCode::BlobMissing, e.to_string()))?;
        match dir.bytes(digest) {
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) => self.wait_for(self.store.fetch(*digest)).map_err(|error| match error {
                BlobError::Missing { unreachable: 0, .. } => Fault::new(FailureCode::BlobLost, error.to_string()),
                other => Fault::new(FailureCode::BlobUnreadable, other.to_string()),
            }),
            Err(error) => Err(unreadable(self.interrupt_if_transient(error.into()))),
        }
    }
}

impl Blobs for View<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.bytes_for(self.owner, digest)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        if self.open.borrow().iter().all(|(opened, _)| opened != digest) {
            // This fails unless the owner has the blob. A blob that is open has passed the check before.
            self.bytes_for(self.owner, digest)?;
            if self.read_head(digest, first, buffer).map_err(unreadable)? {
                return Ok(());
            }
        }
        // Fetch the blob again whenever the local copy is missing or corrupt. The final read tries the last copy.
        for _ in 0..COPIES_MAX {
            match self.read_local(digest, first, buffer) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.fetch(digest)?,
                Err(error) if error.raw_os_error().is_some() => {
                    return Err(unreadable(self.interrupt_if_transient(error.into())));
                }
                read => return read.map_err(unreadable),
            };
        }
        self.read_local(digest, first, buffer).map_err(unreadable)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let project = self.project;
        // Without a job to hold the blob, only compute its digest and size.
        let Some(job) = self.job else {
            let mut hasher = blake3::Hasher::new();
            let mut bytes = 0;
            for part in parts {
                let part = part?;
                hasher.update(&part);
                bytes += part.len() as u64;
            }
            return Ok((Digest(*hasher.finalize().as_bytes()), bytes));
        };

        let mut reservation = self.store.reserve(project, Writer::Hub(self.job));
        let (digest, bytes) = self.write(project, &mut reservation, parts)?;
        if !self.is_kept_by(job, &digest)? {
            let blob = BlobRecorded { project, digest, bytes, job: Some(job), ..BlobRecorded::default() };
            self.wait_for(self.store.record(None, blob)).map_err(|e| unwritable(&e))?;
        }
        Ok((digest, bytes))
    }

    fn hold(&self, source: JobId, digests: &[Digest]) -> Result<(), Fault> {
        let Some(job) = self.job else { return Ok(()) };
        let project = self.project;
        let mut records = Vec::new();
        for &digest in digests {
            if !self.is_kept_by(job, &digest)? {
                let bytes = self.bytes_for(Owner::Job(project, source), &digest)?;
                records.push(BlobRecorded { project, digest, bytes, job: Some(job), ..BlobRecorded::default() });
            }
        }
        let store = self.store;
        let is_dependency = store.hub.read(|world| world.jobs.dependencies().dependents(source).any(|id| id == job));
        let commits = stream::iter(records).map(|blob| async move {
            if is_dependency {
                return store.commit(None, blob).await.map(drop);
            }
            // A source job that is not a dependency may be deleted before the commit, so the copies of its blob have to
            // be confirmed like those of a new blob.
            store.fetch(blob.digest).await?;
            store.record(None, blob).await.map(drop)
        });
        self.wait_for(commits.buffer_unordered(RECORDING_MAX).try_collect::<()>()).map_err(|error| unwritable(&error))
    }

    fn keep_as(&self, digest: &Digest, name: &str) -> Result<(), Fault> {
        let missing = || Fault::new(FailureCode::BlobMissing, format!("output `{name}` is not a blob of the job"));
        let project = self.project;
        let job = self.job.ok_or_else(missing)?;
        let is_held = self.store.hub.read(|world| world.tenants.blobs().is_referenced_by(project, digest, job));
        if !is_held {
            return Err(missing());
        }
        let bytes = self.recorded_bytes(digest).ok_or_else(missing)?;
        let name = forge_api::file::sanitize(name).ok_or_else(missing)?;
        let media_type = forge_api::file::media_type(None, Some(&name));
        let blob = BlobRecorded {
            project,
            digest: *digest,
            bytes,
            job: Some(job),
            name: Some(name),
            media_type,
            is_reused: true,
            ..BlobRecorded::default()
        };
        self.wait_for(self.store.commit(None, blob)).map(drop).map_err(|error| unwritable(&error))
    }
}
