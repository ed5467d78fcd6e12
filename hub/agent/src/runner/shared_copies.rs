//! Large inputs that exist once on an agent, and are mounted into every workspace that has them.
//!
//! A hard link would be cheaper, but programs can tell it from an ordinary file: gzip, bzip2 and xz all refuse one.

use super::input_space::{Claim, InputSpace};
use super::scratch::unwritable;
use super::staging;
use forge_adapters::command::{InputFile, TreeEntry};
use forge_kernels::host::{Host, Stop};
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tempfile::TempDir;

/// The copies that workspaces are using.
#[derive(Debug, Default)]
pub struct SharedCopies {
    slots: Mutex<Vec<(TreeEntry, Weak<Slot>)>>,
}

/// Holds one shared copy of an input. It is locked while the copy is being made.
type Slot = Mutex<Weak<SharedCopy>>;

/// The file of an input, which is removed on drop.
#[derive(Debug)]
pub(super) struct SharedCopy {
    /// The absolute path of the file.
    pub path: PathBuf,
    pub inode: u64,
    _folder: TempDir,
    _claim: Claim,
    _slot: Arc<Slot>,
}

impl SharedCopies {
    /// Returns the copy of an input, and creates it below `folder` unless another workspace has it already.
    ///
    /// # Errors
    /// Fails if the input cannot be downloaded or written.
    pub(super) fn get(
        &self,
        input: &InputFile,
        folder: &Path,
        space: &InputSpace,
        host: &mut dyn Host,
    ) -> Result<Arc<SharedCopy>, Stop> {
        // The lock is held while copying, so that other workspaces wait for this copy instead of making their own.
        let slot = self.slot(&input.entry);
        let mut existing = slot.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(copy) = existing.upgrade() {
            return Ok(copy);
        }
        let claim = space.claim(input)?;
        let mut builder = tempfile::Builder::new();
        builder.prefix("input-").permissions(Permissions::from_mode(0o700));
        let folder = builder.tempdir_in(folder).map_err(unwritable)?;
        let path = folder.path().canonicalize().map_err(unwritable)?.join("input");
        let has_write_bit = true;
        let inode = staging::copy(&input.entry, &path, has_write_bit, host)?.metadata().map_err(unwritable)?.ino();
        let copy = Arc::new(SharedCopy { path, inode, _folder: folder, _claim: claim, _slot: slot.clone() });
        *existing = Arc::downgrade(&copy);
        Ok(copy)
    }

    /// Returns the holder of an input's shared copy, and adds an empty one if no workspace uses that input.
    fn slot(&self, entry: &TreeEntry) -> Arc<Slot> {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        slots.retain(|(_, slot)| slot.strong_count() > 0);
        if let Some(slot) = slots.iter().filter(|(input, _)| input == entry).find_map(|(_, slot)| slot.upgrade()) {
            return slot;
        }
        let slot = Arc::<Slot>::default();
        slots.push((entry.clone(), Arc::downgrade(&slot)));
        slot
    }
}
