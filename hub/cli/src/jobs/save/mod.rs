//! `--save`: downloads the files of a job, of its tasks or of a group into a folder, or copies them to a bucket.

mod changes;
pub mod copies;
mod folder;
mod history;
mod links;
mod names;
pub mod results;
mod tally;
mod tree;
mod unpack;

use crate::remote::{self, bucket::Bucket};
use crate::session::{Session, xdg_folder};
use crate::terminal::fail::{Failure, OTHER};
use crate::terminal::output::{self};
use changes::Changes;
use folder::{Folder, OnConflict, Staged};
use forge_api::Code;
use forge_api::readable::{bytes, counted};
use forge_api::saving::parents;
use forge_api::task::{Task, TaskOutput};
use forge_api::tree::{FileEntry, FileType};
use forge_client::Request;
use forge_event::Digest;
use forge_tasks::command::Pattern;
use futures::TryStreamExt;
use futures::{StreamExt, stream};
use history::{History, Occupant, is_write_protected};
use links::Links;
use names::{Protected, check, pattern_for_any_task};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;
use tally::{Effect, Tally};
use unpack::Unpacker;

/// Number of concurrent downloads.
const DOWNLOADS_MAX: usize = 32;
/// Minimum size of a file that is downloaded separately. It is a blob of its own, which an object store can serve.
const SEPARATE_BYTES_MIN: u64 = 1 << 20;
/// Maximum number of files that are synced one by one. For more, it is faster to sync the file system at the end.
const SYNCED_MAX: usize = 256;
/// Size of each read from a file that is on the disk already.
const READ_BYTES: usize = 1 << 20;

/// What happens to a local file that has the name of an output, and other contents.
pub enum Existing<'a> {
    /// The local file stays, and the output is reported as not saved.
    Keep,
    /// The local file is replaced, as if the program had run here. Only outputs that match these `--output` options are
    /// saved. Contents that the job was not sent, and that no job has produced, are moved to the backup folder first.
    Replace(&'a [String]),
}

/// A folder that files are being saved to. A file that cannot be saved is reported, and does not stop the others.
pub struct Save {
    folder: Folder,
    path: PathBuf,
    history: History,
    /// The destination bucket if `path` is a URL, with the temporary directory in which `folder` stages the files.
    bucket: Option<(Bucket, tempfile::TempDir)>,
    /// The `--output` patterns whose matches may replace local files. `None` for [`Existing::Keep`].
    declared: Option<Vec<Pattern>>,
    /// Set if the job has a working directory.
    changes: Option<Changes>,
    /// Whether hidden files and folders, whose names start with a dot, may be saved at the top level without being
    /// declared as outputs. That is allowed if the folder was empty, or for the changes that the user's own job made to
    /// its working directory.
    allows_hidden: bool,
    started: SystemTime,
    tally: Mutex<Tally>,
    /// Limits the number of concurrent downloads, and so of open files, across all tasks.
    downloads: tokio::sync::Semaphore,
}

impl Save {
    /// Prepares to save to `path`. A local folder is created. A bucket is checked, and its files go to a temporary
    /// folder first.
    pub async fn new(path: &Path, existing: Existing<'_>) -> Result<Save, Failure> {
        let mut bucket = None;
        if let Some(url) = path.to_str().filter(|path| remote::url::is_url(path)) {
            let opened = Bucket::open(url)?;
            let temporary = remote::private_folder()?;
            opened.check().await?;
            bucket = Some((opened, temporary));
        }
        let local_path = bucket.as_ref().map_or(path, |(_, temporary)| temporary.path());
        let folder = Folder::create(local_path);
        let folder = folder.map_err(|error| Failure::usage(format!("cannot save to {}: {error}", path.display())))?;
        let allows_hidden = local_path.read_dir().is_ok_and(|mut entries| entries.next().is_none());
        let records = if bucket.is_some() { None } else { xdg_folder("XDG_CACHE_HOME", ".cache") };
        let root = local_path.canonicalize().unwrap_or_else(|_| local_path.into());
        let history = History::new(root, records.map(|cache| cache.join("forge/saved")));
        let declared = match existing {
            Existing::Keep => None,
            Existing::Replace(outputs) => Some(outputs.iter().map(|output| pattern_for_any_task(output)).collect()),
        };
        Ok(Save {
            folder,
            path: path.into(),
            history,
            declared,
            changes: None,
            allows_hidden,
            bucket,
            started: SystemTime::now(),
            tally: Mutex::default(),
            downloads: tokio::sync::Semaphore::new(DOWNLOADS_MAX),
        })
    }

