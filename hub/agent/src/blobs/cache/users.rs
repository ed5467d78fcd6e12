//! Tracks which jobs have used each cached blob. A cached blob is verified again for each new job that uses it. The
//! last such job is also saved on disk, because the agent needs that job's credentials to ask the hub whether the blob
//! has been deleted.

use super::{Cache, Entry, remove_files};
use forge_event::{Digest, JobId, ProjectId};
use forge_protocol::CachedBlobs;
use forge_protocol::blocks::{BLOCK_BYTES, are_blocks_of};
use forge_protocol::limits::CACHED_BLOBS_MAX;
use forge_spec::encoding::{decode, encode};
use rustix::fs::{AtFlags, CWD, linkat};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

/// The number of recent jobs for which a cached blob is remembered as verified. For any other job, its hash is checked
/// again.
const JOBS_MAX: usize = 32;

/// A job that has used a cached blob. `write_query` is the signed query string from the job's assignment, which proves
/// to the hub that this agent has worked for the job's project.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct User {
    pub project: ProjectId,
    pub job: JobId,
    pub write_query: String,
    /// Whether one of this job's tasks wrote the blob. If so, the job remains the blob's recorded user when later jobs
    /// of the same project read the blob.
    pub is_producer: bool,
}

impl User {
    /// Returns the path of the file that records the last job that used the cached file `blob`. Those records are in a
    /// folder next to the cache.
    pub(super) fn path(blob: &Path) -> PathBuf {
        blob.parent().unwrap_or(blob).with_extension("users").join(blob.file_stem().unwrap_or_default())
    }

    pub(super) fn load(blob: &Path) -> Option<User> {
        decode(&fs::read(User::path(blob)).ok()?)
    }

    fn save(&self, blob: &Path) -> io::Result<()> {
        let path = User::path(blob);
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder)?;
        }
        fs::write(path, encode(self))
    }
}

#[derive(Debug)]
pub(super) struct Uses {
    last: Mutex<Option<Arc<User>>>,
    /// The jobs for which the blob has been verified. Locked during a verification, so that other shards wait for it.
    verified_for: Mutex<VecDeque<JobId>>,
}

impl Uses {
    /// Returns whether the cached blob has been verified for any job. Returns `false` instead of waiting for the lock.
    pub fn is_verified(&self) -> bool {
        self.verified_for.try_lock().is_ok_and(|jobs| !jobs.is_empty())
    }

    /// Loads the record of who last used the cached blob at this path.
    pub fn of(blob: &Path) -> Uses {
        Uses { last: User::load(blob).map(Arc::new).into(), verified_for: Mutex::default() }
    }
}

/// The position in a pass over the cache, in which the agent asks the hub, a few blobs at a time, which cached blobs
/// have been deleted. It holds the last blob that the agent has asked about, or `None` at the start of a pass.
pub type Cursor = Option<(ProjectId, Digest)>;

impl Cache {
    /// Returns the cache entry of a blob and its open file, for use by the job in `user`. Any data that is already in
    /// the file has been verified against the digest; a corrupt file is discarded.
    pub fn entry_for(&self, user: &Arc<User>, digest: Digest, bytes: u64) -> io::Result<(Arc<Entry>, Arc<File>)> {
        let (entry, file) = self.entry(digest, bytes)?;

        // The file is checked once for each job that uses it. Only the latest jobs are remembered.
        let mut verified_for = entry.uses.verified_for.lock().unwrap_or_else(PoisonError::into_inner);
        if !verified_for.contains(&user.job) {
            if !entry.is_intact(&file) {
                tracing::warn!(%digest, "cached blob is corrupt; downloading it again");
                self.remove_if(&digest, |indexed| Arc::ptr_eq(indexed, &entry));
                drop(verified_for);
                return self.entry_for(user, digest, bytes);
            }
            verified_for.truncate(JOBS_MAX - 1);
            verified_for.push_front(user.job);
            entry.note_user(user)?;
        }
        drop(verified_for);
        Ok((entry, file))
    }

