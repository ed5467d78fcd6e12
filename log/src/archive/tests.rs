//! Tests that segments detect corruption, truncation and missing files.

use super::format::{SegmentReader, SegmentWriter};
use super::segment::{SegmentFile, base_name, list, segment_name};
use crate::encoding::to_bytes;
use crate::files::{Files, RealFiles};
use crate::golden::assert_golden;
use crate::log::{ReadError, ReadFrame, SealedSegment};
use forge_event::codec::{encode_batch, frame};
use forge_event::{Digest, EventBatch, EventIndex, Fact, Head, ProjectCreated, Release, RulesVersion, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;

fn batches(count: u64) -> Vec<ReadFrame> {
    let mut head = Head::default();
    let batch = |salt: u64| {
        let fact = Fact::from(ProjectCreated { name: format!("project {salt}"), quota: None, weight: 1 });
        let at = Timestamp(salt);
        let salt = [salt as u8; 32];
        let rules_version = RulesVersion(1);
        let batch = EventBatch {
            version: forge_event::Version::CURRENT,
            expected: head,
            at,
            elapsed: forge_event::Elapsed(at.0),
            salt,
            rules_version,
            facts: vec![fact; 2],
            decisions: Vec::new(),
        };
        let frame = encode_batch(&batch);
        head = head.after(&frame, 2);
        ReadFrame { header: batch.header(), frame: frame.into(), head }
    };
    (0..count).map(batch).collect()
}

fn read(files: &Arc<dyn Files>, file: &SegmentFile) -> Result<Vec<ReadFrame>, ReadError> {
    let mut reader = SegmentReader::open(files.clone(), file)?;
    let mut batches = Vec::new();
    while let Some(batch) = reader.next()? {
        batches.push(batch);
    }
    Ok(batches)
}

/// The layout is frozen. Only another version of the compressor may change the bytes of a block.
#[test]
fn segment_matches_the_golden_file() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    // The archive reads only a batch's header, so this batch depends on neither the release nor its events.
    let before = Head { batches: 5, events: 9, digest: Digest([3; 32]) };
    let release = Release { major: 1, minor: 2, patch: 3 };
    let event_count = 2_u64;
    let payload = to_bytes(&(release, before, Timestamp(1000), RulesVersion(1), event_count, "events"));
    let batch = ReadFrame::first_in(&frame(1, &payload).into()).expect("the header is valid");

    let name = segment_name(EventIndex(10));
    let mut writer = SegmentWriter::create(&files, name.clone(), Digest([4; 32]), before).expect("create");
    writer.push(&batch).expect("write");
    writer.finish(&files, 200).expect("verify").write_sidecar(&files).expect("write the sidecar");
    let sidecar = format!("{name}.note");
    let written =
        [name.as_str(), sidecar.as_str()].map(|name| (name, std::fs::read(folder.path().join(name)).expect("read")));
    assert_golden("segment.txt", &written);
}

#[test]
fn bit_flips_and_truncation_are_detected() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let written = batches(30);
    let cluster = Digest::of(&written[0].frame);
    let name = segment_name(EventIndex(1));
    let mut writer = SegmentWriter::create(&files, name.clone(), cluster, Head::default()).expect("create");
    for batch in &written {
        writer.push(batch).expect("write");
    }
    let segment = writer.finish(&files, 30).expect("verify");
    segment.write_sidecar(&files).expect("write the sidecar");

    let listed = list(&files).expect("list");
    assert!(listed.partial.is_none() && listed.damaged.is_empty());
    assert_eq!(listed.segments.iter().map(|s| s.sealed).collect::<Vec<_>>(), [segment.sealed]);
    let frames = |batches: &[ReadFrame]| batches.iter().map(|t| t.frame.clone()).collect::<Vec<_>>();
    assert_eq!(frames(&read(&files, &segment).expect("read back")), frames(&written));

    let mut rng = StdRng::seed_from_u64(1);
    let full = forge_test_support::is_full();
    let originals = [name.clone(), format!("{name}.note")].map(|n| (std::fs::read(folder.path().join(&n)), n));
    for round in 0..if full { 10_000 } else { 1_000 } {
        let (good, name) = &originals[usize::from(round % 4 == 0)];
        let good = good.as_ref().expect("read");
        let mut bad = good.clone();
        if round % 10 == 0 {
            bad.truncate(rng.random_range(0..good.len()));
        } else {
            bad[rng.random_range(0..good.len())] ^= 1 << rng.random_range(0..8);
        }
        std::fs::write(folder.path().join(name), &bad).expect("overwrite");
        let found = list(&files).expect("damage must not prevent startup");
        let is_known = found.segments.is_empty() || found.damaged.contains(&EventIndex(1));
        assert!(is_known || read(&files, &found.segments[0]).is_err(), "round {round}");
        std::fs::write(folder.path().join(name), good).expect("restore");
    }
    assert!(read(&files, &segment).is_ok());
}

