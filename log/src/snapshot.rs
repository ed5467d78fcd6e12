//! Snapshot files: a serialized state and its position in the log.
//!
//! ```text
//! frame, version 2   SnapshotHead
//! state              the serialized state, `state_bytes` long
//! 32 bytes           BLAKE3 of everything before
//! ```

use crate::encoding::{check_format, from_bytes, to_bytes};
use crate::files::Files;
use crate::types::{LogId, StoredMembership, term_of};
use forge_event::codec::{FRAME_HEADER_BYTES, frame, unframe};
use forge_event::{EventIndex, Head};
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;

pub const FOLDER: &str = "snapshots";
const VERSION: u8 = 2;
const MAGIC: [u8; 8] = *b"FORGESNP";
const HEAD_BYTES_MAX: usize = 1 << 20;
const DIGEST_BYTES: usize = 32;
/// Limits on the number and total size of the snapshots retained for historical queries.
const HISTORY_MAX: usize = 16;
const HISTORY_BYTES_MAX: u64 = 1 << 30;
/// Historical snapshots are deleted when free disk space falls below this.
const HISTORY_FREE_BYTES_MIN: u64 = 4 << 30;
/// Bytes per read call.
const READ_BYTES: usize = 1 << 20;

/// The header of a snapshot file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotHead {
    magic: [u8; 8],
    /// The last entry that was applied to the state.
    pub log_id: Option<LogId>,
    pub members: StoredMembership,
    /// The chain head after the last applied batch.
    pub head: Head,
    pub state_bytes: u64,
}

/// A snapshot on disk.
#[derive(Clone)]
pub struct SnapshotFile {
    pub files: Arc<dyn Files>,
    pub name: String,
}

impl SnapshotHead {
    pub fn new(log_id: Option<LogId>, members: StoredMembership, head: Head, state_bytes: u64) -> Self {
        SnapshotHead { magic: MAGIC, log_id, members, head, state_bytes }
    }
}

impl SnapshotFile {
    /// Writes a snapshot durably.
    pub fn write(files: Arc<dyn Files>, head: &SnapshotHead, state: &[u8]) -> io::Result<SnapshotFile> {
        assert_eq!(head.state_bytes, state.len() as u64, "the header must record the state's size");
        let (term, index) = head.log_id.map_or((0, 0), |id| (term_of(&id), id.index));
        let name = format!("{FOLDER}/{index:020}-{term:020}.snapshot");
        let head = frame(VERSION, &to_bytes(head));
        let mut hasher = blake3::Hasher::new();
        hasher.update(&head).update(state);
        let mut file = files.create(&name)?;
        file.write(&head)?;
        file.write(state)?;
        file.write(hasher.finalize().as_bytes())?;
        file.finish()?;
        Ok(SnapshotFile { files, name })
    }

    /// Whether the file is in the snapshot directory, as opposed to still being received.
    pub fn is_kept(&self) -> bool {
        self.name.starts_with(FOLDER)
    }

    /// Reads and verifies the whole snapshot.
    ///
    /// # Errors
    /// `InvalidData` if the file is corrupt, or `Unsupported` if it has a different format version.
    pub fn read(&self) -> io::Result<(SnapshotHead, Vec<u8>)> {
        let length = self.files.length(&self.name)?;
        let mut bytes = Vec::with_capacity(usize::try_from(length).map_err(io::Error::other)?);
        while (bytes.len() as u64) < length {
            let part = self.files.read_at(&self.name, bytes.len() as u64, READ_BYTES)?;
            if part.is_empty() {
                return Err(self.bad("file is truncated"));
            }
            bytes.extend_from_slice(&part);
        }
        let body = bytes.len().checked_sub(DIGEST_BYTES).ok_or_else(|| self.bad("file is truncated"))?;
        if blake3::hash(&bytes[..body]).as_bytes().as_slice() != &bytes[body..] {
            return Err(self.bad("checksum mismatch"));
        }
        let (head, head_bytes) = self.parse(&bytes[..body])?;
        if (body - head_bytes) as u64 != head.state_bytes {
            return Err(self.bad("state size does not match the header"));
        }
        bytes.truncate(body);
        bytes.drain(..head_bytes);
        Ok((head, bytes))
    }

    /// Reads and verifies only the header.
    ///
    /// # Errors
    /// See [`SnapshotFile::read`].
    pub fn head(&self) -> io::Result<SnapshotHead> {
        let start = self.files.read_at(&self.name, 0, HEAD_BYTES_MAX + FRAME_HEADER_BYTES)?;
        self.parse(&start).map(|(head, _)| head)
    }

    fn parse(&self, bytes: &[u8]) -> io::Result<(SnapshotHead, usize)> {
        let (version, payload, rest) = unframe(bytes, HEAD_BYTES_MAX).map_err(|error| self.bad(&error.to_string()))?;
        check_format(&self.name, version, VERSION)?;
        let head: SnapshotHead =
            from_bytes(payload, "a snapshot header").map_err(|error| self.bad(&error.to_string()))?;
        if head.magic != MAGIC {
            return Err(self.bad("invalid magic number"));
        }
        Ok((head, bytes.len() - rest.len()))
    }

