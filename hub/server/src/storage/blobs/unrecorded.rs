//! Accounts for the bytes on this node's disk that the log has no record of yet: blobs being written, and interrupted
//! uploads. This module does no I/O.

use super::dir::Part;
use forge_event::{AgentId, Digest, LeaseId, ProjectId, UserId};
use forge_projections::adapter::UploadLimit;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of interrupted uploads that are kept for one project. Each part of a multipart upload counts
/// separately until the parts are joined.
const INTERRUPTED_MAX: usize = 1024;

/// Identifies an upload that is in progress or was interrupted, and so has not been stored as a blob yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Partial {
    pub project: ProjectId,
    /// The uploading user. Each has their own uploads, so that nobody can block or spoil those of a colleague.
    pub user: Option<UserId>,
    /// The uploading agent and its lease. Each attempt has its own uploads, so that an agent cannot find out that
    /// another agent is uploading the same blob.
    pub uploader: Option<(AgentId, LeaseId)>,
    /// The blob's digest, or a random value if it is not known yet.
    pub digest: Digest,
    pub part: Option<Part>,
}

impl Partial {
    /// Returns the upload's namespace in the blob directory.
    pub fn owner(&self) -> String {
        let uploader = self.uploader.map(|(agent, lease)| format!("-{agent}-{lease}")).unwrap_or_default();
        let user = self.user.map(|user| format!("-{user}")).unwrap_or_default();
        let whole = format!("{}{user}{uploader}", self.project);
        match self.part {
            Some(part) => part.owner(&whole),
            None => whole,
        }
    }

    /// The inverse of [`Partial::owner`].
    pub(super) fn parse(owner: &str, digest: Digest) -> Option<Partial> {
        // The form is `PROJECT[-USER | -AGENT-LEASE][-PART]`. An optional field is present if it parses.
        let fields = Vec::from_iter(owner.split('-'));
        let uploader = match fields[..] {
            [_, agent, lease, ..] => agent.parse().ok().zip(lease.parse().ok()),
            _ => None,
        };
        let user = fields.get(1).and_then(|field| field.parse().ok());
        let part = Part::parse(owner).map(|(_, part)| part);
        Some(Partial { project: fields[0].parse().ok()?, user, uploader, digest, part })
    }
}

/// The quota that a write counts against.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Account {
    Project(ProjectId),
    Attempt(LeaseId),
}

/// Why a reservation was denied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Denied {
    /// The write exceeds the remaining quota by itself.
    TooLarge,
    /// The write would fit without the other writes in progress.
    Contended,
}

/// The quota that writes in progress and interrupted uploads take on this node.
#[derive(Debug, Default)]
pub struct Unrecorded {
    write_count: u64,
    /// The quota reserved by each write in progress, keyed by its account and its number.
    active: BTreeMap<(Account, u64), UploadLimit>,
    /// The names and sizes of each project's interrupted uploads, oldest first.
    interrupted: BTreeMap<ProjectId, VecDeque<(Partial, u64)>>,
}

impl Unrecorded {
    /// Returns the number that identifies a new write.
    pub fn next_write(&mut self) -> u64 {
        self.write_count += 1;
        self.write_count
    }

    /// Sets the reservation of the write numbered `write` to `wanted`, if that fits into the remaining quota `room`
    /// together with the account's other writes. Returns the bytes that remain free.
    ///
    /// # Errors
    /// `Denied`, which says whether the write is too large by itself, or only together with the other writes.
    pub fn reserve_quota(
        &mut self,
        account: Account,
        write: u64,
        wanted: UploadLimit,
        room: UploadLimit,
    ) -> Result<u64, Denied> {
        let others = self.active.range((account, 0)..=(account, u64::MAX)).filter(|((_, other), _)| *other != write);
        let free = others.fold(room, |free, (_, reserved)| UploadLimit {
            bytes: free.bytes.saturating_sub(reserved.bytes),
            blobs: free.blobs.saturating_sub(reserved.blobs),
        });
        let fits = |limit: UploadLimit| wanted.bytes <= limit.bytes && wanted.blobs <= limit.blobs;
        if !fits(free) {
            return Err(if fits(room) { Denied::Contended } else { Denied::TooLarge });
        }
        self.active.insert((account, write), wanted);
        Ok(free.bytes - wanted.bytes)
    }

    /// Releases the quota that a write has reserved.
    pub fn release(&mut self, account: Account, write: u64) {
        self.active.remove(&(account, write));
    }

    /// Records the size of an interrupted upload. A size of 0 removes the upload from the list, because it has been
    /// resumed, completed or deleted.
    pub fn set_interrupted(&mut self, upload: Partial, bytes: u64) {
        let uploads = self.interrupted.entry(upload.project).or_default();
        uploads.retain(|(known, _)| *known != upload);
        if bytes > 0 {
            uploads.push_back((upload, bytes));
        }
    }

    /// Returns the interrupted uploads of all projects.
    pub fn interrupted(&self) -> impl Iterator<Item = Partial> {
        self.interrupted.values().flatten().map(|(upload, _)| *upload)
    }