    /// Turns a temporary file that has no name into the cached copy of a blob, unless the blob is already cached. The
    /// contents are verified when they are first read.
    ///
    /// # Errors
    /// If the file cannot be linked into the cache. It must have been created with Linux's `O_TMPFILE`, on the same
    /// file system as the cache.
    pub fn adopt(&self, user: &Arc<User>, digest: Digest, file: &File) -> io::Result<()> {
        let bytes = file.metadata()?.len();
        let path = self.folder.join(digest.hex());
        let mut index = self.index();
        if index.entries.contains_key(&digest) {
            return Ok(());
        }
        fs::create_dir_all(&self.folder)?;
        file.set_permissions(Permissions::from_mode(0o444))?;
        linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, &path, AtFlags::SYMLINK_FOLLOW)?;
        let entry = Entry::new(digest, bytes, path, None);
        index.insert(SystemTime::now(), entry.clone());
        entry.note_user(user)
    }

    /// Returns the next page of cached blobs, about which the agent asks the hub whether they have been deleted, and
    /// advances `cursor`. After the last page, `cursor` is `None` again.
    pub fn inventory(&self, cursor: &mut Cursor) -> Option<CachedBlobs> {
        let mut remaining = Vec::new();
        for (_, entry) in self.index().entries.values() {
            let last_user = entry.uses.last.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let Some(user) = last_user else { continue };
            let key = (user.project, entry.digest);
            if Some(key) > *cursor {
                remaining.push((key, user));
            }
        }
        *cursor = None;

        // Each request is about the blobs of a single project.
        let project = remaining.iter().map(|(_, user)| user.project).min()?;
        let page = Vec::from_iter(remaining.iter().filter(|(_, user)| user.project == project).take(CACHED_BLOBS_MAX));
        if page.len() < remaining.len() {
            *cursor = page.last().map(|(key, _)| *key);
        }

        let write_query = page.iter().map(|(_, user)| user).max_by_key(|user| user.job)?.write_query.clone();
        let list = |is_output: bool| {
            let listed = page.iter().filter(|(_, user)| user.is_producer == is_output);
            Vec::from_iter(listed.map(|((_, digest), user)| (user.job, *digest)))
        };
        Some(CachedBlobs { write_query, blobs: list(false), outputs: list(true) })
    }

    /// Deletes a blob from the cache, unless a shard has it open. Such a blob is deleted later, when the agent next
    /// asks the hub about it.
    pub fn delete(&self, digest: &Digest) {
        self.remove_if(digest, |entry| Arc::strong_count(entry) == 1);
    }

    /// Deletes a blob and its files if its entry meets `condition`.
    fn remove_if(&self, digest: &Digest, condition: impl Fn(&Arc<Entry>) -> bool) {
        let mut index = self.index();
        if index.entries.get(digest).is_some_and(|(_, entry)| condition(entry))
            && let Some(entry) = index.remove(digest)
        {
            remove_files(&entry.path);
        }
    }
}

impl Entry {
    /// Records `user` as the last job that used this blob. If the recorded job wrote the blob, and `user` belongs to
    /// the same project and only reads it, the record is left unchanged.
    fn note_user(&self, user: &Arc<User>) -> io::Result<()> {
        let mut last = self.uses.last.lock().unwrap_or_else(PoisonError::into_inner);
        if !user.is_producer && last.as_ref().is_some_and(|last| last.is_producer && last.project == user.project) {
            return Ok(());
        }
        *last = Some(user.clone());
        drop(last);
        user.save(&self.path)
    }

    /// Forgets all verifications of the cached blob, so that its next use verifies it again.
    pub fn distrust(&self) {
        self.uses.verified_for.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Returns whether the blocks that are present can be read, and match the digest.
    fn is_intact(&self, file: &File) -> bool {
        // A partial blob is checked block by block, and a whole one by its digest.
        let is_present = self.partial().as_ref().map(|partial| partial.is_present.clone());
        let mut hasher = blake3::Hasher::new();
        let mut buffer = Vec::new();
        for block in 0..self.bytes.div_ceil(BLOCK_BYTES) {
            if is_present.as_ref().is_some_and(|blocks| !blocks[block as usize]) {
                continue;
            }
            let start = block * BLOCK_BYTES;
            buffer.resize(BLOCK_BYTES.min(self.bytes - start) as usize, 0);
            if file.read_exact_at(&mut buffer, start).is_err() {
                return false;
            }
            if is_present.is_none() {
                hasher.update(&buffer);
            } else if !self.hashes.get().is_some_and(|hashes| are_blocks_of(hashes, start, &buffer)) {
                return false;
            }
        }
        is_present.is_some() || hasher.finalize() == self.digest.0
    }
}
