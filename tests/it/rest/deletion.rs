//! Deleting blobs, jobs and projects, and retention periods.

use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, ManualAgent, PROJECT, npy_matrix, null_job, put_blob, until_true};
use reqwest::Method;
use serde_json::{Value, json};
use std::path::Path;

async fn upload(client: &Client, blob: Vec<u8>) -> String {
    let digest = Digest::of(&blob).to_string();
    put_blob(client, &digest, blob).await;
    digest
}

async fn list(client: &Client, path: &str) -> Vec<Value> {
    client.get(path).await.is(200).json()["data"].as_array().expect("a page").clone()
}

async fn used_blobs(client: &Client) -> Value {
    client.get(&format!("/v1/projects/{PROJECT}/quota")).await.is(200).json()["used"]["blob_count"].clone()
}

async fn change_cluster(client: &Client, settings: Value) {
    client.send(Method::PATCH, "/v1/cluster/retention", &[], Some(settings)).await.is(200);
}

fn square(digest: &str) -> Value {
    json!({"kind": "blas", "spec": {"op": "syrk", "dtype": "f64", "A": digest}})
}

#[tokio::test]
async fn deleted_job_takes_only_its_own_files_and_leaves_the_ledger_intact() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let matrix = npy_matrix(4, 4, |i, j| (i * j) as f64);
    let input = upload(&client, matrix.clone()).await;
    let metrics = String::from_utf8_lossy(&client.get("/metrics").await.is(200).bytes).into_owned();
    let blob_bytes = metrics.lines().find_map(|line| line.strip_prefix("forge_blob_bytes ")?.parse::<f64>().ok());
    assert_eq!(blob_bytes, Some(matrix.len() as f64));
    let input_path = format!("/v1/blobs/{input}");
    let first = client.post_once("/v1/jobs", "a", square(&input)).await;
    let first = Job { id: first.is(201).text("id") };
    let first_path = format!("/v1/jobs/{}", first.id);
    for path in [&input_path, &first_path] {
        assert_eq!(client.delete(path).await.is(409).problem(), "invalid_transition", "{path}");
    }
    let second = Job::submit(&client, square(&input)).await;
    let cancelled = Job::submit(&client, square(&input)).await;
    client.post(&format!("/v1/jobs/{}/cancel", cancelled.id), json!({})).await.is(200);
    cluster.start_agents(1, 2).await;
    let result = first.result(&client).await;
    second.result(&client).await;
    let outputs = list(&client, &format!("/v1/blobs?job={}", first.id)).await;
    assert_eq!((outputs.len(), &outputs[0]["jobs"]), (2, &json!([first.id, second.id])), "{outputs:?}");
    assert_eq!(used_blobs(&client).await, 3, "the tile that both jobs wrote is gone");
    let output_path = format!("/v1/blobs/{}", outputs[0]["digest"].as_str().expect("a digest"));
    client.delete(&output_path).await.is(409);
    let statement = async || client.get("/v1/ledger/statements").await.is(200).json()["entries"].clone();
    let entries = statement().await;

    let stranger = client.with_key(&cluster.key(&cluster.project("other").await, &["jobs:write", "blobs"]).await);
    stranger.delete(&input_path).await.is(404);
    stranger.delete(&first_path).await.is(404);
    let before = client.get(&first_path).await.is(200).index();
    client.delete(&first_path).await.is(204);
    for suffix in ["", "/result", "/shards"] {
        client.get(&format!("{first_path}{suffix}")).await.is(404);
    }
    client.get(&format!("{first_path}?at={before}")).await.is(200);
    assert_eq!(client.post_once("/v1/jobs", "a", square(&input)).await.is(201).text("id"), first.id, "a replay");
    assert_eq!(second.result(&client).await, result);
    client.get(&output_path).await.is(200);

    // Deletion works the same way for jobs that have retired to disk.
    change_cluster(&client, json!({"retire_after": "0s"})).await;
    let second_path = format!("/v1/jobs/{}", second.id);
    stranger.delete(&second_path).await.is(404);
    client.delete(&second_path).await.is(204);
    client.delete(&second_path).await.is(404);
    client.get(&output_path).await.is(404);
    client.delete(&input_path).await.is(204);
    assert_eq!((used_blobs(&client).await, statement().await), (json!(0), entries));
    let left = list(&client, "/v1/jobs").await;
    assert_eq!((left.len(), &left[0]["id"]), (1, &json!(cancelled.id)));
    let cancelled_path = format!("/v1/jobs/{}", cancelled.id);
    assert_eq!(client.get(&cancelled_path).await.is(200).json()["inputs"][0]["bytes"], Value::Null);
    let retry = client.post(&format!("{cancelled_path}/retry"), json!({})).await.is(422).json();
    assert_eq!(retry["errors"][0]["code"], "blob_missing", "{retry}");
}

#[tokio::test]
#[ignore = "waits until an unsigned result is voided"]
async fn deletion_waits_for_an_agent_that_never_signs() {
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let token = cluster.agent_token(&provider).await;
    let (_, dir) = cluster.enrol(&token).await;
    let agent = ManualAgent::connect(&dir, 1).await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(1, 0)).await;
    let mut attempt = agent.attempt().await;
    let (_, result) = attempt.result();
    attempt.write(&result).await;
    attempt.response().await;
    client.post(&format!("/v1/jobs/{}/cancel", job.id), json!({})).await.is(200);

    client.delete(&format!("/v1/jobs/{}", job.id)).await.is(204);
    let voided = list(&client, "/v1/events?type=credit.voided").await;
    assert_eq!(voided.len(), 1, "{voided:?}");
}