    /// Notes the files that the job was sent. An output replaces such a file without a backup.
    pub fn set_sent(&mut self, files: impl IntoIterator<Item = FileEntry>) {
        for file in files {
            self.history.add_sent(&file);
        }
    }

    fn local_path(&self) -> &Path {
        self.bucket.as_ref().map_or(&self.path, |(_, temporary)| temporary.path())
    }

    /// Warns, with `reason`, if no file has been saved. Returns `true` if it has warned.
    pub fn warn_if_empty(&self, reason: &str) -> bool {
        let tally = self.tally();
        if tally.saved.is_empty() {
            let reason = if tally.protected.is_empty() { reason } else { "all were left out for safety" };
            output::warn(&format!("no files were saved to {}: {reason}", self.path.display()));
        }
        tally.saved.is_empty()
    }

    /// Says how much has been saved.
    pub fn summary(&self) -> String {
        let Tally { saved, bytes: size, .. } = &*self.tally();
        let files = counted(saved.len() as u64, "file");
        let size = bytes(*size);
        let path = self.path.display();
        format!("saved {files} ({size}) to {path}")
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the outcome of saving the file `name`. If that failed, the file is counted as not saved and the user is
    /// warned.
    fn note(&self, name: &str, saved: io::Result<()>) {
        saved.unwrap_or_else(|error| self.tally().skip(name, &self.path, &error));
    }

    /// Checks that an output of a task may be saved in this folder.
    fn admit(&self, task: u32, output: &TaskOutput) -> io::Result<()> {
        if let Some(changes) = &self.changes {
            return self.admit_change(changes, task, output);
        }
        check(self.declared.as_deref(), task, output)?;
        // The job may be someone else's, with an output such as `.ssh/authorized_keys`. Hidden top-level names are
        // therefore refused, unless this user declared the outputs or the folder was empty.
        let outermost = output.saved_path.split('/').next().unwrap_or_default();
        if self.declared.is_none() && !self.allows_hidden && outermost.starts_with('.') {
            return Err(io::Error::other(Protected::Hidden(outermost.into())));
        }
        Ok(())
    }

    /// Returns whether an output may take the place of what is at its `saved_path`.
    fn may_replace(&self, output: &TaskOutput) -> bool {
        let Some(changes) = &self.changes else { return self.declared.is_some() };
        changes.decided.get(&output.saved_path).is_some_and(|change| self.has_room(change))
    }

    /// Creates the temporary file for an output. The output is private if the task has made it so, or if the user's
    /// file of that name is.
    fn stage(&self, output: &TaskOutput) -> io::Result<Staged> {
        let is_private = |path: &str| {
            self.local_path().join(path).metadata().is_ok_and(|found| found.is_file() && found.mode() & 0o077 == 0)
        };
        if output.private || is_private(&output.entry.path) || is_private(&output.saved_path) {
            self.folder.stage_private(&output.saved_path, &output.entry)
        } else {
            self.folder.stage_entry(&output.saved_path, &output.entry)
        }
    }

    /// Moves a complete file with the digest `version` to `path`, with a backup if it replaces the user's own contents.
    fn commit(&self, staged: Staged, path: &str, version: &str, on_conflict: OnConflict) -> io::Result<Effect> {
        let occupant = self.occupant(path, version, on_conflict)?;
        let effect = self.tally().commit_with_backup(staged, on_conflict, || self.back_up(path, occupant))?;
        self.history.record(path, version, occupant);
        Ok(effect)
    }

    /// Returns whose contents an output would replace. Fails if they are write-protected.
    fn occupant(&self, path: &str, version: &str, on_conflict: OnConflict) -> io::Result<Occupant> {
        match on_conflict {
            OnConflict::Replace => self.history.occupant(path, version),
            OnConflict::Fail => Ok(Occupant::Disposable),
        }
    }

    /// Moves a file to the backup folder if replacing it would lose its contents, and returns where it is then.
    fn back_up(&self, path: &str, occupant: Occupant) -> io::Result<Option<String>> {
        if occupant == Occupant::Unsent { self.move_aside(path).map(Some) } else { Ok(None) }
    }

    /// Moves a file to the backup folder, and returns its new path as the user would type it.
    fn move_aside(&self, path: &str) -> io::Result<String> {
        let backup = self.path.join(self.folder.move_aside(path)?);
        Ok(backup.strip_prefix(".").unwrap_or(&backup).display().to_string())
    }

    /// Moves aside an input that a task has deleted, unless it is write-protected or has changed since it was sent. A
    /// folder is removed if it is empty.
    fn remove(&self, sent: &FileEntry) {
        let local = self.local_path().join(&sent.path);
        if sent.r#type == FileType::Folder {
            if local.is_dir() {
                // This fails if the folder has files that the task did not have, and those must stay.
                let _ = self.folder.remove_empty_folder(&sent.path);
            }
            return;
        }
        // Deleting the copy of a linked folder stands for deleting the link, and not the files behind it.
        let is_behind_link = parents(&sent.path).any(|folder| self.local_path().join(folder).is_symlink());
        if !is_behind_link && !is_write_protected(&local) && changes::holds(&local, sent) {
            match self.move_aside(&sent.path) {
                Ok(backup) => self.tally().deleted.extend([backup]),
                Err(error) => self.note(&sent.path, Err(io::Error::other(format!("cannot move it aside: {error}")))),
            }
        }
    }

