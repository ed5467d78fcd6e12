//! Object storage: two nodes and their agents share a bucket on a real S3 server.

use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, Response, S3Server, npy_matrix, until, until_true, within};
use reqwest::Method;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// Generates deterministic pseudorandom bytes.
fn bytes(count: usize, seed: u8) -> Vec<u8> {
    (0..count as u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8 ^ seed).collect()
}

fn path_of(blob: &[u8]) -> String {
    format!("/v1/blobs/{}", Digest::of(blob))
}

async fn try_put(client: &Client, blob: &[u8]) -> Response {
    client.try_send(Method::PUT, &path_of(blob), &[], Some(blob.to_vec())).await.expect("a response")
}

#[tokio::test]
#[ignore = "starts an S3 server, and waits for its outage"]
async fn blobs_are_stored_in_s3() {
    let Some(mut store) = S3Server::start().await else { return };
    let mut cluster = LocalCluster::start_with(store.settings(), store.environment()).await;
    let second = cluster.add_node().await;
    let one = cluster.client_of("n1");
    let two = cluster.client_of(&second);

    // One blob needs a multipart upload, the other does not.
    let long = bytes(20_000_003, 1);
    let short = bytes(5000, 2);
    blobs_are_shared_between_nodes(&cluster, &store, &second, [&long, &short]).await;
    uploads_resume_and_corrupt_bytes_are_discarded(&store, &two).await;
    signed_urls_redirect_to_the_store(&store, &one, &short).await;
    agents_read_from_the_store(&mut cluster, &store).await;

    let matrix = npy_matrix(20, 20, |i, j| (i * j) as f64);
    try_put(&one, &matrix).await.is(201);
    let name = Digest::of(&matrix).to_string();
    let square = json!({"kind": "blas", "spec": {"op": "gemm", "dtype": "f64", "A": name, "B": name}});
    store.kill().await;
    // The other node has neither blob in its cache.
    let unavailable = two.get(&path_of(&long)).await;
    assert_eq!(unavailable.is(503).problem(), "blob_store_unavailable");
    let late = bytes(70_000, 9);
    assert_eq!(try_put(&one, &late).await.is(503).problem(), "blob_store_unavailable");
    assert_eq!(one.get(&path_of(&late)).await.status, 404);
    let rejected = two.post_once("/v1/jobs", "square", square.clone()).await;
    assert_eq!(rejected.is(503).problem(), "blob_store_unavailable");
    store.resume().await;
    assert!(two.get(&path_of(&long)).await.is(200).bytes == long, "the other node returned different bytes");
    try_put(&one, &late).await.is(201);
    assert!(two.get(&path_of(&late)).await.is(200).bytes == late, "the other node returned different bytes");
    let job = Job { id: two.post_once("/v1/jobs", "square", square).await.is(201).text("id") };
    job.result(&two).await;

    unreferenced_blobs_are_garbage_collected(&mut cluster, &store, &second, &[long, short, late, matrix]).await;

    let dirs = ["n1", &second].map(|node| cluster.data_dir(node).to_owned());
    let wrong = misconfigured_store_fails_startup_with_a_reason(&mut cluster, &store, &second).await;
    assert!(!wrong.contains(store.secret()), "{wrong}");
    for dir in dirs {
        assert_no_file_contains(Path::new(&dir), store.secret());
    }
}

async fn blobs_are_shared_between_nodes(cluster: &LocalCluster, store: &S3Server, second: &str, blobs: [&[u8]; 2]) {
    let one = cluster.client_of("n1");
    let two = cluster.client_of(second);
    for blob in blobs {
        let path = path_of(blob);
        try_put(&one, blob).await.is(201);
        try_put(&one, blob).await.is(200);
        let hex = Digest::of(blob).hex();
        assert_eq!(
            store.keys().await.iter().filter(|key| key.ends_with(&format!("/blob/{}/{hex}", &hex[..2]))).count(),
            1
        );
        let length = two.send(Method::HEAD, &path, &[], None).await.is(200);
        assert_eq!(length.header("content-length"), Some(blob.len().to_string().as_str()));
        assert!(two.get(&path).await.is(200).bytes == blob, "the other node returned different bytes");
        let end = blob.len() - 1;
        for (range, expected) in [("bytes=1000-1999", &blob[1000..2000]), ("bytes=-7", &blob[end - 6..])] {
            let part = two.send(Method::GET, &path, &[("range", range)], None).await.is(206);
            assert!(part.bytes == expected, "{range}");
        }
        // A range of a large blob is read from the store without caching the blob.
        assert!(
            blob.len() <= 8 << 20
                || !Path::new(cluster.data_dir(second)).join("blobs").join(&hex[..2]).join(&hex).exists(),
            "{second} cached blob {hex}"
        );
        assert!(store.keys().await.iter().all(|key| key.starts_with("/a/b/")), "every key must start with the prefix");
    }
    let exist = json!({"digests": [Digest::of(blobs[0]).to_string(), Digest::of(b"unknown").to_string()]});
    let missing = two.post("/v1/blobs/exists", exist).await.is(200).json();
    assert_eq!(missing["missing"], json!([Digest::of(b"unknown").to_string()]));
}

