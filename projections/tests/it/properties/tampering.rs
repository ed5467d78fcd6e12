//! Tests that replay detects forged, corrupted and truncated logs.

use crate::harness::Hub;
use crate::harness::fake::{self, ADAPTERS};
use forge_event::{
    BlobRecorded, CreditIssued, Credits, Digest, Event, EventBatch, EventIndex, Fact, Head, JobId, NodeId, ProjectId,
    RulesVersion, Runs, archive, codec,
};
use forge_projections::adapter::Adapter;
use forge_projections::replay::{FaultCode, Options, verify};
use forge_projections::{Adapters, Incompatible, RULES_VERSION, RecordedBatch, World};

/// Returns a hub that has run one small job to completion.
fn history() -> Hub {
    let (mut hub, project, agent) = Hub::with_project_and_agent();
    let joined = hub.joined(agent, NodeId(1), 4, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    let fact = hub.api_fact(Hub::submission(project, 8));
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(job).unwrap();
    let fact = hub.received(agent, job, 1, Runs::span(0, 7), fake::good(1));
    hub.batch(vec![fact]).unwrap();
    let fact = hub.signed(agent, 8);
    hub.batch(vec![fact]).unwrap();
    hub.run_effect(job).unwrap();
    assert!(hub.leader.world.jobs.get(job).unwrap().ended.is_some(), "the job should have finished");
    hub
}

fn batches_of(hub: &Hub) -> Vec<EventBatch> {
    let mut batches = Vec::new();
    let mut rest = hub.leader.frames();
    while !rest.is_empty() {
        let (batch, length) = codec::decode_batch(rest).unwrap();
        batches.push(batch);
        rest = &rest[length..];
    }
    batches
}

#[test]
fn batch_with_a_lower_or_higher_rules_version_is_rejected() {
    for version in [2, RULES_VERSION.0 - 1, RULES_VERSION.0 + 1] {
        let mut batches = batches_of(&history());
        let last = batches.last_mut().unwrap();
        last.rules_version = RulesVersion(version);
        let index = last.first();
        let fault = verify(&rebuild_archive(batches), &ADAPTERS, Options::default())
            .fault
            .expect("the version should be rejected");
        assert_eq!((fault.code, fault.index), (FaultCode::UnsupportedFormat, index), "{fault:?}");
        assert!(fault.detail.contains(&format!("rules version {version}")), "{}", fault.detail);
    }
}

/// The adapters of a build in which the fake adapter's version has been bumped.
struct Upgraded;

impl Adapters for Upgraded {
    fn newest(&self, kind: &str) -> Option<&dyn Adapter> {
        fake::VIDEOS.newest(kind)
    }

    fn kinds(&self) -> Vec<&'static str> {
        ADAPTERS.kinds()
    }
}

#[test]
fn jobs_of_a_superseded_adapter_version_are_reported_without_a_panic() {
    let hub = history();
    let fault = verify(&hub.leader.archive(), &Upgraded, Options::default())
        .fault
        .expect("the missing adapter should be reported");
    assert_eq!(fault.code, FaultCode::UnsupportedFormat, "{fault:?}");

    let mut old = World::default();
    let mut upgraded = World::default();
    let mut errors = Vec::new();
    for batch in batches_of(&hub) {
        let frame = codec::encode_batch(&batch);
        old.fold(RecordedBatch::new(&batch, &frame), &ADAPTERS).unwrap();
        if errors.is_empty() {
            errors.extend(upgraded.fold(RecordedBatch::new(&batch, &frame), &Upgraded).err());
        }
        let has_unfinished_job = old.jobs.iter().any(|(_, job)| job.ended.is_none());
        assert_eq!(
            old.check_unfinished_jobs(&Upgraded).is_err(),
            has_unfinished_job,
            "snapshot at index {}",
            old.head.events
        );
    }
    assert!(matches!(errors[..], [Incompatible::Adapter { version: 1, .. }]), "{errors:?}");

    // A finished job needs no adapter, even for a result that arrives late.
    let (job, _) = old.jobs.iter().next().unwrap();
    let (agent, _) = old.agents.iter().next().unwrap();
    let late = hub.received(agent, job, 1, Runs::one(0), fake::good(1));
    let batch = old.derive_batch(hub.clocks(), [0; 32], vec![late], &Upgraded).unwrap();
    assert_eq!(batch.decisions.iter().map(Event::name).collect::<Vec<_>>(), ["result.rejected"]);
}

#[test]
fn log_with_a_missing_decision_is_rejected() {
    let batches = batches_of(&history());
    let mut forged_count = 0;
    for at in 0..batches.len() {
        for decision in 0..batches[at].decisions.len() {
            let mut forged = batches.clone();
            forged[at].decisions.remove(decision);
            let report = verify(&rebuild_archive(forged), &ADAPTERS, Options::default());
            let fault = report.fault.expect("the missing decision should be detected");
            assert_eq!((fault.code.name(), fault.batch), ("decision_differs", at as u64 + 1));
            assert_eq!(fault.last_good_index.0 + 1, batches[at].first().0);
            forged_count += 1;
        }
    }
    assert!(forged_count >= 6, "only {forged_count} decisions in the history");
}

