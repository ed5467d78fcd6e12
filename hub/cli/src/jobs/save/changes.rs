//! Brings back what tasks have changed in their copies of a working directory.
//!
//! A change goes to its own path if all tasks agree on it, and it replaces nothing but what was sent or declared as an
//! output. Otherwise it goes into its task's folder. The Python client has the same rule, and `tests/paths` has the
//! fixtures for both.

use super::names::{holds, parents};
use super::{DOWNLOADS_MAX, Save};
use crate::jobs::tasks::Pages;
use crate::session::Session;
use crate::terminal::fail::{AUTH, Failure, NOT_FOUND};
use crate::terminal::output;
use forge_adapters::command::resolve_link;
use forge_api::change::RETRY_OF;
use forge_api::job::Job;
use forge_api::task::{Task, TaskOutput, TaskState};
use forge_api::tree::{FileEntry, FileType, InputTree};
use forge_api::user::User;
use forge_client::Request;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Maximum number of paths that a message names.
const NAMED_MAX: usize = 5;
/// Maximum number of earlier jobs whose partial files a retry replaces.
const RETRIED_JOBS_MAX: usize = 20;

/// The entries that a job was sent, by path.
#[derive(Default)]
pub struct Sent(BTreeMap<String, FileEntry>);

impl Sent {
    /// Returns whether a file, a link or a folder with this path was sent.
    pub fn contains(&self, path: &str) -> bool {
        let folder = format!("{path}/");
        let is_folder = self.0.range(folder.clone()..).next().is_some_and(|(inner, _)| inner.starts_with(&folder));
        is_folder || self.0.contains_key(path)
    }

    /// Returns whether a path below `root` is a folder with something in it that was not sent.
    fn omits_part_of(&self, root: &Path, path: &str) -> bool {
        let Ok(entries) = root.join(path).read_dir() else { return false };
        for entry in entries {
            let Ok(entry) = entry else { return true };
            let inner = format!("{path}/{}", entry.file_name().to_string_lossy());
            if !self.contains(&inner) || self.omits_part_of(root, &inner) {
                return true;
            }
        }
        false
    }

    /// Returns whether an output's place below `root` is free, or holds either what was sent or the output itself. An
    /// output that `is_declared` also replaces a file that was not sent, such as its version from an earlier run.
    pub fn has_room(&self, root: &Path, output: &TaskOutput, is_declared: bool) -> bool {
        let is_blocked = |folder: &str| root.join(folder).symlink_metadata().is_ok_and(|found| !found.is_dir());
        if parents(&output.saved_path).any(is_blocked) {
            return false;
        }
        let local = root.join(&output.saved_path);
        let Ok(found) = local.symlink_metadata() else { return true };
        if output.entry.r#type == FileType::Folder {
            return found.is_dir();
        }
        let is_replaceable = match self.0.get(&output.saved_path) {
            Some(sent) => holds(&local, sent),
            None => is_declared && found.is_file(),
        };
        is_replaceable || holds(&local, &output.entry)
    }
}

impl Save {
    /// Saves the changes of a job's tasks, or of those in one `state`, and lists what they have deleted.
    pub async fn add_changes(&mut self, session: &Session, job: &Job, state: Option<TaskState>) -> Result<(), Failure> {
        let mut tasks = self.tasks_with_changes(session, &job.id, state).await?;
        if tasks.is_empty() {
            return Ok(());
        }
        // A colleague's job replaces nothing, although it may have been sent the same files as this user has.
        let mut sent = Sent::default();
        if self.declared.is_some() || is_own(session, job).await? {
            let inputs: InputTree = session.client.json(Request::get(format!("/v1/jobs/{}/inputs", job.id))).await?;
            sent.0.extend(inputs.files.into_iter().map(|entry| (entry.path.clone(), entry)));
            match self.add_partial_files(session, job, &mut sent).await {
                // An earlier job may have been deleted.
                Err(failure) if matches!(failure.exit, AUTH | NOT_FOUND) => {}
                other => other?,
            }
            // Shells run the hidden files of a home directory.
            let home = std::env::home_dir().and_then(|home| home.canonicalize().ok());
            self.allows_hidden |= self.local_path().canonicalize().ok() != home;
        }
        self.sent = Some(sent);

        let disputed = disputed_paths(&tasks);
        let mut differing = BTreeSet::new();
        let mut displaced = BTreeSet::new();
        let mut exposing = BTreeSet::new();
        for task in &mut tasks {
            let folder = task.folder.clone().unwrap_or_else(|| task.task.to_string());
            for change in &mut task.outputs {
                if change.folder().is_some() || self.admit(task.task, change).is_err() {
                    continue;
                }
                let path = change.entry.path.as_str();
                let in_folder = format!("{folder}/{path}");
                if parents(path).chain([path]).any(|part| disputed.contains(part)) {
                    differing.insert(in_folder.clone());
                    change.saved_path = in_folder;
                } else if !self.may_replace(change) {
                    displaced.insert(in_folder.clone());
                    change.saved_path = in_folder;
                }
            }
            retarget_links(&mut task.outputs);
            for link in task.outputs.extract_if(.., |change| self.exposes_unsent_files(change)) {
                exposing.insert(link.saved_path);
            }
            task.output_count = task.outputs.len() as u32;
        }
        if !exposing.is_empty() {
            output::warn(&format!("not saving links to files that were not sent: {}", list(&exposing, 0)));
        }

        let format = session.global.format;
        if !differing.is_empty() {
            output::note(format, &format!("the tasks wrote different versions, which go to {}", list(&differing, 0)));
        }
        if !displaced.is_empty() {
            let versions = list(&displaced, 0);
            output::warn(&format!(
                "keeping files that were not sent or have changed since; the job's go to {versions}"
            ));
        }
        let deleted: BTreeSet<String> = tasks.iter().flat_map(|task| &task.deleted).cloned().collect();
        if !deleted.is_empty() {
            let count_min = tasks.iter().map(|task| task.deleted_count).max().unwrap_or(0);
            output::note(format, &format!("deleted by the job, but kept here: {}", list(&deleted, count_min)));
        }
        self.add_tasks(session, &job.id, &tasks).await
    }

