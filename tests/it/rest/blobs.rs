//! Blob uploads and downloads, signed URLs, project isolation and replication.

use bytes::Bytes;
use forge_event::Digest;
use forge_protocol::blocks::{BLOCK_BYTES, digest_of};
use forge_tests::{Client, Job, LocalCluster, PROJECT, Response, is_full, npy_matrix, until, until_true};
use futures::StreamExt;
use reqwest::Method;
use serde_json::{Value, json};

const PUT: Method = Method::PUT;
const HEAD: Method = Method::HEAD;

fn bytes(count: usize, seed: u8) -> Vec<u8> {
    (0..count as u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8 ^ seed).collect()
}

async fn upload(client: &Client, blob: &[u8]) -> String {
    let digest = Digest::of(blob).to_string();
    let response =
        client.try_send(PUT, &format!("/v1/blobs/{digest}"), &[], Some(blob.to_vec())).await.expect("a response");
    let stored = response.is(201).json();
    assert_eq!((&stored["digest"], stored["bytes"].as_u64()), (&json!(digest), Some(blob.len() as u64)));
    digest
}

/// Sends a request to a signed URL without an API key.
async fn send_signed(
    client: &Client,
    method: Method,
    url: &str,
    headers: &[(&str, &str)],
    body: Option<Vec<u8>>,
) -> Response {
    let path = url.strip_prefix(&client.url).expect("the URL points to the signing node");
    client.with_key("").try_send(method, path, headers, body).await.expect("a response")
}

#[tokio::test]
async fn block_hashes_combine_to_the_digest_even_if_their_file_is_damaged() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let digest = upload(&client, &bytes(2 * BLOCK_BYTES as usize + 5, 1)).await;
    let hex = digest.trim_start_matches("blake3:");
    let saved = format!("{}/blobs/{}/{hex}.blocks", cluster.data_dir("n1"), &hex[..2]);
    for _ in 0..2 {
        let hashes = client.get(&format!("/v1/blobs/{digest}/blocks")).await.is(200).bytes.clone();
        assert_eq!(digest_of(hashes.as_chunks().0).map(|found| found.to_string()), Some(digest.clone()));
        assert_eq!(std::fs::read(&saved).expect("the hashes are saved")[32..128], hashes[..]);
        std::fs::write(&saved, [0; 96]).expect("damage the file");
    }
    let small = upload(&client, b"one block").await;
    assert!(client.get(&format!("/v1/blobs/{small}/blocks")).await.is(200).bytes.is_empty());
}

#[tokio::test]
async fn uploaded_blob_is_downloadable_in_full_and_by_range() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let blob = bytes(1_000_003, 1);
    let digest = upload(&client, &blob).await;
    let path = format!("/v1/blobs/{digest}");
    let again = client.try_send(PUT, &path, &[], Some(blob.clone())).await.expect("a response");
    assert_eq!(again.is(200).json()["bytes"], 1_000_003);
    let got = client.get(&path).await.is(200);
    assert_eq!(got.bytes, blob);
    assert_eq!(got.header("content-type"), Some("application/octet-stream"));
    assert_eq!(got.header("x-content-type-options"), Some("nosniff"));
    let part = client.send(Method::GET, &path, &[("range", "bytes=1000000-")], None).await.is(206);
    assert_eq!(
        (&part.bytes[..], part.header("content-range")),
        (&blob[1_000_000..], Some("bytes 1000000-1000002/1000003"))
    );
    let repr = format!("blake3=:{}:", got.header("content-digest").map_or("", |text| &text[8..text.len() - 1]));
    assert_eq!((repr.len(), got.header("repr-digest")), (8 + 44 + 1, Some(repr.as_str())));
    assert_eq!((part.header("repr-digest"), part.header("content-digest")), (Some(repr.as_str()), None));
    let etag = format!("\"{digest}\"");
    assert_eq!(got.header("etag"), Some(etag.as_str()));
    let cached = client.send(Method::GET, &path, &[("if-none-match", &etag)], None).await.is(304);
    assert_eq!((cached.bytes.len(), cached.header("etag")), (0, Some(etag.as_str())));
    client.send(Method::GET, &path, &[("if-none-match", "\"blake3:00\"")], None).await.is(200);
    assert_eq!(client.send(Method::GET, &path, &[("range", "bytes=1000003-")], None).await.status, 416);
    let length = client.send(HEAD, &path, &[], None).await.is(200);
    assert_eq!(length.header("content-length"), Some("1000003"));
    let empty = upload(&client, b"").await;
    assert_eq!(client.get(&format!("/v1/blobs/{empty}")).await.is(200).bytes.len(), 0);
}

