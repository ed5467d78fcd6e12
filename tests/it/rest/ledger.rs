//! Ledger accounts, statements and payouts.

use forge_tests::{Client, Job, LocalCluster, PROJECT, call_option_job, null_job};
use serde_json::{Value, json};

/// Parses an amount as microcredits.
pub fn micro(amount: &Value) -> i64 {
    amount.as_str().expect("an amount is a string").replace('.', "").parse().expect("an amount is a number")
}

/// Sets the holding period of later earnings.
pub async fn hold_earnings_for(operator: &Client, days: u32) {
    operator.patch("/v1/verification", json!({"holding_days": days})).await.is(200);
}

/// Asserts that the balances of all accounts sum to zero.
pub async fn assert_balanced(cluster: &LocalCluster) {
    let page = cluster.client().get("/v1/ledger/accounts?all=true").await.is(200).json();
    let accounts = page["data"].as_array().expect("a list");
    assert_eq!(accounts.iter().map(|account| micro(&account["balance"])).sum::<i64>(), 0, "{page}");
}

#[tokio::test]
async fn statement_reconciles_with_the_balance() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    let job = Job::submit(&client, call_option_job(10_000, json!(1000))).await;
    job.result(&client).await;
    for account in [format!("project:{PROJECT}:available"), format!("job:{}:escrow", job.id)] {
        let statement = client.get(&format!("/v1/ledger/statements?account={account}")).await.is(200).json();
        let entries = statement["entries"].as_array().expect("a list");
        let sum: i64 = entries.iter().map(|entry| micro(&entry["amount"])).sum();
        assert_eq!(micro(&statement["opening"]) + sum, micro(&statement["closing"]), "{statement}");
        assert_eq!(micro(&statement["opening"]), 0, "every account starts empty");
        assert_eq!(entries.last().expect("an entry")["balance"], statement["closing"]);
    }
    let balances = client.get("/v1/ledger/accounts").await.is(200).json();
    let now = client.get("/v1/ledger/statements").await.is(200).json();
    assert_eq!(now["closing"], balances["data"][0]["balance"]);
    let before = client.get("/v1/ledger/statements?to=2020-01-01").await.is(200).json();
    assert_eq!((&before["closing"], &before["entries"]), (&json!("0.000000"), &json!([])));
    let after = client.get("/v1/ledger/statements?from=2100-01-01").await.is(200).json();
    assert_eq!((&after["opening"], &after["closing"]), (&now["closing"], &now["closing"]));

    client.get("/v1/ledger/statements?format=csv").await.is(400);
}

#[tokio::test]
async fn pages_of_a_statement_add_up_to_the_whole_while_the_balance_changes() {
    let cluster = LocalCluster::start_with("[testing]\nsegment_events = 8\n".into(), Vec::new()).await;
    let client = cluster.client();
    let ocean = cluster.project("ocean").await;
    let issue = async || client.post("/v1/projects/ocean/credits", json!({"amount": "3"})).await.is(201);
    for _ in 0..60 {
        issue().await;
    }
    let available = format!("/v1/ledger/statements?account=project:{ocean}:available");
    let all = client.get(&available).await.is(200).json();
    let all = all["entries"].as_array().expect("a list");
    assert_eq!(all.len(), 60, "a statement without `limit` is complete");

    let time_of = |entry: &Value| entry["at"].as_str().expect("a time").to_string();
    let times = time_of(&all[10])..time_of(&all[40]);
    let period = format!("{available}&from={}&to={}", times.start, times.end);
    let expected = Vec::from_iter(all.iter().filter(|entry| times.contains(&time_of(entry))));
    assert_eq!(client.get(&period).await.is(200).json()["entries"], json!(expected));

    // The balance of `equity:issued` is negative.
    for path in [available, period, "/v1/ledger/statements?account=equity:issued".into()] {
        let whole = client.get(&path).await.is(200).json();
        let mut page = client.get(&format!("{path}&limit=7")).await.is(200).json();
        assert_eq!(page["closing"], whole["closing"]);
        let mut entries = page["entries"].as_array().expect("a list").clone();
        assert_eq!(entries.len(), 7, "{page}");
        while let Some(token) = page["next_page_token"].as_str() {
            issue().await;
            let earlier = client.get(&format!("{path}&limit=7&page_token={token}")).await.is(200).json();
            assert_eq!(earlier["closing"], page["opening"]);
            entries = [earlier["entries"].as_array().expect("a list").clone(), entries].concat();
            page = earlier;
        }
        assert_eq!((&page["opening"], &json!(entries)), (&whole["opening"], &whole["entries"]));
    }
}