    fn bad(&self, reason: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, format!("snapshot {} is corrupt: {reason}", self.name))
    }
}

/// The newest snapshot on disk.
pub fn newest(files: &Arc<dyn Files>) -> io::Result<Option<SnapshotFile>> {
    let names = files.list(FOLDER)?;
    let name = names.into_iter().rfind(|name| name.ends_with(".snapshot"));
    Ok(name.map(|name| SnapshotFile { files: files.clone(), name: format!("{FOLDER}/{name}") }))
}

/// Quarantines corrupt snapshots until the newest one is intact. `purged` is the last entry purged from the Raft log.
///
/// # Errors
/// `InvalidData` if no intact snapshot covers `purged`, in which case this node cannot restore its state.
pub fn check(files: &Arc<dyn Files>, purged: Option<u64>) -> io::Result<()> {
    let mut last_fault = format!("{FOLDER}/ contains no usable snapshot");
    while let Some(file) = newest(files)? {
        match file.read() {
            Ok((head, _)) if head.log_id.map(|id| id.index) >= purged => return Ok(()),
            Ok(_) => break,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::error!(%error, "quarantining a corrupt snapshot and falling back to the previous one");
                files.quarantine(&file.name)?;
                last_fault = error.to_string();
            }
            Err(error) => return Err(error),
        }
    }
    let Some(purged) = purged else { return Ok(()) };
    let text =
        format!("{last_fault}: the log was purged up to entry {purged}, and no local snapshot covers that entry");
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

/// Lists the snapshots before `keep`, except the most recent one, which may still be in transfer to a peer.
fn older(files: &Arc<dyn Files>, keep: &SnapshotFile) -> io::Result<Vec<String>> {
    let mut names: Vec<String> = files.list(FOLDER)?.into_iter().map(|name| format!("{FOLDER}/{name}")).collect();
    names.retain(|name| name < &keep.name);
    names.pop();
    Ok(names)
}

/// Thins out the snapshots before `keep` to fit the history limits. The survivors are spread across the log, so that
/// any past state can be replayed from a nearby one.
pub fn remove_older(files: &Arc<dyn Files>, keep: &SnapshotFile) -> io::Result<()> {
    let mut names = older(files, keep)?;
    let lengths: io::Result<Vec<u64>> = names.iter().map(|name| files.length(name)).collect();
    let mut lengths = lengths?;
    while names.len() > HISTORY_MAX || lengths.iter().sum::<u64>() > HISTORY_BYTES_MAX {
        let least = most_redundant(&names);
        files.remove(&names.remove(least))?;
        lengths.remove(least);
    }
    Ok(())
}

/// Returns the snapshot whose removal leaves the smallest gap.
fn most_redundant(names: &[String]) -> usize {
    let index =
        |name: &String| name[FOLDER.len() + 1..].split('-').next().and_then(|digits| digits.parse::<u64>().ok());
    let places: Vec<u64> = std::iter::once(0).chain(names.iter().map(|name| index(name).unwrap_or(0))).collect();
    let gaps = places.windows(3).map(|near| near[2] - near[0]).enumerate();
    gaps.min_by_key(|(_, gap)| *gap).map_or(0, |(at, _)| at)
}

/// Deletes the historical snapshots if disk space would be low after writing another `bytes`.
pub fn make_room(files: &Arc<dyn Files>, bytes: u64) -> io::Result<()> {
    let free = files.free_bytes().unwrap_or(u64::MAX);
    match newest(files)? {
        Some(keep) if free < HISTORY_FREE_BYTES_MIN.saturating_add(bytes) => {
            older(files, &keep)?.iter().try_for_each(|name| files.remove(name))
        }
        _ => Ok(()),
    }
}