#[tokio::test]
async fn interrupted_upload_resumes_and_corrupt_bytes_are_discarded() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let blob = bytes(300_000, 2);
    let path = format!("/v1/blobs/{}", Digest::of(&blob));
    let head = client.send(HEAD, &path, &[], None).await.is(404);
    assert_eq!(head.header("upload-offset"), Some("0"));
    // A complete request with a truncated body is rejected, and nothing is stored.
    let part = client.try_send(PUT, &path, &[], Some(blob[..100_000].to_vec())).await.expect("a response");
    assert_eq!(part.is(422).problem(), "digest_mismatch");
    assert_eq!(client.send(HEAD, &path, &[], None).await.header("upload-offset"), Some("0"));
    let ahead = client.try_send(PUT, &path, &[("upload-offset", "7")], Some(blob[7..].to_vec())).await;
    let ahead = ahead.expect("a response").is(409);
    assert_eq!((ahead.problem(), ahead.json()["upload_offset"].as_u64()), ("offset_mismatch".into(), Some(0)));
    client.put_partially(&path, blob[..100_000].to_vec()).await;
    until("the upload resumes", async || {
        let rest = client.try_send(PUT, &path, &[("upload-offset", "100000")], Some(blob[100_000..].to_vec())).await;
        let rest = rest.expect("a response");
        // The hub may not have noticed yet that the connection was closed.
        if rest.status != 429 { Some(rest.is(201)) } else { None }
    })
    .await;
    assert_eq!(client.get(&path).await.is(200).bytes, blob);
}

#[tokio::test]
async fn signed_url_allows_one_operation_and_rejects_tampering() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let blob = bytes(5000, 3);
    let digest = Digest::of(&blob).to_string();
    let sign = async |body: Value| client.post("/v1/blobs/sign", body).await.is(200).json();
    let signed = sign(json!({"digest": digest, "bytes": 5000, "op": "put", "ttl": "5m"})).await;
    assert_eq!((&signed["method"], &signed["exists"]), (&json!("PUT"), &json!(false)));
    let url = signed["url"].as_str().expect("a URL").to_string();
    let short = send_signed(&client, PUT, &url, &[], Some(blob[..4999].to_vec())).await;
    assert_eq!(short.is(422).problem(), "digest_mismatch");
    let long = send_signed(&client, PUT, &url, &[], Some([&blob[..], b"more"].concat())).await;
    assert_eq!(long.is(422).problem(), "digest_mismatch");
    let ahead = send_signed(&client, PUT, &url, &[("upload-offset", "7")], Some(blob.clone())).await.is(409);
    assert_eq!((ahead.problem(), ahead.json()["upload_offset"].as_u64()), ("offset_mismatch".into(), Some(0)));
    send_signed(&client, PUT, &url, &[], Some(blob.clone())).await.is(201);
    let put_only = send_signed(&client, Method::GET, &url, &[], None).await;
    assert_eq!(put_only.is(403).problem(), "bad_signature");

    let signed = sign(json!({"digest": digest, "op": "get", "range": [10, 19]})).await;
    let url = signed["url"].as_str().expect("a URL").to_string();
    assert_eq!(send_signed(&client, Method::GET, &url, &[], None).await.is(206).bytes, blob[10..20]);
    let inner = send_signed(&client, Method::GET, &url, &[("range", "bytes=12-13")], None).await;
    assert_eq!(inner.is(206).bytes, blob[12..14]);
    let outer = send_signed(&client, Method::GET, &url, &[("range", "bytes=0-13")], None).await;
    assert_eq!(outer.is(403).problem(), "bad_signature");
    let other = upload(&client, &bytes(5000, 4)).await;
    let altered = [
        url.replace(&digest, &other),
        url.replace("op=get", "op=put"),
        url.replace("bytes=5000", "bytes=5001"),
        url.replace("range=10-19", "range=10-20"),
        url.replace("&range=10-19", ""),
        url.replace("expires=1", "expires=2"),
        url.replace("node=n1", "node=n2"),
        url.replace("project=p4", "project=p5"),
        url.replace("key=k5", "key=k6"),
        url.replace("&key=k5", ""),
        url.replace("sig=", "sig=0"),
        format!("{url}&more=1"),
        format!("{url}00"),
    ];
    for url in altered {
        let rejected = send_signed(&client, Method::GET, &url, &[], None).await;
        assert_eq!(rejected.is(403).problem(), "bad_signature", "{url}");
    }
    let expired = sign(json!({"digest": digest, "op": "get", "ttl": "1ms"})).await;
    let expired = until("the URL expires", async || {
        let response = send_signed(&client, Method::GET, expired["url"].as_str().expect("a URL"), &[], None).await;
        if response.status != 200 { Some(response) } else { None }
    })
    .await;
    assert_eq!(expired.is(403).problem(), "bad_signature");
    for (body, code) in [
        (json!({"digest": digest, "op": "put"}), "missing_field"),
        (json!({"digest": "abc", "op": "get"}), "bad_digest"),
        (json!({"digest": digest, "op": "get", "range": [9, 5]}), "out_of_range"),
        (json!({"digest": digest, "op": "get", "range": [0, 5000]}), "out_of_range"),
        (json!({"digest": digest, "op": "get", "ttl": "25h"}), "out_of_range"),
        (json!({"digest": digest, "op": "look"}), "unknown_value"),
    ] {
        let rejected = client.post("/v1/blobs/sign", body).await.is(422).json();
        assert_eq!(rejected["errors"][0]["code"], code, "{rejected}");
    }
}

