//! Agents whose release differs from the hub's.

use crate::quic::enrolled;
use forge_agent::{AgentConfig, Fleet, Identity, Registry};
use forge_event::{CLUSTER_FORMAT, RELEASE, ResultOutcome, Version};
use forge_protocol::{ALPN_AGENT, ALPN_ENROL, Greeting, HubToAgent, frame};
use forge_tests::{Job, LocalCluster, ManualAgent, null_job, until};
use serde_json::json;

#[tokio::test]
async fn agent_of_the_previous_format_completes_a_job() {
    let mut cluster = LocalCluster::start().await;
    let (dir, _) = enrolled(&mut cluster).await;
    let client = cluster.client();
    let Version { format, release } = Version::with_format(CLUSTER_FORMAT - 1);
    let greeting = Greeting { release: release.to_string(), format_min: format, format_max: format };
    let mut agent = ManualAgent::connect_as(&dir, greeting).await;
    let job = Job::submit(&client, null_job(1, 0)).await;

    let mut attempt = agent.attempt().await;
    let lease = attempt.assign.lease;
    let (digest, result) = attempt.result();
    attempt.write(&result).await;
    let response = attempt.response().await;
    assert!(matches!(response, HubToAgent::Ack { outcome: ResultOutcome::Accepted, .. }), "{response:?}");
    agent.sign(lease, &digest).await;
    job.result(&client).await;
}

#[tokio::test]
async fn incompatible_release_is_reported_on_both_sides() {
    let mut cluster = LocalCluster::start().await;
    let (dir, stored) = enrolled(&mut cluster).await;
    let client = cluster.client();
    let key = Identity::load(&dir.join("agent.key")).expect("the agent's key");
    let fleet = Fleet::default();
    let mut opening = frame::encode(&Greeting { release: "9.9.9".into(), format_min: 99, format_max: 99 });
    opening.extend(b"a message of format 99");
    let names_both = |text: &str| ["9.9.9", RELEASE, "upgrade the hub"].iter().all(|part| text.contains(part));
    for alpn in [ALPN_ENROL, ALPN_AGENT] {
        let connection = fleet.connect(&key, alpn, &stored.hubs[0]).await.expect("connect to the hub");
        let (mut send, _recv) = connection.open_bi().await.expect("open a stream");
        send.write_all(&opening).await.expect("write");
        let _ = send.finish();
        let reason = connection.closed().await.to_string();
        assert!(names_both(&reason), "{reason}");
    }

    let path = format!("/v1/agents/{}", stored.agent);
    let in_state = async |state: &str| Some(client.get(&path).await.json()).filter(|shown| shown["state"] == state);
    let shown = until("the agent is incompatible", async || in_state("incompatible").await).await;
    assert_eq!(shown["release"], "9.9.9");
    assert!(names_both(&shown["incompatibility"].to_string()), "{shown}");

    let agent = fleet.start(AgentConfig::new(&dir)).await.expect("the agent starts");
    let shown = until("the agent is ready", async || in_state("ready").await).await;
    assert_eq!(shown["release"], RELEASE);
    assert!(shown["incompatibility"].is_null(), "{shown}");
    agent.stop();
}

#[tokio::test]
async fn job_waits_for_an_agent_with_its_adapter_version() {
    let mut cluster = LocalCluster::start().await;
    let (dir, stored) = enrolled(&mut cluster).await;
    let client = cluster.client();
    let config = AgentConfig { registry: Registry::default(), ..AgentConfig::new(&dir) };
    let outdated = Fleet::default().start(config).await.expect("the agent starts");
    outdated.ready().await.expect("the session is up");

    let mut request = null_job(4, 0);
    request["allow_wait"] = json!(true);
    let job = Job::submit(&client, request).await;
    let explanation = until("the explanation names the adapter", async || {
        let text = client.get(&format!("/v1/jobs/{}/explain", job.id)).await.is(200).json().to_string();
        if text.contains("feature=null/") { Some(text) } else { None }
    })
    .await;
    assert!(explanation.contains("upgrade an agent"), "{explanation}");

    cluster.start_agents(1, 1).await;
    job.result(&client).await;
    assert_eq!(client.get(&format!("/v1/agents/{}", stored.agent)).await.json()["failed"], 0);
    outdated.stop();
}
