//! Fills a new folder with all inputs or all outputs of one task, under the paths that the task uses. `forge job
//! reproduce` uses this.
//!
//! Such a folder has none of the user's files, so a symbolic link is safe as long as it stays inside the folder.

use super::folder::OnConflict;
use super::{Protected, Save};
use crate::session::Session;
use crate::terminal::fail::{Failure, OTHER};
use forge_api::private::is_version_control;
use forge_api::readable::counted;
use forge_api::task::TaskOutput;
use forge_api::tree::{FileEntry, FileType};
use forge_tasks::command::resolve_link;
use std::io::{self, Read};

/// Refuses an entry whose path has a version-control folder in it.
fn admit(entry: &FileEntry) -> io::Result<()> {
    let names = Vec::from_iter(entry.path.split('/'));
    let position = names.iter().position(|name| is_version_control(name));
    match position {
        Some(index) => Err(io::Error::other(Protected::Hooks(names[..=index].join("/")))),
        None => Ok(()),
    }
}

impl Save {
    /// Saves entries whose contents `url` serves one after another.
    pub async fn download_tree(&self, session: &Session, url: &str, entries: Vec<FileEntry>) -> Result<(), Failure> {
        let (files, others): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.r#type == FileType::File);
        // These are a task's inputs, which no agent has written, so code among them is not reported.
        let as_output =
            |entry: FileEntry| TaskOutput { saved_path: entry.path.clone(), code: false, private: false, entry };
        let files = Vec::from_iter(files.into_iter().map(as_output));
        let files = Vec::from_iter(&files);
        // `download` returns the files that it could not save, because it stopped at a lost one.
        for file in self.download(session, (url, 0), &files, &|file: &TaskOutput| admit(&file.entry)).await? {
            self.note(&file.saved_path, Err(io::Error::other("the cluster has lost it, or a file before it")));
        }
        for entry in &others {
            self.add_entry(entry, &mut io::empty());
        }
        Ok(())
    }

    /// Saves one entry. Only a file has `contents`.
    pub fn add_entry(&self, entry: &FileEntry, contents: &mut dyn Read) {
        let path = &entry.path;
        let added = admit(entry).and_then(|()| match (entry.r#type, &entry.target) {
            (FileType::Folder, _) => self.folder.add_folder(path),
            (FileType::Link, Some(target)) if resolve_link(path, target).is_some() => {
                self.folder.add_link(path, target, OnConflict::Fail)
            }
            (FileType::Link, _) => Err(io::Error::other("it links to something outside the folder")),
            (FileType::File, _) => {
                let mut staged = self.folder.stage_entry(path, entry)?;
                io::copy(contents, &mut staged.file)?;
                self.tally().commit(staged, OnConflict::Fail).map(drop)
            }
        });
        self.note(path, added);
    }

    /// Fails if any entry was not saved.
    pub fn finish_tree(&self) -> Result<(), Failure> {
        match self.tally().skipped {
            0 => Ok(()),
            count => Err(Failure::new(OTHER, "not_saved", format!("{} could not be saved", counted(count, "file")))),
        }
    }
}
