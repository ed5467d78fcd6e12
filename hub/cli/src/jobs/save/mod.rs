//! `--save`: downloads the files of a job, of its tasks or of a sweep into a folder.

mod folder;
pub mod results;

use crate::session::Session;
use crate::terminal::fail::{Failure, OTHER};
use crate::terminal::output::{self, join};
use folder::{Folder, Staged};
use forge_adapters::command::Pattern;
use forge_api::readable::{bytes, counted};
use forge_api::task::{Task, TaskOutput};
use forge_client::encode;
use forge_event::Digest;
use futures::{StreamExt, stream};
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Number of concurrent downloads.
const DOWNLOADS_MAX: usize = 8;
/// Maximum number of files that are named as not saved.
const REPORTED_MAX: u64 = 10;

/// What happens to a local file that has the name of an output, and other contents.
pub enum Existing<'a> {
    /// It stays, and the output is reported as not saved.
    Keep,
    /// It is replaced, as if the program had run here. Only outputs that match these `--output` options are saved.
    Replace(&'a [String]),
}

/// A file to save.
struct Download {
    /// Its path in the folder.
    name: String,
    url: String,
    bytes: u64,
    is_executable: bool,
    /// The digest of its contents, if the hub has reported one.
    digest: Option<Digest>,
}

/// A folder that files are being saved to. A file that cannot have its name is reported, and does not stop the others.
pub struct Save {
    folder: Folder,
    path: PathBuf,
    /// `None` for [`Existing::Keep`].
    declared: Option<Vec<Pattern>>,
    tally: Tally,
}

#[derive(Default)]
struct Tally {
    /// The device and inode of each saved file. Unlike names, they also reveal a collision where case is ignored.
    saved: HashSet<(u64, u64)>,
    bytes: u64,
    replaced: u64,
    skipped: u64,
}

impl Save {
    /// Creates the folder.
    pub fn new(path: &Path, existing: Existing<'_>) -> Result<Save, Failure> {
        let folder = Folder::create(path);
        let folder = folder.map_err(|error| Failure::usage(format!("cannot save to {}: {error}", path.display())))?;
        let declared = match existing {
            Existing::Keep => None,
            Existing::Replace(outputs) => Some(outputs.iter().map(|output| pattern_for_any_task(output)).collect()),
        };
        Ok(Save { folder, path: path.into(), declared, tally: Tally::default() })
    }

    /// Says how much has been saved.
    pub fn summary(&self) -> String {
        let Tally { saved, replaced, .. } = &self.tally;
        let (files, size, path) = (counted(saved.len() as u64, "file"), bytes(self.tally.bytes), self.path.display());
        let replaced = if *replaced > 0 { format!(", replacing {replaced}") } else { String::new() };
        format!("saved {files} ({size}) to {path}{replaced}")
    }

    /// Saves the outputs of some tasks.
    pub async fn add_tasks(&mut self, session: &Session, job: &str, tasks: &[Task]) -> Result<(), Failure> {
        let mut files = Vec::new();
        for (task, output) in tasks.iter().flat_map(|task| task.outputs.iter().map(|output| (task.task, output))) {
            let TaskOutput { path, saved_path: name, bytes, executable: is_executable } = output.clone();
            let url = format!("/v1/jobs/{job}/tasks/{task}/files/{}", join(path.split('/'), "/", encode));
            match check(self.declared.as_deref(), task, output) {
                Ok(()) => files.push(Download { name, url, bytes, is_executable, digest: None }),
                Err(error) => self.tally.skip(&name, &self.path, &error),
            }
        }
        self.download(session, &files).await
    }

    async fn download(&mut self, session: &Session, files: &[Download]) -> Result<(), Failure> {
        let folder = &self.folder;
        let download = async |file: &Download| -> Result<io::Result<Option<Staged>>, Failure> {
            let staged = match folder.stage(&file.name, file.is_executable) {
                Ok(staged) => staged,
                Err(error) => return Ok(Err(error)),
            };
            let is_intact = |local: &File| file.digest.map(|digest| hash(local).is_ok_and(|hash| hash == digest.0));
            if staged.existing().ok().flatten().and_then(|existing| is_intact(&existing)) == Some(true) {
                return Ok(Ok(None));
            }
            session.client.download_into(&file.url, file.bytes, &staged.file).await?;
            if is_intact(&staged.file) == Some(false) {
                return Err(Failure::new(OTHER, "digest-mismatch", format!("checksum mismatch in {:?}", file.name)));
            }
            // The user may delete the job next, which makes this the only copy.
            let synced = tokio::task::spawn_blocking(|| staged.file.sync_all().map(|()| Some(staged)));
            Ok(synced.await.expect("syncing a file does not panic"))
        };
        let mut downloads = stream::iter(files).map(download).buffered(DOWNLOADS_MAX).zip(stream::iter(files));
        while let Some((staged, file)) = downloads.next().await {
            let Some(staged) = staged?.transpose() else { continue };
            if let Err(error) = staged.and_then(|staged| self.tally.commit(staged, self.declared.is_some())) {
                self.tally.skip(&file.name, &self.path, &error);
            }
        }
        Ok(())
    }

