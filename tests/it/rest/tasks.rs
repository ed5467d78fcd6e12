//! The table of a command job's tasks: paging, filters, sorting, the summary and the files.

use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, PROJECT, put_blob, until};
use reqwest::Method;
use serde_json::{Value, json};

/// Returns the numbers of the tasks on a page, and its token.
async fn page(client: &Client, path: &str) -> (Vec<u64>, Option<String>) {
    let page = client.get(path).await.is(200).json();
    let tasks = page["data"].as_array().expect("a list").iter().map(|task| task["task"].as_u64().expect("a number"));
    (tasks.collect(), page["next_page_token"].as_str().map(String::from))
}

/// Returns the numbers of all the tasks that a query selects, two per page.
async fn listed(client: &Client, tasks: &str, query: &str) -> Vec<u64> {
    let (mut all, mut token) = page(client, &format!("{tasks}?limit=2&{query}")).await;
    while let Some(next) = token {
        let (more, next) = page(client, &format!("{tasks}?limit=2&{query}&page_token={next}")).await;
        all = [all, more].concat();
        token = next;
    }
    all
}

#[tokio::test]
async fn finished_tasks_are_filtered_sorted_summarized_and_downloaded() {
    let mut cluster = LocalCluster::start().await;
    let agent = cluster.start_command_agents(1, 1).await.remove(0);
    let client = cluster.client();
    let csv = b"Exit code,size\r\n0,10\r\n3,9\r\n0,-1\r\n3,\r\n4,100\r\n".to_vec();
    let table = Digest::of(&csv).to_string();
    put_blob(&client, &table, csv).await;
    let script = r#"mkdir out; : > out/empty; printf '<script>%s' {task} > 'out/a b.html'
        [ {Exit_code} = 0 ] && echo '{"half": {task}.5, "note": "ok"}'; exit {Exit_code}"#;
    let spec = json!({"argv": ["sh", "-c", script], "each": [{"table": table}], "outputs": ["out"]});
    let body = json!({"kind": "command", "spec": spec, "requirements": {"memory_bytes": 64 << 20}});
    let job = Job::submit(&client, body).await;
    let finished = job.finished(&client).await;
    assert_eq!(finished["error"]["code"], "tasks_failed");
    assert_eq!(finished["progress"]["percent"], 100);
    let shards = client.get(&format!("/v1/jobs/{}/shards", job.id)).await.is(200).json();
    let states = [0, 1, 2, 3, 4].map(|task: usize| shards["data"][task]["state"].as_str().unwrap_or_default());
    assert_eq!(states, ["completed", "closed", "completed", "closed", "closed"], "{shards}");
    let tasks = format!("/v1/jobs/{}/tasks", job.id);

    for (query, expected) in [
        ("order=desc", &[4, 3, 2, 1, 0][..]),
        ("state=failed", &[1, 3, 4]),
        ("cause=timeout", &[]),
        ("sort=size", &[2, 1, 0, 4, 3]),
        ("sort=params.size&order=desc&cause=exit", &[4, 1, 3]),
        ("sort=fields.half&order=desc", &[2, 0, 1, 3, 4]),
        ("sort=exit_code&order=desc", &[4, 1, 3, 0, 2]),
    ] {
        assert_eq!(listed(&client, &tasks, query).await, expected, "{query}");
    }
    let mut finished = listed(&client, &tasks, "sort=finished").await;
    finished.reverse();
    assert_eq!((listed(&client, &tasks, "sort=finished&order=desc").await, finished.len()), (finished, 5));
    let rejected = client.get(&format!("{tasks}?sort=params.sise")).await.is(400).json();
    assert_eq!(rejected["suggestions"][0]["change"], "did you mean `params.size`?");

    let task = client.get(&format!("{tasks}/2")).await.is(200).json();
    let of = |task: &Value, names: &[&str]| names.iter().map(|name| task[*name].clone()).collect::<Value>();
    assert_eq!(
        of(&task, &["state", "exit_code", "params", "fields", "agent", "attempt", "memory_limit_bytes"]),
        json!(["succeeded", 0, {"Exit_code": "0", "size": "-1"}, {"half": 2.5, "note": "ok"}, agent, 1, 64 << 20])
    );
    let html = |output: &Value| {
        of(output, &["path", "saved_path", "bytes", "executable"])
            == json!(["out/a b.html", "Exit_code-0_size--1/out/a b.html", 9, false])
    };
    assert!(task["outputs"].as_array().is_some_and(|outputs| outputs.len() == 2 && outputs.iter().any(html)), "{task}");

    let summary = client.get(&format!("{tasks}/summary")).await.is(200).json();
    assert_eq!(of(&summary["counts"], &["total", "succeeded", "failed"]), json!([5, 2, 3]));
    assert_eq!(
        of(&summary["failures"][0], &["cause", "detail", "count", "tasks"]),
        json!(["exit", "exited with code 3", 2, [1, 3]])
    );
    let columns = summary["columns"].as_array().expect("a list").iter().map(|column| of(column, &["name", "numeric"]));
    assert_eq!(
        columns.collect::<Value>(),
        json!([["Exit_code", true], ["size", true], ["half", true], ["note", false]])
    );

    let path = format!("{tasks}/2/files/out/a%20b.html");
    let file = client.get(&path).await.is(200);
    assert_eq!(&file.bytes[..], b"<script>2");
    assert_eq!(
        ["content-type", "content-disposition", "x-content-type-options"].map(|name| file.header(name)),
        [Some("application/octet-stream"), Some("attachment; filename=\"a b.html\""), Some("nosniff")]
    );
    // A range that extends past the file's end must be cut off there, or it would expose other files that are stored in
    // the same blob.
    let end = client.send(Method::GET, &path, &[("range", "bytes=7-99")], None).await.is(206);
    assert_eq!((&end.bytes[..], end.header("content-range")), (&b">2"[..], Some("bytes 7-8/9")));
    assert!(client.get(&format!("{tasks}/2/files/out%2Fempty")).await.is(200).bytes.is_empty());
    for missing in ["5", "-1", "2/files/out", "2/files/..%2F1%2Fout%2Fempty"] {
        assert_eq!(client.get(&format!("{tasks}/{missing}")).await.is(404).problem(), "not_found");
    }
    let without_scope = client.with_key(&cluster.key(PROJECT, &["blobs"]).await);
    assert_eq!(without_scope.get(&path).await.is(403).problem(), "forbidden");
    let other = cluster.project("other").await;
    let outsider = client.with_key(&cluster.key(&other, &["jobs:read"]).await);
    assert_eq!(outsider.get(&path).await.is(404).problem(), "not_found");
}

