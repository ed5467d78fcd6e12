//! API keys and scopes.

use forge_event::digest::hex;
use forge_tests::{EventStream, LocalCluster, PROJECT, until_true};
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Returns the method, path and accepted scopes of every authenticated route in the OpenAPI document.
async fn protected_routes(cluster: &LocalCluster) -> Vec<(Method, String, Vec<String>)> {
    let openapi = cluster.client().with_key("").get("/openapi.json?internal=true").await.is(200).json();
    let mut found = Vec::new();
    for (path, item) in openapi["paths"].as_object().expect("the OpenAPI document has paths") {
        for (method, operation) in item.as_object().expect("a path has operations") {
            let Ok(method) = method.to_uppercase().parse::<Method>() else { continue };
            let scopes = operation["security"].as_array().into_iter().flatten();
            let scopes = scopes.flat_map(|s| s["key"].as_array().into_iter().flatten());
            let scopes = scopes.filter_map(Value::as_str).map(str::to_owned).collect();
            if path.starts_with("/v1/") {
                found.push((method, path.replace("{id}", "j999999"), scopes));
            }
        }
    }
    assert!(found.len() > 30, "too few routes in the OpenAPI document");
    found
}

fn body(method: &Method) -> Option<Value> {
    if *method == Method::POST { Some(json!({})) } else { None }
}

#[tokio::test]
async fn every_route_rejects_missing_and_invalid_keys() {
    let cluster = LocalCluster::start().await;
    let good = cluster.key("p4", &["jobs:read"]).await;
    let mut misspelt = good.clone();
    let last = misspelt.pop().expect("the key is not empty");
    misspelt.push(if last == 'a' { 'b' } else { 'a' });
    let revoked =
        cluster.client().post("/v1/keys", json!({"project": "p4", "label": "r", "scopes": ["jobs:read"]})).await;
    let id = revoked.text("id");
    let revoked = revoked.text("key");
    cluster.client().delete(&format!("/v1/keys/{id}")).await.is(200);
    let admin = cluster.client();
    for (method, path, _) in protected_routes(&cluster).await {
        let keys = ["", "fk_nonsense", &misspelt, &revoked];
        let responses = keys.map(|key| {
            let client = admin.with_key(key);
            let method = method.clone();
            let path = &path;
            async move { client.send(method.clone(), path, &[], body(&method)).await }
        });
        for (key, response) in keys.iter().zip(futures::future::join_all(responses).await) {
            assert_eq!(
                (response.status, &*response.problem()),
                (401, "unauthenticated"),
                "{method} {path} with {key:?}"
            );
            assert!(response.header("www-authenticate").is_some(), "{method} {path}: {:?}", response.headers);
        }
    }
}

#[tokio::test]
async fn every_route_reports_the_missing_scope() {
    let cluster = LocalCluster::start().await;
    let all = ["jobs:read", "jobs:write", "blobs", "ledger:read", "audit:read", "agents:admin", "cluster:admin"];
    let mut tested = 0;
    for (method, path, required) in
        protected_routes(&cluster).await.into_iter().filter(|(_, _, scopes)| !scopes.is_empty())
    {
        // The key has every scope that the route does not list, except `cluster:admin`, which also allows some reads
        // that do not list it.
        let others: Vec<&str> =
            all.into_iter().filter(|s| !required.iter().any(|w| w == s) && *s != "cluster:admin").collect();
        let key = cluster.key("p4", &others).await;
        let response = cluster.client().with_key(&key).send(method.clone(), &path, &[], body(&method)).await;
        assert_eq!((response.status, &*response.problem()), (403, "forbidden"), "{method} {path} with {others:?}");
        let missing = response.json()["missing_scope"].as_str().map(str::to_owned).expect("a missing scope");
        assert!(required.contains(&missing), "{method} {path} requires {required:?} but reports {missing}");
        tested += 1;
    }
    assert!(tested > 20, "only {tested} routes were tested");
}

#[tokio::test]
async fn secret_is_shown_once_and_revocation_is_immediate() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let body = json!({"project": "p4", "label": "ci", "scopes": ["jobs:read"]});
    let first = client.post_once("/v1/keys", "once", body.clone()).await.is(201);
    let again = client.post_once("/v1/keys", "once", body).await.is(201);
    assert_eq!(first.text("id"), again.text("id"));
    assert_eq!(again.header("idempotency-replayed"), Some("true"));
    assert!(again.json()["key"].is_null(), "a replay must not reveal the secret");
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
async fn health_checks_and_docs_need_no_key() {
    let cluster = LocalCluster::start().await;
    let anonymous = cluster.client().with_key("");
    for path in ["/livez", "/readyz", "/version", "/openapi.json", "/docs/errors/not_found"] {
        anonymous.get(path).await.is(200);
    }
    let metrics = anonymous.get("/metrics").await.is(200);
    let text = String::from_utf8_lossy(&metrics.bytes).into_owned();
    assert!(text.contains("http_server_request_duration_seconds") && text.trim_end().ends_with("# EOF"), "{text}");
    assert!(text.contains("forge_kv_segments 0"), "{text}");
    assert_eq!(anonymous.get("/nothing/here").await.is(404).problem(), "not_found");
}

