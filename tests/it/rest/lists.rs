//! Pagination, filtering and ordering of lists.

use forge_tests::{Client, Job, LocalCluster, call_option_job, null_job, until};
use serde_json::{Value, json};
use std::collections::BTreeSet;

#[tokio::test]
async fn pagination_returns_each_job_once_despite_concurrent_submissions() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut all = Vec::new();
    for _ in 0..7 {
        all.push(Job::submit(&client, null_job(1, 0)).await.id);
    }
    let mut seen: Vec<String> = Vec::new();
    let mut path = "/v1/jobs?limit=3&order=asc".to_owned();
    loop {
        let page = client.get(&path).await.is(200).json();
        let ids = page["data"].as_array().expect("a list").iter().filter_map(|j| j["id"].as_str());
        seen.extend(ids.map(str::to_owned));
        assert!(page["as_of_index"].is_u64(), "a page has no index: {page}");
        let Some(token) = page["next_page_token"].as_str() else { break };
        if seen.len() == 3 {
            all.push(Job::submit(&client, null_job(1, 0)).await.id);
        }
        path = format!("/v1/jobs?limit=3&order=asc&page_token={token}");
    }
    assert_eq!(seen, all);
}

#[tokio::test]
async fn a_page_token_is_bound_to_its_list() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    for _ in 0..3 {
        Job::submit(&client, null_job(1, 0)).await;
    }
    let token = client.get("/v1/jobs?limit=1").await.is(200).text("next_page_token");
    client.get(&format!("/v1/jobs?limit=2&page_token={token}")).await.is(200);
    for path in [
        format!("/v1/jobs?limit=1&state=running&page_token={token}"),
        format!("/v1/jobs?limit=1&order=asc&page_token={token}"),
        format!("/v1/agents?limit=1&page_token={token}"),
        format!("/v1/jobs?limit=1&page_token={token}0"),
        "/v1/jobs?limit=1&page_token=00000000000000000000000000000001".to_owned(),
    ] {
        assert_eq!(client.get(&path).await.is(400).problem(), "invalid_request", "{path}");
    }
    let past_all = client.get(&format!("/v1/events?order=desc&after={}", u64::MAX)).await.is(200).json();
    assert_eq!(past_all["data"], json!([]));
}

#[tokio::test]
async fn jobs_are_filtered_by_state_kind_name_and_label() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut labelled = null_job(1, 0);
    labelled["labels"] = json!({"team": "ocean"});
    labelled["name"] = "sst 1998".into();
    let ocean = Job::submit(&client, labelled).await.id;
    let waiting = Job::submit(&client, null_job(1, 0)).await;
    let ids = async |query: &str| -> Vec<String> {
        let page = client.get(&format!("/v1/jobs?{query}")).await.is(200).json();
        page["data"].as_array().expect("a list").iter().filter_map(|j| j["id"].as_str().map(str::to_owned)).collect()
    };
    assert_eq!(ids("label.team=ocean").await, std::slice::from_ref(&ocean));
    assert_eq!(ids("search=ocean").await, std::slice::from_ref(&ocean));
    assert_eq!(ids("search=team%3Docean").await, std::slice::from_ref(&ocean));
    assert_eq!(ids("search=team%3Doce").await, Vec::<String>::new(), "a label must match exactly");
    assert_eq!(ids("kind=monte_carlo").await, Vec::<String>::new());
    assert_eq!(ids("name_prefix=sst").await, std::slice::from_ref(&ocean));
    assert_eq!(ids("name_prefix=1998").await, Vec::<String>::new());
    let begun = format!("/v1/jobs/{ocean}/shards?begun=true");
    assert_eq!(client.get(&begun).await.is(200).json()["data"], json!([]), "no shard can start without an agent");
    let summary = until("both jobs wait for an agent", async || {
        let summary = client.get("/v1/jobs/summary").await.is(200).json();
        if summary["waiting"]["no_agents"]["jobs"] == 2 { Some(summary) } else { None }
    })
    .await;
    assert!(summary["waiting"]["no_agents"]["shards"].as_u64() > Some(1), "{summary}");
    cluster.start_agents(1, 1).await;
    waiting.finished(&client).await;
    Job { id: ocean }.finished(&client).await;
    assert_eq!(client.get(&begun).await.is(200).json()["data"].as_array().map(Vec::len), Some(1));
    assert_eq!(ids("state=succeeded").await.len(), 2);
    assert_eq!(ids("state=running,queued").await.len(), 0);
    let summary = client.get("/v1/jobs/summary").await.is(200).json();
    assert!(summary.to_string().contains("\"succeeded\":2") && summary["waiting"] == json!({}), "{summary}");
}

/// Returns the value that identifies a list item.
fn identifier(object: &Value) -> String {
    let field_name = ["id", "account", "index"].iter().find(|f| !object[f].is_null()).expect("an identifying field");
    object[field_name].to_string()
}

/// Returns the identifiers of all items in a list, fetched in pages of two.
async fn list_all(client: &Client, path: &str, order: &str) -> Vec<String> {
    let mut seen = Vec::new();
    let first = format!("{path}{}limit=2&order={order}", if path.contains('?') { '&' } else { '?' });
    let mut next = first.clone();
    loop {
        let page = client.get(&next).await.is(200).json();
        let data = page["data"].as_array().expect("a list");
        assert!(data.len() <= 2 && page["as_of_index"].is_u64(), "{page}");
        seen.extend(data.iter().map(identifier));
        let Some(token) = page["next_page_token"].as_str() else { return seen };
        next = format!("{first}&page_token={token}");
    }
}