#[tokio::test]
async fn unfinished_tasks_of_a_huge_job_are_paged_and_followed() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let each = json!([{"name": "a", "values": ["x", "y"]}, {"name": "b", "from": 1, "to": 5_000_000}]);
    let body = json!({"kind": "command", "spec": {"argv": ["true"], "each": each}, "allow_wait": true});
    let job = Job::submit(&client, body).await;
    let tasks = format!("/v1/jobs/{}/tasks", job.id);
    let last = async || client.get(&format!("{tasks}?order=desc&limit=1")).await.is(200).json()["data"][0].clone();
    let task = until("the job is planned", async || Some(last().await).filter(Value::is_object)).await;
    assert_eq!(
        [&task["task"], &task["state"], &task["params"]],
        [&json!(9_999_999), &json!("queued"), &json!({"a": "y", "b": "5000000"})]
    );
    assert_eq!(client.get(&format!("{tasks}?sort=b")).await.is(400).problem(), "invalid_request");
    let shown = client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json();
    assert_eq!(shown["shard_resources"]["memory_bytes"], 1 << 30, "{shown}");

    let (finished, token) = page(&client, &format!("{tasks}?sort=finished")).await;
    assert!(finished.is_empty());
    let resumed = format!("{tasks}?sort=finished&page_token={}", token.expect("more can follow"));
    assert!(client.post(&format!("/v1/jobs/{}/cancel", job.id), json!({})).await.status < 300);
    job.finished(&client).await;
    assert_eq!((page(&client, &resumed).await, &last().await["state"]), ((vec![], None), &json!("cancelled")));

    let other_kind = Job::submit(&client, json!({"kind": "null", "spec": {"shards": 1}, "allow_wait": true})).await;
    assert_eq!(client.get(&format!("/v1/jobs/{}/tasks", other_kind.id)).await.is(404).problem(), "not_found");
}
