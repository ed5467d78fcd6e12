//! Downloads the output files of tasks.

use super::folder::{Folder, Staged};
use super::rows::Pages;
use crate::session::Session;
use crate::session::client::encode;
use crate::terminal::fail::{Failure, OTHER};
use crate::terminal::output::{self, join};
use forge_adapters::command::Pattern;
use forge_api::readable::{bytes, counted};
use forge_api::task::{Task, TaskOutput, TaskState};
use futures::StreamExt;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Seek};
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

    /// Saves the outputs of all tasks in a state, and says so.
    pub async fn all(mut self, session: &Session, job: &str, state: TaskState) -> Result<(), Failure> {
        let mut pages = Pages::new(job, Some(state));
        while let Some(tasks) = pages.next::<Task>(&session.client).await? {
            self.add(session, job, &tasks).await?;
        }
        let Tally { saved, replaced, .. } = &self.tally;
        let (files, size, path) = (counted(saved.len() as u64, "file"), bytes(self.tally.bytes), self.path.display());
        let replaced = if *replaced > 0 { format!(", replacing {replaced}") } else { String::new() };
        output::note(session.global.output, &format!("saved {files} ({size}) to {path}{replaced}"));
        self.finish(job)
    }

    /// Saves the outputs of some tasks. A file that cannot have its name is reported, and does not stop the others.
    pub async fn add(&mut self, session: &Session, job: &str, tasks: &[Task]) -> Result<(), Failure> {
        let Save { folder, path, declared, tally } = self;
        let (folder, declared) = (&*folder, declared.as_deref());
        let download = async |(task, output): (u32, &TaskOutput)| {
            let staged =
                check(declared, task, output).and_then(|()| folder.stage(&output.saved_path, output.executable));
            if let Ok(staged) = &staged {
                let url = format!("/v1/jobs/{job}/tasks/{task}/files/{}", join(output.path.split('/'), "/", encode));
                session.client.download_into(&url, output.bytes, &staged.file).await?;
            }
            Ok::<_, Failure>((task, output.saved_path.clone(), staged))
        };
        let outputs = tasks.iter().flat_map(|task| task.outputs.iter().map(|output| (task.task, output)));
        let mut downloads = futures::stream::iter(outputs).map(download).buffered(DOWNLOADS_MAX);
        while let Some(downloaded) = downloads.next().await {
            let (task, name, staged) = downloaded?;
            if let Err(error) = staged.and_then(|staged| tally.commit(staged, declared.is_some())) {
                tally.skipped += 1;
                if tally.skipped <= REPORTED_MAX {
                    output::warn(&format!("{name:?} of task {task} was not saved to {}: {error}", path.display()));
                }
            }
        }
        Ok(())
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
    use std::io::Write;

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
