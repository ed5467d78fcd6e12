//! Accounts for the bytes on this node's disk that the log does not know yet: blobs being written, and interrupted
//! uploads. Pure.

use forge_event::{Digest, LeaseId, ProjectId};
use forge_projections::adapter::UploadLimit;
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of interrupted uploads that are kept for one project.
const INTERRUPTED_MAX: usize = 64;

/// What a write counts against.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Account {
    Project(ProjectId),
    Attempt(LeaseId),
}

/// Why a claim was denied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Denied {
    /// It does not fit even by itself.
    TooLarge,
    /// It would fit without the other writes in progress.
    Contended,
}

#[derive(Debug, Default)]
pub struct Claims {
    write_count: u64,
    /// Keyed by account and write.
    active: BTreeMap<(Account, u64), UploadLimit>,
    /// The digests and sizes of each project's interrupted uploads, oldest first.
    interrupted: BTreeMap<ProjectId, VecDeque<(Digest, u64)>>,
}

impl Claims {
    /// Returns the number that identifies a new write.
    pub fn next_write(&mut self) -> u64 {
        self.write_count += 1;
        self.write_count
    }

    /// Sets a write's claim, if it fits into `room` along with the others. Returns the bytes that remain unclaimed.
    pub fn claim(
        &mut self,
        account: Account,
        write: u64,
        wanted: UploadLimit,
        room: UploadLimit,
    ) -> Result<u64, Denied> {
        let others = self.active.range((account, 0)..=(account, u64::MAX)).filter(|((_, other), _)| *other != write);
        let free = others.fold(room, |free, (_, claim)| UploadLimit {
            bytes: free.bytes.saturating_sub(claim.bytes),
            blobs: free.blobs.saturating_sub(claim.blobs),
        });
        let fits = |limit: UploadLimit| wanted.bytes <= limit.bytes && wanted.blobs <= limit.blobs;
        if !fits(free) {
            return Err(if fits(room) { Denied::Contended } else { Denied::TooLarge });
        }
        self.active.insert((account, write), wanted);
        Ok(free.bytes - wanted.bytes)
    }

    pub fn release(&mut self, account: Account, write: u64) {
        self.active.remove(&(account, write));
    }

    /// Sets the size of an interrupted upload. With 0 it is forgotten, because it has been resumed or completed.
    pub fn set_interrupted(&mut self, project: ProjectId, digest: Digest, bytes: u64) {
        let uploads = self.interrupted.entry(project).or_default();
        uploads.retain(|(known, _)| *known != digest);
        uploads.extend((bytes > 0).then_some((digest, bytes)));
    }

    /// Forgets a project's oldest interrupted uploads until the rest fit into `bytes_max`, and returns them for deletion.
    pub fn evict(&mut self, project: ProjectId, bytes_max: u64) -> Vec<Digest> {
        let Some(uploads) = self.interrupted.get_mut(&project) else { return Vec::new() };
        let mut total: u64 = uploads.iter().map(|(_, bytes)| bytes).sum();
        let mut evicted = Vec::new();
        while (total > bytes_max || uploads.len() > INTERRUPTED_MAX)
            && let Some((digest, bytes)) = uploads.pop_front()
        {
            total -= bytes;
            evicted.push(digest);
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROJECT: ProjectId = ProjectId(4);
    const ROOM: UploadLimit = UploadLimit { bytes: 100, blobs: 2 };

    #[test]
    fn concurrent_writes_share_the_room() {
        let mut claims = Claims::default();
        let mut claim =
            |project, write, bytes| claims.claim(Account::Project(project), write, UploadLimit::one_blob(bytes), ROOM);
        assert_eq!(claim(PROJECT, 1, 101), Err(Denied::TooLarge));
        assert_eq!(claim(PROJECT, 1, 50), Ok(50));
        assert_eq!(claim(PROJECT, 1, 60), Ok(40), "a write may grow");
        assert_eq!(claim(PROJECT, 2, 41), Err(Denied::Contended));
        assert_eq!(claim(PROJECT, 2, 10), Ok(30));
        assert_eq!(claim(PROJECT, 3, 1), Err(Denied::Contended), "the number of blobs is limited too");
        assert_eq!(claim(ProjectId(5), 4, 100), Ok(0));
        claims.release(Account::Project(PROJECT), 1);
        assert_eq!(claims.claim(Account::Project(PROJECT), 3, UploadLimit::one_blob(90), ROOM), Ok(0));
    }

    #[test]
    fn oldest_interrupted_uploads_are_evicted() {
        let mut claims = Claims::default();
        let digest = |number: usize| Digest([number as u8; 32]);
        (0..INTERRUPTED_MAX + 2).for_each(|number| claims.set_interrupted(PROJECT, digest(number), 10));
        claims.set_interrupted(PROJECT, digest(0), 0);
        assert_eq!(claims.evict(PROJECT, u64::MAX), [digest(1)]);
        assert_eq!(claims.evict(PROJECT, 10 * INTERRUPTED_MAX as u64 - 11), [digest(2), digest(3)]);
    }
}
