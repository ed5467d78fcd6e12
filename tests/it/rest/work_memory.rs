//! Work on the hub stays within the node's budget, and a job that exceeds it is told why.

use forge_adapters::npy::{Dtype, Header};
use forge_adapters::number::Number;
use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, put_blob};
use serde_json::{Value, json};
use std::path::Path;

/// Starts a node on which one piece of work may have 256 MiB.
async fn small_node() -> LocalCluster {
    LocalCluster::start_with(format!("\n[limits]\nwork_memory_bytes = {}\n", 512 << 20), Vec::new()).await
}

/// Uploads an array with the bytes that `byte` returns for each offset.
async fn upload(client: &Client, number: Number, fortran: bool, shape: &[u64], byte: impl Fn(usize) -> u8) -> String {
    let header = Header { number, fortran, ..Header::c_order(Dtype::F64, shape) };
    let mut file = header.encode();
    file.extend((0..(header.count() * number.bytes()) as usize).map(byte));
    let digest = Digest::of(&file).to_string();
    put_blob(client, &digest, file).await;
    digest
}

fn pca(members: Vec<String>) -> Value {
    json!({"kind": "climate_pca", "spec": {"members": members, "layout": "npy", "weights": "none", "modes": 1,
        "mask": "nan", "outputs": ["eigenvalues"]}})
}

#[tokio::test]
async fn arrays_that_need_converting_can_be_planned() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let integers = upload(&client, Number::BigI16, false, &[2, 2], |at| at as u8).await;
    let fortran = upload(&client, Number::BigI16, true, &[3, 2], |at| (at * at) as u8).await;
    let other = upload(&client, Number::BigI16, true, &[3, 2], |at| at as u8).await;
    let product = json!({"kind": "blas", "spec": {"op": "gemm", "dtype": "f64", "A": integers, "B": integers}});
    for mut job in [product, pca(vec![fortran, other])] {
        job["expect_plan"] = client.post("/v1/plans", job.clone()).await.is(200).text("digest").into();
        Job::submit(&client, job).await.result(&client).await;
    }
}

#[tokio::test]
async fn inputs_that_can_never_fit_are_rejected_at_submission() {
    let cluster = small_node().await;
    let client = cluster.client();
    // The result of this many events and years needs more memory than the node has.
    let rows: String = (0..4).map(|track| format!("{track},0,0,25,-80,950,1\n")).collect();
    let table =
        format!("track,node,dt_h,lat,lon,pcen_mb,value,deductible\n{}", rows.replace('\n', ",1\n")).into_bytes();
    let file = Digest::of(&table).to_string();
    put_blob(&client, &file, table).await;
    let spec =
        json!({"tracks": file, "exposure": file, "years": 1, "members": 1_000_000, "years_simulated": 10_000_000});
    let problem = client.post("/v1/jobs", json!({"kind": "cat_model", "spec": spec})).await.json();
    let error = &problem["errors"][0];
    assert_eq!(
        (&error["pointer"], &error["code"]),
        (&json!("#/spec/years_simulated"), &json!("hub_memory_exceeded")),
        "{problem}"
    );
    assert!(problem["suggestions"][0]["change"].as_str().is_some_and(|fix| fix.contains("work memory")), "{problem}");
}

#[tokio::test]
#[ignore = "only a very large grid needs more memory than the smallest node has"]
async fn result_check_that_can_never_fit_fails_its_job() {
    let mut cluster = small_node().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    // With this many grid points, the catalog of the job's input fits into the node's work memory. Checking a result
    // also needs the mean of every point, which exceeds it.
    let points = 2_100_000;
    let mut job = pca(vec![upload(&client, Number::BigI16, false, &[2, points], |at| (at % 7) as u8).await]);
    job["shard_cells"] = points.into();
    let job = Job::submit(&client, job).await.finished(&client).await;
    assert_eq!(job["error"]["code"], "hub_memory_exceeded", "{job}");
    let detail = job["error"]["detail"].as_str().expect("a failed job has an error detail");
    assert!(detail.contains("/spec/members: ") && detail.ends_with("> 256 MiB"), "{detail}");
    assert_eq!(job["error"]["suggestions"][0]["command"], "--work-memory SIZE");
    assert!(!detail.contains("agent"), "the hub's limit is blamed on an agent: {detail}");
}

#[tokio::test]
async fn check_that_was_running_at_three_crashes_fails_only_its_own_job() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let waiting = json!({"kind": "null", "spec": {"shards": 1}, "allow_wait": true});
    let culprit = Job::submit(&client, waiting.clone()).await;
    let bystander = Job::submit(&client, waiting).await;
    cluster.kill_node("n1").await;
    for (job, crashes) in [(&culprit, 3), (&bystander, 2)] {
        let marker = format!("running/{}.{}.{crashes}", job.id, Digest::of(b"result").hex());
        std::fs::write(Path::new(cluster.data_dir("n1")).join(marker), "").expect("write a marker");
    }
    cluster.start_node("n1").await;
    cluster.leader().await;
    let client = cluster.client();
    assert_eq!(culprit.finished(&client).await["error"]["code"], "effect_crashed");
    cluster.start_agents(1, 1).await;
    bystander.result(&client).await;
}