/// Encodes `batches` as an archive with valid checksums and a valid hash chain.
fn rebuild_archive(batches: Vec<EventBatch>) -> Vec<u8> {
    let mut head = Head::default();
    let mut frames = Vec::new();
    let mut genesis = None;
    for mut batch in batches {
        batch.expected = head;
        let frame = codec::encode_batch(&batch);
        head = head.after(&frame, batch.len());
        genesis.get_or_insert(Digest::of(&frame));
        frames.extend_from_slice(&frame);
    }
    let header =
        archive::Header { magic: archive::MAGIC, cluster: genesis.unwrap_or_default(), before: Head::default() };
    let trailer = archive::Trailer { batches: head.batches, events: head.events, head };
    [archive::encode_header(&header), frames, archive::encode_trailer(&trailer)].concat()
}

#[test]
fn forged_fact_is_rejected() {
    let hub = history();
    let (batch, _) = codec::decode_batch(hub.leader.frames()).unwrap();
    let mut forged = batch.clone();
    let extra = CreditIssued { project: ProjectId(4), amount: Credits(1), reference: String::new() };
    forged.facts.push(Fact { origin: None, event: extra.into() });
    let report = verify(&rebuild_archive(vec![forged]), &ADAPTERS, Options::default());
    let fault = report.fault.expect("issuing credits should require an API key");
    assert_eq!((fault.code.name(), fault.index), ("fact_rejected", EventIndex(batch.last().0 + 1)));
}

#[test]
fn bit_flips_and_truncation_are_detected() {
    let hub = history();
    let good = hub.leader.archive();
    let report = verify(&good, &ADAPTERS, Options::default());
    assert_eq!(report.fault, None);
    assert_eq!(report.world.head.events, hub.leader.world.head.events);
    assert!(report.verify_json().starts_with("{\"ok\":true,"));
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        let report = verify(&bad, &ADAPTERS, Options::default());
        assert!(report.fault.is_some(), "undetected bit flip in byte {at}");
        let report = verify(&good[..at], &ADAPTERS, Options::default());
        let code = report.fault.expect("the truncation should be detected").code.name();
        assert_eq!(code, "truncated", "truncated at byte {at}");
    }
}

#[test]
fn replay_stops_after_the_batch_containing_the_index() {
    let hub = history();
    let archive = hub.leader.archive();
    let options = Options { until: Some(EventIndex(3)), ..Options::default() };
    let report = verify(&archive, &ADAPTERS, options);
    assert_eq!((report.fault.clone(), report.world.head.events), (None, 5));
    let whole = verify(&archive, &ADAPTERS, Options::default());
    let json: serde_json::Value = serde_json::from_str(&whole.replay_json()).unwrap();
    assert_eq!(json["state_digest"], hub.follower.state_digest().digest.to_string());
    assert_eq!(json["jobs"].as_object().unwrap().len(), 1);
    assert_eq!(json["balances"]["equity:issued"], "-50.000000");
}

/// Replay has no access to blobs, so it can only rerun the checks that do not read them.
#[test]
fn replay_trusts_only_checks_that_read_blobs() {
    for (flagged, honest) in [(true, true), (false, false)] {
        let (mut hub, project, agent) = Hub::with_project_and_agent();
        let joined = hub.joined(agent, NodeId(1), 4, Hub::capabilities());
        hub.batch(vec![joined]).unwrap();
        let digest = Digest::of(b"an input");
        let blob = hub.api_fact(BlobRecorded { project, digest, bytes: 8, ..BlobRecorded::default() });
        let opened = hub.api_fact(forge_event::ProjectOpened { project, is_open: true });
        hub.batch(vec![blob, opened]).unwrap();
        let mut submission = Hub::submission(project, 1);
        submission.spec = format!("{{\"shards\":1,\"input\":\"{digest}\"}}").into_bytes();
        submission.inputs = vec![digest];
        let fact = hub.api_fact(submission);
        let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
        hub.run_effect(job).unwrap();
        // Either a valid result is flagged by a blob check, or an invalid result is recorded as valid.
        let bytes = if flagged { fake::good(1) } else { fake::bad() };
        let mut fact = hub.received(agent, job, 1, Runs::one(0), bytes);
        let Event::ResultReceived(received) = &mut fact.event else { unreachable!("Hub::received returns this event") };
        received.checks.bits = if flagged { 1 << 7 } else { 0 };
        hub.batch(vec![fact]).unwrap();
        let options = Options { recheck: true, ..Options::default() };
        let report = verify(&hub.leader.archive(), &ADAPTERS, options);
        assert_eq!(report.fault.is_none(), honest, "{:?}", report.fault);
    }
}