#[tokio::test]
async fn revoking_a_key_invalidates_its_signed_urls() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let created = json!({"project": PROJECT, "label": "gone", "scopes": ["blobs"]});
    let created = admin.post("/v1/keys", created).await.is(201);
    let client = admin.with_key(&created.text("key"));
    let digest = upload(&client, b"shared").await;
    let long = client.post("/v1/blobs/sign", json!({"digest": digest, "op": "get", "ttl": "61m"})).await.is(422);
    assert_eq!(long.json()["errors"][0]["code"], "out_of_range");
    let url = client.post("/v1/blobs/sign", json!({"digest": digest, "op": "get", "ttl": "1h"})).await;
    let url = url.is(200).text("url");
    assert_eq!(&send_signed(&client, Method::GET, &url, &[], None).await.is(200).bytes[..], b"shared");
    admin.delete(&format!("/v1/keys/{}", created.text("id"))).await.is(200);
    assert_eq!(send_signed(&client, Method::GET, &url, &[], None).await.is(403).problem(), "bad_signature");
}

/// Sends the headers and the whole body before reading the response, as simple clients do. Returns the status.
async fn put_raw(client: &Client, path: &str, headers: &str, length: usize, body: Vec<u8>) -> std::io::Result<u16> {
    let host = client.url.trim_start_matches("https://").to_owned();
    let head = format!("PUT {path} HTTP/1.1\r\nhost: {host}\r\n{headers}content-length: {length}\r\n\r\n");
    let client = client.clone();
    let sending = tokio::task::spawn_blocking(move || client.send_raw(head.as_bytes(), &body));
    sending.await.expect("the sender does not panic")
}

