//! Exported logs pass verification, and corrupted or forged logs fail it.

use forge_adapters::Registry;
use forge_event::archive::{self, Header, Reader, Trailer};
use forge_event::{AgentId, Class, Credits, Digest, DurationMs, Event, EventBatch, ProviderId, RulesVersion, codec};
use forge_projections::RULES_VERSION;
use forge_projections::replay::{self, FaultCode, Options, Report};
use forge_tests::{Job, LocalCluster, call_option_job, is_full, null_job, until, until_true};
use serde_json::{Value, json};
use std::path::Path;

fn verify(log: &[u8]) -> Report {
    let options = Options { until: None, recheck: true, signature_check: Some(&forge_network::verify) };
    replay::verify(log, &Registry, options)
}

/// Detects unintended changes to the log format, the rules or the state digest.
///
/// Run with `UPDATE_GOLDEN=1` to regenerate both golden files from a live hub.
#[tokio::test]
async fn golden_log_replays_to_the_golden_state() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    let log_file = dir.join("log.forge");
    let state_file = dir.join("state.json");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        let log = record_log().await.0;
        std::fs::write(&log_file, &log).expect("write the golden log");
        std::fs::write(&state_file, state_of(&log) + "\n").expect("write the golden state");
    }
    let log = std::fs::read(&log_file).expect("the golden log is checked in");
    let golden = std::fs::read_to_string(&state_file).expect("the golden state is checked in");
    assert_eq!(state_of(&log), golden.trim_end());
}

/// Returns the replay report, extended with the size and digest of the resulting snapshot.
fn state_of(log: &[u8]) -> String {
    let report = verify(log);
    assert_eq!(report.fault, None);
    let mut state: Value = serde_json::from_str(&report.replay_json()).expect("a report is JSON");
    let mut encoded = Vec::new();
    forge_hub::handle::committed::encode(&report.world, &mut encoded).expect("serialize the state");
    state["snapshot_state"] = json!({"bytes": encoded.len(), "digest": Digest::of(&encoded).to_string()});
    let decoded = forge_hub::handle::committed::decode(&mut encoded.as_slice()).expect("deserialize the state");
    assert_eq!(decoded.state_digest(), report.world.state_digest());
    serde_json::to_string_pretty(&state).expect("serialize the report")
}

/// Records a log with two kinds of jobs, a cancelled job and a drained agent. Returns it with the state digest.
async fn record_log() -> (Vec<u8>, String) {
    let mut cluster = LocalCluster::start().await;
    let agents = cluster.start_agents(2, 2).await;
    let client = cluster.client();
    Job::submit(&client, null_job(200, 0)).await.result(&client).await;
    Job::submit(&client, call_option_job(20_000, json!(500))).await.result(&client).await;
    let cancelled = Job::submit(&client, null_job(100_000, 1000)).await;
    until_true("a shard is completed", async || cancelled.completed(&client).await > 0).await;
    client.post(&format!("/v1/jobs/{}/cancel", cancelled.id), json!({})).await.is(200);
    cluster.drain_agent(&agents[0]).await;
    // The export and the digest must refer to the same index. The log stops growing once the last lease has ended.
    until("the cluster is idle", async || {
        let before = client.get("/v1/state/digest").await.is(200).json();
        let log = cluster.export(&client).await;
        let after = client.get("/v1/state/digest").await.is(200).json();
        if before == after { Some((log, after["digest"].as_str().expect("a digest").to_owned())) } else { None }
    })
    .await
}

/// Decodes the header and batches of a log.
pub fn batches(log: &[u8]) -> (Header, Vec<EventBatch>) {
    let mut reader = Reader::new(log).expect("an export is an archive");
    let header = reader.header.clone();
    let mut batches = Vec::new();
    while let Some(step) = reader.next() {
        batches.push(step.expect("the export is intact").batch);
    }
    (header, batches)
}

