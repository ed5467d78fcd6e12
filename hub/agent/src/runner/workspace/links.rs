//! A read-only folder of hard links into the blob cache, through which all workers of an agent map the same files.
//!
//! Invariant: a link gives a task no way to change the cache that it does not have already.

use super::{Workspace, create_folder, denies_chmod, is_root};
use crate::blobs::ShardBlobs;
use crate::runner::message::{MOUNTED_BASE, Mount};
use crate::runner::request::Isolation;
use crate::runner::scratch::unwritable;
use crate::runner::staging::Permission;
use forge_contract::adapter::Blobs;
use forge_event::Digest;
use forge_kernels::host::Stop;
use rustix::fs::{Mode, fchmod};
use std::{fs, io};

/// The folder of the links, in the base of the scratch directory.
const FOLDER: &str = "blobs";

impl Workspace {
    /// Creates the empty folder, and returns the mount through which tasks read it.
    pub(super) fn create_link_folder(&self) -> io::Result<Mount> {
        let folder = create_folder(&self.base, FOLDER, Permission::ReadOnly)?;
        // The agent's umask may have closed the folder to `nobody`.
        fchmod(folder, Mode::from_raw_mode(0o755))?;
        let source = self.path.join(FOLDER).to_string_lossy().into_owned();
        Ok(Mount { source, target: self.link_folder(), is_writable: false })
    }

    /// Returns the folder's path as tasks see it.
    fn link_folder(&self) -> String {
        if self.profile.isolation.has_namespaces() {
            return format!("{MOUNTED_BASE}/{FOLDER}");
        }
        self.path.join(FOLDER).to_string_lossy().into_owned()
    }

    /// Downloads a blob, creates a hard link to it that tasks can memory-map, and returns the link's path as tasks see
    /// it. Links to blobs that are not in `in_use` are removed first.
    ///
    /// Returns `None` if a link would let a task change the blob cache, if the file system cannot create one, or if the
    /// linked blobs together would exceed `bytes_max`. That limit exists because a linked blob takes disk space even
    /// after the cache has evicted it.
    ///
    /// # Errors
    /// Fails if the blob cannot be downloaded, or a link cannot be removed.
    pub fn link_blob(
        &mut self,
        digest: Digest,
        in_use: &[Digest],
        bytes_max: u64,
        blobs: &ShardBlobs,
    ) -> Result<Option<String>, Stop> {
        if !is_safe_to_link(self.profile.isolation) {
            return Ok(None);
        }
        let folder = self.path.join(FOLDER);
        for (unused, _) in self.linked_blobs.extract_if(.., |(linked, _)| !in_use.contains(linked)) {
            fs::remove_file(folder.join(unused.hex())).map_err(unwritable)?;
        }
        if !self.linked_blobs.iter().any(|(linked, _)| *linked == digest) {
            let bytes = blobs.bytes(&digest)?;
            let linked_bytes: u64 = self.linked_blobs.iter().map(|(_, bytes)| bytes).sum();
            let whole = 0..bytes;
            if linked_bytes + bytes > bytes_max || !blobs.link(&digest, &[whole], &folder.join(digest.hex()))? {
                return Ok(None);
            }
            self.linked_blobs.push((digest, bytes));
        }
        Ok(Some(format!("{}/{}", self.link_folder(), digest.hex())))
    }
}

/// Returns whether a task may be given a hard link into the blob cache at this isolation level. That is safe if the
/// task cannot make the link writable, or could open the cached file directly anyway.
fn is_safe_to_link(isolation: Isolation) -> bool {
    is_root() || isolation.has_namespaces() || denies_chmod(isolation) || !isolation.confines_files()
}