    /// Chooses interrupted uploads of a project to delete, removes them from the list, and returns them.
    ///
    /// While the project has more than `INTERRUPTED_MAX` of them, the user or agent with the most loses its oldest.
    /// Then the oldest uploads that match `selected` are removed, until the remaining matching uploads total at most
    /// `bytes_max`.
    pub fn evict(&mut self, project: ProjectId, bytes_max: u64, selected: impl Fn(&Partial) -> bool) -> Vec<Partial> {
        let Some(uploads) = self.interrupted.get_mut(&project) else { return Vec::new() };
        let mut evicted = Vec::new();
        while uploads.len() > INTERRUPTED_MAX
            && let Some(index) = oldest_of_busiest_sender(uploads)
        {
            evicted.extend(uploads.remove(index).map(|(upload, _)| upload));
        }
        let mut total: u64 = uploads.iter().filter(|(upload, _)| selected(upload)).map(|(_, bytes)| bytes).sum();
        while total > bytes_max
            && let Some(index) = uploads.iter().position(|(upload, _)| selected(upload))
            && let Some((upload, bytes)) = uploads.remove(index)
        {
            total -= bytes;
            evicted.push(upload);
        }
        evicted
    }
}

/// Finds the user or agent with the most interrupted uploads, and returns the position of its oldest upload.
fn oldest_of_busiest_sender(uploads: &VecDeque<(Partial, u64)>) -> Option<usize> {
    // Each sender's number of uploads and the index of its oldest. `Reverse` makes the older upload win a tie.
    let mut senders = BTreeMap::new();
    for (index, (upload, _)) in uploads.iter().enumerate() {
        let sender = (upload.user, upload.uploader.map(|(agent, _)| agent));
        let (count, _) = senders.entry(sender).or_insert((0_usize, Reverse(index)));
        *count += 1;
    }
    senders.into_values().max().map(|(_, Reverse(oldest))| oldest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROJECT: ProjectId = ProjectId(4);
    const ROOM: UploadLimit = UploadLimit { bytes: 100, blobs: 2 };

    #[test]
    fn concurrent_writes_share_the_room() {
        let mut unrecorded = Unrecorded::default();
        let mut reserve_quota = |project, write, bytes| {
            unrecorded.reserve_quota(Account::Project(project), write, UploadLimit::one_blob(bytes), ROOM)
        };
        assert_eq!(reserve_quota(PROJECT, 1, 101), Err(Denied::TooLarge));
        assert_eq!(reserve_quota(PROJECT, 1, 50), Ok(50));
        assert_eq!(reserve_quota(PROJECT, 1, 60), Ok(40), "a write may grow");
        assert_eq!(reserve_quota(PROJECT, 2, 41), Err(Denied::Contended));
        assert_eq!(reserve_quota(PROJECT, 2, 10), Ok(30));
        assert_eq!(reserve_quota(PROJECT, 3, 1), Err(Denied::Contended), "the number of blobs is limited too");
        assert_eq!(reserve_quota(ProjectId(5), 4, 100), Ok(0));
        unrecorded.release(Account::Project(PROJECT), 1);
        assert_eq!(unrecorded.reserve_quota(Account::Project(PROJECT), 3, UploadLimit::one_blob(90), ROOM), Ok(0));
    }

    #[test]
    fn oldest_interrupted_uploads_are_evicted() {
        let mut unrecorded = Unrecorded::default();
        let upload = |number| Partial {
            project: PROJECT,
            user: None,
            uploader: None,
            digest: Digest([1; 32]),
            part: Some(Part { number, blob_bytes: None }),
        };
        (0..INTERRUPTED_MAX as u64 + 2).for_each(|number| unrecorded.set_interrupted(upload(number), 10));
        unrecorded.set_interrupted(upload(0), 0);
        assert_eq!(unrecorded.evict(PROJECT, u64::MAX, |_| true), [upload(1)]);
        assert_eq!(unrecorded.evict(PROJECT, 10 * INTERRUPTED_MAX as u64 - 11, |_| true), [upload(2), upload(3)]);
        assert_eq!(
            unrecorded.evict(PROJECT, 10, |found| matches!(found.part, Some(Part { number: 7 | 9, .. }))),
            [upload(7)]
        );
    }

    #[test]
    fn many_tiny_uploads_do_not_evict_those_of_a_colleague() {
        let mut unrecorded = Unrecorded::default();
        let first =
            Partial { project: PROJECT, user: Some(UserId(5)), uploader: None, digest: Digest([1; 32]), part: None };
        let tiny = |number| Partial { user: Some(UserId(6)), part: Some(Part { number, blob_bytes: None }), ..first };
        unrecorded.set_interrupted(first, 1000);
        (0..INTERRUPTED_MAX as u64).for_each(|number| unrecorded.set_interrupted(tiny(number), 1));
        assert_eq!(unrecorded.evict(PROJECT, u64::MAX, |_| true), [tiny(0)]);
    }

    #[test]
    fn uploads_are_recognised_after_a_restart() {
        let lease = LeaseId { job: forge_event::JobId(7), shard: 3, attempt: 1 };
        for (user, uploader) in [(None, None), (Some(UserId(5)), None), (None, Some((AgentId(9), lease)))] {
            for part in [None, Some(Part { number: 5, blob_bytes: None }), Part::all(100).last()] {
                let upload = Partial { project: PROJECT, user, uploader, digest: Digest([1; 32]), part };
                assert_eq!(Partial::parse(&upload.owner(), upload.digest), Some(upload));
            }
        }
    }
}
