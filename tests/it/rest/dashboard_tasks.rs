//! The dashboard's pages for command jobs, groups and dependencies.

use super::dashboard::{Browser, values};
use forge_tests::{Job, LocalCluster, null_job};
use reqwest::Method;
use serde_json::json;

/// Returns the IDs of the rows of a page's table, in order.
fn rows(page: &str) -> Vec<String> {
    values(page, "id").iter().filter_map(|id| id.strip_prefix("row-").map(String::from)).collect()
}

#[tokio::test]
async fn command_is_tabulated_plotted_and_retried_without_trusting_its_output() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_command_agents(1, 1).await;
    let client = cluster.client();
    let script = r#"s='<scr'; s=${s}'ipt>'; echo "$s" > 'a+b %?.html'; echo "$s" >&2; [ {n} = 2 ] && exit 3
        echo '{"loss": -{n}, "'$s'": "=1"}'"#;
    let spec = json!({"argv": ["sh", "-c", script], "each": [{"name": "n", "from": 1, "to": 3}], "outputs": ["*.html"],
        "seed": u64::MAX});
    let body = json!({"kind": "command", "spec": spec, "requirements": {"memory_bytes": 64 << 20}});
    let job = Job::submit(&client, body).await;
    job.finished(&client).await;
    let browser = Browser::log_in(&client).await;
    let path = format!("/jobs/{}", job.id);

    let page = browser.get(&format!("{path}?sort=fields.loss")).await.text;
    assert_eq!(rows(&page), ["2", "0", "1"], "{page}");
    for expected in ["Exited with code 3", "<title>loss against n</title>", "All 2 succeeded tasks", "&lt;script&gt;"] {
        assert!(page.contains(expected) && !page.contains("<script>"), "{expected}: {page}");
    }
    assert_eq!(rows(&browser.get(&format!("{path}?cause=exit")).await.text), ["1"]);
    let csv = browser.get(&format!("{path}/tasks.csv?state=succeeded")).await.text;
    assert!(csv.lines().count() == 3 && csv.contains("\n2,3,succeeded,,0,,-3,\"'=1\","), "{csv}");

    assert_eq!(browser.get(&format!("{path}/tasks.csv")).await.status, 409, "a task has failed");
    let partial = format!("{path}/tasks.csv?partial=true");
    assert!(values(&page, "href").contains(&partial) && page.contains("Download CSV (partial)"), "{page}");
    assert_eq!(browser.get(&partial).await.text.lines().count(), 4);

    let task = browser.get(&format!("{path}/tasks/1")).await.text;
    assert!(task.contains("<pre>&lt;script&gt;\n</pre>") && !task.contains("<script>"), "{task}");
    assert_eq!(browser.get(&format!("{path}/tasks/1/logs/stderr")).await.text, "<script>\n");
    let task = browser.get(&format!("{path}/tasks/0")).await.text;
    let file = values(&task, "href").into_iter().find(|link| link.contains("/file?")).expect("a link to the output");
    let file = browser.fetch(&file).await;
    let header = |name: &str| file.headers()[name].to_str().unwrap_or_default().to_owned();
    assert!(header("content-disposition").starts_with("attachment"), "{:?}", file.headers());
    assert_eq!(header("content-type"), "application/octet-stream");
    assert_eq!(file.text().await.expect("a body"), "<script>\n");
    assert_eq!(browser.get(&format!("{path}/tasks/0/file?path=../../../../keys")).await.status, 404);
    assert_eq!(browser.get(&format!("{path}/input")).await.status, 400, "the input's name is missing");

    let past = browser.get(&format!("{path}?at={}", job.finished(&client).await["updated_index"])).await;
    assert!(past.status == 200 && past.text.contains("Individual tasks cannot be shown as of a past"), "{}", past.text);

    let form = "failed_only=true&requirements/memory_bytes=0.125&time_limit=2h";
    let retry = browser.send(Method::POST, &format!("{path}/retry"), &[("origin", &*client.url)], form).await;
    assert_eq!(retry.status, 303, "{}", retry.text);
    let retried = client.get(&format!("/v1{}?until=terminal&wait=60s", retry.location)).await.is(200).json();
    let settings = [&retried["request"]["spec"]["time_limit"], &retried["shard_resources"]["memory_bytes"]];
    assert_eq!(json!([settings, retried["progress"]["reused"]]), json!([["2h", 128 << 20], 2]));
}

#[tokio::test]
async fn jobs_link_to_their_group_and_their_dependencies() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut ids = Vec::new();
    for size in ["10", "9"] {
        let mut body = null_job(1, 0);
        body["group"] = "s01".into();
        body["labels"] = json!({"each.size": size});
        body["after"] = ids.iter().map(|id| json!({"job": id})).collect();
        ids.push(Job::submit(&client, body).await.id);
    }
    let page = format!("/groups/{}", super::groups::id_of(&client, "s01").await);
    let browser = Browser::log_in(&client).await;
    let waiting = browser.get(&format!("/jobs/{}", ids[1])).await.text;
    assert!(
        waiting.contains("Waiting for 1 of 1") && waiting.contains(&format!("id=\"after-{}\"", ids[0])),
        "{waiting}"
    );
    assert!(values(&waiting, "href").contains(&page), "{waiting}");
    let clone = browser.get(&format!("/jobs/new?from={}", ids[1])).await.text;
    assert!(clone.contains(&format!("name=\"after\" value=\"{}\"", ids[0])) && !clone.contains("s01"), "{clone}");

    assert_eq!(rows(&browser.get(&format!("{page}?sort=params.size")).await.text), [&*ids[1], &*ids[0]]);
    assert_eq!(browser.get(&format!("{page}/jobs.csv")).await.status, 409, "the jobs have not finished");
    assert!(browser.get(&format!("{page}/jobs.csv?partial=true")).await.text.starts_with("job,size,state,"));
    let other = cluster.project("other").await;
    assert_eq!(browser.get(&format!("{page}?project={other}")).await.status, 404);
}

#[tokio::test]
async fn group_is_cancelled_and_retried_as_a_whole() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    for size in ["1", "2"] {
        let mut body = null_job(1, 0);
        body["group"] = "s01".into();
        body["labels"] = json!({"each.size": size});
        Job::submit(&client, body).await;
    }
    let page = format!("/groups/{}", super::groups::id_of(&client, "s01").await);
    let browser = Browser::log_in(&client).await;
    for (verb, cancelled) in [("cancel", json!(2)), ("retry", json!(null))] {
        let mut actions = values(&browser.get(&page).await.text, "action");
        actions.retain(|action| action.starts_with(&page));
        assert_eq!(actions[0], format!("{page}/{verb}"));
        let sent = browser.send(Method::POST, &actions[0], &[("origin", &*client.url)], "").await;
        assert_eq!((sent.status, &*sent.location), (303, &*page), "{}", sent.text);
        let group = client.get(&format!("/v1{page}")).await.is(200).json();
        assert!(group["by_state"]["cancelled"] == cancelled && group["size"] == 2, "{group}");
    }
}
