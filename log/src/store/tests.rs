//! Tests the store against openraft's conformance suite, power failures and bit flips.

#[path = "../../tests/support/disk.rs"]
mod disk;

use super::{LogStore, create};
use crate::apply::{AppliedProgress, Applier};
use crate::files::{Files, RealFiles};
use crate::machine::{CommittedBatch, StateMachine};
use crate::options::{Disk, Executor, Options};
use crate::types::{Entry, Payload, Types, Vote, log_id};
use disk::VirtualDisk;
use forge_event::{Head, NodeId};
use openraft::alias::OneshotReceiverOf;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, StorageError};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

struct Nothing;

impl StateMachine for Nothing {
    fn head(&self) -> Head {
        Head::default()
    }
    fn fold(&self, _batches: &[Arc<CommittedBatch>]) -> Result<(), String> {
        Ok(())
    }
    fn freeze(&self) -> crate::FrozenState {
        Box::new(|_| Ok(()))
    }
    fn restore(&self, _state: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
    fn export_projection(&self, _out: &mut dyn io::Write) -> io::Result<()> {
        Ok(())
    }
    fn import_projection(&self, _dump: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the store in `folder`, creating it if necessary.
fn disk_in(folder: &Path) -> Disk {
    let path = folder.join("raft.redb");
    if !path.exists() {
        create(&path, 1, None).expect("a new store");
    }
    Disk::File(path)
}

fn options(disk: Disk, folder: &Path, executor: Executor) -> Options {
    Options { disk, executor, reserve_bytes: 0, ..Options::production(NodeId(1), folder.to_owned()) }
}

fn open_store(disk: Disk, folder: &Path, executor: Executor) -> io::Result<LogStore> {
    LogStore::open(&options(disk, folder, executor), watch::Sender::new(None))
}

fn inline() -> Executor {
    Executor::Inline { wait_for_disk: Arc::new(|| Box::pin(tokio::time::sleep(Duration::from_micros(200)))) }
}

struct Build;

impl StoreBuilder<Types, LogStore, Applier, tempfile::TempDir> for Build {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, Applier), StorageError<Types>> {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let disk = disk_in(folder.path());
        let store = open_store(disk, folder.path(), Executor::Threads).expect("a new store opens");
        let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
        let fault = watch::Sender::new(None);
        let machine = Arc::new(Nothing);
        let applier = Applier::new(machine, store.clone(), files, Executor::Threads, AppliedProgress::new(64), fault);
        Ok((folder, store, applier))
    }
}

#[tokio::test]
async fn store_passes_openrafts_suite() {
    Suite::<Types, LogStore, Applier, Build, tempfile::TempDir>::test_all(Build).await.expect("the suite passes");
}

/// Returns `full` if `FORGE_FULL=1`, and `few` otherwise.
fn rounds(few: u64, full: u64) -> u64 {
    if forge_test_support::is_full() { full } else { few }
}

fn entry(term: u64, index: u64, rng: &mut StdRng) -> Entry {
    let mut bytes = vec![0; rng.random_range(1..4000)];
    rng.fill(&mut bytes[..]);
    Entry::new(log_id(term, index), EntryPayload::Normal(Payload(bytes.into())))
}

/// What a correct store must still contain after a power failure.
#[derive(Default)]
struct Model {
    term: u64,
    /// Acknowledged entries. A truncation removes them as soon as it is requested, because it may or may not persist.
    acknowledged: BTreeMap<u64, Entry>,
    /// All entries that were ever appended at an index.
    written: BTreeMap<u64, Vec<Entry>>,
    vote: Option<Vote>,
    /// A vote whose write was never acknowledged.
    unacknowledged: Option<Vote>,
    next: u64,
    purged: Option<u64>,
}

async fn append(store: &mut LogStore, entries: Vec<Entry>) -> OneshotReceiverOf<Types, io::Result<()>> {
    let (done, outcome) = Types::oneshot();
    // An error means that the power is off, in which case the callback is dropped.
    let _ = store.append(entries, IOFlushed::signal(done)).await;
    outcome
}

/// Exercises the store until the power fails. Returns the number of acknowledged appends.
async fn work(store: &mut LogStore, disk: &VirtualDisk, model: &mut Model, rng: &mut StdRng) -> u64 {
    let mut acknowledged = 0;
    while !disk.is_dead() {
        match rng.random_range(0..12) {
            0 => {
                model.term += 1;
                let vote =
                    Vote::from(crate::encoding::EncodedVote { term: model.term, node: 1, committed: rng.random() });
                model.unacknowledged = Some(vote);
                if store.save_vote(&vote).await.is_ok() {
                    model.vote = model.unacknowledged.take();
                }
            }
            1 if model.next > 3 => {
                let first = model.purged.map_or(0, |p| p + 1);
                let keep = rng.random_range(first..=model.next);
                let last = keep.checked_sub(1).and_then(|i| model.written.get(&i)?.last().map(|e| e.log_id));
                if keep > first {
                    model.acknowledged.split_off(&keep);
                    model.next = model.next.min(keep);
                    model.term += 1;
                    let _ = store.truncate_after(last).await;
                }
            }
            2 if model.next > 20 => {
                let first = model.purged.map_or(0, |p| p + 1);
                let upto = first + (model.next - first) / 3;
                if let Some(entry) = model.acknowledged.get(&upto) {
                    let id = entry.log_id;
                    model.purged = Some(upto);
                    model.acknowledged = model.acknowledged.split_off(&(upto + 1));
                    let _ = store.purge(id).await;
                }
            }
            _ => {
                let mut waiting = Vec::new();
                for _ in 0..rng.random_range(1..4) {
                    let count = rng.random_range(1..6);
                    let term = model.term;
                    let entries: Vec<Entry> = (0..count).map(|i| entry(term, model.next + i, rng)).collect();
                    for entry in &entries {
                        model.written.entry(entry.index()).or_default().push(entry.clone());
                    }
                    model.next += count;
                    waiting.push((entries.clone(), append(store, entries).await));
                }
                for (entries, outcome) in waiting {
                    if matches!(outcome.await, Ok(Ok(()))) {
                        acknowledged += 1;
                        model.acknowledged.extend(entries.into_iter().map(|e| (e.index(), e)));
                    }
                }
            }
        }
    }
    acknowledged
}

/// Checks that every acknowledged entry is present, with no gaps and no entries that were never appended.
async fn check(store: &mut LogStore, model: &mut Model, seed: u64) {
    let vote = store.read_vote().await.expect("the vote is readable");
    assert!(vote == model.vote || vote == model.unacknowledged, "seed {seed}: vote {vote:?}");
    model.vote = vote;
    model.unacknowledged = None;
    let state = store.get_log_state().await.expect("read the log state");
    let purged = state.last_purged_log_id.map(|id| id.index());
    assert!(purged <= model.purged, "seed {seed}: purged more than requested");
    model.purged = purged;
    let entries = store.try_get_log_entries(..).await.expect("every record verifies");
    let first = purged.map_or(0, |p| p + 1);
    for (i, entry) in entries.iter().enumerate() {
        assert_eq!(entry.index(), first + i as u64, "seed {seed}: gap in the log");
        let known = model.written.get(&entry.index()).is_some_and(|all| all.contains(entry));
        assert!(known, "seed {seed}: entry {} was never written", entry.index());
    }
    for (index, wanted) in &model.acknowledged {
        let found = index.checked_sub(first).and_then(|i| entries.get(i as usize));
        assert_eq!(found, Some(wanted), "seed {seed}: acknowledged entry {index} was lost");
    }
    model.next = first + entries.len() as u64;
    model.acknowledged = entries.into_iter().map(|e| (e.index(), e)).collect();
    model.term += 1;
}

#[tokio::test]
async fn commit_index_is_restored_only_if_its_entry_is_in_the_log() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let open = || open_store(disk_in(folder.path()), folder.path(), Executor::Threads);
    let rng = &mut StdRng::seed_from_u64(1);
    for (recorded, counts) in [(log_id(1, 2), true), (log_id(2, 2), false), (log_id(1, 3), false)] {
        let mut store = open().expect("the store opens");
        if store.get_log_state().await.expect("read the log state").last_log_id.is_none() {
            let entries = (0..3).map(|i| entry(1, i, rng)).collect();
            append(&mut store, entries).await.await.expect("the callback is invoked").expect("the write succeeds");
        }
        store.save_committed(Some(recorded)).await.expect("save the commit index");
        // The commit index reaches the disk only together with another change, so save a vote to force a write.
        store
            .save_vote(&Vote::from(crate::encoding::EncodedVote { term: 9, node: 1, committed: false }))
            .await
            .expect("the write succeeds");
        store.close().await;
        let mut store = open().expect("the store opens");
        assert_eq!(store.read_committed().await.expect("read"), counts.then_some(recorded));
        store.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_entries_survive_power_failures() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let cuts = rounds(200, 2_000);
    let mut cut = 0;
    let mut seed = 0;
    let mut acknowledged = 0;
    while cut < cuts {
        seed += 1;
        let mut rng = StdRng::seed_from_u64(seed);
        let disk = VirtualDisk::new(seed);
        let mut model = Model::default();
        let path = folder.path().join(seed.to_string());
        // Create the store without failures; on real files, `create` makes this step atomic.
        let store = open_store(Disk::Backend(Arc::new(disk.clone())), &path, inline()).expect("open a new store");
        store.close().await;
        for _ in 0..4 {
            // Half of the failures come early, so that many of them interrupt recovery from the previous one.
            disk.cut_after(if rng.random() { rng.random_range(0..40) } else { rng.random_range(0..400) });
            let opened = open_store(Disk::Backend(Arc::new(disk.clone())), &path, inline());
            if let Ok(mut store) = opened {
                check_when_alive(&mut store, &disk, &mut model, seed).await;
                acknowledged += work(&mut store, &disk, &mut model, &mut rng).await;
                store.close().await;
            } else {
                assert!(disk.is_dead(), "seed {seed}: the store does not open: {:?}", opened.err());
            }
            let _ = std::fs::remove_file(path.join(super::POISON_FILE));
            disk.restart();
            cut += 1;
        }
        let mut store = open_store(Disk::Backend(Arc::new(disk.clone())), &path, inline())
            .unwrap_or_else(|error| panic!("seed {seed}: the store does not open: {error}"));
        check(&mut store, &mut model, seed).await;
        store.close().await;
    }
    assert!(acknowledged > cuts, "too few appends between failures: {acknowledged}");
}

async fn check_when_alive(store: &mut LogStore, disk: &VirtualDisk, model: &mut Model, seed: u64) {
    if !disk.is_dead() {
        check(store, model, seed).await;
    }
}

/// Builds a store with 60 entries and a vote. Unless `closed`, the last entries are only in the journal, as after a
/// crash.
async fn filled_disk(folder: &Path, closed: bool) -> (VirtualDisk, Vec<Entry>) {
    let disk = VirtualDisk::new(1);
    let mut rng = StdRng::seed_from_u64(1);
    let mut written = Vec::new();
    let mut store = open_store(Disk::Backend(Arc::new(disk.clone())), folder, inline()).expect("open a new store");
    let vote = Vote::from(crate::encoding::EncodedVote { term: 3, node: 1, committed: true });
    store.save_vote(&vote).await.expect("the vote is saved");
    for index in 0..60 {
        let entry = entry(3, index, &mut rng);
        written.push(entry.clone());
        append(&mut store, vec![entry]).await.await.expect("the callback is invoked").expect("the write succeeds");
    }
    let crashed = disk.image();
    store.close().await;
    (if closed { disk } else { crashed }, written)
}

#[tokio::test(start_paused = true)]
async fn bit_flips_never_yield_wrong_data() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    for closed in [true, false] {
        let (disk, written) = filled_disk(folder.path(), closed).await;
        let mut rng = StdRng::seed_from_u64(2);
        let mut found = 0;
        for round in 0..rounds(500, 5_000) {
            let image = disk.image();
            image.flip(rng.random());
            let path = folder.path().join("flipped");
            let _ = std::fs::remove_file(path.join(super::POISON_FILE));
            let opened =
                catch_unwind(AssertUnwindSafe(|| open_store(Disk::Backend(Arc::new(image.clone())), &path, inline())));
            let Ok(Ok(mut store)) = opened else {
                found += 1;
                continue;
            };
            let vote = store.read_vote().await.expect("the vote was verified when the store opened");
            assert_eq!(vote.map(|v| v.leader_id.term), Some(3), "round {round}");
            match store.try_get_log_entries(..).await {
                Err(_) => found += 1,
                // A corrupt last batch is indistinguishable from a torn write, and is discarded.
                Ok(entries) if !closed && entries.len() + 1 == written.len() => {
                    assert_eq!(entries, written[..entries.len()], "round {round}");
                }
                Ok(entries) => assert_eq!(entries, written, "round {round}"),
            }
            store.close().await;
        }
        assert!(found > 0, "no bit flip was detected");
    }
}

#[tokio::test]
async fn store_without_its_journal_does_not_open() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let open = || open_store(disk_in(folder.path()), folder.path(), Executor::Threads);
    open().expect("a new store opens").close().await;
    std::fs::remove_file(folder.path().join("raft.journal")).expect("remove the journal");
    assert_eq!(open().map(drop).map_err(|e| e.kind()), Err(io::ErrorKind::InvalidData));
}

