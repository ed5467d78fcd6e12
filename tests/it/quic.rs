//! Agent enrolment, key pinning, and lease handling when nodes or connections fail.

use forge_agent::attempt::AgentHost;
use forge_agent::host::Stop;
use forge_agent::{AgentConfig, AgentHandle, Executor, Identity, Registry, ReplaceKeyError, Stopped, Stored};
use forge_event::ResultOutcome;
use forge_projections::replay::{Options, verify};
use forge_protocol::message::Secret;
use forge_protocol::{HubToAgent, Token};
use forge_test_support::LossyProxy;
use forge_tests::{Client, Job, LocalCluster, ManualAgent, null_job, until_true};
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[tokio::test]
async fn enrolment_token_is_single_use() {
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let token = cluster.anchor_token(&provider).await;
    let (agent, _) = cluster.enrol(&token).await;
    assert_eq!(agent.expect("the token is unused").provider.to_string(), provider);
    let (rejected, dir) = cluster.enrol(&token).await;
    assert_eq!(rejected.expect_err("the token was used").code(), Some("enrolment_spent"));
    assert!(!dir.exists(), "a rejected enrolment left a data directory behind");
    let shown = cluster.client().get("/v1/agents").await.is(200).json();
    assert_eq!(shown["data"].as_array().map(Vec::len), Some(1));
}

#[tokio::test]
async fn unknown_enrolment_token_is_rejected() {
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let real: Token = cluster.anchor_token(&provider).await.parse().expect("a token");
    let forged = Token { secret: Secret([7; 32]), ..real };
    let (rejected, _) = cluster.enrol(&forged.encode()).await;
    assert_eq!(rejected.expect_err("the token is forged").code(), Some("token_unknown"));
    assert_eq!(cluster.client().get("/v1/agents").await.json()["data"], json!([]));
}

#[tokio::test]
async fn agent_rejects_a_hub_whose_key_differs_from_the_pinned_key() {
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let mut token: Token = cluster.anchor_token(&provider).await.parse().expect("a token");
    token.hubs.iter_mut().for_each(|hub| hub.public_key = Identity::generate().public_key());
    let dir = cluster.new_dir();
    let enrolled = forge_agent::Fleet::default().enrol(&token.encode(), &dir).await;
    assert!(matches!(enrolled, Err(forge_agent::EnrolError::Unreachable(_))), "{enrolled:?}");
    assert!(!dir.exists(), "a failed enrolment left a data directory behind");
    assert_eq!(cluster.client().get("/v1/agents").await.json()["data"], json!([]));
}

#[tokio::test]
async fn hub_rejects_an_agent_whose_key_differs_from_the_pinned_key() {
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let token = cluster.anchor_token(&provider).await;
    let (_, dir) = cluster.enrol(&token).await;
    let thief = Identity::generate();
    std::fs::remove_file(dir.join("agent.key")).expect("remove the key file");
    thief.save(&dir.join("agent.key")).expect("save the key");
    let handle = forge_agent::Fleet::default().start(AgentConfig::new(&dir)).await.expect("the agent starts");
    assert_eq!(handle.ended().await, Stopped::Unknown);
    let agent = cluster.client().get("/v1/agents").await.json()["data"][0].clone();
    assert_eq!((agent["state"].as_str(), agent["epoch"].as_u64()), (Some("offline"), Some(0)));
}

#[tokio::test]
async fn stopped_agent_rotates_its_key_and_keeps_its_identity() {
    let mut cluster = LocalCluster::start().await;
    let (dir, stored) = enrolled(&mut cluster).await;
    let fleet = forge_agent::Fleet::default();
    let client = cluster.client();
    let first = fleet.start(AgentConfig::new(&dir)).await.expect("the agent starts");
    first.ready().await.expect("the session is up");
    Job::submit(&client, null_job(50, 0)).await.result(&client).await;
    assert!(matches!(fleet.replace_key(&dir).await, Err(ReplaceKeyError::Running)), "the agent must be stopped first");
    first.drain().await;

    let stolen = cluster.new_dir();
    std::fs::create_dir(&stolen).expect("a new directory");
    for file in ["agent.key", "agent.toml"] {
        std::fs::copy(dir.join(file), stolen.join(file)).expect("copy the file");
    }
    let replaced = fleet.replace_key(&dir).await.expect("the old key signs the new one");
    assert_eq!(replaced.agent, stored.agent);
    let thief = fleet.start(AgentConfig::new(&stolen)).await.expect("the agent starts");
    assert_eq!(thief.ended().await, Stopped::Unknown, "the old key must not authenticate");
    assert!(
        matches!(fleet.replace_key(&stolen).await, Err(ReplaceKeyError::Rejected(_))),
        "the old key must not sign a new one"
    );

    let again = fleet.start(AgentConfig::new(&dir)).await.expect("the agent starts");
    again.ready().await.expect("the session is up");
    Job::submit(&client, null_job(50, 0)).await.result(&client).await;
    again.stop();
    let log = cluster.export(&client).await;
    let options = Options { signature_check: Some(&forge_network::verify), ..Options::default() };
    let report = verify(&log, &forge_adapters::Registry, options);
    assert_eq!(report.fault, None, "each result verifies against the key that was current when it was signed");
}

