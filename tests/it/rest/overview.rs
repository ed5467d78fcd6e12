//! The cluster's summary, the dashboard's first page, and how pages report a wrong result.

use super::dashboard::Browser;
use forge_agent::{AgentConfig, AgentHandle, Fleet, Registry};
use forge_api::text::read_signed_credits;
use forge_tests::{Client, Job, LocalCluster, ManualAgent, PROJECT, call_option_job, null_job, until};
use serde_json::{Value, json};
use std::path::PathBuf;

const MEMBER: [&str; 4] = ["jobs:read", "jobs:write", "blobs", "ledger:read"];

/// Enrols an agent under a new provider, and returns its data directory.
async fn enrol(cluster: &mut LocalCluster, provider_name: &str) -> PathBuf {
    let provider = cluster.client().post("/v1/providers", json!({"name": provider_name})).await.is(201).text("id");
    let token = cluster.agent_token(&provider).await;
    cluster.enrol(&token).await.1
}

/// Runs a job on an anchor, an honest agent and a dishonest one, which the job's spot checks expose.
async fn catch_dishonest_agent(cluster: &mut LocalCluster) -> (Job, AgentHandle) {
    let config = AgentConfig::new(enrol(cluster, "shady").await);
    let config = AgentConfig { cpus: 1, registry: Registry::dishonest(), ..config };
    let dishonest = Fleet::default().start(config).await.expect("the agent starts");
    dishonest.ready().await.expect("the session is up");
    cluster.start_agents(2, 1).await;
    let client = cluster.client();
    let job = Job::submit(&client, call_option_job(200_000, json!(2_000))).await;
    job.result(&client).await;
    (job, dishonest)
}

fn micro_credits(amount: &Value) -> i128 {
    amount.as_str().and_then(read_signed_credits).unwrap_or_else(|| panic!("{amount} is not an amount"))
}

/// Returns the part of a page from the element with this ID to the end of its section.
fn section<'p>(page: &'p str, id: &str) -> &'p str {
    let (_, rest) = page.split_once(&format!("id=\"{id}\"")).unwrap_or_else(|| panic!("no #{id} in {page}"));
    rest.split("</section>").next().unwrap_or_default()
}

async fn first_page(client: &Client) -> String {
    let page = Browser::log_in(client).await.get("/").await;
    assert_eq!(page.status, 200, "{}", page.text);
    page.text
}

#[tokio::test]
async fn operator_sees_a_removed_agent_first_and_a_member_sees_nothing_of_it() {
    let mut cluster = LocalCluster::start().await;
    let (job, dishonest) = catch_dishonest_agent(&mut cluster).await;
    let operator = cluster.client();
    let summary = operator.get("/v1/cluster/summary").await.is(200).json();
    let incident = &summary["incidents"][0];
    assert_eq!(summary["incident_count"], 1, "{summary}");
    assert_eq!((&incident["kind"], &incident["provider_name"]), (&json!("agent_removed"), &json!("shady")));
    assert_eq!(incident["agent"], dishonest.agent_id().to_string());

    // The only job accounts for all spending, and its own record says how much that was.
    let cost = &operator.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json()["credits"]["spent"];
    assert!(micro_credits(cost) > 0 && summary["credits"]["spent"] == *cost, "{cost}: {summary}");
    let activity = operator.get("/v1/activity?all=true").await.is(200).json();
    let minutes = activity["data"].as_array().expect("a list");
    assert_eq!(minutes.iter().filter_map(|minute| minute["checks"]["wrong"].as_u64()).sum::<u64>(), 1, "{activity}");

    let page = first_page(&operator).await;
    assert!(section(&page, "incidents").contains("Dishonest agent removed"), "{page}");
    assert!(page.find("id=\"incidents\"") < page.find("id=\"nodes\""), "incidents come first: {page}");
    let header = page.split("id=\"incidents\"").next().unwrap_or_default();
    assert!(header.contains("1 incident") && !header.contains("Healthy"), "{header}");
    assert!(section(&page, "nodes").contains("Leader") && section(&page, "providers").contains("shady"), "{page}");

    let member = operator.with_key(&cluster.key(&cluster.project("other").await, &MEMBER).await);
    let page = first_page(&member).await;
    let leak = ["shady", "Incidents", "Checks", "Earned", &job.id].into_iter().find(|word| page.contains(word));
    assert_eq!(leak, None, "{page}");
    let owner = operator.with_key(&cluster.key(PROJECT, &MEMBER).await);
    assert!(!owner.get("/v1/activity").await.is(200).json().to_string().contains("checks"));
}

#[tokio::test]
async fn only_the_dishonest_agents_attempts_are_called_wrong() {
    let mut cluster = LocalCluster::start().await;
    let (job, dishonest) = catch_dishonest_agent(&mut cluster).await;
    let client = cluster.client();
    let shards = client.get(&format!("/v1/jobs/{}/shards?limit=500", job.id)).await.is(200).json();
    let shards = shards["data"].as_array().expect("a list");
    let attempts = shards.iter().flat_map(|shard| shard["attempts"].as_array().expect("a list"));
    let wrong = Vec::from_iter(attempts.filter(|attempt| attempt["wrong"] == true));
    assert!(!wrong.is_empty(), "{shards:?}");
    assert!(wrong.iter().all(|attempt| attempt["agent"] == dishonest.agent_id().to_string()), "{wrong:?}");

    let page = Browser::log_in(&client).await.get(&format!("/jobs/{}", job.id)).await.text;
    let notice = section(&page, "wrong-results");
    assert!(notice.contains("shady") && notice.contains("The agent has been removed"), "{notice}");
    assert!(section(&page, "timeline").contains(">Wrong<"), "{page}");
}

#[tokio::test]
async fn agent_that_an_operator_retires_is_no_incident_but_one_in_quarantine_is() {
    let mut cluster = LocalCluster::start().await;
    let agents = cluster.start_agents(3, 2).await;
    let client = cluster.client();
    client.post(&format!("/v1/agents/{}/remove", agents[1]), json!({"reason": "sold"})).await.is(200);
    client.post(&format!("/v1/agents/{}/quarantine", agents[2]), json!({"reason": "bad memory"})).await.is(200);
    let summary = until("the removed agent has disconnected", async || {
        Some(client.get("/v1/cluster/summary").await.is(200).json()).filter(|summary| summary["fleet"]["agents"] == 2)
    });
    let summary = summary.await;
    assert_eq!((&summary["fleet"]["cpus"], &summary["provider_count"]), (&json!(4), &json!(3)), "{summary}");
    assert_eq!((&summary["incident_count"], &summary["incidents"][0]["agent"]), (&json!(1), &json!(agents[2])));
}

#[tokio::test]
async fn running_job_with_queued_shards_counts_as_waiting() {
    let mut cluster = LocalCluster::start().await;
    // The agent takes a shard and never answers, so the job is running and its other shards wait.
    let agent = ManualAgent::connect(&enrol(&mut cluster, "slow").await, 1).await;
    let operator = cluster.client();
    Job::submit(&operator, null_job(50, 1_000_000)).await;
    let _attempt = agent.attempt().await;
    let work = &operator.get("/v1/cluster/summary").await.is(200).json()["work"];
    assert_eq!(work, &json!({"active_jobs": 1, "queued_shards": 49, "running_shards": 1, "open_spot_checks": 0}));
    for client in [operator.with_key(&cluster.key(PROJECT, &MEMBER).await), operator] {
        let page = first_page(&client).await;
        assert!(page.contains("id=\"waiting\"") && page.contains(">1 active job, 1 waiting<"), "{page}");
    }
}