#[tokio::test]
async fn uncached_entries_are_read_from_disk() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let open = || {
        let disk = disk_in(folder.path());
        open_store(disk, folder.path(), Executor::Threads).expect("the store opens")
    };
    let mut rng = StdRng::seed_from_u64(2);
    let entries: Vec<Entry> = (0..500).map(|i| entry(1 + i / 100, i, &mut rng)).collect();
    let mut store = open();
    append(&mut store, entries.clone()).await.await.expect("the callback is invoked").expect("the write succeeds");
    store.close().await;
    let mut store = open();
    assert_eq!(store.try_get_log_entries(100..200).await.expect("read"), entries[100..200]);
    let keys = store.get_key_log_ids(log_id(1, 50)..=log_id(5, 450)).await.expect("read the log IDs");
    let expected = [log_id(1, 99), log_id(2, 199), log_id(3, 299), log_id(4, 399), log_id(5, 450)];
    assert_eq!(keys, expected);
    store.purge(log_id(2, 150)).await.expect("purge");
    assert_eq!(store.slice(0, 1_000).expect("read").first().map(RaftEntry::index), Some(151));
    store.close().await;
}

#[tokio::test]
async fn no_entries_are_lost_in_a_crash_between_flushes() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let crashed = tempfile::tempdir().expect("create a temporary directory");
    let flushes = Arc::new(AtomicU64::new(0));
    let seen = flushes.clone();
    let mut settings = options(disk_in(folder.path()), folder.path(), Executor::Threads);
    settings.on_fsync = Some(Arc::new(move |_, entries| {
        seen.fetch_add(u64::from(entries == 0), Ordering::Relaxed);
    }));
    let mut store = LogStore::open(&settings, watch::Sender::new(None)).expect("a new store opens");
    let mut rng = StdRng::seed_from_u64(3);
    let mut written = Vec::new();
    // About 130 KB per round, which in total exceeds both halves of the journal.
    for round in 0..90 {
        let entries: Vec<Entry> = (0..64).map(|n| entry(1, round * 64 + n, &mut rng)).collect();
        written.extend(entries.clone());
        append(&mut store, entries).await.await.expect("the callback is invoked").expect("the write succeeds");
        if round == 24 {
            let flushed = async {
                while flushes.load(Ordering::Relaxed) == 0 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            let flushed = tokio::time::timeout(Duration::from_secs(20), flushed).await;
            assert!(flushed.is_ok(), "the journal exceeded the threshold but was not flushed");
        }
        if round % 15 == 7 {
            // Simulate a crash by copying the files of the running store. Copy the journal first: a batch leaves it
            // only once it is in redb, so the two copies together miss nothing.
            for file in ["raft.journal", "raft.redb"] {
                std::fs::copy(folder.path().join(file), crashed.path().join(file)).expect("copy");
            }
            let opened = open_store(disk_in(crashed.path()), crashed.path(), Executor::Threads);
            let left = opened.expect("a crashed store opens");
            let mut read = Vec::new();
            while read.len() < written.len() {
                read.extend(left.slice(read.len() as u64, written.len() as u64).expect("read"));
            }
            assert!(read == written, "round {round}");
            left.close().await;
        }
    }
    store.close().await;
}