#[tokio::test]
async fn second_agent_process_supersedes_the_first() {
    let mut cluster = LocalCluster::start().await;
    let (dir, _) = enrolled(&mut cluster).await;
    let first = forge_agent::Fleet::default().start(AgentConfig::new(&dir)).await.expect("the agent starts");
    first.ready().await.expect("the session is up");
    let second = forge_agent::Fleet::default().start(AgentConfig::new(&dir)).await.expect("the agent starts");
    second.ready().await.expect("the session is up");
    assert_eq!(first.ended().await, Stopped::Superseded);
    let job = Job::submit(&cluster.client(), null_job(50, 0)).await;
    job.result(&cluster.client()).await;
    second.stop();
}

#[tokio::test]
async fn leaving_agent_is_not_told_to_reconnect() {
    let mut cluster = LocalCluster::start().await;
    let (dir, _) = enrolled(&mut cluster).await;
    let closed = ManualAgent::connect(&dir, 1).await.leave().await;
    assert!(closed.to_string().contains("done (code 0)"), "{closed}");
}

#[tokio::test]
async fn draining_agent_finishes_its_leases_and_receives_no_more() {
    let mut cluster = LocalCluster::start().await;
    let draining = cluster.start_agents(1, 2).await.remove(0);
    let client = cluster.client();
    // Long shards keep the agent busy. An idle one leaves at once, and a lease that is on its way to it is requeued.
    let job = Job::submit(&client, null_job(12, 1_000_000)).await;
    until_true("the job makes progress", async || job.completed(&client).await > 0).await;
    cluster.drain_agent(&draining).await;
    cluster.start_agents(1, 2).await;
    job.result(&client).await;
    let log = lease_counts(&client, &job).await;
    assert_eq!(log.lost, 0, "draining must not lose any leases");
    let shown = client.get(&format!("/v1/agents/{draining}")).await.json();
    assert_eq!((shown["state"].as_str(), shown["leases"].as_u64()), (Some("offline"), Some(0)));
    assert_eq!(shown["position"], shown["signed"], "the agent must sign all results before exiting");
}

/// Runs `null` shards and counts them.
struct CountingExecutor(Arc<AtomicU64>);

impl Executor for CountingExecutor {
    fn kind(&self) -> &str {
        "null"
    }

    fn version(&self) -> u16 {
        1
    }

    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        self.0.fetch_add(1, Ordering::Relaxed);
        forge_agent::executors::null::run(payload, host)
    }
}

/// Enrols an agent and returns its data directory and stored state.
pub async fn enrolled(cluster: &mut LocalCluster) -> (PathBuf, Stored) {
    let provider = cluster.provider().await;
    let token = cluster.anchor_token(&provider).await;
    let (agent, dir) = cluster.enrol(&token).await;
    agent.expect("the hub enrols the agent");
    let stored = Stored::load(&dir).expect("enrolment created the data directory");
    (dir, stored)
}

async fn counting_agent(cluster: &mut LocalCluster, runs: &Arc<AtomicU64>) -> AgentHandle {
    let (dir, stored) = enrolled(cluster).await;
    assert_eq!(stored.hubs.len(), cluster.running_nodes().len(), "the agent should know every node");
    let registry = Registry::default().with(CountingExecutor(runs.clone()));
    let agent = forge_agent::Fleet::default().start(AgentConfig { cpus: 2, registry, ..AgentConfig::new(&dir) }).await;
    let agent = agent.expect("the agent starts");
    agent.ready().await.expect("the session is up");
    agent
}

/// Lease statistics derived from a job's events.
struct LeaseCounts {
    /// Shard assignments, counting every attempt.
    assigned: u64,
    /// Leases that expired or were revoked.
    lost: usize,
}

async fn lease_counts(client: &Client, job: &Job) -> LeaseCounts {
    let export = client.get("/v1/log/export?format=ndjson").await.is(200);
    let text = String::from_utf8(export.bytes.to_vec()).expect("the export is UTF-8");
    let events: Vec<Value> = text.lines().map(|l| serde_json::from_str(l).expect("a line is JSON")).collect();
    let of_job =
        |name: &'static str| events.iter().filter(move |e| e["type"] == name && e["subject"] == job.id.as_str());
    let runs = of_job("shard.assigned").flat_map(|e| e["data"]["shards"].as_array().expect("runs").clone());
    let assigned = runs.map(|r| r[1].as_u64().unwrap_or(0) - r[0].as_u64().unwrap_or(0) + 1).sum();
    let lost = of_job("lease.expired").count() + of_job("lease.revoked").count() + of_job("shard.requeued").count();
    LeaseCounts { assigned, lost }
}

