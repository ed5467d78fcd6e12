//! Brings back what tasks have changed in their copies of a working directory.
//!
//! The hub applies the [rule for saving](forge_api::saving). This adds the checks that need the local folder, as the
//! Python client does in `_changes.py`.

use super::history::is_write_protected;
use super::names::Protected;
use super::{DOWNLOADS_MAX, Save};
use crate::arguments::input_filter::{absolute, is_generated};
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output::{self, list_paths};
use forge_api::job::Job;
use forge_api::private::holds_credentials;
use forge_api::saving::{FileChange, Refusal, SavingRule, WorkdirChanges, parents};
use forge_api::task::{TaskOutput, TaskScope};
use forge_api::tree::{FileEntry, FileType, InputTree};
use forge_client::{Request, hash_file};
use forge_tasks::command::resolve_link;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

/// The state of saving the files that tasks have changed in their copies of a working directory.
#[derive(Default)]
pub struct Changes {
    /// Whether and where each changed file may be saved, as the hub has decided, by the path at which it is saved.
    pub decided: BTreeMap<String, FileChange>,
    /// The paths of the job's input files and of their parent folders. They are fetched only if the changes include
    /// symbolic links, to check where those lead.
    pub sent: BTreeSet<String>,
}

impl Changes {
    /// Returns whether `path`, below `root`, is a local folder that contains something that was not sent to the job.
    fn omits_part_of(&self, root: &Path, path: &str) -> bool {
        let Ok(entries) = root.join(path).read_dir() else { return false };
        for entry in entries {
            let Ok(entry) = entry else { return true };
            let inner = format!("{path}/{}", entry.file_name().to_string_lossy());
            if !self.sent.contains(&inner) || self.omits_part_of(root, &inner) {
                return true;
            }
        }
        false
    }

    /// Returns whether `link` is a new symbolic link to a local folder that has files which were not sent to this job.
    /// Saving such a link could make a later job upload those files.
    fn exposes_unsent_files(&self, root: &Path, link: &TaskOutput) -> bool {
        let target = link.entry.target.as_ref().and_then(|target| resolve_link(&link.saved_path, target));
        target.is_some_and(|path| !holds(&root.join(&link.saved_path), &link.entry) && self.omits_part_of(root, &path))
    }
}

impl Save {
    /// Saves the changes of a job's tasks, and moves aside what they have deleted.
    pub async fn add_changes(&mut self, session: &Session, job: &Job, scope: TaskScope) -> Result<(), Failure> {
        let url = format!("/v1/jobs/{}", job.id);
        let failed_only = scope == TaskScope::FailedOnly;
        let query = format!("{url}/changes?failed={failed_only}&declared={}", self.declared.is_some());
        let mut all: WorkdirChanges = session.client.json(Request::get(&query)).await?;
        while let Some(first) = all.next_task {
            let page: WorkdirChanges = session.client.json(Request::get(format!("{query}&first_task={first}"))).await?;
            all.files.extend(page.files);
            all.next_task = page.next_task;
        }
        for task in all.lost_tasks {
            self.note(&format!("task {task}"), Err(io::Error::other("the cluster has lost the list of its files")));
            self.tally().has_lost_files = true;
        }
        let mut changes = Changes::default();
        if all.own && all.files.iter().any(|change| change.output.entry.r#type == FileType::Link) {
            let inputs: InputTree = session.client.json(Request::get(format!("{url}/inputs"))).await?;
            let paths = inputs.files.iter().flat_map(|file| parents(&file.path).chain([file.path.as_str()]));
            changes.sent = paths.map(String::from).collect();
        }
        // Never allow hidden files in the home directory, because shells run some of them, such as `.bashrc`.
        let home = std::env::home_dir().and_then(|home| home.canonicalize().ok());
        self.allows_hidden |= all.own && self.local_path().canonicalize().ok() != home;

        // Deletions come first, because a task may have put a folder in the place of a file, or the reverse. In reverse
        // order, a folder follows its contents.
        for change in all.removed.iter().rev().filter(|change| self.refusal(change).is_none()) {
            self.remove(&change.output.entry);
        }
        self.warn_of_kept(all.removed.iter().map(|change| &change.output.entry.path).chain(&all.deleted));
        self.tally().has_unlisted_deletions = all.has_unlisted_deletions;

        for version in all.files.iter().flat_map(|change| &change.replaces) {
            self.history.add_sent(version);
        }
        let format = session.global.format;
        let tasks = self.place(format, all.files, &mut changes);
        self.changes = Some(changes);
        let add = async |(task, outputs): (u32, Vec<TaskOutput>)| {
            self.add_files(session, &format!("{url}/tasks/{task}"), "", task, &outputs).await
        };
        stream::iter(tasks).map(add).buffer_unordered(DOWNLOADS_MAX).try_collect().await
    }

