//! Exported logs verify, and changed or forged logs do not.

use forge_adapters::Registry;
use forge_event::archive::{self, Header, Reader, Trailer};
use forge_event::*;
use forge_projections::RULES_VERSION;
use forge_projections::replay::{self, FaultCode, Options, Report};
use forge_tests::*;
use serde_json::{Value, json};
use std::path::Path;

fn verify(log: &[u8]) -> Report {
    let options = Options { until: None, recheck: true, signature_check: Some(&forge_network::verify) };
    replay::verify(log, &Registry, options)
}

/// An old log still verifies and gives the same state.
///
/// `UPDATE_GOLDEN=1` replaces both files with those of a new hub. Only allowed before the first release, in a commit of its own.
/// If only the state's digest changes, running clusters break: their logs contain digests of the state.
#[tokio::test]
async fn the_golden_log_is_derived_again_and_folds_to_the_golden_state() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    let (log_file, state_file) = (folder.join("log.forge"), folder.join("state.json"));
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        let log = log_of_a_hub().await.0;
        std::fs::write(&log_file, &log).expect("the golden folder is there");
        std::fs::write(&state_file, state_of(&log) + "\n").expect("the golden folder is there");
    }
    let log = std::fs::read(&log_file).expect("the golden log is checked in");
    let golden = std::fs::read_to_string(&state_file).expect("the golden state is checked in");
    assert_eq!(state_of(&log), golden.trim_end());
}

/// The report of a replay, and the digest of the resulting snapshot.
fn state_of(log: &[u8]) -> String {
    let report = verify(log);
    assert_eq!(report.fault, None);
    let mut state: Value = serde_json::from_str(&report.replay_json()).expect("a report is JSON");
    let frozen = postcard::to_stdvec(&report.world).expect("a world can be written");
    state["snapshot_state"] = json!({"bytes": frozen.len(), "digest": Digest::of(&frozen).to_string()});
    let thawed: forge_projections::World = postcard::from_bytes(&frozen).expect("a written world can be read");
    assert_eq!(thawed.state_digest(), report.world.state_digest());
    serde_json::to_string_pretty(&state).expect("JSON can be written")
}

/// A log with two kinds of jobs, a cancelled job, and an agent that left.
async fn log_of_a_hub() -> (Vec<u8>, String) {
    let mut cluster = LocalCluster::start().await;
    let agents = cluster.start_agents(2, 2).await;
    let client = cluster.client();
    Job::submit(&client, null_job(200, 0)).await.result(&client).await;
    Job::submit(&client, call_option_job(20_000, json!(500))).await.result(&client).await;
    let cancelled = Job::submit(&client, null_job(100_000, 1000)).await;
    until("some shard is done", async || (cancelled.verified(&client).await > 0).then_some(())).await;
    client.post(&format!("/v1/jobs/{}/cancel", cancelled.id), json!({})).await.is(200);
    cluster.drain_agent(&agents[0]).await;
    // Export and digest must be of the same index. After the last lease has ended, no events follow.
    until("nothing happens any longer", async || {
        let before = client.get("/v1/state/digest").await.is(200).json();
        let log = cluster.export(&client).await;
        let after = client.get("/v1/state/digest").await.is(200).json();
        (before == after).then(|| (log, after["digest"].as_str().expect("a digest").to_owned()))
    })
    .await
}

/// The turns of a log.
fn batches(log: &[u8]) -> (Header, Vec<EventBatch>) {
    let mut reader = Reader::new(log).expect("an export is an archive");
    let header = reader.header.clone();
    let mut batches = Vec::new();
    while let Some(step) = reader.next() {
        batches.push(step.expect("an export is sound").batch);
    }
    (header, batches)
}

