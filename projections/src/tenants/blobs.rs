//! The index of durable blobs. Their contents are not in the log.
//!
//! A project has a blob for as long as something *references* it:
//!
//! * An upload references it until it is deleted. An *implicit* upload references it only until a job uses it, and each
//!   job that does references it until the job is deleted.
//! * An unfinished job references its inputs and everything that it writes. Until its *manifest* (its list of files)
//!   has been read, any blob may be one of its inputs, so those that lose their last referrer are *spared* until then.
//! * A job that succeeded references its outputs until the job is deleted.
//! * So does a job with tasks, however it ended. Its outputs are all that it wrote.
//!
//! What tasks upload is only counted here; see [`TaskBlobs`]. The same goes for all but the latest blobs of the
//! additions to an open job.
//!
//! An upload is *implicit* if a client made it only in order to submit a job. Each such upload is a *pin* on the blob
//! (`pin_count`), which a job takes over when it uses the blob. An *addition* adds tasks to a job that is still open.
//! `Blobs::update` has to follow every change to a blob's referrers, because it removes a blob that has none.

use super::user_storage::UserStorage;
use super::{TaskBlobs, Upload};
use crate::cluster::Now;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{BlobRecorded, Digest, DurationMs, EventIndex, JobId, ProjectId, ShardIndex, Timestamp, UserId};
use serde::{Deserialize, Serialize};

/// How long the hub keeps a blob that was uploaded only in order to submit a job, if no job uses it.
pub const PIN_TIME_MAX: DurationMs = DurationMs(86_400_000);
/// Maximum number of blobs that an open job keeps in this index for the tasks that were added to it. Clients can see
/// blobs in this index, and so need not upload them again.
const ADDED_BLOBS_MAX: usize = 256;

/// One project's record of a blob.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Blob {
    pub bytes: u64,
    /// The first `blob.recorded` event.
    pub recorded: EventIndex,
    /// The user who first stored the blob, and towards whose storage the blob counts.
    pub stored_by: Option<UserId>,
    /// Whether a client has uploaded the blob explicitly, and has not deleted it. Such an upload keeps the blob in
    /// existence.
    pub is_uploaded: bool,
    /// The user who has uploaded the blob, or `None` if several have. An upload that was made only in order to submit a
    /// job leaves the owner of an explicit upload unchanged.
    pub owner: Option<UserId>,
    /// Whether the blob has ever been uploaded implicitly, which means only in order to submit a job.
    pub is_implicit: bool,
    /// How many job submissions the blob is being kept for. Each upload that is made only in order to submit a job adds
    /// one, and each job that uses the blob removes one. Several clients may be about to use the same file.
    #[serde(rename = "claim_count")]
    pub pin_count: u32,
    /// See [`BlobRecorded::is_private`].
    pub is_private: bool,
    /// The number of finished jobs that reference the blob.
    pub finished_count: u64,
    /// When the blob was last stored, or a job that used it finished. An upload's retention period starts here.
    pub used_at: Timestamp,
    /// The file name from the latest upload that had one, or from the first job that produced the blob as an output.
    pub name: Option<Arc<str>>,
    pub media_type: Option<Arc<str>>,
}

impl Blob {
    /// Returns whether clients can see the blob. They cannot see what a job writes until it has finished.
    pub fn is_visible(&self) -> bool {
        !self.is_private && (self.is_uploaded || self.is_implicit || self.finished_count > 0)
    }

    /// Returns whether the blob is private, and this user's.
    pub fn is_private_to(&self, user: Option<UserId>) -> bool {
        self.is_private && user.is_some() && self.stored_by == user
    }
}

/// The total size and the number of a project's blobs.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct BlobUsage {
    pub bytes: u64,
    pub count: u64,
}

impl BlobUsage {
    pub(super) fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.count += 1;
    }
}

/// The size of the blobs that a job references.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Footprint {
    pub bytes: u64,
    /// The part that nothing else references, which deleting the job frees.
    pub exclusive_bytes: u64,
}

