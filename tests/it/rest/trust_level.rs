//! How far agents are trusted: what operators decide about it, and who sees what.

use forge_agent::host::{Host, Stop};
use forge_agent::{AgentConfig, AgentHandle, Executor, Fleet, Registry, Stopped};
use forge_tests::*;
use reqwest::Method;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

/// Enrols an agent that the hub does not know yet; gives its folder.
async fn stranger(cluster: &mut LocalCluster) -> PathBuf {
    let provider = cluster.provider().await;
    let token = cluster.agent_token(&provider).await;
    let (agent, folder) = cluster.enrol(&token).await;
    agent.expect("the hub enrols the agent");
    folder
}

async fn started(folder: &PathBuf) -> AgentHandle {
    let agent = Fleet::default().start(AgentConfig::new(folder)).await.expect("it dials");
    agent.ready().await.expect("its session is up");
    agent
}

#[tokio::test]
async fn a_removed_agent_is_cut_off_and_ends_when_it_returns() {
    let mut cluster = LocalCluster::start().await;
    let folder = stranger(&mut cluster).await;
    let agent = started(&folder).await;
    let (client, path) = (cluster.client(), format!("/v1/agents/{}/remove", agent.agent_id()));
    let reason = json!({"reason": "its results differ from day to day"});
    let removed = client.post_once(&path, "once", reason.clone()).await.is(200);
    assert_eq!((removed.text("trust_level"), removed.json()["lease_limit"].as_u64()), ("removed".into(), Some(0)));
    let why = tokio::time::timeout(Duration::from_secs(2), agent.ended()).await.expect("it is cut off within 2 s");
    assert!(matches!(&why, Stopped::Removed(why) if why.contains("differ from day to day")), "{why:?}");
    let returned = Fleet::default().start(AgentConfig::new(&folder)).await.expect("it dials");
    assert_eq!(returned.ended().await, why);

    let again = client.post_once(&path, "once", reason.clone()).await.is(200);
    assert_eq!(again.header("idempotency-replayed"), Some("true"));
    assert_eq!(client.post(&path, reason).await.is(409).problem(), "invalid-transition");
    // Its owner has no API key, and may still ask.
    let status: Value =
        serde_json::from_str(&Fleet::default().status(&folder).await.expect("an answer")).expect("JSON");
    let (trust_level, explanation) = (&status["trust_level_change"], &status["explanation"]);
    assert_eq!((&trust_level["code"], &explanation["reason"]), (&json!("requested"), &json!("removed")));
}

#[tokio::test]
async fn an_operator_sandboxes_and_releases_an_agent_and_says_why() {
    let mut cluster = LocalCluster::start().await;
    let agent = cluster.start_agents(1, 2).await.remove(0);
    let client = cluster.client();
    let ask = async |verb: &str, body: Value| client.post(&format!("/v1/agents/{agent}/{verb}"), body).await;
    assert_eq!(ask("release", json!({"reason": "r"})).await.is(409).problem(), "invalid-transition");
    assert_eq!(ask("quarantine", json!({})).await.is(422).json()["errors"][0]["pointer"], "#/reason");
    let quarantined = ask("quarantine", json!({"reason": "it was late"})).await.is(200).json();
    assert_eq!((&quarantined["trust_level"], &quarantined["lease_limit"]), (&json!("quarantined"), &json!(1)));
    assert_eq!(quarantined["trust_level_change"]["text"], "an operator quarantined it: it was late");
    let asked = client.get("/v1/events?type=agent.trust_level_requested").await.is(200).json();
    let key = forge_api::key::parse(&client.key).expect("it is a key").id;
    assert_eq!(asked["data"][0]["authid"], key.to_string(), "the log says who decided");
    let listed = client.get("/v1/agents?trust_level=quarantined").await.is(200).json();
    assert_eq!(listed["data"][0]["id"], agent);
    assert_eq!(ask("release", json!({"reason": "it was the network"})).await.is(200).text("trust_level"), "probation");
    let unknown = client.post("/v1/agents/a999999/remove", json!({"reason": "r"})).await;
    assert_eq!(unknown.is(404).problem(), "not-found");
}

