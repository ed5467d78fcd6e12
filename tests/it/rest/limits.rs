//! Connection, size and rate limits that stop one client from degrading the service for others.

use forge_tests::{LocalCluster, PROJECT, null_job, until, until_true};
use reqwest::Method;
use serde_json::json;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

async fn limited(limits: &str) -> LocalCluster {
    LocalCluster::start_with(format!("\n[limits]\n{limits}\n"), Vec::new()).await
}

/// Returns whether the node has closed this non-blocking connection.
fn is_closed(stream: &mut TcpStream) -> bool {
    match stream.read(&mut [0; 16]) {
        Ok(count) => count == 0,
        Err(error) => error.kind() != ErrorKind::WouldBlock,
    }
}

#[tokio::test]
async fn idle_unauthenticated_connections_are_evicted() {
    let cluster = limited("connections = 64\nconnections_per_address = 64").await;
    let client = cluster.client();
    let host = client.url.trim_start_matches("https://").to_owned();
    let mut held = Vec::new();
    for _ in 0..100 {
        let mut stream = TcpStream::connect(&host).expect("the node listens");
        stream.set_nonblocking(true).expect("a socket");
        // The start of a TLS handshake that is never completed. The connection may be closed already.
        let _ = stream.write_all(&[22, 3, 1]);
        held.push(stream);
    }
    until_true("the excess connections are closed", async || {
        held.iter_mut().map(is_closed).filter(|is_closed| *is_closed).count() >= 36
    })
    .await;
    // Each client opens a new connection, for which the node closes an idle one.
    for _ in 0..3 {
        cluster.client().get("/v1/jobs").await.is(200);
    }
}

#[tokio::test]
async fn query_is_parsed_only_if_authenticated_and_short() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let names = |count: usize| (0..count).map(|n| format!("n{n}")).collect::<Vec<_>>().join("&");
    let some = format!("/v1/jobs?{}", names(1000));
    let many = format!("/v1/jobs?{}", names(1700));
    let anonymous = client.with_key("");
    assert_eq!(anonymous.get(&some).await.is(401).problem(), "unauthenticated");
    assert_eq!(anonymous.get(&many).await.is(414).problem(), "invalid_request");
    for start in ["/", "/docs/errors/"] {
        let not_found = anonymous.get(&format!("{start}{}", "a".repeat(3900))).await.is(404);
        assert!(not_found.bytes.len() < 1024, "the problem must truncate the path: {} bytes", not_found.bytes.len());
    }
    let rejected = client.get(&some).await.is(400);
    assert!(rejected.text("detail").contains("1000 parameters"), "{}", rejected.text("detail"));
}

#[tokio::test]
async fn requests_are_rate_limited_per_key() {
    let cluster = limited("requests_per_key = 20").await;
    let client = cluster.client();
    let first = client.get("/v1/jobs").await.is(200);
    let policy = first.header("ratelimit-policy").expect("a RateLimit-Policy header");
    assert!(policy.contains("\"key\";q=20;w=1") && policy.contains("\"project\";q=2000;w=1"), "{policy}");
    let limited_response = until("the rate limit is exceeded", async || {
        let requests = (0..60).map(|_| client.get("/v1/jobs"));
        futures::future::join_all(requests).await.into_iter().find(|response| response.status != 200)
    });
    let limited_response = limited_response.await.is(429);
    assert_eq!(
        (limited_response.problem(), limited_response.header("retry-after")),
        ("rate_limited".into(), Some("1"))
    );
    assert!(
        limited_response.header("ratelimit").is_some_and(|left| left.contains("\"key\";r=0")),
        "{:?}",
        limited_response.headers
    );
    // Health checks need no key and are not limited.
    client.with_key("").get("/livez").await.is(200);
}

#[tokio::test]
async fn project_over_its_accumulator_quota_is_throttled_alone() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    // Without agents, the accumulators of unfinished jobs add up.
    let quota = json!({"accumulator_bytes": 200_000});
    client.send(Method::PUT, &format!("/v1/projects/{PROJECT}/quota"), &[], Some(quota)).await.is(200);
    for _ in 0..3 {
        client.post("/v1/jobs", null_job(1000, 0)).await.is(201);
    }
    let rejected = client.post("/v1/jobs", null_job(1000, 0)).await.is(429);
    assert_eq!((rejected.problem(), rejected.header("retry-after")), ("rate_limited".into(), Some("1")));
    let other = client.with_key(&cluster.key(&cluster.project("other").await, &["jobs:write"]).await);
    other.post("/v1/jobs", null_job(1, 0)).await.is(201);
}
