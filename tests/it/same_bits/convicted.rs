//! An agent computes all stages of a job of each family, and is convicted just before the jobs end.

use super::jobs::{Case, cases};
use super::{HELD_MAX, run};
use forge_adapters::cat_model::formats::{Payload, decode, encode};
use forge_agent::host::{Host, Stop};
use forge_agent::{AgentConfig, Executor, Fleet, Registry};
use forge_projections::replay::{Options, verify};
use forge_tests::*;
use serde_json::{Value, json};

/// Perturbs storms with another seed than the job asks for. The years of the next stage are then drawn from wrong losses.
struct OtherStorms;

impl Executor for OtherStorms {
    fn kind(&self) -> &str {
        "cat_model"
    }

    fn version(&self) -> u16 {
        1
    }

    fn run(&self, payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
        let mut payload: Payload = decode(payload).ok_or(Stop::BadPayload)?;
        if let Payload::Events { hazard, .. } = &mut payload {
            hazard.seed = !hazard.seed;
        }
        Registry::standard().find("cat_model", 1).expect("it is built in").run(&encode(&payload), host)
    }
}

#[tokio::test]
async fn a_convicted_agent_does_not_show_in_any_adapter() {
    let mut cluster = LocalCluster::start_three().await;
    let leader = cluster.leader().await;
    cluster.pause_reductions(&leader);
    let token = cluster.agent_token(&cluster.provider().await).await;
    let config = AgentConfig::new(cluster.enrol(&token).await.1);
    let config = AgentConfig { registry: Registry::dishonest().with(OtherStorms), ..config };
    let liar = Fleet::default().start(config).await.expect("it dials");

    // The liar is alone, so nobody checks it.
    let client = cluster.client();
    let cases = cases(&client).await;
    let (monte_carlo, others) = cases.split_first().expect("there are cases");
    let mut submitted = Vec::new();
    for case in others.iter().take(HELD_MAX - 1) {
        submitted.push((case, Job::submit(&client, case.jobs[2].clone()).await));
    }
    let are_reduced = async || (cluster.paused_reductions(&leader).len() == submitted.len()).then_some(());
    until("all jobs wait for nothing but their result", are_reduced).await;

    cluster.start_agents(2, 1).await;
    submitted.push((monte_carlo, Job::submit(&client, monte_carlo.jobs[2].clone()).await));
    let path = format!("/v1/agents/{}", liar.agent_id());
    until("the liar is removed", async || (client.get(&path).await.json()["trust_level"] == "removed").then_some(()))
        .await;
    cluster.kill_node(&leader).await;
    cluster.leader().await;

    let client = cluster.client();
    for (Case { name, jobs }, job) in submitted {
        assert_eq!(job.result(&client).await, run(&cluster, jobs[2].clone()).await, "{name}");
        let events = client.get(&format!("/v1/jobs/{}/events?type=stages.compared", job.id)).await.is(200).json();
        let changed: Value =
            events["data"].as_array().expect("a list").iter().map(|e| e["data"]["changed"].clone()).collect();
        let expected = match *name {
            "monte_carlo" | "gemm" => json!([]),
            "cat_model" => json!([0]),
            _ => json!([null]),
        };
        assert_eq!(changed, expected, "{name}: only wrong results make later stages run again");
    }
    let log = cluster.export(&client).await;
    let report = verify(&log, &forge_adapters::Registry, Options { recheck: true, ..Options::default() });
    assert_eq!((report.ledger_sum(), report.fault), (0, None));
}