impl Footprint {
    fn add(&mut self, bytes: u64, is_shared: bool) {
        self.bytes += bytes;
        self.exclusive_bytes += if is_shared { 0 } else { bytes };
    }
}

/// Identifies an attempt within its job: the `shard.assigned` event, and the shard.
pub(crate) type Attempt = (EventIndex, ShardIndex);

/// Which project has which blobs, and what references them.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Blobs {
    /// Keyed by digest first, so that a node can ask whether any project still needs a file.
    known: CowMap<(Digest, ProjectId), Blob>,
    /// Each project's blobs by [`Blob::recorded`].
    of_project: CowMap<(ProjectId, EventIndex), Digest>,
    usage: CowMap<ProjectId, BlobUsage>,
    of_users: UserStorage,
    /// What each job references, and whether it has declared it an output.
    of_job: CowMap<((ProjectId, JobId), Digest), bool>,
    /// The entries of `of_job`, indexed by blob.
    #[serde(rename = "holders")]
    referrers: CowSet<((ProjectId, Digest), JobId)>,
    /// The uploads that no job references, by [`Blob::used_at`].
    unused: CowSet<(ProjectId, (Timestamp, Digest))>,
    /// The unused uploads that were made only in order to submit a job, oldest first.
    #[serde(rename = "unclaimed")]
    pinned_only: CowSet<(Timestamp, (ProjectId, Digest))>,
    of_tasks: TaskBlobs,
    /// For each open job, the blobs in this index that it references for tasks that were added after its submission,
    /// oldest first.
    added: CowMap<JobId, VecDeque<Digest>>,
    /// The unfinished jobs whose manifest (the list of their input files) has not been read yet, and which therefore do
    /// not reference all of their inputs.
    unlisted: CowSet<(ProjectId, JobId)>,
    /// Blobs that nothing references, but that are kept because they may be in a job's list of input files that has not
    /// been read yet. Each is stored with the newest such job.
    spared: CowMap<(ProjectId, Digest), JobId>,
    /// The blobs that each running attempt has uploaded, whether or not they were new.
    uploads: CowMap<(JobId, (Attempt, Digest)), Upload>,
    upload_totals: CowMap<(JobId, Attempt), BlobUsage>,
    removed_count: u64,
}

impl_root!(Blobs { known, of_project, usage, of_users, of_job, referrers, unused, pinned_only, of_tasks, added, unlisted, spared, uploads, upload_totals; removed_count });

/// What a blob is to the job that refers to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BlobRole {
    /// A file of the job's result.
    Output,
    /// An input or an intermediate file.
    Other,
}

/// What becomes of a job's outputs when it finishes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outputs {
    Keep,
    Release,
}

impl Blobs {
    /// Returns a project's record of a blob, whether or not clients can see it.
    pub fn get(&self, project: ProjectId, digest: &Digest) -> Option<&Blob> {
        self.known.get(&(*digest, project))
    }

    /// Returns a blob if the project's clients can see it.
    pub fn visible(&self, project: ProjectId, digest: &Digest) -> Option<&Blob> {
        self.get(project, digest).filter(|blob| blob.is_visible())
    }

    /// Returns a blob that a job may use: one that the project's clients can see, or a private one. The hub checks
    /// separately, at submission, that a client does not name another user's private blob.
    pub(crate) fn usable(&self, project: ProjectId, digest: &Digest) -> Option<&Blob> {
        self.get(project, digest).filter(|blob| blob.is_visible() || blob.is_private)
    }

    /// Returns the size of a blob in bytes, if any project has it.
    pub fn bytes_of(&self, digest: &Digest) -> Option<u64> {
        self.known.of(*digest).next().map(|(_, blob)| blob.bytes)
    }

