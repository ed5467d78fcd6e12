//! Serves the dashboard against the REST API of a running hub, so that a change can be seen without rebuilding the hub.
//!
//! Usage: `preview [HUB_URL] [LISTEN_ADDRESS]`. TLS is not supported.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use forge_api::{Code, Problem};
use forge_dashboard::{Health, LoginLinks, Node};
use forge_event::{EventIndex, Timestamp};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const BODY_BYTES_MAX: usize = 1 << 30;

#[derive(Clone)]
struct Hub {
    url: String,
    http: reqwest::Client,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    #[expect(deprecated, reason = "ring has no post-quantum key exchange; see log/DECISIONS.md")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut arguments = std::env::args().skip(1);
    let url = arguments.next().unwrap_or_else(|| "http://127.0.0.1:7400".into());
    let address = arguments.next().unwrap_or_else(|| "127.0.0.1:7480".into());
    let hub = Hub { url, http: reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).build()? };
    let (sender, applied) = watch::channel(EventIndex(0));
    tokio::spawn(follow(hub.clone(), sender));
    let node = Node {
        api: Router::new().fallback(forward).with_state(hub),
        copy_context: |_, _| (),
        renew_deadline: |_| (),
        applied,
        progress: watch::channel(()).1,
        health: Box::new(|| Health { has_quorum: true, nodes: Vec::new() }),
        now: Box::new(|| Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64))),
        login_links: LoginLinks::default(),
        sessions_dir: None,
        serves_tls: false,
        is_export: false,
        shutdown: CancellationToken::new(),
    };
    println!("http://{address}");
    axum::serve(tokio::net::TcpListener::bind(address).await?, forge_dashboard::routes(node)).await?;
    Ok(())
}

/// Polls the hub's log index and publishes every change.
async fn follow(hub: Hub, sender: watch::Sender<EventIndex>) {
    loop {
        if let Ok(response) = hub.http.get(format!("{}/livez", hub.url)).send().await {
            let index = response.headers().get("forge-log-index").and_then(|v| v.to_str().ok()?.parse().ok());
            sender.send_if_modified(|known| index.is_some_and(|index| std::mem::replace(&mut known.0, index) != index));
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

async fn forward(State(hub): State<Hub>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let body = to_bytes(body, BODY_BYTES_MAX).await.unwrap_or_default();
    let proxied = hub.http.request(parts.method, format!("{}{}", hub.url, parts.uri)).headers(parts.headers).body(body);
    let Ok(upstream) = proxied.send().await else { return StatusCode::BAD_GATEWAY.into_response() };
    let status = upstream.status();
    let headers = upstream.headers().clone();
    let bytes = upstream.bytes().await.unwrap_or_default();
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    if status.is_client_error() || status.is_server_error() {
        let problem = serde_json::from_slice(&bytes).ok().and_then(|body| Problem::from_value(&body));
        response.extensions_mut().insert(problem.unwrap_or(Problem::new(Code::Internal, "malformed error response")));
        return response;
    }
    *response.headers_mut() = headers;
    response.headers_mut().remove(header::TRANSFER_ENCODING);
    *response.body_mut() = Body::from(bytes);
    response
}
