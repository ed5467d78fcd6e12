//! Tests of what tasks attach and upload, against a minimal HTTP server.

use super::*;
use crate::attempt::{Attempt, Contents, OutputFile, Stream};
use crate::blobs::ShardBlobs;
use crate::blobs::tests::Rig;
use forge_event::{Digest, JobId, LeaseId};
use forge_tasks::command::TreeEntry;
use forge_tasks::command::{Slice, TaskResult};
use std::io::Write;

const JOB: JobId = JobId(7);
const LOG_BYTES_MAX: u64 = 300_000;

/// Returns a task that has printed `stdout` and left a file for each of `outputs`.
fn finished(blobs: ShardBlobs, stdout: &[u8], outputs: &[&[u8]]) -> Option<Finished> {
    let attempt = Attempt::new(LeaseId { job: JOB, shard: 0, attempt: 1 }, Some(blobs));
    attempt.capture(LOG_BYTES_MAX).of(Stream::Stdout).append(stdout).expect("append");
    let output = |(number, bytes): (usize, &&[u8])| {
        let mut file = tempfile::tempfile().expect("create a file");
        file.write_all(bytes).expect("write");
        let contents = Contents::File { file, bytes: bytes.len() as u64, digest: None };
        OutputFile { entry: TreeEntry::of_blob(number.to_string(), Digest::default(), 0), contents }
    };
    attempt.attach(outputs.iter().enumerate().map(output).collect());
    Finished::of(&attempt, &TaskResult::default().encode()).expect("it is a task")
}

/// Returns what the slices of a result refer to, among these blobs.
fn contents(blobs: &[Vec<u8>], result: &[u8]) -> Vec<Vec<u8>> {
    let read = |&Slice { digest, offset, bytes }: &Slice| {
        let blob = blobs.iter().find(|blob| Digest::of(blob) == digest).expect("the blob was delivered");
        blob[offset as usize..][..bytes as usize].to_vec()
    };
    TaskResult::decode(result).expect("a result").slices().map(read).collect()
}

#[test]
fn small_task_uploads_nothing() {
    let rig = Rig::empty();
    assert!(finished(rig.shard(), b"", &[]).is_none());
    let task = finished(rig.shard(), b"log", &[b"", b"file"]).filter(Finished::is_attachable).expect("it is small");
    let (result, attachment) = task.attach().expect("read its files");
    assert_eq!(contents(&[attachment], &result), [b"log".to_vec(), b"file".to_vec()]);
    assert!(rig.uploads().is_empty());
}

#[test]
fn large_file_is_a_blob_of_its_own() {
    let rig = Rig::empty();
    let printed = [vec![b'a'; 200_000], vec![b'z'; 200_000]].concat();
    let large = vec![7; (1 << 20) + 1];
    let task = finished(rig.shard(), &printed, &[b"before", &large, b"after"]).expect("it has files");
    assert!(!task.is_attachable());
    let result = task.upload().expect("stored");
    let kept = [vec![b'a'; 150_000], vec![b'z'; 150_000]].concat();
    assert!(contents(&rig.uploads(), &result) == [kept, b"before".to_vec(), large.clone(), b"after".to_vec()]);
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
        Finished::of(&attempt, &result).expect("it is a task").expect("it has a value")
    };
    for (bytes, blobs) in [(300, 0), (300 << 10, 1), (1 << 20, 2)] {
        let rig = Rig::empty();
        let value = vec![7; bytes];
        let task = task(&rig, &value);
        let (result, attachments) = if task.is_attachable() {
            let (result, attachment) = task.attach().expect("read it");
            (result, vec![attachment])
        } else {
            (task.upload().expect("stored"), Vec::new())
        };
        let delivered = [attachments, rig.uploads()].concat();
        assert!(
            contents(&delivered, &result) == [b"log".to_vec(), value] && rig.uploads().len() == blobs,
            "{bytes} bytes"
        );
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
    let result = finished(rig.shard(), b"", &files).expect("it has files").upload().expect("stored");
    assert!(contents(&rig.uploads(), &result) == files);
    let result = TaskResult::decode(&result).expect("a result");
    let digests = std::collections::BTreeSet::from_iter(result.slices().map(|slice| slice.digest));
    assert_eq!(digests.len(), 3);
}