/// Encodes batches as a log, recomputing all lengths, checksums and hashes.
pub fn forged(mut header: Header, batches: Vec<EventBatch>) -> Vec<u8> {
    let mut frames = Vec::new();
    let mut head = header.before;
    for (at, mut batch) in batches.into_iter().enumerate() {
        batch.expected = head;
        let frame = codec::encode_batch(&batch);
        head = head.after(&frame, batch.len());
        if at == 0 {
            // The cluster ID is the digest of the first batch.
            header.cluster = Digest::of(&frame);
        }
        frames.extend(frame);
    }
    let mut log = archive::encode_header(&header);
    log.extend(frames);
    let batches = head.batches - header.before.batches;
    let events = head.events - header.before.events;
    log.extend(archive::encode_trailer(&Trailer { batches, events, head }));
    log
}

/// Changes the first event for which `change` returns true. Returns the forged log and the event's index.
fn tamper(log: &[u8], mut change: impl FnMut(&mut Event) -> bool) -> (Vec<u8>, u64) {
    let (header, mut batches) = batches(log);
    for batch in &mut batches {
        let first = batch.first().0;
        let mut events = batch.facts.iter_mut().map(|f| &mut f.event).chain(&mut batch.decisions);
        if let Some(at) = events.position(&mut change) {
            return (forged(header, batches), first + at as u64);
        }
    }
    panic!("the log has no such event");
}

#[tokio::test]
async fn exported_log_verifies_and_tampering_is_detected() {
    let (log, digest) = record_log().await;
    intact_log_verifies(&log, &digest);
    corruption_is_located(&log);
    truncation_is_detected(&log);
    forgeries_are_detected(&log);
    if is_full() {
        every_corrupt_byte_is_detected(&log);
    }
}

fn intact_log_verifies(log: &[u8], digest: &str) {
    let report = verify(log);
    let summary: Value = serde_json::from_str(&report.verify_json()).expect("a report is JSON");
    assert_eq!(summary["ok"], true, "{summary}");
    assert_eq!((summary["decisions"]["differ"].as_u64(), summary["ledger_sum"].as_str()), (Some(0), Some("0.000000")));
    let decisions: u64 = batches(log).1.iter().map(|t| t.decisions.len() as u64).sum();
    assert_eq!(summary["decisions"]["rederived"], decisions);
    let replay: Value = serde_json::from_str(&report.replay_json()).expect("a report is JSON");
    assert_eq!(replay["state_digest"], digest, "replay must reproduce the node's state");
    let (header, batches) = batches(log);
    assert_eq!(forged(header, batches), log, "re-encoding the batches must reproduce the export");
}

/// A corrupt byte is detected, and the error identifies the frame that contains it.
fn corruption_is_located(log: &[u8]) {
    let ranges = frames(log);
    for at in [0, ranges.len() / 3, ranges.len() / 2, ranges.len() - 1] {
        let (start, end) = ranges[at];
        for byte in [start, start + 6, start + 9, end - 1] {
            let mut bad = log.to_vec();
            bad[byte] ^= 0x10;
            let report = verify(&bad);
            let fault = report.fault.unwrap_or_else(|| panic!("corruption of byte {byte} went undetected"));
            let codes = [FaultCode::Checksum, FaultCode::Truncated, FaultCode::UnknownEvent];
            assert!(codes.contains(&fault.code), "{fault:?}");
            assert_eq!(fault.offset, start, "byte {byte}: {fault:?}");
            let good = batches(log).1.get(at).map(|t| t.expected.events);
            assert_eq!(Some(fault.last_good_index.0), good, "byte {byte}");
        }
    }
}

/// Returns the start and end offset of each batch in the file.
fn frames(log: &[u8]) -> Vec<(usize, usize)> {
    let mut reader = Reader::new(log).expect("an export is an archive");
    let mut ranges = Vec::new();
    while let Some(step) = reader.next() {
        let step = step.expect("the export is intact");
        ranges.push((step.offset, step.offset + step.frame.len()));
    }
    ranges
}

fn every_corrupt_byte_is_detected(log: &[u8]) {
    for byte in 0..log.len() {
        let mut bad = log.to_vec();
        bad[byte] ^= 1 << (byte % 8);
        let mut reader = match Reader::new(&bad) {
            Ok(reader) => reader,
            Err(_) => continue,
        };
        let rejected = std::iter::from_fn(|| reader.next().map(|step| step.is_err())).any(|bad| bad);
        assert!(rejected, "corruption of byte {byte} went undetected");
    }
}

