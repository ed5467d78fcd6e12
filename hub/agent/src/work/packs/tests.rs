//! Tests of when packs are uploaded and of what they contain, against a minimal HTTP server.

use super::*;
use crate::attempt::{Attempt, Contents, OutputFile, Stream};
use crate::blobs::ShardBlobs;
use crate::blobs::tests::Rig;
use forge_adapters::command::TreeEntry;
use forge_adapters::command::{Slice, TaskResult};
use forge_event::{Digest, LeaseId};
use forge_kernels::host::Stop;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const JOB: JobId = JobId(7);
const LOG_BYTES_MAX: u64 = 300_000;

/// Returns a task that has printed `stdout` and left a file for each of `outputs`.
fn finished(blobs: ShardBlobs, shard: u32, stdout: &[u8], outputs: &[&[u8]]) -> Option<Finished> {
    let attempt = Attempt::new(LeaseId { job: JOB, shard, attempt: 1 }, Some(blobs));
    attempt.capture(LOG_BYTES_MAX).of(Stream::Stdout).append(stdout).expect("append");
    let output = |(number, bytes): (usize, &&[u8])| {
        let mut file = tempfile::tempfile().expect("create a file");
        file.write_all(bytes).expect("write");
        let contents = Contents::File { file, bytes: bytes.len() as u64, digest: None };
        OutputFile { entry: TreeEntry::of_blob(number.to_string(), Digest::default(), 0), contents }
    };
    attempt.attach(outputs.iter().enumerate().map(output).collect());
    Finished::of(&attempt, &TaskResult::default().encode(), Instant::now()).expect("it is a task")
}

fn member(blobs: ShardBlobs, shard: u32, stdout: &[u8], outputs: &[&[u8]]) -> Member {
    let task = finished(blobs, shard, stdout, outputs).filter(Finished::is_small).expect("it has a little to upload");
    task.into_member().expect("read its files")
}

/// Returns what the slices of a result refer to, among the blobs that were uploaded.
fn contents(rig: &Rig, result: &[u8]) -> Vec<Vec<u8>> {
    let uploads = rig.uploads();
    let read = |&Slice { digest, offset, bytes }: &Slice| {
        let blob = uploads.iter().find(|blob| Digest::of(blob) == digest).expect("the blob was uploaded");
        blob[offset as usize..][..bytes as usize].to_vec()
    };
    TaskResult::decode(result).expect("a result").slices().map(read).collect()
}

#[test]
fn small_tasks_share_one_blob_and_empty_ones_need_none() {
    let rig = Rig::empty();
    assert!(finished(rig.shard(), 0, b"", &[]).is_none());
    let empty = upload(vec![member(rig.shard(), 0, b"", &[b""])]);
    assert!(empty[0].1.is_ok() && rig.uploads().is_empty());
    let results =
        upload(vec![member(rig.shard(), 2, b"two", &[b"", b"x"]), member(rig.shard(), 1, b"one", &[b"file"])]);
    let found = results.into_iter().map(|(lease, result)| (lease.shard, contents(&rig, &result.expect("stored"))));
    let expected = [(1, vec![b"one".to_vec(), b"file".to_vec()]), (2, vec![b"two".to_vec(), b"x".to_vec()])];
    assert_eq!((found.collect::<Vec<_>>(), rig.uploads().len()), (expected.to_vec(), 1));
}

#[test]
fn large_file_is_a_blob_of_its_own() {
    let rig = Rig::empty();
    let printed = [vec![b'a'; 200_000], vec![b'z'; 200_000]].concat();
    let large = vec![7; (1 << 20) + 1];
    let task = finished(rig.shard(), 0, &printed, &[b"before", &large, b"after"]).expect("it has files");
    assert!(!task.is_small());
    let result = task.upload_alone().expect("stored");
    let kept = [vec![b'a'; 150_000], vec![b'z'; 150_000]].concat();
    assert!(contents(&rig, &result) == [kept, b"before".to_vec(), large.clone(), b"after".to_vec()]);
    assert!(rig.uploads().len() == 2 && rig.uploads().contains(&large));
    let log = TaskResult::decode(&result).and_then(|result| result.stdout).expect("a log");
    assert_eq!((log.omitted_at, log.omitted_bytes), (150_000, 100_000));
}