#[tokio::test]
async fn early_response_reaches_clients_that_send_the_whole_body_first() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let blob = bytes(6_000_000, 9);
    let digest = upload(&client, &blob).await;
    let path = format!("/v1/blobs/{digest}");
    let key = format!("authorization: Bearer {}\r\n", client.key);
    let new = bytes(6_000_000, 10);
    let signed = json!({"digest": Digest::of(&new).to_string(), "bytes": new.len(), "op": "put"});
    let signed = client.post("/v1/blobs/sign", signed).await.is(200).text("url");
    let signed = signed.strip_prefix(&client.url).expect("a URL of this node").to_owned();
    let other_path = format!("/v1/blobs/{}", Digest::of(&new));
    let altered = signed.replace("bytes=6000000", "bytes=6000001");
    let ahead = "upload-offset: 7\r\n";
    let all = [
        ("already uploaded", 200, &path, key.clone()),
        ("no key", 401, &path, String::new()),
        ("an altered URL", 403, &altered, String::new()),
        ("wrong offset with a signed URL", 409, &signed, ahead.into()),
        ("wrong offset with a key", 409, &other_path, format!("{key}{ahead}")),
        ("no such path", 404, &"/v1/blob".to_owned(), key.clone()),
    ];
    for (what, status, path, headers) in all {
        let response = put_raw(&client, path, &headers, new.len(), new.clone()).await;
        assert_eq!(response.unwrap_or_else(|e| panic!("{what}: {e}")), status, "{what}");
    }
    client
        .send(PUT, &format!("/v1/projects/{PROJECT}/quota"), &[], Some(json!({"blob_bytes": 7_000_000})))
        .await
        .is(200);
    let full = put_raw(&client, &other_path, &key, new.len(), new.clone()).await;
    assert_eq!(full.expect("a response"), 409, "the upload exceeds the quota");
    // A client that waits for `100 Continue` need not send the body.
    let continued = put_raw(&client, &path, &format!("{key}expect: 100-continue\r\n"), new.len(), Vec::new()).await;
    assert_eq!(continued.expect("a response"), 200);
}

#[tokio::test]
async fn blobs_are_scoped_to_a_project() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let blob = bytes(1000, 5);
    let digest = upload(&client, &blob).await;
    let project = cluster.project("other").await;
    let other = client.with_key(&cluster.key(&project, &["blobs"]).await);
    let exists = json!({"digests": [digest]});
    assert_eq!(client.post("/v1/blobs/exists", exists.clone()).await.is(200).json()["missing"], json!([]));
    assert_eq!(other.post("/v1/blobs/exists", exists).await.is(200).json()["missing"], json!([digest]));
    assert_eq!(other.get(&format!("/v1/blobs/{digest}")).await.is(404).problem(), "not_found");
    // Knowing the digest is not enough: another project must upload the bytes to gain access.
    let wrong = other.try_send(PUT, &format!("/v1/blobs/{digest}"), &[], Some(bytes(1000, 6))).await;
    assert_eq!(wrong.expect("a response").is(422).problem(), "digest_mismatch");
    upload(&other, &blob).await;
    assert_eq!(other.get(&format!("/v1/blobs/{digest}")).await.is(200).bytes, blob);
    let unscoped = client.with_key(&cluster.key(&project, &["jobs:read"]).await);
    assert_eq!(unscoped.get(&format!("/v1/blobs/{digest}")).await.is(403).problem(), "forbidden");
}

#[tokio::test]
async fn blob_with_a_missing_file_can_be_uploaded_again() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let blob = bytes(1000, 8);
    let digest = upload(&client, &blob).await;
    let path = format!("/v1/blobs/{digest}");
    let blobs = format!("{}/blobs", cluster.data_dir(&cluster.running_nodes()[0]));
    std::fs::remove_dir_all(&blobs).expect("remove the blob directory");
    // The 201 shows that the blob was stored again.
    assert_eq!(upload(&client, &blob).await, digest);
    assert_eq!(client.get(&path).await.is(200).bytes, blob);
    std::fs::remove_dir_all(&blobs).expect("remove the blob directory");
    client.get(&path).await.is(404);
    let exists = client.post("/v1/blobs/exists", json!({"digests": [digest]})).await.is(200).json();
    assert_eq!(exists["missing"], json!([digest]), "a lost blob should be reported as missing");
}

#[tokio::test]
async fn blob_survives_node_loss_and_disk_corruption() {
    let mut cluster = LocalCluster::start_three().await;
    let leader = cluster.leader().await;
    let blob = bytes(3_000_000, 7);
    let digest = upload(&cluster.client_of(&leader), &blob).await;
    cluster.kill_node(&leader).await;
    let client = cluster.client();
    let path = format!("/v1/blobs/{digest}");
    assert_eq!(client.get(&path).await.is(200).bytes, blob, "a blob must reach a majority before it is recorded");
    cluster.start_node(&leader).await;
    // Corrupt one replica. The node must never serve it, and must repair it from a peer.
    let node = cluster.follower().await;
    let hex = digest.trim_start_matches("blake3:");
    let file = format!("{}/blobs/{}/{hex}", cluster.data_dir(&node), &hex[..2]);
    until("the follower has the blob", async || std::fs::metadata(&file).ok()).await;
    let mut damaged = blob.clone();
    damaged[1_234_567] ^= 1;
    std::fs::write(&file, &damaged).expect("overwrite the blob");
    let client = cluster.client_of(&node);
    until("the blob is repaired", async || {
        let response = client.try_send(Method::GET, &path, &[], None).await;
        // The response may be truncated, but never contains corrupt bytes.
        let got = response.ok().filter(|response| response.status == 200)?;
        assert_eq!(got.bytes, blob);
        Some(())
    })
    .await;
    assert_eq!(std::fs::read(&file).expect("read the blob"), blob);
}