#[tokio::test]
async fn agents_of_a_lost_node_resume_their_leases_without_recomputing() {
    // Large enough that the agents reconnect before the job's tail, where speculative attempts would start.
    const SHARDS: u64 = 400;
    let mut cluster = LocalCluster::start_three().await;
    let runs = Arc::new(AtomicU64::new(0));
    let agents = [counting_agent(&mut cluster, &runs).await, counting_agent(&mut cluster, &runs).await];
    let client = cluster.client();
    let job = Job::submit(&client, null_job(SHARDS, 100_000)).await;
    until_true("the job makes progress", async || job.completed(&client).await >= 10).await;
    let first = client.get(&format!("/v1/agents/{}", agents[0].agent_id())).await.is(200).json();
    let lost = first["node"].as_str().expect("a live agent has a node").to_owned();
    cluster.kill_node(&lost).await;
    cluster.leader().await;
    let client = cluster.client();
    let result = format!(r#"{{"kind":"null","format":1,"shards":{SHARDS}}}"#);
    assert_eq!(job.result(&client).await, result);
    let log = lease_counts(&client, &job).await;
    assert_eq!((log.assigned, log.lost), (SHARDS, 0), "every lease should be resumed");
    assert_eq!(runs.load(Ordering::Relaxed), SHARDS, "no shard should be computed twice");
    agents.iter().for_each(AgentHandle::stop);
}

#[tokio::test]
async fn packet_loss_does_not_lose_results_or_leases() {
    const SHARDS: u64 = 150;
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let token = cluster.anchor_token(&provider).await;
    let (_, dir) = cluster.enrol(&token).await;
    // Route the agent's connection through a lossy proxy.
    let mut stored = Stored::load(&dir).expect("enrolment created the data directory");
    let hub = stored.hubs[0].address.parse().expect("an address");
    let path = LossyProxy::open(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), hub, 11, Duration::ZERO)
        .await
        .expect("open the proxy");
    stored.hubs[0].address = path.address().to_string();
    stored.save(&dir).expect("save the agent state");
    let agent = forge_agent::Fleet::default().start(AgentConfig::new(&dir)).await.expect("the agent starts");
    agent.ready().await.expect("the session is up");
    path.set_loss(0.02);
    let client = cluster.client();
    let spec = json!({"shards": SHARDS, "sleep_us": 0, "payload_bytes": 8000});
    let job = Job::submit(&client, json!({"kind": "null", "spec": spec})).await;
    job.result(&client).await;
    let log = lease_counts(&client, &job).await;
    assert_eq!((log.assigned, log.lost), (SHARDS, 0), "every shard should succeed on its first attempt");
    let counts = path.counts();
    assert!(counts.dropped > 0 && counts.overflowed == 0, "{counts:?}");
    path.set_loss(0.0);
    assert_eq!(agent.drain().await, Stopped::Drained);
}

#[tokio::test]
async fn stalled_stream_does_not_block_other_streams() {
    const SHARDS: u64 = 100;
    let mut cluster = LocalCluster::start().await;
    let (dir, _) = enrolled(&mut cluster).await;
    let client = cluster.client();
    let spec = json!({"shards": SHARDS, "sleep_us": 0, "payload_bytes": 60_000});
    let job = Job::submit(&client, json!({"kind": "null", "spec": spec})).await;
    let mut agent = ManualAgent::connect(&dir, 4).await;
    // The first result spans several datagrams and stalls halfway.
    let mut stalled = agent.attempt().await;
    let (stalled_digest, result) = stalled.result();
    let (half, rest) = result.split_at(result.len() / 2);
    stalled.write(half).await;
    for _ in 1..SHARDS {
        let mut attempt = agent.attempt().await;
        let lease = attempt.assign.lease;
        let (digest, result) = attempt.result();
        attempt.write(&result).await;
        let response = attempt.response().await;
        assert!(matches!(response, HubToAgent::Ack { outcome: ResultOutcome::Accepted, .. }), "{response:?}");
        agent.sign(lease, &digest).await;
        // Keeps the stalled lease alive on a slow machine.
        agent.report(&[(stalled.assign.lease, 0)]).await;
    }
    assert_eq!(job.completed(&client).await, SHARDS - 1, "all shards but the stalled one should be completed");
    let lease = stalled.assign.lease;
    stalled.write(rest).await;
    let response = stalled.response().await;
    assert!(matches!(response, HubToAgent::Ack { outcome: ResultOutcome::Accepted, .. }), "{response:?}");
    agent.sign(lease, &stalled_digest).await;
    assert_eq!(job.finished(&client).await["state"], "succeeded");
}