async fn uploads_resume_and_corrupt_bytes_are_discarded(store: &S3Server, client: &Client) {
    // Compare only the blobs in the bucket, because the nodes write other objects to it in the background.
    let blobs = async || Vec::from_iter(store.keys().await.into_iter().filter(|key| key.contains("/blob/")));
    let before = blobs().await;
    let blob = bytes(300_000, 3);
    let path = path_of(&blob);
    let wrong = client.try_send(Method::PUT, &path, &[], Some(bytes(300_000, 4))).await.expect("a response");
    assert_eq!(wrong.is(422).problem(), "digest_mismatch");
    assert_eq!(blobs().await, before);
    client.put_partially(&path, blob[..100_000].to_vec()).await;
    assert_eq!(blobs().await, before, "a partial upload must not reach the store");
    until("the upload resumes", async || {
        let headers = [("upload-offset", "100000")];
        let rest = client.try_send(Method::PUT, &path, &headers, Some(blob[100_000..].to_vec())).await;
        let rest = rest.expect("a response");
        // The hub may not have noticed yet that the connection was closed.
        if rest.status != 429 { Some(rest.is(201)) } else { None }
    })
    .await;
    assert_eq!(blobs().await.len(), before.len() + 1);
    assert_eq!(client.get(&path).await.is(200).bytes, blob);
}

async fn signed_urls_redirect_to_the_store(store: &S3Server, client: &Client, blob: &[u8]) {
    let digest = Digest::of(blob).to_string();
    let sign = async |body: Value| client.post("/v1/blobs/sign", body).await.is(200).text("url");
    let http = reqwest::Client::new();
    let get = async |url: &str| http.get(url).send().await.expect("a response");
    let signed = sign(json!({"digest": digest, "op": "get", "ttl": "5m"})).await;
    let url = client.redirect_location(&signed, &[("forge-direct", "1")]).await;
    assert!(url.starts_with(store.url()) && !url.contains(store.secret()), "{url}");
    let got = get(&url).await;
    assert_eq!((got.status().as_u16(), got.bytes().await.expect("bytes").to_vec()), (200, blob.to_vec()));
    let part = http.get(&url).header("range", "bytes=10-19").send().await.expect("a response");
    assert_eq!((part.status().as_u16(), part.bytes().await.expect("bytes").to_vec()), (206, blob[10..20].to_vec()));
    let put = http.put(&url).body("other").send().await.expect("a response");
    assert_eq!(put.status(), 403, "the URL must be read-only");
    let other = bytes(6000, 5);
    try_put(client, &other).await.is(201);
    let hex = Digest::of(blob).hex();
    let other = Digest::of(&other).hex();
    let key = format!("{}/{hex}", &hex[..2]);
    assert!(url.contains(&key), "{url}");
    let signature =
        url.split("X-Amz-Signature=").nth(1).expect("a signature").split('&').next().expect("a hex signature");
    let flipped = if signature.starts_with('0') { "1" } else { "0" };
    for altered in [
        url.replace(&key, &format!("{}/{other}", &other[..2])),
        url.replace("X-Amz-Expires=60", "X-Amz-Expires=600"),
        url.replace("X-Amz-Date=2", "X-Amz-Date=3"),
        url.replace("forge-test", "forge-else"),
        url.replace(signature, &format!("{flipped}{}", &signature[1..])),
        url.replace("X-Amz-SignedHeaders=host", "X-Amz-SignedHeaders="),
        format!("{url}&more=1"),
        url.split('?').next().expect("a path").to_owned(),
    ] {
        assert_ne!(altered, url);
        let status = get(&altered).await.status();
        assert!(status == 403 || status == 400, "{status}: {altered}");
    }
    // A client that opts in is redirected to the store.
    let sent = client.send(Method::GET, &format!("/v1/blobs/{digest}"), &[("forge-direct", "1")], None).await;
    let stored = get(sent.is(307).header("location").expect("a URL")).await;
    assert_eq!(stored.bytes().await.expect("a body"), blob.to_vec());
}