#[tokio::test]
async fn poisoned_store_does_not_reopen() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let open = || open_store(disk_in(folder.path()), folder.path(), Executor::Threads);
    let store = open().expect("a new store opens");
    store.fail("injected failure");
    store.close().await;
    assert!(open().is_err(), "a poisoned store was reopened");
}

#[tokio::test]
async fn read_after_close_does_not_poison_the_store() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let (disk, written) = filled_disk(folder.path(), true).await;
    let open = || open_store(Disk::Backend(Arc::new(disk.image())), folder.path(), inline());
    let store = open().expect("the store reopens");
    store.close().await;
    assert!(store.slice(0, 1).is_err(), "the entry is not cached, and the database is closed");
    let store = open().expect("the store is not poisoned");
    assert_eq!(store.slice(0, 1).expect("the entry is read")[0].log_id, written[0].log_id);
}

#[tokio::test]
async fn missing_locked_or_foreign_store_does_not_open() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let path = folder.path().join("raft.redb");
    create(&path, 1, Some([1; 32])).expect("a new store");
    let open = |public_key| {
        let disk = Disk::File(path.clone());
        let options = Options { public_key, ..options(disk, folder.path(), Executor::Threads) };
        LogStore::open(&options, watch::Sender::new(None))
    };
    let rejected = |opened: io::Result<LogStore>| {
        let error = opened.map(drop).expect_err("opening must fail");
        (error.kind(), error.to_string())
    };
    let store = open(Some([1; 32])).expect("it opens with its own key");
    let (kind, message) = rejected(open(Some([1; 32])));
    assert!(kind == io::ErrorKind::ResourceBusy && message.contains("another process"), "{message}");
    store.close().await;
    let (kind, message) = rejected(open(Some([2; 32])));
    assert!(kind == io::ErrorKind::InvalidData && message.contains("another node"), "{message}");
    std::fs::remove_file(&path).expect("remove");
    let (kind, message) = rejected(open(Some([1; 32])));
    assert!(kind == io::ErrorKind::NotFound && message.contains("raft.redb is missing"), "{message}");
    assert!(!path.exists(), "a missing store must not be recreated");
}

#[tokio::test]
async fn entries_are_not_history_if_they_stop_short_of_a_snapshot() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let mut store = open_store(disk_in(folder.path()), folder.path(), inline()).expect("a new store opens");
    let mut rng = StdRng::seed_from_u64(1);
    drop(append(&mut store, (0..4).map(|index| entry(1, index, &mut rng)).collect()).await);
    store.installed(3);
    assert!(store.holds_from(1), "the log reaches the snapshot");
    store.installed(4);
    assert!(!store.holds_from(1), "a deposed leader may have written the last entries");
    assert!(store.holds_from(5));
}
