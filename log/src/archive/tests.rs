//! Segments against flipped bits and cuts.

use super::segment::{SegmentFile, SegmentReader, SegmentWriter, list, segment_name};
use crate::files::{Files, RealFiles};
use crate::log::{ReadBatch, ReadError};
use forge_event::codec::{decode_with_spans, encode_batch};
use forge_event::{Digest, EventBatch, EventIndex, Fact, Head, ProjectCreated, RulesVersion, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;

fn batches(count: u64) -> Vec<ReadBatch> {
    let mut head = Head::default();
    let batch = |salt: u64| {
        let fact = Fact::from(ProjectCreated { name: format!("project {salt}"), quota: None, weight: 1 });
        let (at, salt, rules_version) = (Timestamp(salt), [salt as u8; 32], RulesVersion(1));
        let batch = EventBatch { expected: head, at, salt, rules_version, facts: vec![fact; 2], decisions: Vec::new() };
        let frame = encode_batch(&batch);
        head = head.after(&frame, 2);
        let (batch, spans, _) = decode_with_spans(&frame).expect("it was encoded just now");
        ReadBatch { batch, frame: frame.into(), spans, head }
    };
    (0..count).map(batch).collect()
}

fn read(files: &Arc<dyn Files>, file: &SegmentFile) -> Result<Vec<ReadBatch>, ReadError> {
    let mut reader = SegmentReader::open(files.clone(), file)?;
    let mut batches = Vec::new();
    while let Some(batch) = reader.next()? {
        batches.push(batch);
    }
    Ok(batches)
}

#[test]
fn no_flipped_bit_and_no_cut_of_a_segment_is_read_as_something_else() {
    let folder = tempfile::tempdir().expect("a folder for the test");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let written = batches(30);
    let cluster = Digest::of(&written[0].frame);
    let name = segment_name(EventIndex(1));
    let mut writer = SegmentWriter::create(&files, name.clone(), cluster, Head::default()).expect("created");
    for batch in &written {
        writer.push(batch).expect("written");
    }
    let segment = writer.finish(&files, 30).expect("it verifies");
    segment.write_note(&files).expect("noted");

    let listed = list(&files).expect("listed");
    assert!(listed.partial.is_none() && listed.damaged.is_empty());
    assert_eq!(listed.segments.iter().map(|s| s.sealed).collect::<Vec<_>>(), [segment.sealed]);
    let frames = |batches: &[ReadBatch]| batches.iter().map(|t| t.frame.clone()).collect::<Vec<_>>();
    assert_eq!(frames(&read(&files, &segment).expect("as written")), frames(&written));

    let mut rng = StdRng::seed_from_u64(1);
    let full = std::env::var_os("FORGE_FULL").is_some_and(|v| v == "1");
    let originals = [name.clone(), format!("{name}.note")].map(|n| (std::fs::read(folder.path().join(&n)), n));
    for round in 0..if full { 10_000 } else { 1_000 } {
        let (good, name) = &originals[usize::from(round % 4 == 0)];
        let good = good.as_ref().expect("readable");
        let mut bad = good.clone();
        if round % 10 == 0 {
            bad.truncate(rng.random_range(0..good.len()));
        } else {
            bad[rng.random_range(0..good.len())] ^= 1 << rng.random_range(0..8);
        }
        std::fs::write(folder.path().join(name), &bad).expect("overwritten");
        let found = list(&files).expect("damage keeps no node from starting");
        let is_known = found.segments.is_empty() || found.damaged.contains(&EventIndex(1));
        assert!(is_known || read(&files, &found.segments[0]).is_err(), "round {round}");
        std::fs::write(folder.path().join(name), good).expect("restored");
    }
    assert!(read(&files, &segment).is_ok());
}

/// Three segments of ten turns each, noted.
fn three(files: &Arc<dyn Files>) -> Vec<SegmentFile> {
    let written = batches(30);
    let cluster = Digest::of(&written[0].frame);
    let mut segments = Vec::new();
    for (part, batches) in (1..).zip(written.chunks(10)) {
        let before = batches[0].batch.expected;
        let name = segment_name(EventIndex(before.events + 1));
        let mut writer = SegmentWriter::create(files, name, cluster, before).expect("created");
        for batch in batches {
            writer.push(batch).expect("written");
        }
        let segment = writer.finish(files, 10 * part).expect("it verifies");
        segment.write_note(files).expect("noted");
        segments.push(segment);
    }
    segments
}

#[test]
fn a_missing_segment_is_said_and_a_missing_note_is_made_anew() {
    let folder = tempfile::tempdir().expect("a folder for the test");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let segments = three(&files);
    let middle = &segments[1];
    let spans = |held: &super::HeldSegments| {
        held.damaged_segments().map(|s| (s.sealed.first().0, s.sealed.last().0)).collect::<Vec<_>>()
    };

    let note = format!("{}.note", middle.name);
    files.remove(&note).expect("removed");
    let held = list(&files).expect("listed");
    assert_eq!((spans(&held), held.segments.len()), (vec![], 3));
    assert_eq!(held.segments[1].sealed.digest, middle.sealed.digest);
    assert!(files.length(&note).is_ok(), "it is noted again");

    files.remove(&middle.name).expect("removed");
    assert_eq!(spans(&list(&files).expect("listed")), [(21, 40)]);
    files.remove(&note).expect("removed");
    assert_eq!(spans(&list(&files).expect("listed")), [(21, 40)], "without its note as well");
    for file in [&segments[0].name, &format!("{}.note", segments[0].name)] {
        files.remove(file).expect("removed");
    }
    assert_eq!(spans(&list(&files).expect("listed")), [(1, 40)], "what is missing in a row counts as one");
}

#[test]
fn a_segment_of_another_log_is_refused_by_name() {
    let folder = tempfile::tempdir().expect("a folder for the test");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let segments = three(&files);
    let mut foreign = segments[2].clone();
    foreign.sealed.before.digest.0[0] ^= 1;
    foreign.write_note(&files).expect("noted");
    let refused = list(&files).map(drop).expect_err("it continues another segment");
    assert!(refused.to_string().contains(&foreign.name), "{refused}");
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
