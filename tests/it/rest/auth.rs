//! API keys and scopes.

use forge_event::digest::hex;
use forge_tests::{EventStream, LocalCluster, PROJECT, until};
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// All routes that need a key, from the OpenAPI description: method, path, and the scopes of which one is required.
async fn guarded(cluster: &LocalCluster) -> Vec<(Method, String, Vec<String>)> {
    let description = cluster.client().with_key("").get("/openapi.json").await.is(200).json();
    let mut found = Vec::new();
    for (path, item) in description["paths"].as_object().expect("a description has paths") {
        for (method, operation) in item.as_object().expect("a path has operations") {
            let Ok(method) = method.to_uppercase().parse::<Method>() else { continue };
            let scopes = operation["security"].as_array().into_iter().flatten();
            let scopes = scopes.flat_map(|s| s["key"].as_array().into_iter().flatten());
            let scopes = scopes.filter_map(Value::as_str).map(str::to_owned).collect();
            if path.starts_with("/v1/") {
                found.push((method, path.replace("{id}", "j999999").replace("{index}", "999999"), scopes));
            }
        }
    }
    assert!(found.len() > 30, "the description names the routes");
    found
}

fn body(method: &Method) -> Option<Value> {
    (*method == Method::POST).then(|| json!({}))
}

#[tokio::test]
async fn every_route_refuses_a_caller_without_a_good_key() {
    let cluster = LocalCluster::start().await;
    let good = cluster.key("p4", &["jobs:read"]).await;
    let mut misspelt = good.clone();
    let last = misspelt.pop().expect("a key has characters");
    misspelt.push(if last == 'a' { 'b' } else { 'a' });
    let revoked =
        cluster.client().post("/v1/keys", json!({"project": "p4", "label": "r", "scopes": ["jobs:read"]})).await;
    let (id, revoked) = (revoked.text("id"), revoked.text("key"));
    cluster.client().delete(&format!("/v1/keys/{id}")).await.is(200);
    let admin = cluster.client();
    for (method, path, _) in guarded(&cluster).await {
        let keys = ["", "fk_nonsense", &misspelt, &revoked];
        let answers = keys.map(|key| {
            let (client, method, path) = (admin.with_key(key), method.clone(), &path);
            async move { client.send(method.clone(), path, &[], body(&method)).await }
        });
        for (key, answer) in keys.iter().zip(futures::future::join_all(answers).await) {
            assert_eq!((answer.status, &*answer.problem()), (401, "unauthenticated"), "{method} {path} with {key:?}");
            assert!(answer.header("www-authenticate").is_some(), "{method} {path}: {:?}", answer.headers);
        }
    }
}

#[tokio::test]
async fn every_route_names_the_scope_that_a_key_lacks() {
    let cluster = LocalCluster::start().await;
    let all = ["jobs:read", "jobs:write", "blobs", "ledger:read", "audit:read", "agents:admin", "cluster:admin"];
    let mut asked = 0;
    for (method, path, wanted) in guarded(&cluster).await.into_iter().filter(|(_, _, scopes)| !scopes.is_empty()) {
        // `cluster:admin` also allows some reads.
        let others: Vec<&str> =
            all.into_iter().filter(|s| !wanted.iter().any(|w| w == s) && *s != "cluster:admin").collect();
        let key = cluster.key("p4", &others).await;
        let answer = cluster.client().with_key(&key).send(method.clone(), &path, &[], body(&method)).await;
        if answer.status == 404 && path.starts_with("/v1/projects/") {
            // A project of others gives 404 before scopes are checked.
            continue;
        }
        assert_eq!((answer.status, &*answer.problem()), (403, "forbidden"), "{method} {path} with {others:?}");
        let missing = answer.json()["missing_scope"].as_str().map(str::to_owned).expect("it names the scope");
        assert!(wanted.contains(&missing), "{method} {path} wants {wanted:?}, says {missing}");
        asked += 1;
    }
    assert!(asked > 20, "only {asked} routes were tested");
}

