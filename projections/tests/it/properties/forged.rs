//! Replay finds every forged, changed or missing part of a log.

use crate::rig::Hub;
use crate::rig::fake::{self, ADAPTERS};
use forge_event::*;
use forge_projections::adapter::Adapter;
use forge_projections::replay::{FaultCode, Options, verify};
use forge_projections::{Adapters, Incompatible, RULES_VERSION, RecordedBatch, World};

/// A hub that ran one small job.
fn history() -> Hub {
    let (mut hub, project, agent) = Hub::staffed();
    let joined = hub.joined(agent, NodeId(1), 4, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    let fact = hub.asked(Hub::submission(project, 8));
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(job).unwrap();
    let fact = hub.received(agent, job, 1, Runs::span(0, 7), fake::good(1));
    hub.batch(vec![fact]).unwrap();
    let fact = hub.sealed(agent, 8);
    hub.batch(vec![fact]).unwrap();
    hub.run_effect(job).unwrap();
    assert!(hub.leader.jobs.get(job).unwrap().ended.is_some(), "the job is done");
    hub
}

fn batches_of(hub: &Hub) -> Vec<EventBatch> {
    let (mut batches, mut rest) = (Vec::new(), &hub.frames[..]);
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
        let fault =
            verify(&rechained(batches), &ADAPTERS, Options::default()).fault.expect("the version is unsupported");
        assert_eq!((fault.code, fault.index), (FaultCode::UnsupportedFormat, index), "{fault:?}");
        assert!(fault.detail.contains(&format!("rules version {version}")), "{}", fault.detail);
    }
}

/// A build in which the adapter's version has been raised.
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
    let fault = verify(&hub.archive(), &Upgraded, Options::default()).fault.expect("the adapter is missing");
    assert_eq!(fault.code, FaultCode::UnsupportedFormat, "{fault:?}");

    let (mut old, mut upgraded, mut errors) = (World::default(), World::default(), Vec::new());
    for batch in batches_of(&hub) {
        let frame = codec::encode_batch(&batch);
        old.fold(RecordedBatch::new(&batch, &frame), &ADAPTERS).unwrap();
        if errors.is_empty() {
            errors.extend(upgraded.fold(RecordedBatch::new(&batch, &frame), &Upgraded).err());
        }
        let has_open_job = old.jobs.iter().any(|(_, job)| job.ended.is_none());
        assert_eq!(old.check_open_jobs(&Upgraded).is_err(), has_open_job, "a snapshot at {}", old.head.events);
    }
    assert!(matches!(errors[..], [Incompatible::Adapter { version: 1, .. }]), "{errors:?}");

    // A finished job needs no adapter, even for a result that arrives late.
    let ((job, _), (agent, _)) = (old.jobs.iter().next().unwrap(), old.agents.iter().next().unwrap());
    let late = hub.received(agent, job, 1, Runs::one(0), fake::good(1));
    let batch = old.derive_batch(hub.now, [0; 32], vec![late], &Upgraded).unwrap();
    assert_eq!(batch.decisions.iter().map(Event::name).collect::<Vec<_>>(), ["result.rejected"]);
}

#[test]
fn a_log_without_one_of_its_decisions_is_refused() {
    let batches = batches_of(&history());
    let mut forged_count = 0;
    for at in 0..batches.len() {
        for decision in 0..batches[at].decisions.len() {
            let mut forged = batches.clone();
            forged[at].decisions.remove(decision);
            let report = verify(&rechained(forged), &ADAPTERS, Options::default());
            let fault = report.fault.expect("a decision is missing");
            assert_eq!((fault.code.name(), fault.batch), ("decision-differs", at as u64 + 1));
            assert_eq!(fault.last_good_index.0 + 1, batches[at].first().0);
            forged_count += 1;
        }
    }
    assert!(forged_count >= 6, "only {forged_count} decisions in the history");
}

/// An archive of these turns, with correct checksums and hash chain.
fn rechained(batches: Vec<EventBatch>) -> Vec<u8> {
    let (mut head, mut frames, mut genesis) = (Head::default(), Vec::new(), None);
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
fn a_forged_fact_is_refused() {
    let hub = history();
    let (batch, _) = codec::decode_batch(&hub.frames).unwrap();
    let mut forged = batch.clone();
    let extra = CreditsIssued { project: ProjectId(4), amount: Credits(1), reference: String::new() };
    forged.facts.push(Fact { origin: None, event: extra.into() });
    let report = verify(&rechained(vec![forged]), &ADAPTERS, Options::default());
    let fault = report.fault.expect("credits are not issued without a key");
    assert_eq!((fault.code.name(), fault.index), ("fact-rejected", EventIndex(batch.last().0 + 1)));
}

#[test]
fn any_flipped_bit_and_any_cut_is_found() {
    let hub = history();
    let good = hub.archive();
    let report = verify(&good, &ADAPTERS, Options::default());
    assert_eq!(report.fault, None);
    assert_eq!(report.world.head.events, hub.leader.head.events);
    assert!(report.verify_json().starts_with("{\"ok\":true,"));
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        let report = verify(&bad, &ADAPTERS, Options::default());
        assert!(report.fault.is_some(), "byte {at}");
        let report = verify(&good[..at], &ADAPTERS, Options::default());
        let code = report.fault.expect("a part is missing").code.name();
        assert_eq!(code, "truncated", "cut at {at}");
    }
}

#[test]
fn replay_stops_after_the_batch_that_holds_the_index() {
    let hub = history();
    let archive = hub.archive();
    let options = Options { until: Some(EventIndex(3)), ..Options::default() };
    let report = verify(&archive, &ADAPTERS, options);
    assert_eq!((report.fault.clone(), report.world.head.events), (None, 5));
    let whole = verify(&archive, &ADAPTERS, Options::default());
    let json: serde_json::Value = serde_json::from_str(&whole.replay_json()).unwrap();
    assert_eq!(json["state_digest"], hub.follower.state_digest().digest.to_string());
    assert_eq!(json["jobs"].as_object().unwrap().len(), 1);
    assert_eq!(json["balances"]["equity:issued"], "-50.000000");
}

/// Replay can repeat the checks that read no blobs.
#[test]
fn replay_believes_only_the_checks_of_blobs() {
    for (flagged, honest) in [(true, true), (false, false)] {
        let (mut hub, project, agent) = Hub::staffed();
        let joined = hub.joined(agent, NodeId(1), 4, Hub::capabilities());
        hub.batch(vec![joined]).unwrap();
        let digest = Digest::of(b"an input");
        let blob = hub.asked(BlobRecorded { project, digest, bytes: 8, job: None });
        hub.batch(vec![blob]).unwrap();
        let mut submission = Hub::submission(project, 1);
        submission.spec = format!("{{\"shards\":1,\"input\":\"{digest}\"}}").into_bytes();
        submission.inputs = vec![digest];
        let fact = hub.asked(submission);
        let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
        hub.run_effect(job).unwrap();
        // The result passes the checks without blobs but is marked as wrong; or fails them and is marked as right.
        let bytes = if flagged { fake::good(1) } else { fake::bad() };
        let mut fact = hub.received(agent, job, 1, Runs::one(0), bytes);
        let Event::ResultReceived(received) = &mut fact.event else { unreachable!("Hub::received gives this event") };
        received.checks.bits = if flagged { 1 << 7 } else { 0 };
        hub.batch(vec![fact]).unwrap();
        let options = Options { recheck: true, ..Options::default() };
        let report = verify(&hub.archive(), &ADAPTERS, options);
        assert_eq!(report.fault.is_none(), honest, "{:?}", report.fault);
    }
}
