//! Verification of exports that cross upgrades, honest and forged.

use super::log::ExportedLog;
use super::replay;
use crate::handle::committed;
use forge_adapters::Registry;
use forge_event::archive::{Header, MAGIC, Trailer, encode_header, encode_trailer};
use forge_event::codec::encode_batch;
use forge_event::{
    CLUSTER_FORMAT, Clocks, Digest, EventBatch, EventIndex, Head, ProviderCreated, StateRooted, Timestamp, Version,
};
use forge_log::{Log, SnapshotWriter};
use forge_projections::World;
use forge_projections::replay::Check::{Derived, Folded, Hashed};
use forge_projections::replay::{Check, FaultCode, Options, Report, Verifier};
use futures::StreamExt;

const OLD: u8 = CLUSTER_FORMAT;
const NEW: u8 = CLUSTER_FORMAT + 1;

/// Writes an export whose checksums and hash chain are valid, whatever it is asked to put in it.
#[derive(Default)]
struct Writer {
    world: World,
    export: Vec<u8>,
    /// The head before the current part, and that part's batches.
    before: Head,
    frames: Vec<u8>,
}

impl Writer {
    fn with_one_batch() -> Writer {
        let mut writer = Writer::default();
        writer.batch(|_| ());
        writer
    }

    fn batch(&mut self, edit: impl FnOnce(&mut EventBatch)) {
        let facts = vec![ProviderCreated { name: format!("p{}", self.world.head.events) }.into()];
        let derived = self.world.derive_batch(Clocks::steady(Timestamp(1000)), [7; 32], facts, &Registry);
        let mut batch = derived.expect("the fact is admitted");
        self.world.finish_batch(&batch);
        edit(&mut batch);
        let frame = encode_batch(&batch);
        self.world.head = batch.expected.after(&frame, batch.len());
        self.frames.extend(frame);
    }

    fn end_part(&mut self) {
        self.export.extend(encode_header(&Header { magic: MAGIC, cluster: self.world.genesis, before: self.before }));
        self.export.append(&mut self.frames);
        self.export.extend(encode_trailer(&Trailer::between(&self.before, self.world.head)));
        self.before = self.world.head;
    }

    /// Writes a handover snapshot, whose encoded state `edit` may change, and moves on to the next format.
    fn upgrade(&mut self, edit: impl FnOnce(&mut Vec<u8>)) {
        self.end_part();
        let mut state = Vec::new();
        committed::encode(&self.world, &mut state).expect("encode the state");
        edit(&mut state);
        let format = self.world.cluster.versions().format();
        let snapshot = SnapshotWriter::new(&mut self.export, Version::with_format(format), self.world.head);
        snapshot.and_then(|mut snapshot| snapshot.section(|out| out.write_all(&state))).expect("write the snapshot");
        self.world.import(format + 1).expect("import the state");
    }

    /// Changes the state without a trace in the log.
    fn tamper(&mut self) {
        let head = self.world.head;
        let length = self.frames.len();
        self.world.head.events += 100;
        self.batch(|_| ());
        self.frames.truncate(length);
        self.world.head = head;
    }

    fn finish_with(mut self, edit: impl FnOnce(&mut EventBatch)) -> Vec<u8> {
        self.batch(edit);
        self.end_part();
        self.export
    }
}

fn verify(export: &[u8], format: u8) -> Report {
    let mut verifier = Verifier::new(&Registry, Options::default(), None).with_format(format);
    replay(&mut verifier, export).expect("read the export");
    verifier.finish()
}

/// Returns what the old and the new build find.
fn faults(export: &[u8]) -> [Option<FaultCode>; 2] {
    [OLD, NEW].map(|format| verify(export, format).fault.map(|fault| fault.code))
}

fn checks(report: &Report) -> Vec<Check> {
    assert_eq!(report.fault, None);
    report.ranges.iter().map(|range| range.check).collect()
}

fn upgraded() -> Writer {
    let mut writer = Writer::with_one_batch();
    writer.upgrade(|_| ());
    writer
}

fn claim_other_rules(batch: &mut EventBatch) {
    batch.version.release.patch += 1;
    batch.rules_version.0 += 1;
}

