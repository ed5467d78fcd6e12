//! Agent trust levels and verification settings: operator actions, and what each role can see.

use forge_agent::attempt::AgentHost;
use forge_agent::host::Stop;
use forge_agent::{AgentConfig, AgentHandle, Executor, Fleet, Registry, Stopped};
use forge_tests::{Job, LocalCluster, ManualAgent, PROJECT, call_option_job, null_job, until};
use reqwest::Method;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

/// Enrols an agent that starts on probation, and returns its data directory.
async fn enrol_untrusted(cluster: &mut LocalCluster) -> PathBuf {
    let provider = cluster.provider().await;
    let token = cluster.agent_token(&provider).await;
    let (agent, dir) = cluster.enrol(&token).await;
    agent.expect("the hub enrols the agent");
    dir
}

async fn start_agent(dir: &PathBuf) -> AgentHandle {
    let agent = Fleet::default().start(AgentConfig::new(dir)).await.expect("the agent starts");
    agent.ready().await.expect("the session is up");
    agent
}

#[tokio::test]
async fn removed_agent_is_disconnected_and_cannot_reconnect() {
    let mut cluster = LocalCluster::start().await;
    let dir = enrol_untrusted(&mut cluster).await;
    let agent = start_agent(&dir).await;
    let client = cluster.client();
    let path = format!("/v1/agents/{}/remove", agent.agent_id());
    let reason = json!({"reason": "its results differ from day to day"});
    let removed = client.post_once(&path, "once", reason.clone()).await.is(200);
    assert_eq!((removed.text("trust_level"), removed.json()["lease_limit"].as_u64()), ("removed".into(), Some(0)));
    let stopped = tokio::time::timeout(Duration::from_secs(2), agent.ended())
        .await
        .expect("the agent is disconnected within 2 s");
    assert!(matches!(&stopped, Stopped::Removed(text) if text.contains("differ from day to day")), "{stopped:?}");
    let restarted = Fleet::default().start(AgentConfig::new(&dir)).await.expect("the agent starts");
    assert_eq!(restarted.ended().await, stopped);

    let again = client.post_once(&path, "once", reason.clone()).await.is(200);
    assert_eq!(again.header("idempotency-replayed"), Some("true"));
    assert_eq!(client.post(&path, reason).await.is(409).problem(), "invalid_transition");
    // The agent's owner can still query its status without an API key.
    let status: Value = serde_json::from_str(&Fleet::default().status(&dir).await.expect("a response")).expect("JSON");
    let trust_level = &status["trust_level_change"];
    let explanation = &status["explanation"];
    assert_eq!((&trust_level["code"], &explanation["reason"]), (&json!("requested"), &json!("removed")));
}

#[tokio::test]
async fn operator_quarantines_and_releases_an_agent_with_a_reason() {
    let mut cluster = LocalCluster::start().await;
    let agent = cluster.start_agents(1, 2).await.remove(0);
    let client = cluster.client();
    let request = async |verb: &str, body: Value| client.post(&format!("/v1/agents/{agent}/{verb}"), body).await;
    assert_eq!(request("release", json!({"reason": "r"})).await.is(409).problem(), "invalid_transition");
    assert_eq!(request("quarantine", json!({})).await.is(422).json()["errors"][0]["pointer"], "#/reason");
    let quarantined = request("quarantine", json!({"reason": "it was late"})).await.is(200).json();
    assert_eq!((&quarantined["trust_level"], &quarantined["lease_limit"]), (&json!("quarantined"), &json!(1)));
    assert_eq!(quarantined["trust_level_change"]["text"], "an operator quarantined it: it was late");
    let events = client.get("/v1/events?type=agent.trust_level_requested").await.is(200).json();
    let key = forge_api::key::parse(&client.key).expect("a valid key").id;
    assert_eq!(events["data"][0]["key"], key.to_string(), "the log must record who made the request");
    let listed = client.get("/v1/agents?trust_level=quarantined").await.is(200).json();
    assert_eq!(listed["data"][0]["id"], agent);
    assert_eq!(
        request("release", json!({"reason": "it was the network"})).await.is(200).text("trust_level"),
        "probation"
    );
    let unknown = client.post("/v1/agents/a999999/remove", json!({"reason": "r"})).await;
    assert_eq!(unknown.is(404).problem(), "not_found");
}