#[test]
fn value_follows_the_logs_or_is_a_blob_of_its_own() {
    let task = |rig: &Rig, value: &[u8]| {
        let attempt = Attempt::new(LeaseId { job: JOB, shard: 0, attempt: 1 }, Some(rig.shard()));
        attempt.capture(LOG_BYTES_MAX).of(Stream::Stdout).append(b"log").expect("append");
        attempt.attach_value(Contents::Bytes(value.to_vec()), Default::default());
        let result = TaskResult::default().encode();
        Finished::of(&attempt, &result, Instant::now()).expect("it is a task").expect("it has a value")
    };
    for (bytes, blobs) in [(300, 1), (300 << 10, 1), (1 << 20, 2)] {
        let rig = Rig::empty();
        let value = vec![7; bytes];
        let result = match task(&rig, &value) {
            task if task.is_small() => upload(vec![task.into_member().expect("read it")]).remove(0).1.expect("stored"),
            task => task.upload_alone().expect("stored"),
        };
        assert!(contents(&rig, &result) == [b"log".to_vec(), value] && rig.uploads().len() == blobs, "{bytes} bytes");
    }
}

#[test]
fn identical_large_files_do_not_share_a_blob() {
    let rig = Rig::empty();
    let large = vec![7; 1 << 20];
    // The two halves are small enough to be packed into one blob, which then has the same contents as each large file.
    // All three blobs must still get different digests.
    let (first, second) = large.split_at(large.len() / 2);
    let files: [&[u8]; 4] = [first, second, &large, &large];
    let result = finished(rig.shard(), 0, b"", &files).expect("it has files").upload_alone().expect("stored");
    assert!(contents(&rig, &result) == files);
    let result = TaskResult::decode(&result).expect("a result");
    let digests = std::collections::BTreeSet::from_iter(result.slices().map(|slice| slice.digest));
    assert_eq!(digests.len(), 3);
}

#[test]
fn pack_moves_to_another_lease_if_its_own_ends_during_the_upload() {
    let rig = Rig::empty();
    let (stalled, connections) = Rig::stalled();
    let cancelled = Arc::new(AtomicBool::new(false));
    let first = member(stalled.shard().cancelled_by(cancelled.clone()), 0, b"lost", &[]);
    let gone = member(rig.shard().cancelled_by(Arc::new(true.into())), 2, b"unwanted", &[]);
    let members = vec![first, member(rig.shard(), 1, b"kept", &[]), gone];
    let uploading = std::thread::spawn(move || upload(members));
    let _connection = connections.recv().expect("the upload starts under the first lease");
    cancelled.store(true, Ordering::Relaxed);
    let results = uploading.join().expect("no panic");
    assert_eq!(contents(&rig, results[1].1.as_ref().expect("stored")), [b"kept"]);
    assert_eq!((&results[2].1, rig.uploads()), (&Err(Stop::Cancelled), vec![b"lostkept".to_vec()]));
}

#[test]
fn pack_is_ready_when_it_is_due_or_full_or_complete() {
    let rig = Rig::empty();
    let mut packs = Packs::default();
    let take = |packs: &mut Packs, now, has_more| packs.take_ready(now, |_| has_more).map(|(_, pack)| pack.len());
    let first = member(rig.shard(), 0, b"x", &[]);
    let started = first.started;
    packs.add(first);
    assert_eq!((take(&mut packs, started, true), packs.next_due()), (None, Some(started + WAIT)));
    assert_eq!(take(&mut packs, started + WAIT, true), Some(1));
    (1..=18).for_each(|shard| packs.add(member(rig.shard(), shard, &vec![0; FULL_BYTES / 16], &[])));
    assert_eq!(
        (take(&mut packs, started, false), packs.next_due()),
        (None, Some(started + 2 * WAIT)),
        "it waits a while"
    );
    packs.uploaded(JOB);
    assert_eq!(take(&mut packs, started, true), Some(16));
    packs.uploaded(JOB);
    assert_eq!([true, false].map(|has_more| take(&mut packs, started, has_more)), [None, Some(2)]);
    packs.uploaded(JOB);
    assert!(packs.jobs.is_empty());
}