#[tokio::test]
async fn every_list_paginates_completely_in_both_orders() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    for name in ["a", "b", "c"] {
        let project = cluster.project(name).await;
        cluster.key(&project, &["jobs:read"]).await;
        let credits = json!({"amount": "1.000000", "reference": name});
        client.post(&format!("/v1/projects/{project}/credits"), credits).await.is(201);
        client.post("/v1/providers", json!({"name": name})).await.is(201);
        Job::submit(&client, null_job(1, 0)).await;
    }
    cluster.start_agents(3, 1).await;
    let job = Job::submit(&client, null_job(5, 0)).await;
    job.result(&client).await;
    let end = client.get("/v1/jobs").await.index();
    let lists = [
        ("/v1/jobs".to_owned(), 4),
        (format!("/v1/jobs/{}/shards", job.id), 5),
        (format!("/v1/jobs/{}/shards?state=completed,running", job.id), 5),
        (format!("/v1/jobs/{}/shards?state=queued", job.id), 0),
        (format!("/v1/events?subject={}", job.id), 8),
        ("/v1/events?type=project.*,key.*".to_owned(), 8),
        (format!("/v1/log?from=3&to={end}"), end as usize - 2),
        ("/v1/projects".to_owned(), 4),
        ("/v1/projects?name=b".to_owned(), 1),
        ("/v1/keys".to_owned(), 4),
        ("/v1/keys?state=revoked".to_owned(), 0),
        ("/v1/keys?label=test&state=active".to_owned(), 3),
        ("/v1/providers".to_owned(), 6),
        ("/v1/agents".to_owned(), 3),
        ("/v1/agents?region=nowhere".to_owned(), 0),
        ("/v1/ledger/accounts?all=true".to_owned(), 5),
    ];
    for (path, count_min) in lists {
        let mut ascending = list_all(&client, &path, "asc").await;
        let descending = list_all(&client, &path, "desc").await;
        assert!(
            ascending.len() >= count_min && (count_min > 1 || ascending.len() == count_min),
            "{path}: {ascending:?}"
        );
        assert_eq!(ascending.iter().collect::<BTreeSet<_>>().len(), ascending.len(), "{path} returned duplicates");
        ascending.reverse();
        assert_eq!(ascending, descending, "{path}");
        let other = client.get(&format!("{path}{}limit=501", if path.contains('?') { '&' } else { '?' })).await;
        assert_eq!(other.is(400).problem(), "invalid_request", "{path}");
    }
}

#[tokio::test]
async fn unknown_filter_or_value_is_rejected_by_name() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(1, 0)).await.id;
    let openapi = client.get("/openapi.json?internal=true").await.is(200).json();
    let paths = openapi["paths"].as_object().expect("the OpenAPI document has paths");
    let reads = paths.iter().filter(|(path, item)| path.starts_with("/v1/") && item["get"].is_object());
    for (path, _) in reads {
        let rejected = client.get(&format!("{}?stat=running", path.replace("{id}", &job))).await.is(400);
        assert!(rejected.problem() == "invalid_request" && rejected.text("detail").starts_with("stat:"), "{path}");
    }
    for (path, name, fix) in [
        ("/v1/jobs?state=runing", "runing", "did you mean `running`?"),
        ("/v1/jobs?state=running,done", "done", "use one of: planning"),
        ("/v1/jobs?kind=ffmpg", "ffmpg", "did you mean `ffmpeg`?"),
        (&*format!("/v1/jobs/{job}/shards?state=completd"), "completd", "did you mean `completed`?"),
        ("/v1/keys?state=dead", "dead", "use one of: active"),
        ("/v1/agents?state=idle", "idle", "use one of: ready"),
        ("/v1/agents?trust_level=bad", "bad", "use one of: probation"),
        ("/v1/events?type=job.*,job.done", "job.done", "job."),
        (&*format!("/v1/events?subject={job}&type=shard"), "shard", "such as job.submitted"),
        ("/v1/ledger/accounts?all=yes", "yes", "use one of: true"),
    ] {
        let rejected = client.get(path).await.is(400).json();
        let mentions = |field: &str, text: &str| rejected[field].to_string().contains(text);
        assert!(mentions("detail", &format!("`{name}`")) && mentions("suggestions", fix), "{path}: {rejected}");
    }
}

#[tokio::test]
async fn search_matches_the_model_and_the_summary_totals_the_cost() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    for body in [call_option_job(1_000, json!(null)), call_option_job(9_000, json!(null)), null_job(3, 0)] {
        Job::submit(&client, body).await.result(&client).await;
    }
    let micro = |amount: &str| amount.replace('.', "").parse::<u64>().expect("an amount");
    let found = client.get("/v1/jobs?search=european").await.is(200).json();
    let jobs = found["data"].as_array().expect("a list");
    let each = jobs.iter().map(|job| micro(job["credits"]["spent"].as_str().expect("a string")));
    let total = client.get("/v1/jobs/summary?search=european").await.is(200).text("credits_spent");
    assert_eq!((jobs.len(), micro(&total)), (2, each.sum()));
}