#[tokio::test]
async fn only_operators_see_which_results_are_computed_again() {
    let mut cluster = LocalCluster::start().await;
    // One agent takes a shard and never answers. So nobody is free to compute the other's results again.
    let busy = ManualAgent::connect(&stranger(&mut cluster).await, 1).await;
    let agent = started(&stranger(&mut cluster).await).await;
    let operator = cluster.client();
    let client = operator.with_key(&cluster.key(PROJECT, &["jobs:read"]).await);
    let job = json!({"kind": "null", "spec": {"shards": 4}, "verify": {"mode": "adaptive", "assurance": "high"}});
    let job = Job::submit(&operator, job).await;
    let events = format!("/v1/jobs/{}/events?type=spot_check.*", job.id);
    let chosen =
        async || operator.get(&events).await.json()["data"].as_array().filter(|events| !events.is_empty()).cloned();
    let chosen = until("a result is chosen", chosen).await;
    assert_eq!(client.get(&events).await.is(200).json()["data"], json!([]));

    let shard = format!("{}.{}", job.id, chosen[0]["data"]["shards"][0][0]);
    let (shown, explained) = (format!("/v1/shards/{shard}"), format!("/v1/shards/{shard}/explain"));
    assert_eq!(operator.get(&shown).await.is(200).text("state"), "verifying");
    assert_eq!(operator.get(&explained).await.is(200).json()["reason"], "verifying");
    assert_eq!(client.get(&shown).await.is(200).text("state"), "verified");
    assert_eq!(client.get(&explained).await.is(200).json()["reason"], "done");
    agent.stop();
    drop(busy);
}

#[tokio::test]
async fn an_operator_sets_how_many_results_are_computed_again() {
    let mut cluster = LocalCluster::start().await;
    let agents = [started(&stranger(&mut cluster).await).await, started(&stranger(&mut cluster).await).await];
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

    assert_eq!(change(json!({"standard_percent": null})).await.is(200).json()["data"][0]["value"], 5);
    assert_eq!(client.get(&format!("/v1/verification?at={set}")).await.is(200).json()["data"][0]["value"], 100);
    agents.iter().for_each(AgentHandle::stop);
}

#[tokio::test]
async fn spot_check_rate_follows_the_setting() {
    let mut cluster = LocalCluster::start().await;
    let mut honest = Vec::new();
    for _ in 0..3 {
        honest.push(started(&stranger(&mut cluster).await).await);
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
async fn a_critical_job_is_refused_until_two_providers_are_there() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let job = json!({"kind": "null", "spec": {"shards": 4}, "verify": {"mode": "adaptive", "assurance": "critical"}});
    let refused = cluster.client().post("/v1/jobs", job.clone()).await.is(422);
    assert_eq!(refused.json()["errors"][0]["pointer"], "#/verify/assurance");
    cluster.start_agents(1, 1).await;
    cluster.client().post("/v1/jobs", job).await.is(201);
}

/// Takes much longer than other agents.
struct Slow;

impl Executor for Slow {
    fn kind(&self) -> &str {
        "null"
    }

    fn version(&self) -> u16 {
        1
    }

    fn run(&self, payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
        let usual = Registry::standard();
        let runs = (0..30).map(|_| usual.find("null", 1).expect("it is built in").run(payload, host));
        runs.last().expect("it ran")
    }
}

#[tokio::test]
async fn an_operator_sees_who_is_slow() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(2, 1).await;
    let config = AgentConfig::new(stranger(&mut cluster).await);
    let config = AgentConfig { registry: Registry::standard().with(Slow), ..config };
    let slow = Fleet::default().start(config).await.expect("it dials");
    let client = cluster.client();
    let listed = until("the hub notices", async || {
        Job::submit(&client, null_job(40, 25_000)).await.ended(&client).await;
        let listed = client.get("/v1/agents?slow=true").await.is(200).json();
        listed["data"].as_array()?.iter().find(|agent| agent["id"] == slow.agent_id().to_string()).cloned()
    });
    let listed = listed.await;
    assert!(listed["slow"] == true && listed["slowdown_percent"].as_u64() >= Some(200), "{listed}");
    assert!(client.get("/v1/agents/summary").await.is(200).json()["slow"].as_u64() >= Some(1));
}
