//! Adds new data files to the workspace of a running Python worker. Otherwise, each file that the user saves into an
//! input folder would need a new worker, which would lose what the running one has in memory.

use super::{SharedInputs, Workspace, parents, staged_bytes};
use crate::blobs::BlobHost;
use crate::runner::scratch::unwritable;
use crate::runner::{staging, tree};
use forge_kernels::host::Stop;
use forge_tasks::command::{EntryKind, InputFile};
use rustix::fs::Mode;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Maximum number of inputs in a workspace to which files can be added later. Such a workspace needs its own hard link
/// to every input file, which takes too long for more.
pub(super) const FILES_MAX: usize = 12_000;
/// The files that are added to a running worker may take at most its disk limit divided by this number.
const DISK_DIVISOR: u64 = 8;
/// The file name endings of Python modules. Such files are never added to a running worker, because a new module could
/// change what the worker's earlier imports would have found.
const MODULE_ENDINGS: [&str; 3] = [".py", ".pyc", ".so"];

impl Workspace {
    /// Creates a private folder with hard links to the files in `copy`, an input folder that several workspaces share,
    /// so that files can be added for this workspace alone.
    ///
    /// Returns `None` if this workspace does not accept added inputs. If the links cannot be created, the workspace
    /// stops accepting them.
    pub(super) fn own_view(&mut self, copy: &Path, number: usize) -> Option<PathBuf> {
        let view = self.path.join(format!("view-{number}"));
        self.extensible_inputs.take_if(|_| link_tree(copy, &view).is_err());
        self.extensible_inputs.is_some().then_some(view)
    }

    /// Returns the files that have to be added to the workspace so that its shared inputs equal `inputs`. Returns
    /// `None` if adding files is not enough or not allowed, in which case a new workspace is needed.
    pub fn additions_for(&self, inputs: SharedInputs<'_>) -> Option<Vec<InputFile>> {
        let is_changed = self.workdir.as_ref().is_some_and(|workdir| !workdir.is_pristine());
        let needs_unsealing = inputs.writable_folders.iter().any(|folder| self.sealed_inputs.contains_key(folder));
        if is_changed || needs_unsealing || inputs.files.len() > FILES_MAX {
            return None;
        }
        let old = self.extensible_inputs.as_ref()?;
        let added = new_data_files(old, inputs.files)?;
        // Unlike the initial inputs, added files may count towards the worker's disk usage.
        let bytes = self.own_input_bytes + added.iter().map(staged_bytes).sum::<u64>();
        let fits = self.profile.limits.disk_bytes.is_none_or(|limit| bytes <= limit / DISK_DIVISOR);

        let known = BTreeSet::from_iter(old.iter().flat_map(|file| parents(file.path()).chain([file.path()])));
        let is_leftover = |path: &str| {
            !known.contains(path) && !inputs.writable_folders.contains(path) && self.identify(path).is_some()
        };
        let meets_leftovers = added.iter().flat_map(|file| parents(file.path()).chain([file.path()])).any(is_leftover);
        (fits && !meets_leftovers).then_some(added)
    }

    /// Returns whether the files that were added to the running worker are intact: no Python call has changed, moved or
    /// deleted any of them.
    pub fn has_intact_additions(&self) -> bool {
        self.added_files.iter().all(|path| self.identify(path).as_ref() == self.sealed_inputs.get(path))
    }

    fn identify(&self, path: &str) -> Option<tree::Identity> {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let (_, identity) = tree::inspect(self.open_folder(folder).ok()?, name).ok()?;
        Some(identity)
    }

    /// Adds [the missing files](Workspace::additions_for) of `inputs` to the workspace. Returns `false`, without
    /// changing anything, if adding files cannot make the workspace's inputs equal `inputs`.
    ///
    /// # Errors
    /// Fails if an input cannot be downloaded or written.
    pub fn add_shared_inputs(&mut self, inputs: SharedInputs<'_>, host: &mut dyn BlobHost) -> Result<bool, Stop> {
        let Some(added) = self.additions_for(inputs) else { return Ok(false) };
        if inputs.is_workdir {
            self.fill_workdir(&added, host)?;
        } else {
            self.add_read_only(SharedInputs { files: &added, ..inputs }, host)?;
        }
        self.own_input_bytes += added.iter().map(staged_bytes).sum::<u64>();
        self.extensible_inputs = Some(inputs.files.to_vec());
        Ok(true)
    }

    fn add_read_only(&mut self, added: SharedInputs<'_>, host: &mut dyn BlobHost) -> Result<(), Stop> {
        staging::fetch(added.files.iter().map(|file| &file.entry), host)?;
        self.set_modes(added, Mode::from_raw_mode(0o755)).map_err(unwritable)?;
        for file in added.files {
            let identity = self.stage(file, Some(added.writable_folders), host)?;
            if file.entry.kind != EntryKind::Folder {
                self.sealed_inputs.insert(file.path().into(), identity);
                self.added_files.push(file.path().into());
            }
        }
        self.set_modes(added, self.sealed_mode()).map_err(unwritable)
    }
}

/// Returns the entries that are in `new` but not in `old`. Returns `None` if one of them is a Python module, or if an
/// entry of `old` has changed or is missing from `new`. Both lists must be sorted by path.
fn new_data_files(old: &[InputFile], new: &[InputFile]) -> Option<Vec<InputFile>> {
    let position = |files: &[InputFile], file: &InputFile| files.binary_search_by_key(&file.path(), InputFile::path);
    let filled_folders = BTreeSet::from_iter(new.iter().flat_map(|file| parents(file.path())));
    let is_kept = |file: &InputFile| match position(new, file) {
        Ok(at) => version(&new[at]) == version(file),
        Err(_) => file.entry.kind == EntryKind::Folder && filled_folders.contains(file.path()),
    };
    let added = Vec::from_iter(new.iter().filter(|file| position(old, file).is_err()).cloned());
    let has_module = added.iter().any(|file| MODULE_ENDINGS.iter().any(|ending| file.path().ends_with(ending)));
    (!has_module && old.iter().all(is_kept)).then_some(added)
}

/// Returns a copy of an input without its location in a blob, for comparing two versions of the input. Small files
/// share a blob, so the location of an unchanged file changes whenever a file is added next to it.
fn version(file: &InputFile) -> InputFile {
    let mut version = file.clone();
    if let EntryKind::File { stored, .. } = &mut version.entry.kind {
        *stored = Default::default();
    }
    version
}

/// Recreates a folder with hard links to its files. It follows no symbolic link.
fn link_tree(source: &Path, target: &Path) -> io::Result<()> {
    let mut pending = vec![(source.to_owned(), target.to_owned())];
    while let Some((source, target)) = pending.pop() {
        fs::create_dir(&target)?;
        fs::set_permissions(&target, source.metadata()?.permissions())?;
        for entry in fs::read_dir(source)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                pending.push((entry.path(), target.join(entry.file_name())));
            } else {
                fs::hard_link(entry.path(), target.join(entry.file_name()))?;
            }
        }
    }
    Ok(())
}
