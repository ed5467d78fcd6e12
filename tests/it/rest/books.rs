//! The statements of providers and projects add up to the ledger's balances.

use super::ledger::{hold_earnings_for, micro};
use forge_tests::{Client, Job, LocalCluster, PROJECT, null_job, until_true};
use serde_json::{Value, json};

/// Returns all rows of a list. It asks for small pages, to test their tokens too.
async fn rows(client: &Client, path: &str) -> Vec<Value> {
    let mut rows = Vec::new();
    let mut query = String::new();
    loop {
        let page = client.get(&format!("{path}limit=2{query}")).await.is(200).json();
        rows.extend(page["data"].as_array().expect("a list").iter().cloned());
        let Some(token) = page["next_page_token"].as_str() else { return rows };
        query = format!("&page_token={token}");
    }
}

fn sum(rows: &[Value], pointer: &str) -> i64 {
    rows.iter().map(|row| micro(row.pointer(pointer).expect("the row has this field"))).sum()
}

async fn balance(operator: &Client, account: &str) -> i64 {
    let accounts = rows(operator, "/v1/ledger/accounts?all=true&").await;
    accounts.iter().find(|row| row["account"] == account).map_or(0, |row| micro(&row["balance"]))
}

async fn run_job(operator: &Client) {
    Job::submit(operator, null_job(60, 2_000)).await.result(operator).await;
}

async fn key_of(operator: &Client, provider: &str) -> Client {
    operator
        .with_key(&operator.post("/v1/keys", json!({"label": "own", "provider": provider})).await.is(201).text("key"))
}

/// Has three agents earn credits, of which some are paid out, some forfeited, some refunded and some still held.
/// Returns the agents.
async fn earn_and_lose(cluster: &mut LocalCluster) -> Vec<Value> {
    cluster.start_agents(3, 1).await;
    let operator = cluster.client();
    let agents = rows(&operator, "/v1/agents?").await;
    hold_earnings_for(&operator, 0).await;
    run_job(&operator).await;
    hold_earnings_for(&operator, 3).await;
    run_job(&operator).await;

    let provider = agents[0]["provider"].as_str().expect("an ID");
    let payout = operator.post(&format!("/v1/providers/{provider}/payouts"), json!({"amount": "0.000002"})).await;
    operator
        .post(&format!("/v1/payouts/{}/confirm", payout.is(201).text("id")), json!({"reference": "1"}))
        .await
        .is(200);
    for (agent, refund) in [(&agents[1], false), (&agents[2], true)] {
        let path = format!("/v1/agents/{}/remove", agent["id"].as_str().expect("an ID"));
        operator.post(&path, json!({"reason": "test", "dishonest": true, "refund": refund})).await.is(200);
    }
    agents
}

#[tokio::test]
async fn providers_statement_adds_up_to_its_balances() {
    let mut cluster = LocalCluster::start().await;
    let agents = earn_and_lose(&mut cluster).await;
    let operator = cluster.client();
    for (agent, loss) in agents.iter().zip([None, Some("wrong_result"), Some("refunded")]) {
        let provider = agent["provider"].as_str().expect("an ID");
        let own = key_of(&operator, provider).await;
        let earnings = rows(&own, &format!("/v1/providers/{provider}/earnings?")).await;
        let held = rows(&own, &format!("/v1/providers/{provider}/held?")).await;
        let [earned, forfeited, released, paid] =
            ["/earned", "/forfeited", "/released", "/paid"].map(|field| sum(&earnings, field));
        assert_eq!(earned - forfeited - released, balance(&operator, &format!("provider:{provider}:held")).await);
        assert_eq!(earned - forfeited - released, sum(&held, "/amount"));
        assert_eq!(released - paid, balance(&operator, &format!("provider:{provider}:payable")).await);
        assert!(held.iter().all(|row| row["payable_at"].is_string()), "{held:?}");

        let of_agent = earnings.iter().filter(|row| row["agent"] == agent["id"]);
        let deductions = Vec::from_iter(of_agent.flat_map(|row| row["deductions"].as_array().expect("a list")));
        let has_lost = |reason| deductions.iter().any(|deduction| deduction["reason"] == reason);
        assert_eq!(["wrong_result", "refunded"].into_iter().find(|reason| has_lost(*reason)), loss, "{earnings:?}");
        assert!(released > 0 && (loss.is_some() || paid == 2 && !held.is_empty()), "{earnings:?}");
    }
}

#[tokio::test]
async fn projects_spending_adds_up_after_its_jobs_have_retired() {
    let mut cluster = LocalCluster::start().await;
    let operator = cluster.client();
    operator.patch("/v1/cluster/retention", json!({"retire_after": "1s"})).await.is(200);
    let available = format!("project:{PROJECT}:available");
    let issued = balance(&operator, &available).await;
    earn_and_lose(&mut cluster).await;
    let have_retired = async || rows(&operator, "/v1/events?type=job.retired&").await.len() == 2;
    until_true("both jobs have retired", have_retired).await;

    let spent = issued - balance(&operator, &available).await;
    let jobs = rows(&operator, "/v1/jobs?").await;
    for by in ["day", "user"] {
        let spending = rows(&operator, &format!("/v1/ledger/spending?by={by}&")).await;
        assert_eq!(sum(&spending, "/spent"), spent, "{spending:?}");
        assert_eq!(sum(&spending, "/charged"), sum(&jobs, "/credits/spent"), "{spending:?}");
        assert!(sum(&spending, "/refunded") > 0, "{spending:?}");
    }
    assert!(rows(&operator, "/v1/ledger/spending?to=2020-01-01&").await.is_empty());
    operator.get("/v1/ledger/spending?from=2020-01-01T12:00:00Z").await.is(400);
}

#[tokio::test]
async fn provider_retires_its_agent_but_escapes_no_verdict() {
    let mut cluster = LocalCluster::start().await;
    // The first agent is an anchor, which cannot retire.
    cluster.start_agents(2, 1).await;
    let operator = cluster.client();
    let agent = rows(&operator, "/v1/agents?").await.remove(1);
    let path = format!("/v1/agents/{}", agent["id"].as_str().expect("an ID"));
    let provider = agent["provider"].as_str().expect("an ID");
    let own = key_of(&operator, provider).await;
    let held = async || rows(&own, &format!("/v1/providers/{provider}/held?")).await;

    let job = Job::submit(&operator, null_job(200, 20_000)).await;
    until_true("the agent has earned something", async || !held().await.is_empty()).await;
    own.post(&format!("{path}/drain"), json!({})).await.is(200);
    let retire = async || own.post(&format!("{path}/retire"), json!({})).await.json()["state"] == "retired";
    until_true("the agent has signed its results and retired", retire).await;
    let earned = held().await;
    assert_eq!(earned[0]["reason"], "holding_period");
    own.post(&format!("{path}/undrain"), json!({})).await.is(200);
    job.result(&operator).await;
    assert_eq!(own.get(&path).await.is(200).json()["state"], "retired", "the agent cannot reconnect");
    assert_eq!(held().await[0]["payable_at"], earned[0]["payable_at"]);

    operator.post(&format!("{path}/quarantine"), json!({"reason": "test"})).await.is(200);
    assert_eq!(held().await[0]["reason"], "quarantined");
    operator.post(&format!("{path}/remove"), json!({"reason": "test", "dishonest": true})).await.is(200);
    assert_eq!(balance(&operator, &format!("provider:{provider}:held")).await, 0);
}