#[tokio::test]
async fn accounts_of_other_projects_are_not_found() {
    let cluster = LocalCluster::start().await;
    let other = cluster.project("other").await;
    let outsider = cluster.client().with_key(&cluster.key(&other, &["ledger:read"]).await);
    for account in [format!("project:{PROJECT}:available"), "hub:fee".into(), "provider:v1:held".into(), "x".into()] {
        let seen = outsider.get(&format!("/v1/ledger/statements?account={account}")).await.is(404);
        assert_eq!(seen.problem(), "not_found");
    }
    assert_eq!(
        outsider.get("/v1/ledger/statements").await.is(200).text("account"),
        format!("project:{other}:available")
    );
}

#[tokio::test]
async fn payout_is_requested_then_confirmed() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(2, 2).await;
    let client = cluster.client();
    hold_earnings_for(&client, 0).await;
    Job::submit(&client, null_job(10, 2_000)).await.result(&client).await;
    let providers = client.get("/v1/providers").await.is(200).json();
    // The test requests two payouts of a micro-credit each.
    let has_payable = |provider: &&Value| micro(&provider["payable"]) >= 2;
    let provider = providers["data"].as_array().expect("a list").iter().find(has_payable).expect("someone has earned");

    let id = provider["id"].as_str().expect("an ID");
    let payable = provider["payable"].clone();
    let payouts = format!("/v1/providers/{id}/payouts");
    client.post(&payouts, json!({"amount": "1000000"})).await.is(422);

    let small = client.post(&payouts, json!({"amount": "0.000001"})).await.is(201).text("id");
    client.post(&payouts, json!({"amount": "0.000001"})).await.is(409);
    client.post(&format!("/v1/payouts/{small}/return"), json!({"reason": "too little"})).await.is(200);
    let request_payout = async || client.post(&payouts, json!({"amount": payable})).await.is(201).text("id");
    let first = request_payout().await;
    client.post(&payouts, json!({"amount": "0.000001"})).await.is(422);
    let open = client.get("/v1/payouts").await.is(200).json();
    assert_eq!((&open["data"][0]["id"], &open["data"][0]["amount"]), (&json!(first), &payable));
    let returned = client.post(&format!("/v1/payouts/{first}/return"), json!({"reason": "wrong account"})).await;
    assert_eq!(returned.is(200).text("state"), "returned");

    let second = request_payout().await;
    let confirm = format!("/v1/payouts/{second}/confirm");
    assert_eq!(client.post(&confirm, json!({"reference": "bank 4711"})).await.is(200).text("state"), "paid");
    client.post(&confirm, json!({"reference": "bank 4712"})).await.is(409);
    let listed = client.get(&format!("/v1/payouts?provider={id}")).await.is(200).json();
    assert_eq!(
        (&listed["data"][0]["reference"], &listed["data"][1]["reason"]),
        (&json!("bank 4711"), &json!("wrong account"))
    );
    assert_eq!(client.get("/v1/payouts?state=pending").await.is(200).json()["data"], json!([]));
    let own = client.post("/v1/keys", json!({"label": "own", "provider": id})).await.is(201).text("key");
    let statement = client.with_key(&own).get("/v1/ledger/statements").await.is(200).json();
    let last = statement["entries"].as_array().and_then(|entries| entries.last()).expect("an entry");
    assert_eq!(last["reference"], "bank 4711");
    let stranger = json!({"label": "stranger", "provider": cluster.provider().await});
    let stranger = client.with_key(&client.post("/v1/keys", stranger).await.is(201).text("key"));
    assert_eq!(stranger.get("/v1/payouts").await.is(200).json()["data"], json!([]));
    let paid = client.get(&format!("/v1/providers/{id}")).await.is(200).json();
    assert_eq!((&paid["paid"], &paid["payable"]), (&payable, &json!("0.000000")));
    for account in [format!("provider:{id}:held"), format!("provider:{id}:payable"), "equity:issued".into()] {
        let statement = client.get(&format!("/v1/ledger/statements?account={account}")).await.is(200).json();
        assert_eq!(statement["opening"], "0.000000", "{account} has changes missing from its statement: {statement}");
    }
    assert_balanced(&cluster).await;
}
