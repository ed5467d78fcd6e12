//! Verified tasks: the options that are refused, and agents that claim the right digests without the right bytes.

use forge_event::{Digest, ResultOutcome, ResultRejection};
use forge_protocol::HubToAgent;
use forge_tasks::command::{CallHasher, CallSums, EntryKind, Log, Outputs, Slice, TaskResult, TaskValue, TreeEntry};
use forge_tasks::python::record::{self, Status};
use forge_tests::{Client, Job, LocalCluster, ManualAgent, PROJECT};
use reqwest::Method;
use serde_json::{Value, json};

const RIGHT: &str = "forty-two";
const REJECTED: ResultOutcome = ResultOutcome::Rejected(ResultRejection::BadResult);

/// The part of a result that has the answer.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Part {
    File,
    Stdout,
    TruncatedStdout,
    Value,
}

fn request(kind: &str, mode: &str) -> Value {
    let spec = if kind == "command" {
        json!({"argv": ["model"]})
    } else {
        let items = json!({"base64": "AQAAAAAAAAAAAAAAAAAAAAUAAAAAAAAASS0zCi4="});
        json!({"python": "3.12", "function": {"base64": "Y2J1aWx0aW5zCmFicwou"}, "items": items})
    };
    let requirements = json!({"memory_bytes": 64 << 20});
    json!({"kind": kind, "spec": spec, "verify": {"mode": mode}, "requirements": requirements, "allow_wait": true})
}

/// Returns a result that claims the right answer, and its pack, which has `answer`.
fn claim(part: Part, answer: &str) -> (TaskResult, Vec<u8>) {
    let pack = record::encode(Status::Returned, answer.as_bytes());
    let whole = Slice { digest: Digest::of(&pack), offset: 0, bytes: pack.len() as u64 };
    let stored = Slice { offset: record::HEADER_BYTES as u64, bytes: answer.len() as u64, ..whole };
    let digest = Digest::of(RIGHT.as_bytes());
    let mut result = TaskResult::default();
    match part {
        Part::File => {
            let kind = EntryKind::File { digest, is_executable: false, stored };
            result.outputs = Outputs::Inline(vec![TreeEntry { path: "out".into(), kind, mtime_ns: None }]);
        }
        Part::Stdout => result.stdout = Some(Log { kept: stored, digest, ..Log::default() }),
        Part::TruncatedStdout => {
            result.stdout = Some(Log { kept: stored, omitted_bytes: 100, ..Log::default() });
            result.kept_stdout = Some(digest);
        }
        Part::Value => {
            let last = CallHasher::new(0).update(RIGHT.as_bytes()).finish();
            result.value = Some(TaskValue::Stored(whole, CallSums { last, ..CallSums::default() }));
        }
    }
    (result, pack)
}

/// Has the agent that gets the next attempt upload `pack`, if there is one, and deliver `result`.
async fn deliver(
    client: &Client,
    agents: &mut [ManualAgent],
    result: &TaskResult,
    pack: Option<&[u8]>,
) -> ResultOutcome {
    let (index, mut attempt) = tokio::select! {
        biased;
        attempt = agents[0].attempt() => (0, attempt),
        attempt = agents[1].attempt() => (1, attempt),
    };
    if let Some(pack) = pack {
        let query = &attempt.assign.blobs.as_ref().expect("a task may upload").write_query;
        let path = format!("/v1/blobs/{}?{query}", Digest::of(pack));
        client.with_key("").try_send(Method::PUT, &path, &[], Some(pack.to_vec())).await.expect("a response").is(201);
    }
    let lease = attempt.assign.lease;
    let bytes = result.encode();
    let digest = Digest::of(&bytes);
    attempt.write(&attempt.answer(bytes)).await;
    let response = attempt.response().await;
    let HubToAgent::Ack { outcome, .. } = response else { panic!("expected an acknowledgement, got {response:?}") };
    agents[index].sign(lease, &digest).await;
    outcome
}

#[tokio::test]
async fn right_digest_counts_only_with_the_agents_own_upload_of_the_right_bytes() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut agents = Vec::new();
    for name in ["first", "second"] {
        let provider = client.post("/v1/providers", json!({"name": name})).await.is(201).text("id");
        client.send(Method::PUT, &format!("/v1/projects/{PROJECT}/providers/{provider}"), &[], None).await.is(200);
        let (_, dir) = cluster.enrol(&cluster.agent_token(&provider).await).await;
        agents.push(ManualAgent::connect_for_commands(&dir, PROJECT).await);
    }
    for (part, kind, route) in [
        (Part::File, "command", "tasks/0/files/out"),
        (Part::Stdout, "command", "tasks/0/log"),
        (Part::TruncatedStdout, "command", "tasks/0/log"),
        (Part::Value, "python", "values"),
    ] {
        let (forged, wrong_pack) = claim(part, "forty-one");
        let (honest, pack) = claim(part, RIGHT);
        for mode in ["standard", "critical"] {
            let mut body = request(kind, mode);
            if part == Part::File {
                body["spec"]["outputs"] = json!(["out"]);
            }
            let job = Job::submit(&client, body).await;
            for (step, result, upload, expected) in [
                ("wrong bytes", &forged, Some(&wrong_pack[..]), REJECTED),
                ("the retry", &honest, Some(&pack[..]), ResultOutcome::Accepted),
                ("a copy that names the retry's upload", &honest, None, REJECTED),
                ("an honest copy", &honest, Some(&pack[..]), ResultOutcome::Accepted),
            ] {
                assert_eq!(deliver(&client, &mut agents, result, upload).await, expected, "{part:?}, {mode}: {step}");
            }
            assert_eq!(job.finished(&client).await["state"], "succeeded");
            let response = client.get(&format!("/v1/jobs/{}/{route}", job.id)).await.is(200);
            let received = String::from_utf8_lossy(&response.bytes);
            assert!(received.contains(RIGHT), "{part:?}, {mode}: {received}");
        }
    }
}

#[tokio::test]
async fn options_that_make_runs_differ_are_refused() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let assert_refused = async |mut body: Value, reason: &str| {
        let problem = client.post("/v1/jobs", body.clone()).await.json().to_string();
        assert!(problem.contains(&format!("{reason} cannot be verified")), "{problem}");
        body["verify"]["mode"] = "none".into();
        Job::submit(&client, body).await;
    };
    let with = |kind: &str, option: &str, value: Value| {
        let mut body = request(kind, "standard");
        body["spec"][option] = value;
        body
    };
    for kind in ["command", "python"] {
        assert_refused(with(kind, "network", json!(true)), "network access").await;
        assert_refused(with(kind, "volumes", json!(["data:rw"])), "writable volumes").await;
        assert_refused(with(kind, "secrets", json!(["TOKEN"])), "secrets").await;
        Job::submit(&client, with(kind, "volumes", json!(["data"]))).await;
        let mut open = request(kind, "standard");
        open["open"] = true.into();
        assert_refused(open, "added while it runs").await;
    }
    assert_refused(with("command", "checkpoint", json!(["state"])), "checkpoints").await;
}