#[tokio::test]
async fn unfinished_job_holds_the_files_in_its_manifest() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let listed = upload(&client, npy_matrix(6, 5, |i, j| (i * i + j * i) as f64)).await;
    let other = upload(&client, b"other".to_vec()).await;
    let manifest = upload(&client, listed.clone().into_bytes()).await;
    let spec = json!({"manifest": manifest, "layout": "npy", "weights": "none", "modes": 1});
    let job = Job::submit(&client, json!({"kind": "climate_pca", "spec": spec})).await;
    let delete = async |digest: &str| client.delete(&format!("/v1/blobs/{digest}")).await;
    delete(&other).await.is(204);
    let state = async || client.get(&format!("/v1/jobs/{}", job.id)).await.text("state");
    until_true("the manifest has been read", async || state().await == "queued").await;

    assert!(delete(&listed).await.is(409).text("detail").contains(&format!("job {} is using it", job.id)));
    client.post(&format!("/v1/jobs/{}/cancel", job.id), json!({})).await.is(200);
    delete(&listed).await.is(204);
}

#[tokio::test]
async fn jobs_and_uploads_expire_and_a_deleted_project_is_emptied() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    change_cluster(&admin, json!({"retire_after": "0s", "period": "30d"})).await;
    let mut projects = Vec::new();
    for name in ["brief", "doomed"] {
        let id = cluster.project(name).await;
        admin.post(&format!("/v1/projects/{id}/credits"), json!({"amount": "5"})).await.is(201);
        let client = admin.with_key(&cluster.key(&id, &["jobs:read", "jobs:write", "blobs"]).await);
        cluster.promote(&id).await;
        upload(&client, name.into()).await;
        let job = Job::submit(&client, null_job(1, 0)).await;
        admin.delete(&format!("/v1/projects/{id}")).await.is(409);
        client.post(&format!("/v1/jobs/{}/cancel", job.id), json!({})).await.is(200);
        projects.push((id, client));
    }
    let [(brief, client), (doomed, doomed_client)] = &projects[..] else { panic!("two projects") };
    let path = format!("/v1/projects/{brief}/retention");
    let period = Some(json!({"period": "1s"}));
    doomed_client.send(Method::PUT, &path, &[], period.clone()).await.is(404);
    admin
        .with_key(&cluster.key(brief, &["jobs:read"]).await)
        .send(Method::PUT, &path, &[], period.clone())
        .await
        .is(403);
    let set = client.send(Method::PUT, &path, &[], period).await.is(200).json();
    assert_eq!((&set["cluster_period"], &set["effective_period"]), (&json!("30d"), &json!("1s")));
    let count = async |client: &Client| list(client, "/v1/jobs").await.len() + list(client, "/v1/blobs").await.len();
    until_true("the job and the upload expire", async || count(client).await == 0).await;
    assert_eq!(count(doomed_client).await, 2);

    doomed_client.delete(&format!("/v1/projects/{doomed}")).await.is(403);
    admin.delete(&format!("/v1/projects/{doomed}")).await.is(204);
    doomed_client.get("/v1/jobs").await.is(401);
    admin.get(&format!("/v1/projects/{doomed}")).await.is(404);
    let deletions = async || list(&admin, "/v1/events?type=job.deleted,blob.deleted").await.len();
    until_true("the project is emptied", async || deletions().await == 4).await;
    let statement =
        admin.get(&format!("/v1/ledger/statements?account=project:{doomed}:available")).await.is(200).json();
    assert_eq!([&statement["opening"], &statement["closing"]], ["0.000000"; 2], "{statement}");
    assert_ne!(&cluster.project("doomed").await, doomed);
    assert_eq!(list(&admin, "/v1/projects?name=doomed").await.len(), 1);
}

#[tokio::test]
#[ignore = "waits for the sweeper's grace period"]
async fn deleted_blob_leaves_every_disk_unless_it_is_uploaded_again() {
    let mut cluster = LocalCluster::start_three().await;
    let client = cluster.client_of(&cluster.leader().await);
    let absent = cluster.follower().await;
    // At 5 MiB, each blob also has a `.blocks` file of block hashes, which has to be deleted with it.
    let blob = |byte: u8| vec![byte; 5 << 20];
    let gone = upload(&client, blob(1)).await;
    let back = upload(&client, blob(2)).await;
    let dirs: Vec<String> = cluster.running_nodes().iter().map(|node| cluster.data_dir(node).to_owned()).collect();
    let file_count = |digest: &str| {
        let hex = digest.trim_start_matches("blake3:");
        let files =
            dirs.iter().flat_map(|dir| ["", ".blocks"].map(|end| format!("{dir}/blobs/{}/{hex}{end}", &hex[..2])));
        files.filter(|file| Path::new(file).exists()).count()
    };
    until_true("every node has both", async || file_count(&gone) + file_count(&back) == 12).await;
    cluster.kill_node(&absent).await;
    for digest in [&gone, &back] {
        client.delete(&format!("/v1/blobs/{digest}")).await.is(204);
    }
    upload(&client, blob(2)).await;
    cluster.start_node(&absent).await;
    until_true("the files are deleted", async || file_count(&gone) == 0).await;
    assert_eq!(file_count(&back), 6);
}