/// A log of these turns, with all lengths, checksums and hashes recomputed.
fn forged(mut header: Header, batches: Vec<EventBatch>) -> Vec<u8> {
    let mut frames = Vec::new();
    let mut head = header.before;
    for (at, mut batch) in batches.into_iter().enumerate() {
        batch.expected = head;
        let frame = codec::encode_batch(&batch);
        head = head.after(&frame, batch.len());
        if at == 0 {
            // The id of a cluster is the digest of its first turn.
            header.cluster = Digest::of(&frame);
        }
        frames.extend(frame);
    }
    let mut log = archive::encode_header(&header);
    log.extend(frames);
    let (batches, events) = (head.batches - header.before.batches, head.events - header.before.events);
    log.extend(archive::encode_trailer(&Trailer { batches, events, head }));
    log
}

/// Changes the first event for which `change` returns true. Returns the forged log and the event's index.
fn changed(log: &[u8], mut change: impl FnMut(&mut Event) -> bool) -> (Vec<u8>, u64) {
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
async fn a_hubs_log_is_derived_again_to_the_byte_and_a_changed_one_is_refused() {
    let (log, digest) = log_of_a_hub().await;
    sound(&log, &digest);
    flipped(&log);
    cut_short(&log);
    rewritten(&log);
    if is_full() {
        flipped_everywhere(&log);
    }
}

fn sound(log: &[u8], digest: &str) {
    let report = verify(log);
    let said: Value = serde_json::from_str(&report.verify_json()).expect("a report is JSON");
    assert_eq!(said["ok"], true, "{said}");
    assert_eq!((said["decisions"]["differ"].as_u64(), said["ledger_sum"].as_str()), (Some(0), Some("0.000000")));
    let decisions: u64 = batches(log).1.iter().map(|t| t.decisions.len() as u64).sum();
    assert_eq!(said["decisions"]["rederived"], decisions);
    let replay: Value = serde_json::from_str(&report.replay_json()).expect("a report is JSON");
    assert_eq!(replay["state_digest"], digest, "replay gives the state that the node has");
    let (header, batches) = batches(log);
    assert_eq!(forged(header, batches), log, "an export is nothing but its turns");
}

/// A changed byte anywhere in the file is found, and the error names the frame that contains it.
fn flipped(log: &[u8]) {
    let places = frames(log);
    for at in [0, places.len() / 3, places.len() / 2, places.len() - 1] {
        let (start, end) = places[at];
        for byte in [start, start + 6, start + 9, end - 1] {
            let mut bad = log.to_vec();
            bad[byte] ^= 0x10;
            let report = verify(&bad);
            let fault = report.fault.unwrap_or_else(|| panic!("byte {byte} flipped and nobody noticed"));
            let codes = [FaultCode::Checksum, FaultCode::Truncated, FaultCode::UnknownEvent];
            assert!(codes.contains(&fault.code), "{fault:?}");
            assert_eq!(fault.offset, start, "byte {byte}: {fault:?}");
            let good = batches(log).1.get(at).map(|t| t.expected.events);
            assert_eq!(Some(fault.last_good_index.0), good, "byte {byte}");
        }
    }
}

/// Start and end of each turn in the file.
fn frames(log: &[u8]) -> Vec<(usize, usize)> {
    let mut reader = Reader::new(log).expect("an export is an archive");
    let mut places = Vec::new();
    while let Some(step) = reader.next() {
        let step = step.expect("an export is sound");
        places.push((step.offset, step.offset + step.frame.len()));
    }
    places
}

fn flipped_everywhere(log: &[u8]) {
    for byte in 0..log.len() {
        let mut bad = log.to_vec();
        bad[byte] ^= 1 << (byte % 8);
        let mut reader = match Reader::new(&bad) {
            Ok(reader) => reader,
            Err(_) => continue,
        };
        let refused = std::iter::from_fn(|| reader.next().map(|step| step.is_err())).any(|bad| bad);
        assert!(refused, "byte {byte} flipped and nobody noticed");
    }
}

fn cut_short(log: &[u8]) {
    let last = frames(log).last().expect("a log has turns").1;
    for end in [last, last - 1, log.len() - 1] {
        let fault = verify(&log[..end]).fault.expect("a cut file is refused");
        assert_eq!(fault.code, FaultCode::Truncated, "{fault:?}");
    }
    let mut longer = log.to_vec();
    longer.push(0);
    assert!(verify(&longer).fault.is_some(), "a log with a byte after its end verifies");
}

/// One event is changed and all hashes are recomputed. Only repeating the scheduling decisions finds the forgery.
fn rewritten(log: &[u8]) {
    let forgeries: [(&str, (Vec<u8>, u64)); 6] = [
        (
            "an assignment goes to another agent",
            changed(log, |event| {
                let Event::ShardAssigned(e) = event else { return false };
                e.agent = AgentId(e.agent.0 + 1);
                true
            }),
        ),
        (
            "a lease lives longer",
            changed(log, |event| {
                let Event::ShardAssigned(e) = event else { return false };
                e.deadline = e.deadline.after(DurationMs(1));
                true
            }),
        ),
        (
            "a credit is counted twice",
            changed(log, |event| {
                let Event::CreditAccrued(e) = event else { return false };
                e.count *= 2;
                true
            }),
        ),
        (
            "a credit goes to another provider",
            changed(log, |event| {
                let Event::CreditAccrued(e) = event else { return false };
                e.provider = ProviderId(e.provider.0 + 1);
                true
            }),
        ),
        (
            "a verdict has another class",
            changed(log, |event| {
                let Event::ResultAccepted(e) = event else { return false };
                e.class = Class::Recomputed;
                true
            }),
        ),
        (
            "a hold is smaller",
            changed(log, |event| {
                let Event::CreditHeld(e) = event else { return false };
                e.amount = Credits(e.amount.0 - 1);
                true
            }),
        ),
    ];
    let (sealed, index) = changed(log, |event| {
        let Event::ResultsSigned(e) = event else { return false };
        e.signature[1][0] ^= 1;
        true
    });
    let fault = verify(&sealed).fault.expect("a seal that nobody signed is noticed");
    assert_eq!((fault.code, fault.index.0), (FaultCode::BadSignature, index), "{fault:?}");
    for (what, (bad, index)) in forgeries {
        let mut reader = Reader::new(&bad).expect("the forger made an archive");
        assert!(std::iter::from_fn(|| reader.next()).all(|step| step.is_ok()), "{what}: every hash fits");
        let fault = verify(&bad).fault.unwrap_or_else(|| panic!("{what} and nobody noticed"));
        assert_eq!((fault.code, fault.index.0), (FaultCode::DecisionDiffers, index), "{what}: {fault:?}");
        let (ours, theirs) = fault.detail.split_once(" here, the log has ").expect("both are shown");
        assert!(!ours.ends_with(theirs), "{what}: they read alike: {}", fault.detail);
    }
}

#[tokio::test]
async fn a_log_out_of_order_or_of_a_later_program_is_refused_by_name() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/log.forge");
    let log = std::fs::read(golden).expect("the golden log is checked in");
    let code = |log: &[u8]| {
        let fault = verify(log).fault.expect("it is noticed");
        (fault.code.name(), fault.batch)
    };
    let places = frames(&log);
    let ((third, end), (fourth, fourth_end)) = (places[2], places[3]);
    let swapped = [&log[..third], &log[fourth..fourth_end], &log[third..end], &log[fourth_end..]].concat();
    assert_eq!(code(&swapped), ("chain", 3));
    // All hashes are right, but the turn has a scheduling policy that this version does not know.
    let (header, mut later) = batches(&log);
    later[4].rules_version = RulesVersion(RULES_VERSION.0 + 1);
    assert_eq!(code(&forged(header, later)), ("unknown-event", 5));
    // Times in the log never decrease.
    let (header, mut earlier) = batches(&log);
    earlier[5].at = Timestamp(earlier[4].at.0 - 1);
    assert_eq!(code(&forged(header, earlier)), ("chain", 6));
}