/// Returns the state from the newest snapshot whose last event is after `after` and at most `upto`.
pub fn state_between(files: &Arc<dyn Files>, after: EventIndex, upto: EventIndex) -> io::Result<Option<Vec<u8>>> {
    for name in files.list(FOLDER)?.into_iter().rev().filter(|name| name.ends_with(".snapshot")) {
        let file = SnapshotFile { files: files.clone(), name: format!("{FOLDER}/{name}") };
        let events = file.head()?.head.events;
        if events <= after.0 {
            break;
        }
        if events <= upto.0 {
            return file.read().map(|(_, state)| Some(state));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::RealFiles;
    use crate::types::{Membership, log_id};
    use openraft::impls::BasicNode;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use std::collections::BTreeMap;

    fn members(log_id: Option<LogId>, addresses: &[(u64, &str)]) -> StoredMembership {
        let voters = addresses.iter().map(|(node, _)| *node).collect();
        let nodes: BTreeMap<u64, BasicNode> =
            addresses.iter().map(|(node, address)| (*node, BasicNode::new(*address))).collect();
        StoredMembership::new(log_id, Membership::new(vec![voters], nodes).expect("all voters are nodes"))
    }

    /// After a format change, raise `VERSION` and regenerate the file with `UPDATE_GOLDEN=1`.
    #[test]
    fn snapshot_matches_the_golden_file() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
        let members = members(Some(log_id(1, 4)), &[(1, "a:1"), (2, "b:2")]);
        let head = Head { batches: 5, events: 9, digest: forge_event::Digest([3; 32]) };
        let head = SnapshotHead::new(Some(log_id(3, 9)), members, head, 5);
        let file = SnapshotFile::write(files.clone(), &head, b"state").expect("write");
        let bytes = files.read_at(&file.name, 0, 1 << 20).expect("read");
        let line = format!("snapshot {}\n", forge_event::digest::hex(&bytes));
        let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/snapshot.txt");
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(golden, &line).expect("write the golden file");
        }
        assert_eq!(std::fs::read_to_string(golden).expect("read the golden file"), line);
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
        let members = members(None, &[(1, "a"), (2, "b")]);
        let mut rng = StdRng::seed_from_u64(1);
        let mut state = vec![0; 5_000];
        rng.fill(&mut state[..]);
        let id = log_id(3, 9);
        let head = SnapshotHead::new(Some(id), members, Head::default(), state.len() as u64);
        let file = SnapshotFile::write(files.clone(), &head, &state).expect("write");
        assert_eq!(file.read().expect("read back"), (head.clone(), state));
        assert_eq!(file.head().expect("read back"), head);
        let good = files.read_at(&file.name, 0, 1 << 20).expect("read");
        let full = std::env::var_os("FORGE_FULL").is_some_and(|v| v == "1");
        for round in 0..if full { 10_000 } else { 1_000 } {
            let mut bad = good.clone();
            if round % 10 == 0 {
                bad.truncate(rng.random_range(0..good.len()));
            } else {
                bad[rng.random_range(0..good.len())] ^= 1 << rng.random_range(0..8);
            }
            std::fs::write(folder.path().join(&file.name), &bad).expect("overwrite");
            assert!(file.read().is_err(), "round {round}");
        }
    }

    #[test]
    fn historical_snapshots_are_bounded_and_evenly_spread() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
        for n in 1..=100 {
            let events = Head { events: n * 10, ..Head::default() };
            let head = SnapshotHead::new(Some(log_id(1, n)), members(None, &[(1, "a")]), events, 1);
            let file = SnapshotFile::write(files.clone(), &head, &[n as u8]).expect("write");
            remove_older(&files, &file).expect("remove");
        }
        assert_eq!(files.list(FOLDER).expect("list").len(), HISTORY_MAX + 2);
        let state = |after, upto| state_between(&files, EventIndex(after), EventIndex(upto)).expect("read");
        assert_eq!(state(0, 5000), Some(vec![100]));
        for upto in (200..=1000).step_by(100) {
            let found = state(0, upto).map(|state| u64::from(state[0]) * 10);
            assert!(found.is_some_and(|events| events <= upto && events + 200 > upto), "{upto}: {found:?}");
        }
        assert_eq!(state(1000, 2000), None);
        make_room(&files, u64::MAX).expect("remove");
        assert_eq!(
            files.list(FOLDER).expect("list").len(),
            2,
            "only the two newest snapshots should survive a full disk"
        );
    }

    #[test]
    fn corrupt_snapshot_falls_back_to_the_previous_one() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
        check(&files, None).expect("a new node needs no snapshot");
        assert!(check(&files, Some(3)).is_err(), "a purged log requires a snapshot");
        let write = |index| {
            let head = SnapshotHead::new(Some(log_id(1, index)), members(None, &[(1, "a")]), Head::default(), 5);
            SnapshotFile::write(files.clone(), &head, b"state").expect("write")
        };
        let (older, newer) = (write(10), write(20));
        std::fs::write(folder.path().join(&newer.name), b"damaged").expect("overwrite");
        check(&files, Some(10)).expect("the previous snapshot covers entry 10");
        assert_eq!(newest(&files).expect("list").map(|file| file.name), Some(older.name));
        assert_eq!(files.list("quarantine").expect("list").len(), 1, "the corrupt file should be quarantined");
        let rejected = check(&files, Some(11)).expect_err("no snapshot covers entry 11");
        assert!(rejected.to_string().contains("entry 11"), "{rejected}");
    }

    #[test]
    fn snapshot_in_another_format_is_rejected_and_not_quarantined() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
        let bytes = frame(VERSION - 1, &MAGIC);
        let mut file = files.create(&format!("{FOLDER}/1.snapshot")).expect("create");
        file.write(&[&bytes[..], blake3::hash(&bytes).as_bytes()].concat()).expect("write");
        file.finish().expect("finish");
        let error = check(&files, None).expect_err("the format is unsupported").to_string();
        assert!(error.contains("format version 1 (this build supports version 2)"), "{error}");
        assert_eq!(files.list(FOLDER).expect("list"), ["1.snapshot"]);
    }
}