/// Returns the names of the blobs and partial uploads on a node's disk.
fn blob_files(cluster: &LocalCluster, node: &str) -> Vec<String> {
    let mut names = Vec::new();
    for folder in std::fs::read_dir(format!("{}/blobs", cluster.data_dir(node))).expect("a directory").flatten() {
        for file in std::fs::read_dir(folder.path()).expect("a directory").flatten() {
            names.push(file.file_name().into_string().expect("an ASCII name"));
        }
    }
    names.retain(|name| !name.ends_with(".blocks"));
    names
}

#[tokio::test]
async fn relayed_wrong_bytes_leave_nothing_behind_and_do_not_disturb_the_right_upload() {
    let cluster = LocalCluster::start_three().await;
    let nodes = cluster.running_nodes();
    let blob = bytes(6 << 20, 12);
    let wrong = Bytes::from(bytes(blob.len(), 13));
    let path = format!("/v1/blobs/{}", Digest::of(&blob));
    let (finish, finished) = tokio::sync::oneshot::channel::<()>();
    let attacker = cluster.client_of(&nodes[0]);
    let sending = attacker.put_with_pause(&path, wrong.slice(..5 << 20), finished, wrong.slice(5 << 20..));
    for node in &nodes {
        let has_partial_file = async || blob_files(&cluster, node).iter().any(|name| name.ends_with(".part"));
        until_true("the wrong bytes reach the node", has_partial_file).await;
    }

    let digest = upload(&cluster.client_of(&nodes[1]), &blob).await;
    finish.send(()).expect("the upload is waiting");
    assert_eq!(sending.await.expect("the sender does not panic"), 422);

    let hex = digest.trim_start_matches("blake3:");
    for node in &nodes {
        until_true("the node has only the right blob", async || blob_files(&cluster, node) == [hex]).await;
        let file = format!("{}/blobs/{}/{hex}", cluster.data_dir(node), &hex[..2]);
        assert!(std::fs::read(file).expect("read the blob") == blob, "the copy on {node} differs from the upload");
    }
}

/// Resumes an upload until it succeeds.
async fn resume_upload(client: &Client, path: &str, blob: &Bytes) {
    until("the upload completes", async || {
        let head = client.try_send(HEAD, path, &[], None).await.ok()?;
        if head.status == 200 {
            return Some(());
        }
        let from: usize = head.header("upload-offset")?.parse().ok()?;
        let offset = from.to_string();
        let rest = client.try_send(PUT, path, &[("upload-offset", &offset)], Some(blob[from..].to_vec())).await.ok()?;
        if matches!(rest.status, 200 | 201) { Some(()) } else { None }
    })
    .await;
}