/// Writes three segments of ten batches each, with sidecars.
fn three(files: &Arc<dyn Files>) -> Vec<SegmentFile> {
    let written = batches(30);
    let cluster = Digest::of(&written[0].frame);
    let mut segments = Vec::new();
    for (part, batches) in (1..).zip(written.chunks(10)) {
        let before = batches[0].header.expected;
        let name = segment_name(EventIndex(before.events + 1));
        let mut writer = SegmentWriter::create(files, name, cluster, before).expect("create");
        for batch in batches {
            writer.push(batch).expect("write");
        }
        let segment = writer.finish(files, 10 * part).expect("verify");
        segment.write_sidecar(files).expect("write the sidecar");
        segments.push(segment);
    }
    segments
}

#[test]
fn missing_segment_is_reported_and_missing_sidecar_is_rebuilt() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let segments = three(&files);
    let middle = &segments[1];
    let spans = |local: &super::LocalSegments| {
        local.damaged_segments().map(|s| (s.sealed.first().0, s.sealed.last().0)).collect::<Vec<_>>()
    };

    let note = format!("{}.note", middle.name);
    files.remove(&note).expect("remove");
    let local = list(&files).expect("list");
    assert_eq!((spans(&local), local.segments.len()), (vec![], 3));
    assert_eq!(local.segments[1].sealed.digest, middle.sealed.digest);
    assert!(files.length(&note).is_ok(), "the sidecar was not rebuilt");

    files.remove(&middle.name).expect("remove");
    assert_eq!(spans(&list(&files).expect("list")), [(21, 40)]);
    files.remove(&note).expect("remove");
    assert_eq!(spans(&list(&files).expect("list")), [(21, 40)], "segment and sidecar are both missing");
    for file in [&segments[0].name, &format!("{}.note", segments[0].name)] {
        files.remove(file).expect("remove");
    }
    assert_eq!(spans(&list(&files).expect("list")), [(1, 40)], "consecutive gaps should be merged");
}

#[test]
fn segment_is_compressed_and_earlier_blocks_are_skipped() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let written = batches(1_500);
    let name = segment_name(EventIndex(1));
    let mut writer = SegmentWriter::create(&files, name, Digest::default(), Head::default()).expect("create");
    written.iter().for_each(|batch| writer.push(batch).expect("write"));
    let segment = writer.finish(&files, 1).expect("verify");
    let raw: u64 = written.iter().map(|batch| batch.frame.len() as u64).sum();
    assert!(segment.sealed.bytes < raw * 3 / 4, "{raw} bytes became {}", segment.sealed.bytes);

    let mut reader = SegmentReader::open(files, &segment).expect("open");
    reader.from = segment.sealed.last();
    let tail: Vec<_> = std::iter::from_fn(|| reader.next().expect("read")).map(|batch| batch.head).collect();
    assert!(tail.len() < written.len() / 2 && tail.last() == Some(&segment.sealed.head), "{} batches", tail.len());
}

#[test]
fn interrupted_pruning_is_completed_at_startup() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let segments = three(&files);
    let sealed = SealedSegment { before: Head::default(), bytes: 0, ..segments[1].sealed };
    let base = SegmentFile { name: base_name(sealed.last()), sealed };
    files.create(&base.name).and_then(|file| file.finish()).expect("write the base");
    assert_eq!(list(&files).expect("list").pruned(), EventIndex(0), "a base without a sidecar does not count");

    base.write_sidecar(&files).expect("write the sidecar");
    let local = list(&files).expect("list");
    assert_eq!((local.pruned(), local.count(), local.damaged.len()), (EventIndex(40), 1, 0));
    assert_eq!(files.list("archive").expect("list").len(), 4, "the base, the third segment and their sidecars");
}

#[test]
fn segment_from_a_different_log_is_rejected() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let segments = three(&files);
    let mut foreign = segments[2].clone();
    foreign.sealed.before.digest.0[0] ^= 1;
    foreign.write_sidecar(&files).expect("write the sidecar");
    let rejected = list(&files).map(drop).expect_err("the chain is broken");
    assert!(rejected.to_string().contains(&foreign.name), "{rejected}");
}

#[test]
fn archive_in_another_format_is_rejected_and_not_quarantined() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let note = folder.path().join(format!("{}.note", three(&files)[0].name));
    std::fs::write(&note, forge_event::codec::frame(1, b"metadata")).expect("overwrite");
    let error = list(&files).map(drop).expect_err("the format is unsupported").to_string();
    assert!(error.contains("format version 1 (this build supports version 2)"), "{error}");
    assert!(note.exists());
}