#[tokio::test]
async fn cluster_metrics_require_an_authorized_key() {
    let cluster = LocalCluster::start().await;
    let [reader, auditor] = [cluster.key("p4", &["jobs:read"]).await, cluster.key("p4", &["audit:read"]).await];
    let scrape = async |key: &str| cluster.client().with_key(key).get("/metrics").await;
    let names = async |key: &str| {
        let text = String::from_utf8(scrape(key).await.is(200).bytes.to_vec()).expect("metrics are text");
        let names = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next().map(str::to_owned));
        names.collect::<BTreeSet<String>>()
    };
    let open = names("").await;
    let all = names(&auditor).await;
    assert_eq!(all, names(&cluster.admin_key).await);
    assert!(open.is_subset(&all));
    let node_prefixes = ["process", "http", "forge_raft", "forge_log", "forge_disk", "forge_kv", "forge_blobs"];
    assert!(node_prefixes.iter().all(|start| open.iter().any(|name| name.starts_with(start))), "{open:?}");
    let guarded = [
        "forge_credits",
        "forge_spot_checks",
        "forge_job",
        "forge_shard",
        "forge_queue",
        "forge_agent",
        "forge_accumulator",
    ];
    for start in guarded {
        assert!(all.iter().any(|name| name.starts_with(start)), "{start} is missing in {all:?}");
        assert!(!open.iter().any(|name| name.starts_with(start)), "{start} is exposed without a key: {open:?}");
    }
    assert_eq!(scrape(&reader).await.is(403).problem(), "forbidden");
    assert_eq!(scrape("fk_nonsense").await.is(401).problem(), "unauthenticated");
}

#[tokio::test]
async fn secrets_do_not_leak_into_the_log_files_or_metrics() {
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

    let mut haystacks = vec![("the export".to_owned(), cluster.export(&cluster.client()).await)];
    for path in ["/v1/log/export?format=ndjson", "/metrics", "/v1/keys", "/v1/events"] {
        haystacks.push((path.to_owned(), cluster.client().get(path).await.is(200).bytes.to_vec()));
    }
    for file in files(std::path::Path::new(cluster.data_dir("n1"))) {
        // The initial admin key is stored here by design.
        if !file.ends_with("admin.key") {
            haystacks.push((file.display().to_string(), without_zeros(&std::fs::read(&file).expect("read the file"))));
        }
    }
    assert!(haystacks.len() > 6, "only {} locations were searched", haystacks.len());
    // In unoptimized builds, searching a string is much faster than searching a byte slice.
    let canaries: Vec<String> = canaries.into_iter().map(hex).collect();
    for (name, bytes) in haystacks {
        let bytes = hex(&bytes);
        assert!(!canaries.iter().any(|canary| bytes.contains(canary)), "a secret leaked into {name}");
    }
}

/// Drops all-zero blocks, of which a node preallocates 64 MiB.
fn without_zeros(bytes: &[u8]) -> Vec<u8> {
    let is_used = |block: &&[u8]| **block != [0; 4096][..block.len()];
    bytes.chunks(4096).filter(is_used).collect::<Vec<_>>().concat()
}

fn files(dir: &std::path::Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(dir).expect("list the directory");
    let paths = entries.map(|e| e.expect("an entry").path());
    paths.flat_map(|p| if p.is_dir() { files(&p) } else { vec![p] }).collect()
}

#[tokio::test]
async fn expired_key_is_rejected_and_its_streams_close() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    // Expire three seconds after the last event, by the hub's clock.
    let last_event = admin.get("/v1/log?order=desc&limit=1").await.is(200).json()["data"][0]["at"].clone();
    let last_event: jiff::Timestamp = last_event.as_str().expect("a timestamp").parse().expect("RFC 3339");
    let expires_at = last_event.checked_add(jiff::SignedDuration::from_secs(3)).expect("a timestamp").to_string();
    let body = json!({"project": PROJECT, "label": "short", "scopes": ["jobs:read"], "expires_at": expires_at});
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
async fn revoking_a_key_closes_its_streams() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let body = json!({"project": PROJECT, "label": "gone", "scopes": ["jobs:read"]});
    let created = admin.post("/v1/keys", body).await.is(201);
    let mut stream = EventStream::open(&admin.with_key(&created.text("key")), "/v1/events", None).await;
    admin.delete(&format!("/v1/keys/{}", created.text("id"))).await.is(200);
    stream.until("bye").await;
    until_true("the stream closes", async || stream.next().await.is_none()).await;
}

#[tokio::test]
async fn deleting_a_project_closes_the_streams_of_its_keys() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let project = cluster.project("doomed").await;
    let auditor = admin.with_key(&cluster.key(&project, &["audit:read"]).await);
    let mut stream = EventStream::open(&auditor, "/v1/events", None).await;
    admin.delete(&format!("/v1/projects/{project}")).await.is(204);
    stream.until("bye").await;
}