#[test]
fn each_build_derives_its_own_part_and_follows_the_whole_chain() {
    let mut writer = upgraded();
    writer.batch(|_| ());
    writer.upgrade(|_| ());
    writer.batch(|_| ());
    writer.end_part();
    for (format, expected, sides) in [
        (OLD, [Derived, Hashed, Hashed], [(true, false), (false, false)]),
        (NEW, [Hashed, Derived, Hashed], [(false, true), (true, false)]),
        (NEW + 1, [Hashed, Hashed, Derived], [(false, false), (false, true)]),
        (NEW + 2, [Hashed; 3], [(false, false); 2]),
    ] {
        let report = verify(&writer.export, format);
        assert_eq!(checks(&report), expected);
        let found = report.upgrades.iter().map(|upgrade| (upgrade.snapshot_compared, upgrade.import_repeated));
        assert_eq!(found.collect::<Vec<_>>(), sides, "format {format}");
        assert_eq!((report.head, report.cluster), (writer.world.head, writer.world.genesis));
        let json = report.replay_json();
        assert!(json.starts_with(r#"{"ok":false,"status":"partial""#), "{json}");
    }
}

#[test]
fn derivation_resumes_after_batches_of_other_rules() {
    let mut writer = Writer::with_one_batch();
    writer.batch(claim_other_rules);
    let report = verify(&writer.finish_with(|_| ()), OLD);
    assert_eq!(checks(&report), [Derived, Folded, Derived]);
    assert_eq!(report.releases_needed().len(), 1);
    assert_eq!(report.world.agents.providers().count(), 3);
}

#[test]
fn impossible_event_under_other_rules_is_a_fault() {
    let export = Writer::with_one_batch().finish_with(|batch| {
        claim_other_rules(batch);
        batch.decisions.push(StateRooted { upto: EventIndex(2), roots: vec![Digest::default()] }.into());
    });
    assert_eq!(faults(&export), [Some(FaultCode::NotApplicable), None]);
}

#[test]
fn named_release_rejects_a_false_format_or_rules_version() {
    let false_rules = upgraded().finish_with(|batch| batch.rules_version.0 += 1);
    assert_eq!(faults(&false_rules), [None, Some(FaultCode::UnsupportedFormat)]);
    let false_format = upgraded().finish_with(|batch| batch.version.release = Version::CURRENT.release);
    assert_eq!(faults(&false_format), [Some(FaultCode::UnsupportedFormat), None]);
}

#[test]
fn format_only_advances_and_only_at_a_snapshot() {
    let without_snapshot = Writer::with_one_batch().finish_with(|batch| batch.version = Version::with_format(NEW));
    let mut writer = upgraded();
    writer.batch(|_| ());
    let reverted = writer.finish_with(|batch| batch.version = Version::CURRENT);
    for export in [without_snapshot, reverted] {
        assert_eq!(faults(&export), [Some(FaultCode::Upgrade); 2]);
    }
}

#[test]
fn state_that_changes_during_an_upgrade_is_rejected_by_one_side() {
    let mut before_snapshot = Writer::with_one_batch();
    before_snapshot.tamper();
    before_snapshot.upgrade(|_| ());
    assert_eq!(faults(&before_snapshot.finish_with(|_| ())), [Some(FaultCode::SnapshotDiffers), None]);
    let mut after_import = upgraded();
    after_import.tamper();
    assert_eq!(faults(&after_import.finish_with(|_| ())), [None, Some(FaultCode::DecisionDiffers)]);
}

#[test]
fn snapshot_cannot_carry_a_field_that_only_the_next_format_reads() {
    let mut writer = Writer::with_one_batch();
    writer.upgrade(|state| {
        // The first byte of a small CBOR map holds its length. This adds the entry `"x": 1`.
        state[0] += 1;
        state.extend(b"\x61x\x01");
    });
    assert_eq!(faults(&writer.finish_with(|_| ())), [Some(FaultCode::SnapshotDiffers), None]);
}

#[test]
fn every_build_detects_damage_in_every_part() {
    let export = upgraded().finish_with(|_| ());
    for at in (0..export.len()).step_by(13) {
        let mut damaged = export.clone();
        damaged[at] ^= 1;
        for format in [OLD, NEW] {
            let mut verifier = Verifier::new(&Registry, Options::default(), None).with_format(format);
            let outcome = replay(&mut verifier, damaged.as_slice());
            assert!(!matches!(outcome, Ok(true)), "format {format} overlooked byte {at}");
        }
    }
}

#[tokio::test]
async fn old_build_serves_its_own_part() {
    let export = upgraded().finish_with(|_| ());
    let end = verify(&export, OLD).world.head;
    let log = ExportedLog::open(&export.into(), end).expect("open the export");
    let heads: Vec<Head> = log.read(EventIndex(1)).map(|read| read.expect("read a batch").head).collect().await;
    assert_eq!(heads, [end]);
}

#[test]
fn overlapping_exports_verify_together_only_if_they_agree() {
    let short = Writer::default().finish_with(|_| ());
    let forked = Writer::with_one_batch().finish_with(|_| ());
    let middle = upgraded().finish_with(|_| ());
    let mut writer = upgraded();
    writer.batch(|_| ());
    let long = writer.finish_with(|_| ());
    for format in [OLD, NEW] {
        let together = |first: &[u8], second: &[u8]| {
            let mut verifier = Verifier::new(&Registry, Options::default(), None).with_format(format);
            assert!(replay(&mut verifier, first).expect("read the export"));
            replay(&mut verifier, second).expect("read the export");
            verifier.finish()
        };
        for first in [&short, &middle] {
            assert_eq!(together(first, &long).verify_json(), verify(&long, format).verify_json());
        }
        for (first, second) in [(&forked, &long), (&long, &middle)] {
            assert_eq!(together(first, second).fault.map(|fault| fault.code), Some(FaultCode::Chain));
        }
    }
}
