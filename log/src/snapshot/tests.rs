//! Tests of the snapshot format and the snapshot directory.

use super::stream::{MAGIC, VERSION};
use super::*;
use crate::files::RealFiles;
use crate::golden::assert_golden;
use crate::types::{LogId, Membership, StoredMembership, log_id};
use forge_event::codec::frame;
use forge_event::{Head, Release, Version};
use openraft::impls::BasicNode;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

const BUILD: Version = Version { format: 7, release: Release { major: 1, minor: 2, patch: 3 } };

fn state_of(file: &SnapshotFile) -> Vec<u8> {
    let mut state = Vec::new();
    file.open().expect("open").section(|data| data.read_to_end(&mut state)).expect("verify").expect("read");
    state
}

fn members(log_id: Option<LogId>, addresses: &[(u64, &str)]) -> StoredMembership {
    let voters = addresses.iter().map(|(node, _)| *node).collect();
    let nodes: BTreeMap<u64, BasicNode> =
        addresses.iter().map(|(node, address)| (*node, BasicNode::new(*address))).collect();
    StoredMembership::new(log_id, Membership::new(vec![voters], nodes).expect("all voters are nodes"))
}

/// The stream's layout is frozen, so this file must not change.
#[test]
fn snapshot_matches_the_golden_file() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let members = members(Some(log_id(1, 4)), &[(1, "a:1"), (2, "b:2")]);
    let head = Head { batches: 5, events: 9, digest: forge_event::Digest([3; 32]) };
    let head = SnapshotHead::new(BUILD, head, Some(log_id(3, 9)), members);
    let file = SnapshotFile::write(files.clone(), &head, |out| out.write_all(b"state")).expect("write");
    let bytes = files.read_at(&file.name, 0, 1 << 20).expect("read");
    assert_golden("snapshot.txt", &[("snapshot", bytes)]);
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
    let head = SnapshotHead::new(BUILD, Head::default(), Some(id), members);
    let file = SnapshotFile::write(files.clone(), &head, |out| out.write_all(&state)).expect("write");
    assert_eq!((file.verify().expect("read back"), state_of(&file)), (head, state));
    let good = files.read_at(&file.name, 0, 1 << 20).expect("read");
    let full = forge_test_support::is_full();
    for round in 0..if full { 10_000 } else { 1_000 } {
        let mut bad = good.clone();
        if round % 10 == 0 {
            bad.truncate(rng.random_range(0..good.len()));
        } else {
            bad[rng.random_range(0..good.len())] ^= 1 << rng.random_range(0..8);
        }
        std::fs::write(folder.path().join(&file.name), &bad).expect("overwrite");
        assert!(file.verify().is_err(), "round {round}");
    }
}

#[test]
fn end_of_a_section_is_withheld_if_its_chunks_were_reordered() {
    let state: Vec<u8> = (1..=3).flat_map(|byte| vec![byte; 256 * 1024]).collect();
    let mut bytes = Vec::new();
    let mut writer = SnapshotWriter::new(&mut bytes, BUILD, Head::default()).expect("write");
    writer.section(|out| out.write_all(&state)).expect("write");
    let read = |bytes: &[u8]| {
        let mut found = Vec::new();
        let verified = SnapshotReader::open(bytes).expect("open").section(|data| data.read_to_end(&mut found));
        (verified.is_ok(), found)
    };
    assert!(read(&bytes) == (true, state.clone()));

    let chunk = frame(1, &state[..256 * 1024]).len();
    let end = frame(255, &[0; 32]).len();
    let data = bytes.len() - end - 3 * chunk..bytes.len() - end;
    bytes[data].rotate_left(chunk);
    let (is_verified, found) = read(&bytes);
    assert!(!is_verified && found.len() < state.len(), "read {} bytes", found.len());
}

#[test]
fn only_the_same_and_later_formats_can_read_a_snapshot() {
    let mut bytes = Vec::new();
    SnapshotWriter::new(&mut bytes, BUILD, Head::default()).expect("write");
    let reader = SnapshotReader::open(bytes.as_slice()).expect("open");
    assert_eq!([6, 7, 8, 9].map(|format| reader.check_readable(format).is_ok()), [false, true, true, true]);
    let error = reader.check_readable(6).expect_err("the format is too new");
    assert!(error.to_string().ends_with("(cluster format 6); use 1.2.3"), "{error}");
}

#[test]
fn historical_snapshots_are_bounded_and_evenly_spread() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    for n in 1..=100 {
        let events = Head { events: n * 10, ..Head::default() };
        let head = SnapshotHead::new(BUILD, events, Some(log_id(1, n)), members(None, &[(1, "a")]));
        let file = SnapshotFile::write(files.clone(), &head, |out| out.write_all(&[n as u8])).expect("write");
        remove_older(&files, &file).expect("remove");
    }
    assert_eq!(files.list(FOLDER).expect("list").len(), HISTORY_MAX + 2);
    let state =
        |after, upto| between(&files, EventIndex(after), EventIndex(upto)).expect("read").as_ref().map(state_of);
    assert_eq!(state(0, 5000), Some(vec![100]));
    for upto in (200..=1000).step_by(100) {
        let found = state(0, upto).map(|state| u64::from(state[0]) * 10);
        assert!(found.is_some_and(|events| events <= upto && events + 200 > upto), "{upto}: {found:?}");
    }
    assert_eq!(state(1000, 2000), None);
    make_room(&files, u64::MAX).expect("remove");
    assert_eq!(files.list(FOLDER).expect("list").len(), 2, "only the two newest snapshots should survive a full disk");
}

#[test]
fn corrupt_snapshot_falls_back_to_the_previous_one() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    check(&files, None).expect("a new node needs no snapshot");
    assert!(check(&files, Some(3)).is_err(), "a purged log requires a snapshot");
    let write = |index| {
        let head = SnapshotHead::new(BUILD, Head::default(), Some(log_id(1, index)), members(None, &[(1, "a")]));
        SnapshotFile::write(files.clone(), &head, |out| out.write_all(b"state")).expect("write")
    };
    let older = write(10);
    let newer = write(20);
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
    assert!(error.contains("format version 3 (this build supports version 4)"), "{error}");
    assert_eq!(files.list(FOLDER).expect("list"), ["1.snapshot"]);
}