    /// Writes a table or a result document, replacing an earlier version of it.
    fn write(&mut self, name: &str, contents: &[u8]) {
        let written = self.folder.stage(name, false).and_then(|mut staged| {
            staged.file.write_all(contents)?;
            self.tally.commit(staged, true)
        });
        written.unwrap_or_else(|error| self.tally.skip(name, &self.path, &error));
    }

    /// Fails if any file was not saved.
    pub fn finish(self, job: &str) -> Result<(), Failure> {
        if self.tally.skipped == 0 {
            return Ok(());
        }
        let detail = format!("{} could not be saved", counted(self.tally.skipped, "file"));
        let fix = format!("save to an empty folder with `forge job result {job} --save DIR`");
        Err(Failure::new(OTHER, "not-saved", detail).with_fix(fix))
    }
}

impl Tally {
    fn skip(&mut self, name: &str, folder: &Path, error: &io::Error) {
        self.skipped += 1;
        if self.skipped <= REPORTED_MAX {
            output::warn(&format!("{name:?} was not saved to {}: {error}", folder.display()));
        }
    }

    fn commit(&mut self, staged: Staged, may_replace: bool) -> io::Result<()> {
        let identity = |file: &File| file.metadata().map(|metadata| (metadata.dev(), metadata.ino()));
        let (mut saved, bytes) = (identity(&staged.file)?, staged.file.metadata()?.len());
        match staged.existing()? {
            None => staged.commit()?,
            Some(existing) if self.saved.contains(&identity(&existing)?) && hash(&existing)? != hash(&staged.file)? => {
                return Err(io::Error::other("another output has the same name"));
            }
            // Even an identical file is replaced, because `make` looks at its modification time.
            Some(existing) if may_replace && !self.saved.contains(&identity(&existing)?) => {
                staged.commit()?;
                self.replaced += 1;
            }
            Some(existing) if hash(&existing)? == hash(&staged.file)? => saved = identity(&existing)?,
            Some(_) => return Err(io::Error::other("it already exists with different contents")),
        }
        self.bytes += if self.saved.insert(saved) { bytes } else { 0 };
        Ok(())
    }
}

fn hash(mut file: &File) -> io::Result<blake3::Hash> {
    file.rewind()?;
    Ok(blake3::Hasher::new().update_reader(file)?.finalize())
}

/// Checks that the hub's name for an output is one that the user can expect.
fn check(declared: Option<&[Pattern]>, task: u32, output: &TaskOutput) -> io::Result<()> {
    let is_own_name = output.saved_path == output.path || output.saved_path == format!("{task}/{}", output.path);
    let is_declared = declared.is_none_or(|patterns| patterns.iter().any(|pattern| pattern.matches(&output.path)));
    if !(is_own_name && is_declared) {
        return Err(io::Error::other("it is not a declared output"));
    }
    // Otherwise `--output '*'` would let a task replace `.bashrc` or add a Git hook.
    let names_it = |pattern: &Pattern| pattern.as_str().starts_with('.') && pattern.matches(&output.path);
    if output.saved_path.starts_with('.') && declared.is_some_and(|patterns| !patterns.iter().any(names_it)) {
        return Err(io::Error::other("it is hidden, and no --output that starts with a dot matches it"));
    }
    Ok(())
}

/// Returns a pattern that matches what an `--output` stands for in any task.
fn pattern_for_any_task(output: &str) -> Pattern {
    let output = output.trim_start_matches("./").trim_end_matches('/');
    match output.find('{').zip(output.rfind('}')).filter(|(open, close)| open < close) {
        Some((open, close)) => Pattern::new(&format!("{}**{}", &output[..open], &output[close + 1..])),
        None => Pattern::new(output),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_declared_names_are_accepted() {
        let declared = ["./plots/", "{f.dir}/{f.stem}.json"].map(pattern_for_any_task);
        let accepts = |path: &str, saved_path: &str| {
            let output = TaskOutput { path: path.into(), saved_path: saved_path.into(), ..TaskOutput::default() };
            check(Some(&declared), 7, &output).is_ok()
        };
        assert!(
            accepts("plots/a.png", "7/plots/a.png") && accepts("a.json", "a.json") && accepts("d/a.json", "d/a.json")
        );
        assert!(!accepts("Makefile", "Makefile") && !accepts("a.json", "Makefile"));
        assert!(!accepts(".vscode/tasks.json", ".vscode/tasks.json") && accepts("plots/.zarray", "plots/.zarray"));
    }

    #[test]
    fn outputs_never_replace_each_other() {
        let directory = tempfile::tempdir().expect("a directory");
        let folder = Folder::create(directory.path()).expect("a folder");
        let save = |tally: &mut Tally, contents: &str, may_replace| {
            let mut staged = folder.stage("a", false).expect("a file");
            staged.file.write_all(contents.as_bytes()).expect("a write");
            let is_saved = tally.commit(staged, may_replace).is_ok();
            (is_saved, std::fs::read_to_string(directory.path().join("a")).expect("a file"))
        };
        let mut tally = Tally::default();
        assert_eq!(save(&mut tally, "one", true), (true, "one".into()));
        assert_eq!(save(&mut tally, "two", true), (false, "one".into()));
        assert_eq!(save(&mut Tally::default(), "one", false), (true, "one".into()));
        assert_eq!(save(&mut Tally::default(), "two", false), (false, "one".into()));
        assert_eq!(save(&mut Tally::default(), "two", true), (true, "two".into()));
    }
}
