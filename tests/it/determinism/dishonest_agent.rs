//! A dishonest agent computes every stage of a job of each kind, and is proven wrong just before the jobs finish.

use super::jobs::{Case, cases};
use super::{PAUSED_MAX, run};
use forge_adapters::cat_model::formats::{Payload, decode, encode};
use forge_agent::attempt::AgentHost;
use forge_agent::host::Stop;
use forge_agent::{AgentConfig, Executor, Fleet, Registry};
use forge_projections::adapter::Adapters;
use forge_projections::replay::{Options, verify};
use forge_tests::{Job, LocalCluster, until_true};
use serde_json::{Value, json};

/// Perturbs storms with the wrong seed, so the next stage samples its years from incorrect losses.
struct WrongSeedExecutor;

impl Executor for WrongSeedExecutor {
    fn kind(&self) -> &str {
        "cat_model"
    }

    fn version(&self) -> u16 {
        forge_adapters::Registry.newest(self.kind()).expect("a built-in kind").version()
    }

    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        let mut payload: Payload = decode(payload).ok_or(Stop::BadPayload)?;
        if let Payload::Events { hazard, .. } = &mut payload {
            hazard.seed = !hazard.seed;
        }
        Registry::standard().find("cat_model", self.version()).expect("a built-in kind").run(&encode(&payload), host)
    }
}

#[tokio::test]
#[ignore = "runs every kind several times, in many shards"]
async fn results_of_every_kind_are_unaffected_by_a_dishonest_agent() {
    let mut cluster = LocalCluster::start_three().await.with_software();
    let leader = cluster.leader().await;
    cluster.pause_reductions(&leader);
    let token = cluster.agent_token(&cluster.provider().await).await;
    let config = AgentConfig::new(cluster.enrol(&token).await.1);
    let config = AgentConfig { registry: Registry::dishonest().with(WrongSeedExecutor), ..config };
    let dishonest = Fleet::default().start(config).await.expect("the agent starts");

    // The dishonest agent is the only one, so its results cannot be spot-checked yet.
    let client = cluster.client();
    let cases = cases(&client).await;
    let (monte_carlo, others) = cases.split_first().expect("at least one case");
    let mut submitted = Vec::new();
    for case in others.iter().take(PAUSED_MAX - 1) {
        submitted.push((case, Job::submit(&client, case.jobs[2].clone()).await));
    }
    for count in 1..=submitted.len() {
        let are_paused = async || cluster.paused_reductions(&leader).len() >= count;
        until_true(&format!("{count} reductions are paused"), are_paused).await;
    }

    cluster.start_agents(2, 1).await;
    submitted.push((monte_carlo, Job::submit(&client, monte_carlo.jobs[2].clone()).await));
    let path = format!("/v1/agents/{}", dishonest.agent_id());
    until_true("the dishonest agent is removed", async || client.get(&path).await.json()["trust_level"] == "removed")
        .await;
    cluster.kill_node(&leader).await;
    cluster.leader().await;

    let client = cluster.client();
    for (Case { name, jobs }, job) in submitted {
        assert_eq!(job.result(&client).await, run(&cluster, jobs[2].clone()).await, "{name}");
        let events = client.get(&format!("/v1/events?subject={}&type=stages.compared", job.id)).await.is(200).json();
        let changed: Value =
            events["data"].as_array().expect("a list").iter().map(|e| e["data"]["changed"].clone()).collect();
        let expected = match *name {
            "monte_carlo" | "gemm" => json!([]),
            "cat_model" => json!([0]),
            _ => json!([null]),
        };
        assert_eq!(changed, expected, "{name}: later stages should rerun only after wrong results");
    }
    let log = cluster.export(&client).await;
    let report = verify(&log, &forge_adapters::Registry, Options { recheck: true, ..Options::default() });
    assert_eq!((report.ledger_sum(), report.fault), (0, None));
}