    /// Decides where each changed file is saved, records that in `changes`, and returns the files by task. A file that
    /// would overwrite a local file that it may not replace goes into a subfolder for its task instead.
    fn place(
        &self,
        format: output::Format,
        files: Vec<FileChange>,
        changes: &mut Changes,
    ) -> BTreeMap<u32, Vec<TaskOutput>> {
        let mut tasks = BTreeMap::<u32, Vec<TaskOutput>>::new();
        let mut differing = BTreeSet::new();
        let mut displaced = BTreeSet::new();
        for mut change in files {
            change.refusal = self.refusal(&change);
            if change.refusal.is_none() && change.output.folder().is_some() {
                differing.insert(change.output.saved_path.clone());
            } else if change.refusal.is_none() && !self.has_room(&change) {
                change.output.saved_path = format!("{}/{}", change.task_folder, change.output.entry.path);
                displaced.insert(change.output.saved_path.clone());
            }
            tasks.entry(change.task).or_default().push(change.output.clone());
            // If two changes are to be saved at the same path, a refusal of either applies to both.
            if change.refusal.is_some() || !changes.decided.contains_key(&change.output.saved_path) {
                changes.decided.insert(change.output.saved_path.clone(), change);
            }
        }
        let mut exposing = BTreeSet::new();
        for outputs in tasks.values_mut() {
            retarget_links(outputs);
            let links = outputs.extract_if(.., |output| changes.exposes_unsent_files(self.local_path(), output));
            exposing.extend(links.map(|link| link.saved_path));
        }
        if !exposing.is_empty() {
            output::warn(&format!("not saving links to files that were not sent: {}", list_paths(&exposing, 0)));
        }
        if !differing.is_empty() {
            output::note(
                format,
                &format!("several tasks changed the same files, so their versions go to {}", list_paths(&differing, 0)),
            );
        }
        if !displaced.is_empty() {
            let versions = list_paths(&displaced, 0);
            output::warn(&format!(
                "keeping local files that were not sent or have changed since, or are write-protected; \
                 the job's versions are saved as {versions}"
            ));
        }
        tasks
    }

    /// Fails if a task's changed file may not be saved. `output` can also be the target of a dangling link, which is
    /// then checked as if the task had written a file there.
    pub(super) fn admit_change(&self, changes: &Changes, task: u32, output: &TaskOutput) -> io::Result<()> {
        let refusal = match changes.decided.get(&output.saved_path) {
            Some(change) => change.refusal.clone(),
            None => self.refusal(&SavingRule::default().decide(task, "", output.entry.clone(), &[])),
        };
        refusal.map_or(Ok(()), |Refusal { path, reason }| Err(io::Error::other(Protected::Unnamed(path, reason))))
    }

    fn refusal(&self, change: &FileChange) -> Option<Refusal> {
        let refuse = |path: &str, reason: &str| Some(Refusal { path: path.into(), reason: reason.into() });
        if change.refusal.is_some() {
            return change.refusal.clone();
        }
        let entry = &change.output.entry;
        let path = entry.path.as_str();
        let root = absolute(self.local_path());
        for part in parents(path).chain([path]).filter(|part| part.len() > change.named.len()) {
            let local = root.join(part);
            // A link can stand in for a folder such as `.ssh`.
            if holds_credentials(&local, true) || holds_credentials(&local, false) {
                return refuse(part, "credentials");
            }
            // Python runs even a new file in an environment, where version control would not show it.
            if is_generated(&local) {
                return refuse(part, "environment or cache");
            }
        }
        if change.guarded && root.join(path).is_file() && !holds(&root.join(path), entry) {
            return refuse(path, "it would replace your code");
        }
        if path.starts_with('.') && !self.allows_hidden && !change.declared {
            return refuse(parents(path).next().unwrap_or(path), "hidden");
        }
        None
    }

    /// Returns whether a changed file can be saved at its path: nothing is there, or the local file is one that it may
    /// replace, such as the unchanged version that was sent to the job.
    pub(super) fn has_room(&self, change: &FileChange) -> bool {
        let TaskOutput { entry, saved_path, .. } = &change.output;
        let root = self.local_path();
        if parents(saved_path).any(|folder| root.join(folder).symlink_metadata().is_ok_and(|found| !found.is_dir())) {
            return false;
        }
        let local = root.join(saved_path);
        let Ok(found) = local.symlink_metadata() else { return true };
        if entry.r#type == FileType::Folder {
            return found.is_dir();
        }
        if is_write_protected(&local) {
            return holds(&local, entry);
        }
        let versions = Vec::from_iter(change.replaces.iter().filter(|version| version.path == *saved_path));
        let is_unsent_output = versions.is_empty() && change.declared && found.is_file();
        is_unsent_output || versions.into_iter().chain([entry]).any(|version| holds(&local, version))
    }
}

/// Returns whether a local file or link has the contents of an entry.
pub(super) fn holds(local: &Path, entry: &FileEntry) -> bool {
    match &entry.target {
        Some(target) => local.read_link().is_ok_and(|found| found == Path::new(target)),
        None => {
            local.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() == entry.bytes)
                && hash_file(local).is_ok_and(|digest| Some(digest.to_string()) == entry.digest)
        }
    }
}

/// Rewrites the targets of a task's symbolic links so that they still lead to the same files, where either the link or
/// its target is saved in the task's subfolder instead of at its original path.
fn retarget_links(changes: &mut [TaskOutput]) {
    let moved = changes.iter().filter(|change| change.folder().is_some());
    let moved: BTreeMap<String, String> =
        moved.map(|change| (change.entry.path.clone(), change.saved_path.clone())).collect();
    for link in changes {
        let Some(target) = &link.entry.target else { continue };
        let Some(path) = resolve_link(&link.entry.path, target) else { continue };
        let saved_path = moved.get(&path).unwrap_or(&path);
        if resolve_link(&link.saved_path, target).as_ref() != Some(saved_path) {
            let up = "../".repeat(parents(&link.saved_path).count());
            link.entry.target = Some(format!("{up}{saved_path}"));
        }
    }
}