/// Multiplies matrices of small integers, whose product is exact in `f64`.
async fn agents_read_from_the_store(cluster: &mut LocalCluster, store: &S3Server) {
    let client = cluster.client();
    cluster.start_agents(1, 2).await;
    let size = 96;
    let left = |i: usize, j: usize| ((i * 31 + j * 17) % 101) as f64 - 50.0;
    let right = |i: usize, j: usize| ((i * 7 + j * 3) % 89) as f64;
    let mut names = Vec::new();
    for matrix in [npy_matrix(size, size, left), npy_matrix(size, size, right)] {
        names.push(Digest::of(&matrix).to_string());
        try_put(&client, &matrix).await.is(201);
    }
    let before = store.presigned_downloads();
    let spec = json!({"op": "gemm", "dtype": "f64", "A": names[0], "B": names[1], "tile": [40, 40]});
    let job = Job::submit(&client, json!({"kind": "blas", "spec": spec})).await;
    let document: Value = serde_json::from_slice(&job.result(&client).await).expect("a result is JSON");
    let product = npy_matrix(size, size, |i, j| (0..size).map(|k| left(i, k) * right(k, j)).sum());
    let digest = document["C"]["digest"].as_str().expect("the result references its matrix");
    assert_eq!(digest, Digest::of(&product).to_string());
    assert!(client.get(&format!("/v1/blobs/{digest}")).await.is(200).bytes == product, "the product is wrong");
    // The agent downloads each of the two input matrices once, or twice if both of its CPUs fetch it at the same time.
    assert!((2..=4).contains(&(store.presigned_downloads() - before)), "the agent should read directly from the store");
}

/// Old unreferenced blobs are deleted. Referenced blobs, recent blobs and blobs re-uploaded during the sweep are kept.
async fn unreferenced_blobs_are_garbage_collected(
    cluster: &mut LocalCluster,
    store: &S3Server,
    second: &str,
    referenced: &[Vec<u8>],
) {
    let keys = store.keys().await;
    let blobs = keys.iter().find_map(|key| key.split_once("/blob/").map(|(root, _)| format!("{root}/blob")));
    let blobs = blobs.expect("the store contains blobs");
    let key_of = |digest: Digest| format!("{blobs}/{}/{}", &digest.hex()[..2], digest.hex());
    // Simulate a node that crashed between storing and recording a blob.
    let orphan = bytes(100, 77);
    let removal = store.delay_next_delete(Duration::from_secs(3));
    store.put(&key_of(Digest::of(&orphan)), &orphan).await;

    // A new leader scans the whole bucket in its first sweep.
    for node in ["n1", second] {
        cluster.kill_node(node).await;
    }
    for node in ["n1", second] {
        cluster.start_node(node).await;
    }
    let leader = cluster.leader().await;
    let follower = cluster.running_nodes().into_iter().find(|node| *node != leader).expect("a second node");
    within("the first DELETE arrives", removal).await.expect("the proxy is running");
    try_put(&cluster.client_of(&follower), &orphan).await.is(201);
    let deleted = bytes(100, 78);
    try_put(&cluster.client_of(&follower), &deleted).await.is(201);
    cluster.client_of(&follower).delete(&path_of(&deleted)).await.is(204);
    until_true("the deleted blob is gone", async || !store.keys().await.contains(&key_of(Digest::of(&deleted)))).await;

    let left = store.keys().await;
    for blob in referenced.iter().chain([&orphan]) {
        assert!(left.contains(&key_of(Digest::of(blob))), "blob {} was deleted: {left:?}", Digest::of(blob));
        assert!(
            cluster.client_of(&leader).get(&path_of(blob)).await.is(200).bytes == *blob,
            "blob {} is corrupt",
            Digest::of(blob)
        );
    }
}

/// Returns the combined stderr of the failed starts.
async fn misconfigured_store_fails_startup_with_a_reason(
    cluster: &mut LocalCluster,
    store: &S3Server,
    node: &str,
) -> String {
    cluster.kill_node(node).await;
    let dir = cluster.data_dir(node).to_owned();
    let settings = format!("{dir}/node.toml");
    let good = std::fs::read_to_string(&settings).expect("read node.toml");
    let mut output = String::new();
    let mut wrong_credentials = store.environment();
    wrong_credentials[1].1 = "another".into();
    for (from, to, environment, expected_error) in [
        ("bucket = \"forge\"", "bucket = \"nobodys\"", store.environment(), "does not exist"),
        ("bucket", "bucket", wrong_credentials, "access to the object store was denied"),
        ("http://127.0.0.1", "http://10.0.0.1", store.environment(), "must use HTTPS"),
        ("prefix", "secret_access_key", store.environment(), "unknown field `secret_access_key`"),
    ] {
        std::fs::write(&settings, good.replace(from, to)).expect("write node.toml");
        let stderr = cluster.failing_start(node, environment).await;
        assert!(stderr.contains(expected_error), "{stderr}");
        output += &stderr;
    }
    output
}

fn assert_no_file_contains(dir: &Path, secret: &str) {
    let mut grep = std::process::Command::new("grep");
    let found = grep.args(["-rlF", secret]).arg(dir).output().expect("grep runs");
    assert_eq!(found.status.code(), Some(1), "{found:?}");
}