    /// Returns digests and sizes in ascending order, starting at `from`. A blob appears once for each project.
    pub fn from(&self, from: Digest) -> impl Iterator<Item = (Digest, u64)> + '_ {
        self.known.range_from(&(from, ProjectId(0))).map(|((digest, _), blob)| (*digest, blob.bytes))
    }

    /// Returns the blobs that a project has recorded since event `first`, oldest first.
    pub fn of_project_from(&self, project: ProjectId, first: EventIndex) -> impl Iterator<Item = Digest> {
        let found = self.of_project.range_from(&(project, first));
        found.take_while(move |((owner, _), _)| *owner == project).map(|(_, digest)| *digest)
    }

    /// Returns the blobs that a project recorded before event `end`, newest first.
    pub fn of_project_before(&self, project: ProjectId, end: EventIndex) -> impl Iterator<Item = Digest> {
        let found = self.of_project.before(&(project, end));
        found.take_while(move |((owner, _), _)| *owner == project).map(|(_, digest)| *digest)
    }

    /// Returns the total size and number of a project's blobs.
    pub fn usage(&self, project: ProjectId) -> BlobUsage {
        self.usage.get(&project).copied().unwrap_or_default()
    }

    /// Returns how the bytes of [`Blobs::usage`] are divided among the project's users.
    pub fn bytes_by_user(&self, project: ProjectId) -> impl Iterator<Item = (Option<UserId>, u64)> {
        self.of_users.of(project)
    }

    /// Returns the size of all projects' blobs.
    pub fn total_bytes(&self) -> u64 {
        self.usage.iter().map(|(_, usage)| usage.bytes).sum()
    }

    /// Returns the size of the blobs that each job of a project references, and how much of that nothing else
    /// references. This reads all of the jobs' references.
    pub fn footprints(&self, project: ProjectId) -> BTreeMap<JobId, Footprint> {
        let mut footprints: BTreeMap<JobId, Footprint> = BTreeMap::new();
        let holds = self.of_job.range_from(&((project, JobId(0)), Digest::default()));
        for (((_, job), digest), _) in holds.take_while(|(((entry_project, _), _), _)| *entry_project == project) {
            let blob = self.get(project, digest).expect("a blob exists while it is held");
            // This job is one of the referrers, so a second one means that another job keeps the blob too.
            let is_shared = blob.is_uploaded || blob.pin_count > 0 || self.referrers(project, digest).nth(1).is_some();
            footprints.entry(*job).or_default().add(blob.bytes, is_shared);
        }
        // Task uploads are known only as one total per `source` job, which the jobs that reuse it reference as well.
        for (source, bytes) in self.of_tasks.sizes(project) {
            let is_shared = self.of_tasks.referrers(source).nth(1).is_some();
            for job in self.of_tasks.referrers(source) {
                footprints.entry(job).or_default().add(bytes, is_shared);
            }
        }
        footprints
    }

    /// Returns how many blobs have been removed so far. When it changes, there may be files to delete.
    pub fn removed_count(&self) -> u64 {
        self.removed_count
    }

    /// Returns how many blobs have been added so far. When it changes, there may be files to copy.
    pub fn added_count(&self) -> u64 {
        self.removed_count + self.usage.iter().map(|(_, usage)| usage.count).sum::<u64>()
    }

    /// Returns whether a job keeps a blob from being deleted.
    pub fn is_referenced_by(&self, project: ProjectId, digest: &Digest, job: JobId) -> bool {
        self.of_job.contains(&((project, job), *digest))
    }

    /// Returns whether a job keeps any of a project's blobs from being deleted.
    pub fn has_references(&self, project: ProjectId, job: JobId) -> bool {
        let is_of_project = |source| self.of_tasks.project(source) == Some(project);
        self.of_job.of((project, job)).next().is_some() || self.of_tasks.sources_of(job).into_iter().any(is_of_project)
    }

    /// Returns whether a job has declared a blob one of its outputs.
    pub(crate) fn is_output_of(&self, project: ProjectId, digest: &Digest, job: JobId) -> bool {
        self.of_job.get(&((project, job), *digest)) == Some(&true)
    }

    /// Returns the jobs that reference a blob, oldest first.
    pub fn referrers(&self, project: ProjectId, digest: &Digest) -> impl Iterator<Item = JobId> {
        self.referrers.of((project, *digest)).copied()
    }

    /// Returns the uploads that no job references with their [`Blob::used_at`], least recently used first.
    pub fn unused(&self, project: ProjectId) -> impl Iterator<Item = (Timestamp, Digest)> {
        self.unused.of(project).copied()
    }

    /// Returns the blobs that were uploaded only in order to submit a job and that no job references, each with its
    /// [`Blob::used_at`], oldest first.
    pub fn pinned_only(&self) -> impl Iterator<Item = (Timestamp, (ProjectId, Digest))> {
        self.pinned_only.iter().copied()
    }

    /// Returns the totals of the blobs that tasks have uploaded.
    pub fn of_tasks(&self) -> &TaskBlobs {
        &self.of_tasks
    }

    /// Returns the projects that have a blob.
    pub fn owners(&self, digest: &Digest) -> impl Iterator<Item = (ProjectId, &Blob)> {
        self.known.of(*digest).map(|(project, blob)| (*project, blob))
    }

    /// Returns the digests of the blobs that an attempt has uploaded.
    fn uploads(&self, job: JobId, attempt: Attempt) -> impl Iterator<Item = Digest> + '_ {
        let entries = self.uploads.range_from(&(job, (attempt, Digest::default())));
        entries.map_while(
            move |((entry_job, (entry_attempt, digest)), _)| {
                if *entry_job == job && *entry_attempt == attempt { Some(*digest) } else { None }
            },
        )
    }

    /// Counts a blob against the upload limit of its attempt. Returns `false` if the attempt has uploaded it before.
    pub(crate) fn count_upload(&mut self, job: JobId, attempt: Attempt, e: &BlobRecorded, now: Now) -> bool {
        let is_new = !self.uploads.contains(&(job, (attempt, e.digest)));
        if is_new {
            self.uploads.insert((job, (attempt, e.digest)), Upload { bytes: e.bytes, recorded: now.index });
            self.upload_totals.get_or_default((job, attempt)).add(e.bytes);
        }
        is_new
    }

    /// Returns the total of an attempt's uploads other than `digest`, and its upload of `digest` if there is one.
    pub(crate) fn other_uploads(&self, job: JobId, attempt: Attempt, digest: Digest) -> (BlobUsage, Option<Upload>) {
        let total = self.upload_totals.get(&(job, attempt)).copied().unwrap_or_default();
        let Some(upload) = self.uploads.get(&(job, (attempt, digest))) else { return (total, None) };
        (BlobUsage { bytes: total.bytes.saturating_sub(upload.bytes), count: total.count - 1 }, Some(*upload))
    }

    pub(crate) fn record_of_task(&mut self, project: ProjectId, job: JobId, owner: Option<UserId>, bytes: u64) {
        self.of_tasks.add(project, job, owner, bytes);
        self.of_users.add(project, owner, bytes);
        self.usage.get_or_default(project).add(bytes);
    }

    pub(crate) fn remove_of_task(&mut self, project: ProjectId, job: JobId, bytes: u64) {
        let owner = self.of_tasks.remove(job, bytes);
        self.of_users.free(project, owner, bytes);
        self.free(project, BlobUsage { bytes, count: 1 });
    }

    /// Returns whether a running attempt of a job has uploaded anything.
    pub fn has_uploads(&self, job: JobId) -> bool {
        self.uploads.of(job).next().is_some()
    }

    pub(crate) fn forget_all_uploads(&mut self, job: JobId) {
        self.uploads.take_of(job);
        self.upload_totals.take_of(job);
    }

    /// Drops the count of what an attempt has uploaded. Its job still references the blobs.
    pub(crate) fn forget_uploads(&mut self, job: JobId, attempt: Attempt) {
        for digest in Vec::from_iter(self.uploads(job, attempt)) {
            self.upload_totals.remove(&(job, attempt));
            self.uploads.remove(&(job, (attempt, digest)));
        }
    }

    /// Records a blob, which its job or else the upload then references. `role` is what the blob is to that job.
    ///
    /// `stored_by` is the user towards whose storage the blob counts, if the project does not have the blob yet.
    pub(crate) fn record(&mut self, e: &BlobRecorded, stored_by: Option<UserId>, role: BlobRole, now: Now) {
        if self.get(e.project, &e.digest).is_none() {
            let blob =
                Blob { bytes: e.bytes, recorded: now.index, stored_by, is_private: e.is_private, ..Blob::default() };
            self.known.insert((e.digest, e.project), blob);
            self.of_users.add(e.project, stored_by, e.bytes);
            self.of_project.insert((e.project, now.index), e.digest);
            self.usage.get_or_default(e.project).add(e.bytes);
        }
        if let Some(job) = e.job {
            self.add_reference(e.project, e.digest, job, role);
        }
        self.update(e.project, e.digest, |blob| {
            blob.is_uploaded |= e.job.is_none() && !e.is_implicit;
            blob.is_implicit |= e.is_implicit;
            blob.pin_count = blob.pin_count.saturating_add(e.is_implicit.into());
            // Only someone who has shown the contents can make a blob public. With `is_reused`, the client has skipped
            // the upload and sent only the digest.
            if !e.is_private && !e.is_reused {
                blob.is_private = false;
            }
            blob.used_at = now.at;
            // A job must not rename a client's file just because its output has the same contents.
            if e.job.is_none() || blob.name.is_none() {
                blob.name = e.name.as_deref().map(Arc::from).or(blob.name.take());
                blob.media_type = e.media_type.as_deref().map(Arc::from).or(blob.media_type.take());
            }
        });
    }

    /// Records a client's upload. It does not rename a colleague's upload of the same contents.
    pub(crate) fn record_upload(&mut self, e: &BlobRecorded, user: Option<UserId>, now: Now) {
        // Look for a colleague's upload first, because `record` overwrites the name that has to be restored below.
        let existing = self.get(e.project, &e.digest).filter(|blob| blob.is_uploaded || blob.pin_count > 0);
        let colleagues_upload = existing.filter(|blob| blob.owner != user).cloned();
        // The role matters only if a job has written the blob. The files that a job names are its outputs.
        let role = if e.name.is_some() { BlobRole::Output } else { BlobRole::Other };
        self.record(e, user, role, now);
        self.update(e.project, e.digest, |blob| match colleagues_upload {
            None => blob.owner = user,
            Some(before) => {
                // A blob that two users have uploaded belongs to neither, except that an implicit upload leaves the
                // owner of an explicit one in place.
                blob.owner = if before.is_uploaded && e.is_implicit { before.owner } else { None };
                blob.name = before.name.or(blob.name.take());
                blob.media_type = before.media_type.or(blob.media_type.take());
            }
        });
    }

    /// Keeps visible blobs for a job that is about to be submitted, whatever happens to the jobs that reference them
    /// now.
    ///
    /// Each blob gets one more pin (`pin_count`), as if it had just been uploaded for that job. Blobs that are missing
    /// or not visible are skipped.
    pub(crate) fn pin(&mut self, project: ProjectId, digests: &[Digest], at: Timestamp) {
        for digest in digests {
            if self.visible(project, digest).is_some() {
                self.update(project, *digest, |blob| {
                    // A job keeps its implicit inputs until it is deleted. An explicit upload needs no such help,
                    // because it keeps the blob itself.
                    blob.is_implicit |= !blob.is_uploaded;
                    blob.pin_count = blob.pin_count.saturating_add(1);
                    blob.used_at = at;
                });
            }
        }
    }

    /// Makes an unfinished job reference blobs of its project as inputs, so that they cannot be deleted. Each blob
    /// loses one pin, if it was being kept for a submission.
    pub(crate) fn reference_inputs(&mut self, project: ProjectId, job: JobId, digests: &[Digest]) {
        for digest in digests {
            self.add_reference(project, *digest, job, BlobRole::Other);
            self.update(project, *digest, |blob| blob.pin_count = blob.pin_count.saturating_sub(1));
        }
    }

    /// Records that an open job is about to reference a blob for tasks that are being added to it, so that
    /// `evict_added` can limit the number of such blobs.
    pub(crate) fn note_added(&mut self, project: ProjectId, job: JobId, digest: Digest) {
        if !self.is_referenced_by(project, &digest, job) {
            self.added.get_or_default(job).push_back(digest);
        }
    }

    /// If an open job references more than `ADDED_BLOBS_MAX` blobs for its added tasks, moves the oldest from this
    /// index to the job's total of task uploads.
    ///
    /// Returns that blob, for which the caller must store a [`TaskBlob`](crate::TaskBlob), or `None` if the job is
    /// within the limit. `owner` is the job's owner, towards whose storage the blob then counts.
    pub(crate) fn evict_added(
        &mut self,
        project: ProjectId,
        job: JobId,
        owner: Option<UserId>,
        now: Now,
    ) -> Option<(Digest, Blob)> {
        let digest = self.added.get_mut(&job).filter(|added| added.len() > ADDED_BLOBS_MAX)?.pop_front()?;
        let evicted = self.get(project, &digest).expect("a blob exists while it is held").clone();
        // The blob now counts among those of the job's tasks, so the job gives up its reference in this index. `update`
        // then removes the blob from the index, unless something else references it.
        self.record_of_task(project, job, owner, evicted.bytes);
        self.remove_reference(project, digest, job);
        self.update(project, digest, |blob| blob.used_at = now.at);
        Some((digest, evicted))
    }

    /// If `referrer` references the blobs that the tasks of `source` have uploaded, makes `job` reference them too.
    pub(crate) fn share_task_uploads(&mut self, source: JobId, referrer: JobId, job: JobId) {
        if self.of_tasks.is_referenced_by(source, referrer) {
            self.of_tasks.hold(source, job);
        }
    }

    /// Records whether a job's manifest (the list of its input files) has yet to be read. Blobs that nothing references
    /// are kept while an unread manifest may list them. So once a manifest has been read, this removes the blobs that
    /// no other unread manifest can need.
    pub(crate) fn set_manifest_unread(&mut self, project: ProjectId, job: JobId, is_unread: bool) {
        self.unlisted.set_member((project, job), is_unread);
        if is_unread {
            return;
        }
        // `unlisted` has the jobs with unread manifests. A blob was spared for the newest such job at the time and all
        // older ones, so it can go once only newer jobs are left. Job IDs ascend with time.
        let oldest_unread = self.unlisted.of(project).next().copied();
        let unneeded = self
            .spared
            .of(project)
            .filter(|(_, spared_for)| oldest_unread.is_none_or(|oldest_unread| **spared_for < oldest_unread));
        for digest in Vec::from_iter(unneeded.map(|(digest, _)| *digest)) {
            self.spared.remove(&(project, digest));
            self.remove(project, digest);
        }
    }

    /// Releases a job's references to blobs when the job finishes. The job keeps the inputs that were uploaded only in
    /// order to submit it and, depending on `outputs`, its outputs.
    pub(crate) fn finish_job(&mut self, project: ProjectId, job: JobId, outputs: Outputs, at: Timestamp) {
        self.forget_all_uploads(job);
        self.added.remove(&job);
        // A job can end before its manifest is read. Blobs must no longer be spared for that manifest.
        self.set_manifest_unread(project, job, false);
        for (digest, is_output) in self.referenced_by(project, job) {
            let is_kept = (is_output && outputs == Outputs::Keep)
                || self.get(project, &digest).is_some_and(|blob| blob.is_implicit);
            if !is_kept {
                self.remove_reference(project, digest, job);
            }
            self.update(project, digest, |blob| {
                // `finished_count` is the number of finished jobs that reference the blob.
                if is_kept {
                    blob.finished_count += 1;
                }
                // An upload's retention period starts again when a job that used it finishes.
                blob.used_at = at;
            });
        }
    }

    /// Releases all that a finished job references.
    pub(crate) fn delete_job(&mut self, project: ProjectId, job: JobId) {
        // Release what tasks have uploaded first. Only the totals that no other job references are freed.
        for (owner, freed) in self.of_tasks.release(job) {
            self.of_users.free(project, owner, freed.bytes);
            self.free(project, freed);
        }
        for (digest, _) in self.referenced_by(project, job) {
            self.remove_reference(project, digest, job);
            // `finish_job` has counted every blob that the job still references.
            self.update(project, digest, |blob| blob.finished_count -= 1);
        }
    }

    pub(crate) fn delete_upload(&mut self, project: ProjectId, digest: Digest) {
        self.update(project, digest, |blob| {
            blob.is_uploaded = false;
            blob.pin_count = 0;
        });
    }

    /// Returns the blobs that a job references, each with whether it is one of the job's outputs.
    pub fn referenced_by(&self, project: ProjectId, job: JobId) -> Vec<(Digest, bool)> {
        self.of_job.of((project, job)).map(|(digest, is_output)| (*digest, *is_output)).collect()
    }

    fn add_reference(&mut self, project: ProjectId, digest: Digest, job: JobId, role: BlobRole) {
        *self.of_job.get_or_default(((project, job), digest)) |= role == BlobRole::Output;
        self.referrers.insert(((project, digest), job));
    }

    fn remove_reference(&mut self, project: ProjectId, digest: Digest, job: JobId) {
        self.of_job.remove(&((project, job), digest));
        self.referrers.remove(&((project, digest), job));
    }

    /// Changes a blob, and removes it if nothing references it any more. Call it after every change to its referrers.
    fn update(&mut self, project: ProjectId, digest: Digest, change: impl FnOnce(&mut Blob)) {
        let is_referenced = self.referrers(project, &digest).next().is_some();
        let blob = self.known.get_mut(&(digest, project)).expect("a blob exists while it is held");
        // Take the blob out of the indexes for blobs that no job references. It is put back below where that still
        // applies.
        self.unused.remove(&(project, (blob.used_at, digest)));
        self.pinned_only.remove(&(blob.used_at, (project, digest)));
        self.spared.remove(&(project, digest));
        change(blob);
        let Blob { is_uploaded, pin_count, used_at, .. } = *blob;
        if is_referenced {
            return;
        }
        // No job references the blob, but an upload or a pin does. Index it by its last use, so that it can expire.
        if is_uploaded || pin_count > 0 {
            self.pinned_only.set_member((used_at, (project, digest)), !is_uploaded);
            self.unused.insert((project, (used_at, digest)));
            return;
        }
        // Nothing references the blob. Spare it while the project has a job whose unread manifest may list it.
        let newest_unread = self.unlisted.before(&(project, JobId(u64::MAX))).next().copied();
        match newest_unread.filter(|(entry_project, _)| *entry_project == project) {
            Some((_, job)) => drop(self.spared.insert((project, digest), job)),
            None => self.remove(project, digest),
        }
    }

    fn remove(&mut self, project: ProjectId, digest: Digest) {
        let Blob { bytes, recorded, stored_by, .. } = self.known.remove(&(digest, project)).expect("the blob exists");
        self.of_users.free(project, stored_by, bytes);
        self.of_project.remove(&(project, recorded));
        self.free(project, BlobUsage { bytes, count: 1 });
    }

    /// Takes removed blobs off a project's usage.
    fn free(&mut self, project: ProjectId, BlobUsage { bytes, count }: BlobUsage) {
        self.removed_count += count;
        let usage = self.usage.get_or_default(project);
        usage.bytes -= bytes;
        usage.count -= count;
        if usage.count == 0 {
            self.usage.remove(&project);
        }
    }
}