    /// Counts as sent what failed tasks of the jobs that `job` retries have left here, so that it is replaced.
    async fn add_partial_files(&self, session: &Session, job: &Job, sent: &mut Sent) -> Result<(), Failure> {
        let mut retried = job.labels.get(RETRY_OF).cloned();
        for _ in 0..RETRIED_JOBS_MAX {
            let Some(id) = retried else { break };
            let earlier: Job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
            for task in self.tasks_with_changes(session, &id, Some(TaskState::Failed)).await? {
                let Some(folder) = &task.folder else { continue };
                for change in &task.outputs {
                    for path in [change.saved_path.clone(), format!("{folder}/{}", change.entry.path)] {
                        if holds(&self.local_path().join(&path), &change.entry) {
                            sent.0.insert(path, change.entry.clone());
                        }
                    }
                }
            }
            retried = earlier.labels.get(RETRY_OF).cloned();
        }
        Ok(())
    }

    /// Returns whether a change is a new link through which a later job could be sent what this one was not.
    fn exposes_unsent_files(&self, change: &TaskOutput) -> bool {
        let (Some(sent), Some(target)) = (&self.sent, &change.entry.target) else { return false };
        let Some(path) = resolve_link(&change.saved_path, target) else { return false };
        let root = self.local_path();
        let is_unchanged = root.join(&change.saved_path).read_link().is_ok_and(|old| old == Path::new(target));
        !is_unchanged && sent.omits_part_of(root, &path)
    }

    async fn tasks_with_changes(
        &self,
        session: &Session,
        job: &str,
        state: Option<TaskState>,
    ) -> Result<Vec<Task>, Failure> {
        let mut tasks = Vec::new();
        let mut pages = Pages::new(job, state);
        while let Some(mut page) = pages.next::<Task>(&session.client).await? {
            page.retain(|task| task.output_count > 0 || task.deleted_count > 0);
            let requests = stream::iter(page).map(|task| self.with_all_outputs(session, job, task));
            tasks.extend(requests.buffered(DOWNLOADS_MAX).try_collect::<Vec<Task>>().await?);
        }
        Ok(tasks)
    }
}

/// Returns whether the session's user has submitted a job.
async fn is_own(session: &Session, job: &Job) -> Result<bool, Failure> {
    match session.client.json::<User>(Request::get("/v1/users/self")).await.map_err(Failure::from) {
        Ok(user) => Ok(job.owner_id == Some(user.id)),
        // Not every key has a user.
        Err(failure) if matches!(failure.exit, AUTH | NOT_FOUND) => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Returns the paths at which tasks have left different things, such as two versions of a file, or a file and a folder.
fn disputed_paths(tasks: &[Task]) -> BTreeSet<String> {
    let folder = FileEntry { r#type: FileType::Folder, ..FileEntry::default() };
    let mut first_versions = BTreeMap::new();
    let mut disputed = BTreeSet::new();
    for change in tasks.iter().flat_map(|task| &task.outputs) {
        let folders = parents(&change.saved_path).map(|path| (path, &folder));
        for (path, entry) in folders.chain([(change.saved_path.as_str(), &change.entry)]) {
            let version = (&entry.digest, entry.executable, &entry.target);
            if *first_versions.entry(path).or_insert(version) != version {
                disputed.insert(path.to_owned());
            }
        }
    }
    disputed
}

/// Keeps a task's links leading to their targets if only one of the two has gone into the task's folder.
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

/// Names the first few of some paths. `count_min` exceeds their number if there are others whose names are unknown.
fn list(paths: &BTreeSet<String>, count_min: u64) -> String {
    let names = output::join(paths.iter().take(NAMED_MAX), ", ", |path| format!("`{}`", output::escaped_line(path)));
    let more = count_min.max(paths.len() as u64) - paths.len().min(NAMED_MAX) as u64;
    if more == 0 { names } else { format!("{names} and {more} more") }
}