#[tokio::test]
async fn large_blob_transfers_survive_node_failures() {
    let size = if is_full() { 1 << 30 } else { 24 << 20 };
    let mut cluster = LocalCluster::start_three().await;
    let leader = cluster.leader().await;
    let receiver = cluster.follower().await;
    let blob = Bytes::from(bytes(size, 11));
    let path = format!("/v1/blobs/{}", Digest::of(&blob));
    // Upload through a follower. The leader is killed when half of the blob has arrived.
    let client = cluster.client_of(&receiver);
    let (half, sending) = client.put_in_two_parts(&path, blob.slice(..size / 2), blob.slice(size / 2..));
    half.await.expect("the first half was sent");
    cluster.kill_node(&leader).await;
    sending.await.expect("the sender does not panic");
    resume_upload(&client, &path, &blob).await;
    // Download through the restarted node, which must fetch the blob from a peer, while the receiving node is killed.
    cluster.start_node(&leader).await;
    let client = cluster.client_of(&leader);
    let digest = path.rsplit_once(':').map_or("", |(_, hex)| hex).to_owned();
    let blobs = format!("{}/blobs", cluster.data_dir(&leader));
    let part = format!("{blobs}/incoming/peers-{digest}.part");
    let whole = format!("{blobs}/{}/{digest}", &digest[..2]);
    let download = async {
        let mut got = Vec::with_capacity(size);
        until("the download completes", async || {
            let range = format!("bytes={}-", got.len());
            let mut parts = client.body_chunks(&path, &[("range", &range)]).await?;
            while let Some(Ok(part)) = parts.next().await {
                got.extend_from_slice(&part);
            }
            if got.len() == size { Some(()) } else { None }
        })
        .await;
        got
    };
    let has_data = |file: &str| std::fs::metadata(file).is_ok_and(|file| file.len() > 0);
    let kill = async {
        until_true("replication starts", async || has_data(&part) || has_data(&whole)).await;
        cluster.kill_node(&receiver).await;
    };
    let (got, ()) = tokio::join!(download, kill);
    assert!(got == blob, "the download differs from the upload");
}

#[tokio::test]
async fn gemm_job_reads_and_writes_blobs() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(2, 2).await;
    let client = cluster.client();
    let a = |i: usize, j: usize| (i * 3 + j) as f64;
    let b = |i: usize, j: usize| (i as f64) - (j as f64) * 2.0;
    let left = upload(&client, &npy_matrix(37, 21, a)).await;
    let right = upload(&client, &npy_matrix(21, 29, b)).await;
    let product = |i: usize, j: usize| (0..21).map(|k| a(i, k) * b(k, j)).sum::<f64>();
    let expected = npy_matrix(37, 29, product);
    let mut documents = Vec::new();
    for tile in [json!(null), json!([8, 8]), json!([37, 1])] {
        let spec = json!({"op": "gemm", "dtype": "f64", "A": left, "B": right, "tile": tile});
        let job = Job::submit(&client, json!({"kind": "blas", "spec": spec})).await;
        documents.push(job.result(&client).await);
    }
    assert!(documents.windows(2).all(|pair| pair[0] == pair[1]), "the result must not depend on the tile size");
    let document: Value = serde_json::from_slice(&documents[0]).expect("JSON");
    assert_eq!(document["C"]["digest"], Digest::of(&expected).to_string());
    let got = client.get(&format!("/v1/blobs/{}", document["C"]["digest"].as_str().expect("a digest"))).await.is(200);
    assert_eq!(got.bytes, expected);
    super::ledger::assert_balanced(&cluster).await;
}

#[tokio::test]
async fn invalid_input_blobs_are_rejected_before_the_job_is_created() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let before = client.get("/v1/jobs").await.index();
    let matrix = upload(&client, &npy_matrix(4, 4, |i, j| (i + j) as f64)).await;
    let truncated = upload(&client, &npy_matrix(4, 4, |_, _| 1.0)[..100]).await;
    let text = upload(&client, b"not a matrix").await;
    let unknown = Digest([9; 32]).to_string();
    for (bad, code) in [(&unknown, "blob_missing"), (&truncated, ""), (&text, "")] {
        let spec = json!({"op": "gemm", "dtype": "f64", "A": matrix, "B": bad});
        let rejected = client.post("/v1/jobs", json!({"kind": "blas", "spec": spec})).await.is(422).json();
        let fault = &rejected["errors"][0];
        assert_eq!(fault["pointer"], "#/spec/B", "{rejected}");
        assert!(code.is_empty() || fault["code"] == code, "{rejected}");
    }
    let events = client.get(&format!("/v1/log?from={}", before + 1)).await.is(200).json();
    assert!(!events["data"].to_string().contains("job.submitted"), "a rejected job was committed");
}

#[tokio::test]
async fn upload_without_a_digest_returns_the_digest() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let blob = bytes(300_001, 9);
    for status in [201, 200] {
        let response = client.try_send(Method::POST, "/v1/blobs", &[], Some(blob.clone())).await.expect("a response");
        let stored = response.is(status).json();
        assert_eq!(stored, json!({"digest": Digest::of(&blob).to_string(), "bytes": 300_001}));
    }
    assert_eq!(client.get(&format!("/v1/blobs/{}", Digest::of(&blob))).await.is(200).bytes, blob);
}