#[tokio::test]
async fn only_operators_see_spot_checks() {
    let mut cluster = LocalCluster::start().await;
    // One agent takes a shard and never responds, so no agent is free to spot-check the other's results.
    let busy = ManualAgent::connect(&enrol_untrusted(&mut cluster).await, 1).await;
    let agent = start_agent(&enrol_untrusted(&mut cluster).await).await;
    let operator = cluster.client();
    let client = operator.with_key(&cluster.key(PROJECT, &["jobs:read"]).await);
    let job = json!({"kind": "null", "spec": {"shards": 4}, "verify": {"mode": "redundant", "percent": 100}});
    let job = Job::submit(&operator, job).await;
    let events = format!("/v1/events?subject={}&type=spot_check.*", job.id);
    let selected =
        async || operator.get(&events).await.json()["data"].as_array().filter(|events| !events.is_empty()).cloned();
    let selected = until("a result is selected for a spot check", selected).await;
    assert_eq!(client.get(&events).await.is(200).json()["data"], json!([]));

    let shard = format!("{}.{}", job.id, selected[0]["data"]["shards"][0][0]);
    let shown = format!("/v1/shards/{shard}");
    let explained = format!("/v1/shards/{shard}/explain");
    assert_eq!(operator.get(&shown).await.is(200).text("state"), "verifying");
    assert_eq!(operator.get(&explained).await.is(200).json()["reason"], "verifying");
    assert_eq!(client.get(&shown).await.is(200).text("state"), "completed");
    assert_eq!(client.get(&explained).await.is(200).json()["reason"], "done");
    agent.stop();
    drop(busy);
}

#[tokio::test]
async fn operator_sets_and_resets_the_spot_check_rate() {
    let mut cluster = LocalCluster::start().await;
    let agents = [
        start_agent(&enrol_untrusted(&mut cluster).await).await,
        start_agent(&enrol_untrusted(&mut cluster).await).await,
    ];
    let client = cluster.client();
    let change = async |body: Value| client.send(Method::PATCH, "/v1/verification", &[], Some(body)).await;
    assert_eq!(
        change(json!({"standard_percent": 0})).await.is(422).json()["errors"][0]["pointer"],
        "#/standard_percent"
    );
    let set = change(json!({"standard_percent": 100})).await.is(200).index();
    let job = Job::submit(&client, null_job(200, 0)).await;
    job.result(&client).await;
    let result = &client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json()["result"];
    assert_eq!((&result["verification"]["spot_checked"], &result["providers"]), (&json!(200), &json!(2)));

    assert_eq!(change(json!({"standard_percent": null})).await.is(200).json()["data"][0]["value"], 8);
    assert_eq!(client.get(&format!("/v1/verification?at={set}")).await.is(200).json()["data"][0]["value"], 100);
    agents.iter().for_each(AgentHandle::stop);
}

#[tokio::test]
async fn spot_check_rate_follows_the_setting() {
    let mut cluster = LocalCluster::start().await;
    let mut honest = Vec::new();
    for _ in 0..3 {
        honest.push(start_agent(&enrol_untrusted(&mut cluster).await).await);
    }
    let client = cluster.client();
    let spot_checked = async || {
        let job = Job::submit(&client, null_job(200, 0)).await;
        job.result(&client).await;
        let shown = client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json();
        shown["result"]["verification"]["spot_checked"].as_u64().expect("a count")
    };
    let set = async |settings| drop(client.send(Method::PATCH, "/v1/verification", &[], Some(settings)).await.is(200));
    set(json!({"trusted_after": 1})).await;
    // The first job ends the agents' probation.
    spot_checked().await;
    let count = spot_checked().await;
    assert!((13..=20).contains(&count), "expected 8% of 200, got {count}");

    set(json!({"standard_percent": 50})).await;
    let count = spot_checked().await;
    assert!((97..=104).contains(&count), "expected 50% of 200, got {count}");
    honest.iter().for_each(AgentHandle::stop);
}

#[tokio::test]
async fn critical_job_requires_two_providers() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let job = json!({"kind": "null", "spec": {"shards": 4}, "verify": {"mode": "critical"}});
    let rejected = cluster.client().post("/v1/jobs", job.clone()).await.is(422);
    assert_eq!(rejected.json()["errors"][0]["pointer"], "#/verify/mode");
    assert!(rejected.json().to_string().contains("redundant:100"), "{}", rejected.json());
    cluster.start_agents(1, 1).await;
    cluster.client().post("/v1/jobs", job).await.is(201);
}

/// Runs each shard 30 times, to be much slower than other agents.
struct SlowExecutor;

impl Executor for SlowExecutor {
    fn kind(&self) -> &str {
        "null"
    }