#[tokio::test]
async fn a_secret_is_shown_once_and_a_revoked_key_ends_at_once() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let body = json!({"project": "p4", "label": "ci", "scopes": ["jobs:read"]});
    let first = client.post_once("/v1/keys", "once", body.clone()).await.is(201);
    let again = client.post_once("/v1/keys", "once", body).await.is(201);
    assert_eq!(first.text("id"), again.text("id"));
    assert_eq!(again.header("idempotency-replayed"), Some("true"));
    assert!(again.json()["key"].is_null(), "a replay does not show the secret");
    let key = client.with_key(&first.text("key"));
    key.get("/v1/jobs").await.is(200);
    let shown = client.get(&format!("/v1/keys/{}", first.text("id"))).await.is(200);
    assert!(
        !String::from_utf8_lossy(&shown.bytes).contains(&first.text("key")),
        "the secret is shown again: {}",
        shown.json()
    );
    client.delete(&format!("/v1/keys/{}", first.text("id"))).await.is(200);
    assert_eq!(key.get("/v1/jobs").await.is(401).problem(), "unauthenticated");
}

#[tokio::test]
async fn health_and_documents_need_no_key() {
    let cluster = LocalCluster::start().await;
    let anyone = cluster.client().with_key("");
    for path in ["/livez", "/readyz", "/version", "/openapi.json", "/docs/errors", "/docs/errors/not-found"] {
        anyone.get(path).await.is(200);
    }
    let metrics = anyone.get("/metrics").await.is(200);
    let text = String::from_utf8_lossy(&metrics.bytes).into_owned();
    assert!(text.contains("http_server_request_duration_seconds") && text.trim_end().ends_with("# EOF"), "{text}");
    assert!(text.contains("forge_kv_blobs 0"), "{text}");
    assert_eq!(anyone.get("/nothing/here").await.is(404).problem(), "not-found");
}

#[tokio::test]
async fn metrics_of_the_cluster_need_a_key_that_may_see_it() {
    let cluster = LocalCluster::start().await;
    let [reader, auditor] = [cluster.key("p4", &["jobs:read"]).await, cluster.key("p4", &["audit:read"]).await];
    let ask = async |key: &str| cluster.client().with_key(key).get("/metrics").await;
    let names = async |key: &str| {
        let text = String::from_utf8(ask(key).await.is(200).bytes.to_vec()).expect("metrics are text");
        let names = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next().map(str::to_owned));
        names.collect::<BTreeSet<String>>()
    };
    let (open, all) = (names("").await, names(&auditor).await);
    assert_eq!(all, names(&cluster.admin_key).await);
    assert!(open.is_subset(&all));
    let about_the_node = ["process", "http", "forge_raft", "forge_log", "forge_disk", "forge_kv", "forge_blobs"];
    assert!(about_the_node.iter().all(|start| open.iter().any(|name| name.starts_with(start))), "{open:?}");
    let guarded =
        ["forge_credits", "forge_spot_checks", "forge_job", "forge_shard", "forge_queue", "forge_agent", "forge_vmem"];
    for start in guarded {
        assert!(all.iter().any(|name| name.starts_with(start)), "{start} is missing in {all:?}");
        assert!(!open.iter().any(|name| name.starts_with(start)), "everybody sees {start}: {open:?}");
    }
    assert_eq!(ask(&reader).await.is(403).problem(), "forbidden");
    assert_eq!(ask("fk_nonsense").await.is(401).problem(), "unauthenticated");
}

