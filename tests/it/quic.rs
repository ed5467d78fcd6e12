//! Agents: enrolment, public keys, and leases when nodes or connections fail.

use forge_agent::host::{Host, Stop};
use forge_agent::{AgentConfig, AgentHandle, Executor, Identity, Registry, ReplaceKeyError, Stopped, Stored};
use forge_event::ResultOutcome;
use forge_local_cluster::LossyProxy;
use forge_projections::replay::{Options, verify};
use forge_protocol::message::Secret;
use forge_protocol::{HubToAgent, Token};
use forge_tests::*;
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[tokio::test]
async fn a_token_makes_one_agent() {
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let token = cluster.anchor_token(&provider).await;
    let (agent, _) = cluster.enrol(&token).await;
    assert_eq!(agent.expect("the token is new").provider.to_string(), provider);
    let (refused, folder) = cluster.enrol(&token).await;
    assert_eq!(refused.expect_err("the token was used").code(), Some("enrolment-spent"));
    assert!(!folder.exists(), "a refused enrolment leaves a folder");
    let shown = cluster.client().get("/v1/agents").await.is(200).json();
    assert_eq!(shown["data"].as_array().map(Vec::len), Some(1));
}

#[tokio::test]
async fn an_unknown_token_makes_no_agent() {
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let real: Token = cluster.anchor_token(&provider).await.parse().expect("a token");
    let forged = Token { secret: Secret([7; 32]), ..real };
    let (refused, _) = cluster.enrol(&forged.encode()).await;
    assert_eq!(refused.expect_err("the token is forged").code(), Some("token-unknown"));
    assert_eq!(cluster.client().get("/v1/agents").await.json()["data"], json!([]));
}

#[tokio::test]
async fn a_hub_that_proves_another_key_than_the_pinned_one_is_not_talked_to() {
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let mut token: Token = cluster.anchor_token(&provider).await.parse().expect("a token");
    token.hubs.iter_mut().for_each(|hub| hub.public_key = Identity::generate().public_key());
    let folder = cluster.new_folder();
    let enrolled = forge_agent::Fleet::default().enrol(&token.encode(), &folder).await;
    assert!(matches!(enrolled, Err(forge_agent::EnrolError::Unreachable(_))), "{enrolled:?}");
    assert!(!folder.exists(), "nobody was asked, so nothing is kept");
    assert_eq!(cluster.client().get("/v1/agents").await.json()["data"], json!([]));
}

#[tokio::test]
async fn an_agent_that_proves_another_key_than_the_pinned_one_is_sent_away() {
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let token = cluster.anchor_token(&provider).await;
    let (_, folder) = cluster.enrol(&token).await;
    let thief = Identity::generate();
    std::fs::remove_file(folder.join("agent.key")).expect("the key is a file");
    thief.save(&folder.join("agent.key")).expect("a key can be saved");
    let handle = forge_agent::Fleet::default().start(AgentConfig::new(&folder)).await.expect("it dials");
    assert_eq!(handle.ended().await, Stopped::Unknown);
    let agent = cluster.client().get("/v1/agents").await.json()["data"][0].clone();
    assert_eq!((agent["state"].as_str(), agent["epoch"].as_u64()), (Some("offline"), Some(0)));
}

#[tokio::test]
async fn a_stopped_agent_replaces_its_key_and_stays_who_it_is() {
    let mut cluster = LocalCluster::start().await;
    let (folder, stored) = enrolled(&mut cluster).await;
    let (fleet, client) = (forge_agent::Fleet::default(), cluster.client());
    let first = fleet.start(AgentConfig::new(&folder)).await.expect("it starts");
    first.ready().await.expect("its session is up");
    Job::submit(&client, null_job(50, 0)).await.result(&client).await;
    assert!(matches!(fleet.replace_key(&folder).await, Err(ReplaceKeyError::Running)), "a running agent keeps its key");
    first.drain().await;

    let stolen = cluster.new_folder();
    std::fs::create_dir(&stolen).expect("a new folder");
    for file in ["agent.key", "agent.toml"] {
        std::fs::copy(folder.join(file), stolen.join(file)).expect("the agent has this file");
    }
    let kept = fleet.replace_key(&folder).await.expect("the old key signs the new one");
    assert_eq!(kept.agent, stored.agent);
    let thief = fleet.start(AgentConfig::new(&stolen)).await.expect("it dials");
    assert_eq!(thief.ended().await, Stopped::Unknown, "the old key opens nothing");
    assert!(
        matches!(fleet.replace_key(&stolen).await, Err(ReplaceKeyError::Rejected(_))),
        "nor does it sign a new one"
    );

    let again = fleet.start(AgentConfig::new(&folder)).await.expect("it starts");
    again.ready().await.expect("its session is up");
    Job::submit(&client, null_job(50, 0)).await.result(&client).await;
    again.stop();
    let log = cluster.export(&client).await;
    let options = Options { signature_check: Some(&forge_network::verify), ..Options::default() };
    let report = verify(&log, &forge_adapters::Registry, options);
    assert_eq!(report.fault, None, "results are signed by the key of their time");
}