    /// Like [`Save::remove`], for a job without a working directory. A file stays if no output could have replaced it.
    pub fn remove_input(&self, task: u32, sent: &FileEntry) {
        if self.admit(task, &TaskOutput::new(sent.clone(), sent.path.clone())).is_ok() {
            self.remove(sent);
        }
    }

    /// Warns of those of the `deleted` files that are still in the folder.
    pub fn warn_of_kept<'p>(&self, deleted: impl IntoIterator<Item = &'p String>) {
        let is_kept =
            |path: &&String| self.local_path().join(path).symlink_metadata().is_ok_and(|found| !found.is_dir());
        let kept = BTreeSet::from_iter(deleted.into_iter().filter(is_kept).cloned());
        if !kept.is_empty() {
            output::warn(&format!("deleted by the job, but kept here: {}", output::list_paths(&kept, 0)));
        }
    }

    /// Saves the outputs of some tasks.
    pub async fn add_tasks(&self, session: &Session, job: &str, tasks: &[Task]) -> Result<(), Failure> {
        stream::iter(tasks)
            .map(|task| self.add_task(session, job, task))
            .buffer_unordered(DOWNLOADS_MAX)
            .try_collect()
            .await
    }

    async fn add_task(&self, session: &Session, job: &str, task: &Task) -> Result<(), Failure> {
        let task = self.with_all_outputs(session, job, task.clone()).await?;
        self.add_files(session, &format!("/v1/jobs/{job}/tasks/{}", task.task), "", task.task, &task.outputs).await
    }

    /// Returns the task with all of its outputs, fetching it again if a task list has left some out. If the cluster has
    /// lost the list of outputs, this warns and returns the task without any.
    async fn with_all_outputs(&self, session: &Session, job: &str, task: Task) -> Result<Task, Failure> {
        if task.outputs.len() >= task.output_count as usize {
            return Ok(task);
        }
        match session.client.json::<Task>(Request::get(format!("/v1/jobs/{job}/tasks/{}", task.task))).await {
            Ok(whole) => Ok(whole),
            Err(error) => {
                self.skip_if_lost(error, [format!("task {}", task.task).as_str()].into_iter())?;
                Ok(Task { output_count: 0, ..task })
            }
        }
    }

    /// Saves the last checkpoints of those of these tasks that have one.
    pub async fn add_checkpoints(&self, session: &Session, job: &str, tasks: &[Task]) -> Result<(), Failure> {
        const QUERY: &str = "?checkpoint=true";
        let add = async |task: &Task| {
            let url = format!("/v1/jobs/{job}/tasks/{}", task.task);
            let files = match session.client.json::<Task>(Request::get(format!("{url}{QUERY}"))).await {
                Ok(listed) => listed.checkpoint.map(|checkpoint| checkpoint.files).unwrap_or_default(),
                Err(error) => return self.skip_if_lost(error, [format!("task {}", task.task).as_str()].into_iter()),
            };
            self.add_files(session, &url, QUERY, task.task, &files).await
        };
        let with_checkpoint = tasks.iter().filter(|task| task.checkpoint.is_some());
        stream::iter(with_checkpoint).map(add).buffer_unordered(DOWNLOADS_MAX).try_collect().await
    }

    /// Saves `outputs`, which belong to the task at `url`. `query` is empty for the task's outputs, or selects its
    /// checkpoint or one of its attempts.
    async fn add_files(
        &self,
        session: &Session,
        url: &str,
        query: &str,
        task: u32,
        outputs: &[TaskOutput],
    ) -> Result<(), Failure> {
        let admit = |output: &TaskOutput| self.admit(task, output);
        let files = Vec::from_iter(outputs.iter().filter(|output| output.entry.r#type == FileType::File));
        let links = Links::prepare(self, task, outputs);
        let own_url = |file: &TaskOutput| format!("{url}/files/{}{query}", forge_client::encode(&file.entry.path));
        // Consecutive small files are downloaded together, as one byte range.
        let are_small = |a: &&TaskOutput, b: &&TaskOutput| a.entry.bytes.max(b.entry.bytes) < SEPARATE_BYTES_MIN;
        let mut groups = Vec::new();
        let mut offset = 0;
        for group in files.chunk_by(are_small) {
            groups.push((offset, group));
            offset += size(group);
        }
        let download = async |(offset, group): (u64, &[&TaskOutput])| {
            // A single file is fetched from its own URL. So are the files that remain if the download of a range stops
            // at a lost file.
            let one_by_one = match group {
                [_] => group,
                _ => self.download(session, (&format!("{url}/files{query}"), offset), group, &admit).await?,
            };
            for file in one_by_one {
                self.download(session, (&own_url(file), 0), &[file], &admit).await?;
            }
            Ok::<_, Failure>(())
        };
        stream::iter(groups).map(download).buffer_unordered(DOWNLOADS_MAX).try_collect::<()>().await?;
        links.create();
        Ok(())
    }

    /// Downloads and saves `files`, whose contents `url` serves one after another, starting at `offset`. Files that
    /// `admit` rejects are skipped.
    ///
    /// If the download stops at a file that the cluster has lost, this returns the remaining files, which have to be
    /// tried one by one.
    async fn download<'f>(
        &self,
        session: &Session,
        (url, mut offset): (&str, u64),
        mut files: &'f [&'f TaskOutput],
        admit: &unpack::Admit<'_>,
    ) -> Result<&'f [&'f TaskOutput], Failure> {
        let _permit = self.downloads.acquire().await;
        // Leave out the files at either end of the range that are on the disk already.
        while let [first, rest @ ..] = files
            && self.save_from_disk(first, admit).is_some()
        {
            offset += first.entry.bytes;
            files = rest;
        }
        while let [rest @ .., last] = files
            && !rest.is_empty()
            && self.save_from_disk(last, admit).is_some()
        {
            files = rest;
        }

        let mut unpacker = Unpacker::new(self, files, admit);
        let end = offset + size(files);
        // Writing nothing saves the empty files at the start, which need no request.
        let mut received = unpacker.write(&[]);
        while received.is_ok() && !unpacker.rest().is_empty() {
            let range = end - size(unpacker.rest())..end;
            match session.client.receive(url, range, &mut |chunk| unpacker.write(chunk)).await {
                // Bypass the object store, and try again through the hub. This cannot loop for ever, because the
                // unpacker returns this error only once.
                Err(forge_client::Error::DigestMismatch(_)) => drop(session.client.avoid_store()),
                ended => {
                    received = ended.map(drop);
                    break;
                }
            }
        }
        match received {
            Ok(()) if unpacker.rest().is_empty() => Ok(&[]),
            Err(forge_client::Error::Problem(problem)) if problem.code == Code::BlobLost && files.len() > 1 => {
                Ok(&files[files.len() - unpacker.rest().len()..])
            }
            Ok(()) => Err(forge_client::Error::InvalidResponse(format!("{url} ended early")).into()),
            Err(error) => {
                self.skip_if_lost(error, unpacker.rest().iter().map(|file| file.saved_path.as_str()))?;
                Ok(&[])
            }
        }
    }

    /// Reports files as not saved if the cluster has lost them, so that the other tasks' files are still saved.
    fn skip_if_lost<'n>(
        &self,
        error: forge_client::Error,
        names: impl Iterator<Item = &'n str>,
    ) -> Result<(), Failure> {
        match error {
            forge_client::Error::Problem(problem) if problem.code == Code::BlobLost => {
                for name in names {
                    self.note(name, Err(io::Error::other(problem.detail.clone())));
                }
                self.tally().has_lost_files = true;
            }
            error => return Err(error.into()),
        }
        Ok(())
    }

    /// Saves a file without a download if its contents are there already. Returns `None` if it has not been saved.
    fn save_from_disk(&self, file: &TaskOutput, admit: &unpack::Admit<'_>) -> Option<()> {
        if admit(file).is_err() || !self.folder.has(&file.saved_path) {
            return None;
        }
        // Staging only serves to open the existing file without following links.
        let existing = self.folder.stage(&file.saved_path).ok()?.existing().ok()??;
        let metadata = existing.metadata().ok()?;
        if metadata.len() != file.entry.bytes || !has_digest(&file.entry, hash(&existing).ok()?) {
            return None;
        }
        // A file that may not be replaced only has to be counted.
        if !self.may_replace(file) {
            self.tally().count((metadata.dev(), metadata.ino()), metadata.len());
            return Some(());
        }
        // The identical file is still rewritten, because `make` looks at its modification time.
        let files = [file];
        let mut reader = io::BufReader::with_capacity(READ_BYTES, existing);
        let mut unpacker = Unpacker::new(self, &files, admit);
        reader.rewind().ok()?;
        while !unpacker.rest().is_empty() {
            let chunk = io::BufRead::fill_buf(&mut reader).ok()?;
            if chunk.is_empty() {
                return None;
            }
            unpacker.write(chunk).ok()?;
            let chunk_bytes = chunk.len();
            io::BufRead::consume(&mut reader, chunk_bytes);
        }
        Some(())
    }

    /// Writes a table or a result document, replacing an earlier version of it.
    fn write(&self, name: &str, contents: &[u8]) {
        let written = self.folder.stage(name).and_then(|mut staged| {
            staged.file.write_all(contents)?;
            self.commit(staged, name, &Digest::of(contents).to_string(), OnConflict::Replace).map(drop)
        });
        self.note(name, written);
    }

    /// Uploads the files below `root` to the bucket. A bucket has no symbolic links, so a link to a file becomes a
    /// copy.
    async fn upload(&self, bucket: &Bucket, root: &Path) -> io::Result<()> {
        let mut folders = vec![PathBuf::new()];
        let mut files = Vec::new();
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(root.join(&folder))? {
                let entry = entry?;
                let path = folder.join(entry.file_name());
                if entry.file_type()?.is_dir() {
                    folders.push(path);
                } else {
                    files.push(path);
                }
            }
        }
        let put = async |path: PathBuf| {
            let name = path.to_string_lossy();
            let may_replace = self.declared.is_some() && self.changes.is_none();
            self.note(&name, bucket.put(&name, &root.join(&path), may_replace).await);
        };
        stream::iter(files).for_each_concurrent(remote::TRANSFERS_MAX, put).await;
        Ok(())
    }

    /// Uploads the files to the bucket, or makes them durable. Fails if any file was not saved.
    pub async fn finish(&self, job: &str) -> Result<(), Failure> {
        if let Some((bucket, temporary)) = &self.bucket {
            self.note(".", self.upload(bucket, temporary.path()).await);
        } else if self.tally().saved.len() >= SYNCED_MAX {
            // Only the first `SYNCED_MAX` files were synced as they were saved, so sync the rest now.
            self.note(".", self.folder.sync());
        }
        self.tally().report();
        if self.tally().has_unlisted_deletions {
            let detail = "a task has deleted more files than its agent could report, so some of them are still here";
            let fix = "delete those files here too; if the agent has release 0.4, upgrade it";
            return Err(Failure::new(OTHER, "not_saved", detail.to_owned()).with_fix(fix));
        }
        if self.tally().skipped == 0 {
            return Ok(());
        }
        let detail = format!("{} could not be saved", counted(self.tally().skipped, "file"));
        let fix = if self.tally().has_lost_files {
            "submit the job again to recreate its lost files".into()
        } else {
            format!("save to an empty folder with `forge job result {job} --save DIR`")
        };
        Err(Failure::new(OTHER, "not_saved", detail).with_fix(fix))
    }
}

fn has_digest(entry: &FileEntry, hash: blake3::Hash) -> bool {
    entry.digest == Some(Digest(hash.into()).to_string())
}

fn size(files: &[&TaskOutput]) -> u64 {
    files.iter().map(|file| file.entry.bytes).sum()
}

fn hash(mut file: &File) -> io::Result<blake3::Hash> {
    file.rewind()?;
    Ok(blake3::Hasher::new().update_reader(file)?.finalize())
}

#[cfg(test)]
mod tests;
