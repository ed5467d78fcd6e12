//! Creates the empty folders and the links among a task's outputs.
//!
//! A link must lead to an output. Otherwise a task could pass off one of the user's files as its result, or have it uploaded
//! with the next job. The file system decides where a link leads, so it does not matter what it passes through.

use super::Save;
use super::folder::OnConflict;
use super::tally::Effect;
use forge_api::saving::parents;
use forge_api::task::TaskOutput;
use forge_api::tree::{FileEntry, FileType};
use forge_tasks::command::resolve_link;
use std::collections::{BTreeSet, HashSet};
use std::io;
use std::os::unix::fs::MetadataExt;

/// Maximum length of a chain of links.
const HOPS_MAX: usize = 8;

pub struct Links<'a> {
    save: &'a Save,
    task: u32,
    /// The task's own folder, if any of its outputs is saved in that.
    own_folder: Option<&'a str>,
    links: Vec<&'a TaskOutput>,
    /// The device and inode of the task's folders that are new, or that the user has declared as outputs.
    folders: HashSet<(u64, u64)>,
}

impl<'a> Links<'a> {
    /// Creates the output folders. Call it before saving the files, so that it can tell which folders are new.
    pub fn prepare(save: &'a Save, task: u32, outputs: &'a [TaskOutput]) -> Links<'a> {
        let own_folder = outputs.iter().find_map(TaskOutput::folder);
        let mut this = Links { save, task, own_folder, links: Vec::new(), folders: HashSet::new() };
        let admit = |output: &TaskOutput| save.admit(task, output);

        // Links may lead only into folders that belong to the outputs. So if there are links, record those folders: the
        // ones that this save creates, and the ones that the user has declared as outputs.
        let has_links = outputs.iter().any(|output| output.entry.r#type == FileType::Link);
        let mut folders = BTreeSet::new();
        for output in outputs {
            if has_links && admit(output).is_ok() {
                let path = output.saved_path.as_str();
                folders.extend(parents(path));
                if output.entry.r#type == FileType::Folder {
                    folders.insert(path);
                }
            }
        }
        for path in folders {
            let is_own = !save.folder.has(path) || (save.declared.is_some() && this.may_be_output(path));
            if is_own && save.folder.add_folder(path).is_ok() {
                this.folders.extend(this.identity(path));
            }
        }

        // Create the outputs that are folders now, and keep the links for `create`.
        for output in outputs.iter().filter(|output| output.entry.r#type != FileType::File) {
            match admit(output) {
                Ok(()) if output.entry.r#type == FileType::Link => this.links.push(output),
                admitted => {
                    save.note(&output.saved_path, admitted.and_then(|()| save.folder.add_folder(&output.saved_path)))
                }
            }
        }
        this
    }

    /// Creates the links, once the files have been saved.
    pub fn create(mut self) {
        let save = self.save;
        let mut links = std::mem::take(&mut self.links);
        // Each pass creates the links that are safe, and retains the others. A link to another link may become safe
        // only in a later pass, once its target exists.
        for _ in 0..HOPS_MAX {
            links.retain(|link| {
                let TaskOutput { entry, saved_path, .. } = link;
                let Some(target) = entry.target.as_ref().filter(|target| self.is_safe(saved_path, target)) else {
                    return true;
                };
                save.note(saved_path, self.add(link, target));
                false
            });
        }
        for link in links {
            save.note(&link.saved_path, Err(io::Error::other("it links to something that is not an output")));
        }
    }

    /// Creates a symbolic link. It never replaces another output of this save, and is recorded so that no later output
    /// replaces it.
    fn add(&self, link: &TaskOutput, target: &str) -> io::Result<()> {
        let save = self.save;
        let path = &link.saved_path;
        let existing = save.local_path().join(path).symlink_metadata();
        let effect = match save.local_path().join(path).read_link() {
            Ok(old) if old.as_os_str() == target => Effect::Unchanged,
            _ if existing.is_ok() => Effect::Replaced,
            _ => Effect::Created,
        };
        let is_saved_file = existing.is_ok_and(|found| save.tally().saved.contains(&(found.dev(), found.ino())));
        let is_first_link = save.tally().links.insert(path.clone());
        let on_conflict = OnConflict::replace_if(is_first_link && !is_saved_file && save.may_replace(link));
        let occupant = save.occupant(path, target, on_conflict)?;
        let backup = save.back_up(path, occupant)?;
        save.tally().backups.extend(backup);
        save.folder.add_link(path, target, on_conflict)?;
        save.history.record(path, target, occupant);
        save.tally().record(link, effect);
        Ok(())
    }

    /// Returns whether a task's symbolic link may be created. That is so if the link already exists locally, or if its
    /// target is an output, a file that was sent with the working directory, or a missing file that would be allowed as
    /// an output.
    fn is_safe(&self, link: &str, target: &str) -> bool {
        let Some(path) = resolve_link(link, target) else { return false };
        if path.is_empty() {
            return false;
        }
        let is_unchanged = || self.save.local_path().join(link).read_link().is_ok_and(|old| old.as_os_str() == target);
        let is_output = |path: &str| {
            self.identity(path)
                .is_some_and(|found| self.folders.contains(&found) || self.save.tally().saved.contains(&found))
        };
        // Writing to a dangling link creates its target. So such a link is accepted only if its target could be an
        // output itself, and lies next to the link or in an output folder.
        let may_dangle = |path: &str| {
            !self.save.folder.has(path)
                && self.may_be_output(path)
                && (parent(path) == parent(link) || is_output(parent(path)))
        };
        let is_sent = self.save.changes.as_ref().is_some_and(|changes| changes.sent.contains(&path));
        is_output(&path) || is_sent || may_dangle(&path) || is_unchanged()
    }

    /// Returns whether an output of this task would be allowed at `saved_path`.
    fn may_be_output(&self, saved_path: &str) -> bool {
        let inside = self.own_folder.and_then(|folder| saved_path.strip_prefix(folder)?.strip_prefix('/'));
        let path = inside.unwrap_or(saved_path).into();
        let output = TaskOutput::new(FileEntry { path, ..FileEntry::default() }, saved_path.into());
        self.save.admit(self.task, &output).is_ok()
    }

    /// Returns the device and inode of what `path` leads to.
    fn identity(&self, path: &str) -> Option<(u64, u64)> {
        self.save.local_path().join(path).metadata().ok().map(|found| (found.dev(), found.ino()))
    }
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}