#[tokio::test]
async fn a_second_process_of_an_agent_takes_over_and_the_first_ends() {
    let mut cluster = LocalCluster::start().await;
    let (folder, _) = enrolled(&mut cluster).await;
    let first = forge_agent::Fleet::default().start(AgentConfig::new(&folder)).await.expect("it starts");
    first.ready().await.expect("its session is up");
    let second = forge_agent::Fleet::default().start(AgentConfig::new(&folder)).await.expect("it starts");
    second.ready().await.expect("its session is up");
    assert_eq!(first.ended().await, Stopped::Superseded);
    let job = Job::submit(&cluster.client(), null_job(50, 0)).await;
    job.result(&cluster.client()).await;
    second.stop();
}

#[tokio::test]
async fn a_draining_agent_finishes_what_it_holds_and_gets_no_more() {
    let mut cluster = LocalCluster::start().await;
    let leaver = cluster.start_agents(1, 2).await.remove(0);
    let client = cluster.client();
    let job = Job::submit(&client, null_job(200, 5000)).await;
    until("work has begun", async || (job.verified(&client).await > 0).then_some(())).await;
    cluster.drain_agent(&leaver).await;
    cluster.start_agents(1, 2).await;
    job.result(&client).await;
    let log = assignments(&client, &job).await;
    assert_eq!(log.lost, 0, "nothing that the leaver held was computed again");
    let shown = client.get(&format!("/v1/agents/{leaver}")).await.json();
    assert_eq!((shown["state"].as_str(), shown["leases"].as_u64()), (Some("offline"), Some(0)));
    assert_eq!(shown["position"], shown["signed"], "it sealed everything before it left");
}

/// Runs `null` shards and counts them.
struct Counting(Arc<AtomicU64>);

impl Executor for Counting {
    fn kind(&self) -> &str {
        "null"
    }

    fn version(&self) -> u16 {
        1
    }

    fn run(&self, payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
        self.0.fetch_add(1, Ordering::Relaxed);
        forge_agent::executors::null::run(payload, host)
    }
}

/// Enrols an agent. Returns its folder and what is stored there.
async fn enrolled(cluster: &mut LocalCluster) -> (PathBuf, Stored) {
    let provider = cluster.provider().await;
    let token = cluster.anchor_token(&provider).await;
    let (agent, folder) = cluster.enrol(&token).await;
    agent.expect("the hub enrols the agent");
    let stored = Stored::load(&folder).expect("enrolment left a folder");
    (folder, stored)
}

async fn counting_agent(cluster: &mut LocalCluster, runs: &Arc<AtomicU64>) -> AgentHandle {
    let (folder, stored) = enrolled(cluster).await;
    assert_eq!(stored.hubs.len(), cluster.running_nodes().len(), "it knows every node");
    let registry = Registry::default().with(Counting(runs.clone()));
    let agent =
        forge_agent::Fleet::default().start(AgentConfig { slots: 2, registry, ..AgentConfig::new(&folder) }).await;
    let agent = agent.expect("it starts");
    agent.ready().await.expect("its session is up");
    agent
}

/// Numbers from a job's events.
struct Leases {
    /// Assigned shards; each attempt counts.
    assigned: u64,
    /// Leases that expired or were revoked.
    lost: usize,
}

async fn assignments(client: &Client, job: &Job) -> Leases {
    let export = client.get("/v1/log/export?format=ndjson").await.is(200);
    let text = String::from_utf8(export.bytes.to_vec()).expect("lines of text");
    let events: Vec<Value> = text.lines().map(|l| serde_json::from_str(l).expect("a line is JSON")).collect();
    let of_job =
        |name: &'static str| events.iter().filter(move |e| e["type"] == name && e["subject"] == job.id.as_str());
    let runs = of_job("shard.assigned").flat_map(|e| e["data"]["shards"].as_array().expect("runs").clone());
    let assigned = runs.map(|r| r[1].as_u64().unwrap_or(0) - r[0].as_u64().unwrap_or(0) + 1).sum();
    let lost = of_job("lease.expired").count() + of_job("lease.revoked").count() + of_job("shard.requeued").count();
    Leases { assigned, lost }
}

