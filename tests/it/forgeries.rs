//! An operator rewrites the facts in an export, and derives every decision and hash again with the hub's own rules.

use crate::verify_log::{batches, forged};
use forge_adapters::Registry;
use forge_api::receipt::{About, Receipt};
use forge_event::{Digest, Event, EventBatch, Fact, signing};
use forge_hub::records::receipt::is_confirmed;
use forge_network::Identity;
use forge_projections::World;
use forge_projections::replay::{FaultCode, Options, Report, Verifier};
use forge_protocol::{AgentToHub, HubToAgent, frame};
use forge_tests::{Client, Job, LocalCluster, ManualAgent, call_option_job, null_job, until};
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;

fn audit(mut log: &[u8], receipt: Option<&Receipt>) -> Report {
    let options = Options { until: None, recheck: true, signature_check: Some(&forge_network::verify) };
    let mut verifier = Verifier::new(&Registry, options, receipt.map(|receipt| receipt.log.hash));
    verifier.file(None, &mut log);
    verifier.finish()
}

fn fault(log: &[u8], receipt: Option<&Receipt>) -> Option<FaultCode> {
    audit(log, receipt).fault.map(|fault| fault.code)
}

/// Rewrites a log with `change`, which sees each fact and the forged state before its batch.
fn rewrite(log: &[u8], mut change: impl FnMut(&mut Event, &World)) -> Vec<u8> {
    let (header, genuine) = batches(log);
    let mut world = World::default();
    let mut derive = |mut batch: EventBatch| {
        batch.facts.iter_mut().for_each(|Fact { event, .. }| change(event, &world));
        let derived = world.derive_batch(batch.clocks(), batch.salt, batch.facts, &Registry).expect("admit the facts");
        world.finish_batch(&derived);
        derived
    };
    forged(header, genuine.into_iter().map(&mut derive).collect())
}

/// Replaces some text in every spec. If that is a digest, it replaces the blob too.
fn replace_in_spec(log: &[u8], before: &str, after: &str) -> Vec<u8> {
    let replace = |digest: &mut Digest| *digest = digest.to_string().replace(before, after).parse().expect("a digest");
    let rewritten = rewrite(log, |event, _| match event {
        Event::JobSubmitted(e) => {
            e.spec = String::from_utf8_lossy(&e.spec).replace(before, after).into_bytes();
            e.inputs.iter_mut().for_each(replace);
        }
        Event::BlobRecorded(e) => replace(&mut e.digest),
        _ => {}
    });
    assert_ne!(rewritten, log, "no spec has {before}");
    rewritten
}

/// Gives every agent a key of the forger's, and signs its results again.
fn replace_keys(log: &[u8]) -> Vec<u8> {
    let mut keys = BTreeMap::new();
    rewrite(log, |event, world| match event {
        Event::AgentEnrolled(e) => {
            let key = Identity::generate();
            e.public_key = key.public_key();
            keys.insert(e.public_key, key);
        }
        Event::ResultsSigned(e) => {
            e.signature = keys[&world.agents[e.agent].public_key].sign(&signing::message(e.agent, e.upto, &e.head));
        }
        _ => {}
    })
}

async fn upload(client: &Client, contents: Value) -> String {
    client.send(Method::POST, "/v1/blobs", &[], Some(contents)).await.is(201).text("digest")
}

async fn receipt(client: &Client, job: &Job) -> Receipt {
    let envelope = client.get(&format!("/v1/jobs/{}/receipt", job.id)).await.is(200).json();
    let envelope: forge_api::receipt::Envelope = serde_json::from_value(envelope).expect("a DSSE envelope");
    envelope.open(|_, _| true).expect("a receipt")
}

#[tokio::test]
async fn signatures_expose_a_changed_question_and_a_receipt_exposes_the_rest() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_command_agents(1, 2).await;
    let client = cluster.client();
    let manifest = upload(&client, json!([{"path": "data", "type": "folder"}])).await;
    let spec = json!({"argv": ["/bin/echo", "600 + 42"], "inputs": manifest});
    Job::submit(&client, json!({"kind": "command", "spec": spec})).await.result(&client).await;
    let job = Job::submit(&client, call_option_job(20_000, json!(5000))).await;
    job.result(&client).await;
    let receipt = receipt(&client, &job).await;
    let log = until("all results are signed", async || {
        Some(cluster.export(&client).await).filter(|log| audit(log, None).unsigned_results == 0)
    })
    .await;

    let report = audit(&log, Some(&receipt));
    assert_eq!((&report.fault, report.untied_signatures), (&None, 0));
    assert_eq!(rewrite(&log, |_, _| {}), log);
    let state = report.expected_state.expect("the log has the receipt's head");
    assert!(is_confirmed(&receipt.about, state.clone()));
    let About::Job(mut cheaper) = receipt.about.clone() else { panic!("a job's receipt") };
    cheaper.facts.credits = "0.000000".into();
    assert!(!is_confirmed(&About::Job(cheaper), state));

    let other_input = Digest::of(b"other").to_string();
    for (before, after) in [("600 + 42", "900 + 42"), ("\"strike\":100", "\"strike\":190"), (&*manifest, &*other_input)]
    {
        assert_eq!(fault(&replace_in_spec(&log, before, after), None), Some(FaultCode::QuestionDiffers), "{after}");
    }

    let richer = rewrite(&log, |event, _| {
        if let Event::CreditIssued(e) = event {
            e.amount.0 += 1;
        }
    });
    let truncated = |last_index: u64| {
        let (header, mut kept) = batches(&log);
        kept.retain(|batch| batch.last().0 <= last_index);
        forged(header, kept)
    };
    let submitted: forge_event::JobId = job.id.parse().expect("a job's ID");
    let forgeries = [
        ("replaced keys", replace_keys(&log)),
        ("a changed credit", richer),
        ("a dropped job", truncated(submitted.0 - 1)),
        ("a truncated log", truncated(receipt.log.index - 1)),
    ];
    for (what, log) in forgeries {
        assert_eq!(
            [None, Some(&receipt)].map(|receipt| fault(&log, receipt)),
            [None, Some(FaultCode::HeadMissing)],
            "{what}"
        );
    }
}

#[tokio::test]
async fn answer_to_another_question_is_not_recorded() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let token = cluster.agent_token(&cluster.provider().await).await;
    let (_, dir) = cluster.enrol(&token).await;
    let mut agent = ManualAgent::connect(&dir, 1).await;
    let job = Job::submit(&client, null_job(1, 0)).await;

    let mut attempt = agent.attempt().await;
    let answer = AgentToHub::Answer { question: Digest::of(b"other"), bytes: vec![], attachment: vec![] };
    attempt.write(&frame::encode(&answer)).await;
    assert_eq!(attempt.response().await, HubToAgent::FailureRecorded);

    let mut attempt = agent.attempt().await;
    let lease = attempt.assign.lease;
    let (digest, result) = attempt.result();
    attempt.write(&result).await;
    attempt.response().await;
    agent.sign(lease, &digest).await;
    job.result(&client).await;
    let report = audit(&cluster.export(&client).await, None);
    assert_eq!((report.fault, report.signatures, report.untied_signatures), (None, 1, 0));
}