#[tokio::test]
async fn no_secret_is_in_the_log_nor_in_a_nodes_files_nor_in_its_metrics() {
    let mut cluster = LocalCluster::start().await;
    let key = cluster.key("p4", &["jobs:read"]).await;
    let provider = cluster.provider().await;
    let token = cluster.agent_token(&provider).await;
    let invite = cluster.client().post("/v1/cluster/members", json!({})).await.is(201).text("token");
    let (agent, _) = cluster.enrol(&token).await;
    agent.expect("the hub enrols the agent");
    let secret = |key: &str| forge_api::key::parse(key).expect("a key").secret;
    let parsed = |token: &str| token.parse::<forge_protocol::Token>().expect("a token").secret.0;
    let secrets = [secret(&key), secret(&cluster.admin_key), parsed(&token), parsed(&invite)];
    let texts = [key.as_bytes(), cluster.admin_key.as_bytes(), token.as_bytes(), invite.as_bytes()];
    let canaries: Vec<&[u8]> = secrets.iter().map(|s| &s[..]).chain(texts).collect();

    let mut places = vec![("the export".to_owned(), cluster.export(&cluster.client()).await)];
    for path in ["/v1/log/export?format=ndjson", "/metrics", "/v1/keys", "/v1/events"] {
        places.push((path.to_owned(), cluster.client().get(path).await.is(200).bytes.to_vec()));
    }
    for file in files(std::path::Path::new(cluster.folder_of("n1"))) {
        // The first key is stored here on purpose.
        if !file.ends_with("admin.key") {
            places
                .push((file.display().to_string(), without_zeros(&std::fs::read(&file).expect("a file can be read"))));
        }
    }
    assert!(places.len() > 6, "only {} places were searched", places.len());
    // Searching text is much faster than searching bytes, in a build without optimisation.
    let canaries: Vec<String> = canaries.into_iter().map(hex).collect();
    for (place, bytes) in places {
        let bytes = hex(&bytes);
        assert!(!canaries.iter().any(|canary| bytes.contains(canary)), "a secret lies in {place}");
    }
}

/// Without blocks of zeros: a node reserves 64 MiB of them.
fn without_zeros(bytes: &[u8]) -> Vec<u8> {
    let is_used = |block: &&[u8]| **block != [0; 4096][..block.len()];
    bytes.chunks(4096).filter(is_used).collect::<Vec<_>>().concat()
}

fn files(folder: &std::path::Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(folder).expect("a folder can be listed");
    let paths = entries.map(|e| e.expect("an entry").path());
    paths.flat_map(|p| if p.is_dir() { files(&p) } else { vec![p] }).collect()
}

#[tokio::test]
async fn a_key_that_expires_in_use_ends_its_streams_and_is_refused() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    // Relative to the hub's clock: three seconds after the last event.
    let born = admin.get("/v1/log?order=desc&limit=1").await.is(200).json()["data"][0]["at"].clone();
    let born: jiff::Timestamp = born.as_str().expect("a time").parse().expect("RFC 3339");
    let ends = born.checked_add(jiff::SignedDuration::from_secs(3)).expect("a time").to_string();
    let body = json!({"project": PROJECT, "label": "short", "scopes": ["jobs:read"], "expires_at": ends});
    let created = admin.post("/v1/keys", body).await.is(201);
    let client = admin.with_key(&created.text("key"));
    client.get("/v1/jobs").await.is(200);
    let mut stream = EventStream::open(&client, "/v1/events", None).await;
    stream.until("bye").await;
    assert_eq!(stream.next().await, None);
    assert_eq!(client.get("/v1/jobs").await.is(401).problem(), "unauthenticated");
    let shown = admin.get(&format!("/v1/keys/{}", created.text("id"))).await.is(200);
    assert_eq!(shown.text("state"), "expired");
}

#[tokio::test]
async fn a_revoked_keys_streams_end() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let body = json!({"project": PROJECT, "label": "gone", "scopes": ["jobs:read"]});
    let created = admin.post("/v1/keys", body).await.is(201);
    let mut stream = EventStream::open(&admin.with_key(&created.text("key")), "/v1/events", None).await;
    admin.delete(&format!("/v1/keys/{}", created.text("id"))).await.is(200);
    stream.until("bye").await;
    until("the stream is over", async || stream.next().await.is_none().then_some(())).await;
}