#[tokio::test]
async fn agents_of_a_lost_node_resume_their_leases_elsewhere_and_nothing_is_computed_twice() {
    // Enough that the agents are back before the last ones, which others would compute too.
    const SHARDS: u64 = 400;
    let mut cluster = LocalCluster::start_three().await;
    let runs = Arc::new(AtomicU64::new(0));
    let agents = [counting_agent(&mut cluster, &runs).await, counting_agent(&mut cluster, &runs).await];
    let client = cluster.client();
    let job = Job::submit(&client, null_job(SHARDS, 100_000)).await;
    until("work has begun", async || (job.verified(&client).await >= 10).then_some(())).await;
    let first = client.get(&format!("/v1/agents/{}", agents[0].agent_id())).await.is(200).json();
    let lost = first["node"].as_str().expect("a live agent has a node").to_owned();
    cluster.kill_node(&lost).await;
    cluster.leader().await;
    let client = cluster.client();
    let result = format!(r#"{{"kind":"null","format":1,"shards":{SHARDS}}}"#);
    assert_eq!(job.result(&client).await, result);
    let log = assignments(&client, &job).await;
    assert_eq!((log.assigned, log.lost), (SHARDS, 0), "every lease was resumed");
    assert_eq!(runs.load(Ordering::Relaxed), SHARDS, "no shard was computed twice");
    agents.iter().for_each(AgentHandle::stop);
}

#[tokio::test]
async fn results_over_a_path_that_loses_datagrams_all_arrive_and_no_lease_is_lost() {
    const SHARDS: u64 = 150;
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let token = cluster.anchor_token(&provider).await;
    let (_, folder) = cluster.enrol(&token).await;
    // The agent connects through the lossy path.
    let mut stored = Stored::load(&folder).expect("enrolment left a folder");
    let hub = stored.hubs[0].address.parse().expect("an address");
    let path =
        LossyProxy::open(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), hub, 11, Duration::ZERO).await.expect("a path");
    stored.hubs[0].address = path.address().to_string();
    stored.save(&folder).expect("saved");
    let agent = forge_agent::Fleet::default().start(AgentConfig::new(&folder)).await.expect("it starts");
    agent.ready().await.expect("its session is up");
    path.set_loss(0.02);
    let client = cluster.client();
    let spec = json!({"shards": SHARDS, "sleep_us": 0, "payload_bytes": 8000});
    let job = Job::submit(&client, json!({"kind": "null", "spec": spec})).await;
    job.result(&client).await;
    let log = assignments(&client, &job).await;
    assert_eq!((log.assigned, log.lost), (SHARDS, 0), "every result came in the first attempt");
    let counts = path.counts();
    assert!(counts.dropped > 0 && counts.overflowed == 0, "{counts:?}");
    path.set_loss(0.0);
    assert_eq!(agent.drain().await, Stopped::Drained);
}

#[tokio::test]
async fn a_stream_that_stalls_delays_no_other() {
    const SHARDS: u64 = 100;
    let mut cluster = LocalCluster::start().await;
    let (folder, _) = enrolled(&mut cluster).await;
    let client = cluster.client();
    let spec = json!({"shards": SHARDS, "sleep_us": 0, "payload_bytes": 60_000});
    let job = Job::submit(&client, json!({"kind": "null", "spec": spec})).await;
    let mut agent = ManualAgent::connect(&folder, 4).await;
    // The first result stalls in the middle. It is longer than a datagram.
    let mut stalled = agent.attempt().await;
    let (stalled_digest, result) = stalled.result();
    let (half, rest) = result.split_at(result.len() / 2);
    stalled.write(half).await;
    for _ in 1..SHARDS {
        let mut attempt = agent.attempt().await;
        let (lease, (digest, result)) = (attempt.assign.lease, attempt.result());
        attempt.write(&result).await;
        let answer = attempt.answer().await;
        assert!(matches!(answer, HubToAgent::Ack { outcome: ResultOutcome::Accepted, .. }), "{answer:?}");
        agent.seal(lease, &digest).await;
    }
    assert_eq!(job.verified(&client).await, SHARDS - 1, "all but the one that stalls");
    let lease = stalled.assign.lease;
    stalled.write(rest).await;
    let answer = stalled.answer().await;
    assert!(matches!(answer, HubToAgent::Ack { outcome: ResultOutcome::Accepted, .. }), "{answer:?}");
    agent.seal(lease, &stalled_digest).await;
    assert_eq!(job.ended(&client).await["state"], "succeeded");
}