    fn version(&self) -> u16 {
        1
    }

    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        let standard = Registry::standard();
        let runs = (0..30).map(|_| standard.find("null", 1).expect("a built-in kind").run(payload, host));
        runs.last().expect("at least one run")
    }
}

#[tokio::test]
async fn slow_agents_are_flagged() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(2, 1).await;
    let config = AgentConfig::new(enrol_untrusted(&mut cluster).await);
    let config = AgentConfig { registry: Registry::standard().with(SlowExecutor), ..config };
    let slow = Fleet::default().start(config).await.expect("the agent starts");
    let client = cluster.client();
    let listed = until("the hub flags the agent as slow", async || {
        Job::submit(&client, null_job(40, 25_000)).await.finished(&client).await;
        let listed = client.get("/v1/agents?slow=true").await.is(200).json();
        listed["data"].as_array()?.iter().find(|agent| agent["id"] == slow.agent_id().to_string()).cloned()
    });
    let listed = listed.await;
    assert!(listed["slow"] == true && listed["slowdown_percent"].as_u64() >= Some(200), "{listed}");
    assert!(client.get("/v1/agents/summary").await.is(200).json()["slow"].as_u64() >= Some(1));
}

#[tokio::test]
async fn jobs_report_wrong_results_and_later_verdicts_against_their_agents() {
    let mut cluster = LocalCluster::start().await;
    let config = AgentConfig::new(enrol_untrusted(&mut cluster).await);
    let config = AgentConfig { registry: Registry::dishonest(), ..config };
    let _dishonest = Fleet::default().start(config).await.expect("the agent starts");
    let client = cluster.client();
    // Retire jobs at once, to check that proving an agent wrong also recalls a job that has already left the state.
    super::retirement::retire_at_once(&client).await;
    // No other agent is connected, so nothing can be checked.
    let spoilt = Job::submit(&client, call_option_job(4_000, json!(1_000))).await;
    let job = spoilt.finished(&client).await;
    assert_eq!((&job["wrong_results"], &job["result"]["recalled_index"]), (&json!(0), &Value::Null), "{job}");
    let path = format!("/v1/jobs/{}", spoilt.id);
    let etag = client.get(&path).await.header("etag").expect("a job has an ETag").to_owned();
    client.post(&format!("{path}/retry"), json!({})).await.is(409);

    cluster.start_agents(2, 1).await;
    let caught = Job::submit(&client, call_option_job(200_000, json!(1_000))).await.finished(&client).await;
    assert!(caught["wrong_results"].as_u64() >= Some(1) && caught["result"]["recalled_index"].is_null(), "{caught}");
    let job = client.send(Method::GET, &path, &[("if-none-match", &etag)], None).await.is(200).json();
    assert_eq!(
        (&job["result"]["recalled_index"], &job["result"]["assurance"]),
        (&job["updated_index"], &json!("none"))
    );
    for part in ["result", "archive"] {
        assert_eq!(client.get(&format!("{path}/{part}")).await.is(409).problem(), "recalled", "{part}");
    }
    let document = client.get(&format!("{path}/result?partial=true")).await.is(200);
    assert_eq!(document.text("kind"), "monte_carlo");
    client.post(&format!("{path}/retry"), json!({})).await.is(201);
}

#[tokio::test]
async fn removal_of_a_dishonest_agent_refunds_its_held_earnings_and_the_hubs_share() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let agent = cluster.start_command_agents(1, 1).await.remove(0);
    let job =
        Job::submit(&client, json!({"kind": "command", "spec": {"argv": ["true"]}})).await.finished(&client).await;
    let path = format!("/v1/agents/{agent}");
    until("the result is signed", async || (client.get(&path).await.json()["signed"] == 1).then_some(())).await;
    let provider = format!("/v1/providers/{}", client.get(&path).await.text("provider"));
    let held = client.get(&provider).await.text("held");

    let removal = format!("{path}/remove");
    client.post(&removal, json!({"reason": "test", "refund": true})).await.is(422);
    client.post(&removal, json!({"reason": "test", "dishonest": true, "refund": true})).await.is(200);
    assert_eq!(client.get(&provider).await.text("forfeited"), held);
    let statement = client.get(&format!("/v1/ledger/statements?account=project:{PROJECT}:available")).await.json();
    let entries = statement["entries"].as_array().expect("a statement has entries");
    let refund = entries.iter().find(|entry| entry["type"] == "credit.returned").expect("a refund");
    assert_eq!(refund["amount"], job["credits"]["spent"], "{statement}");
}