fn truncation_is_detected(log: &[u8]) {
    let last = frames(log).last().expect("the log is not empty").1;
    for end in [last, last - 1, log.len() - 1] {
        let fault = verify(&log[..end]).fault.expect("a truncated log is rejected");
        assert_eq!(fault.code, FaultCode::Truncated, "{fault:?}");
    }
    let mut longer = log.to_vec();
    longer.push(0);
    assert!(verify(&longer).fault.is_some(), "a log with a trailing byte passed verification");
}

/// Changes one event and recomputes all hashes, so only re-deriving the decisions can detect the forgery.
fn forgeries_are_detected(log: &[u8]) {
    let forgeries: [(&str, (Vec<u8>, u64)); 6] = [
        (
            "an assignment goes to another agent",
            tamper(log, |event| {
                let Event::ShardAssigned(e) = event else { return false };
                e.agent = AgentId(e.agent.0 + 1);
                true
            }),
        ),
        (
            "a lease is extended",
            tamper(log, |event| {
                let Event::ShardAssigned(e) = event else { return false };
                e.deadline = e.deadline.after(DurationMs(1));
                true
            }),
        ),
        (
            "a credit is counted twice",
            tamper(log, |event| {
                let Event::CreditAccrued(e) = event else { return false };
                e.count *= 2;
                true
            }),
        ),
        (
            "a credit goes to another provider",
            tamper(log, |event| {
                let Event::CreditAccrued(e) = event else { return false };
                e.provider = ProviderId(e.provider.0 + 1);
                true
            }),
        ),
        (
            "a verdict has a different class",
            tamper(log, |event| {
                let Event::ResultAccepted(e) = event else { return false };
                e.class = Class::Recomputed;
                true
            }),
        ),
        (
            "a hold is reduced",
            tamper(log, |event| {
                let Event::CreditReserved(e) = event else { return false };
                e.amount = Credits(e.amount.0 - 1);
                true
            }),
        ),
    ];
    let (bad_signature, index) = tamper(log, |event| {
        let Event::ResultsSigned(e) = event else { return false };
        e.signature[1][0] ^= 1;
        true
    });
    let fault = verify(&bad_signature).fault.expect("an invalid signature is detected");
    assert_eq!((fault.code, fault.index.0), (FaultCode::BadSignature, index), "{fault:?}");
    for (what, (bad, index)) in forgeries {
        let mut reader = Reader::new(&bad).expect("the forged log is a valid archive");
        assert!(std::iter::from_fn(|| reader.next()).all(|step| step.is_ok()), "{what}: all hashes should be valid");
        let fault = verify(&bad).fault.unwrap_or_else(|| panic!("undetected forgery: {what}"));
        assert_eq!((fault.code, fault.index.0), (FaultCode::DecisionDiffers, index), "{what}: {fault:?}");
        let (ours, theirs) = fault.detail.split_once(", but the log has ").expect("the detail shows both events");
        assert!(!ours.ends_with(theirs), "{what}: the two events are displayed identically: {}", fault.detail);
    }
}

#[tokio::test]
async fn out_of_order_batches_and_unknown_rules_versions_are_rejected() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/log.forge");
    let log = std::fs::read(golden).expect("the golden log is checked in");
    let code = |log: &[u8]| {
        let fault = verify(log).fault.expect("verification fails");
        (fault.code.name(), fault.batch)
    };
    let ranges = frames(&log);
    let (third, end) = ranges[2];
    let (fourth, fourth_end) = ranges[3];
    let swapped = [&log[..third], &log[fourth..fourth_end], &log[third..end], &log[fourth_end..]].concat();
    assert_eq!(code(&swapped), ("chain", 3));
    // All hashes are valid, but the batch has an unknown rules version.
    let (header, mut later) = batches(&log);
    later[4].rules_version = RulesVersion(RULES_VERSION.0 + 1);
    assert_eq!(code(&forged(header, later)), ("unsupported_format", 5));
    // The elapsed time must not decrease.
    let (header, mut earlier) = batches(&log);
    earlier[5].elapsed.0 = earlier[4].elapsed.0 - 1;
    assert_eq!(code(&forged(header, earlier)), ("chain", 6));
}
