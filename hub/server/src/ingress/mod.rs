//! Ingress: the HTTP server for the REST API and the dashboard.
//!
//! Every request passes through `middleware.rs`. Handlers live in `routes/` and authenticate through the extractor in
//! `request.rs`.

mod acceptor;
mod access;
mod archive;
mod authentication;
mod blob_request;
mod body_drain;
mod client_version;
mod concurrency;
mod connections;
mod cors;
mod description;
mod download;
mod download_slots;
mod event_stream;
mod job_stream;
mod json_body;
mod limits;
mod long_poll;
mod middleware;
mod origin;
mod pagination;
mod query;
mod rate_limits;
mod read_ahead;
mod replay;
mod request;
mod request_kind;
mod response;
mod routes;
mod state;
mod task_access;
mod tls;
mod trace_context;
mod tunnel;
mod upload_queues;
mod view;

pub use cors::CorsOrigin;
pub use limits::{LimitsConfig, RestLimits};
pub use routes::openapi;
pub use state::Services;
pub use tls::{RestCa, RestTls, ServerCertificate, TlsError, receipts};

use acceptor::Acceptor;
use axum::Router;
use axum::http::{Extensions, HeaderMap, StatusCode, Version};
use connections::Connections;
use futures::future::BoxFuture;
use query::Operations;
use state::RestState;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::LazyLock;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tower_http::compression::CompressionLayer;
use tower_http::compression::predicate::{NotForContentType, Predicate, SizeAbove};

/// Grace period for in-flight requests during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the HTTP/1 read buffer, and thus of the request headers and of the chunks of an upload.
const READ_BUFFER_BYTES_MAX: usize = 256 << 10;
/// Maximum size of the headers of each request on an HTTP/2 connection.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Maximum number of concurrent requests per HTTP/2 connection. Clients assume 100 until they receive the server's
/// settings, so a lower limit would reject some initial requests.
const STREAMS_MAX: u32 = 100;
/// Smaller responses are not compressed.
const COMPRESS_BYTES_MIN: u64 = 1024;

/// The REST server failed to start or exited with an error.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("cannot serve REST on {address} without TLS: plain HTTP is only allowed on loopback addresses")]
    PlainBeyondLoopback { address: SocketAddr },
    #[error("failed to serve REST on {address}")]
    Io { address: SocketAddr, source: io::Error },
    #[error("failed to get the REST listener's address")]
    Address(#[source] io::Error),
}

/// Serves REST until `shutdown` is cancelled. Event streams then end with `bye`, and in-flight requests get 5 seconds
/// to finish.
///
/// The routes are built before this returns, so a node that reports that it is ready responds without delay.
///
/// # Errors
/// Fails if TLS is disabled on a non-loopback address, or if the listener fails.
pub fn serve(
    services: Services,
    listener: TcpListener,
    tls: Option<RestTls>,
    limits: RestLimits,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), ServeError>> {
    let is_plain = !services.serves_tls;
    Box::pin(serve_router(router(services, limits, shutdown.clone()), listener, tls, is_plain, limits, shutdown))
}

/// Serves `router` on `listener`, within the connection limits, until `shutdown` is cancelled.
async fn serve_router(
    router: Router,
    listener: TcpListener,
    tls: Option<RestTls>,
    is_plain: bool,
    limits: RestLimits,
    shutdown: CancellationToken,
) -> Result<(), ServeError> {
    let address = listener.local_addr().map_err(ServeError::Address)?;
    if is_plain && !address.ip().is_loopback() {
        return Err(ServeError::PlainBeyondLoopback { address });
    }
    let io_error = |source| ServeError::Io { address, source };
    let app = router.into_make_service();
    let connections = Connections::new(limits);
    let sweeper = tokio::spawn(connections.clone().sweep(shutdown.clone()));
    let handle = axum_server::Handle::new();
    let closer = {
        let handle = handle.clone();
        tokio::spawn(async move {
            shutdown.cancelled().await;
            handle.graceful_shutdown(Some(SHUTDOWN_TIMEOUT));
        })
    };
    let mut server = axum_server::from_tcp(listener).map_err(io_error)?.handle(handle);
    let http = server.http_builder();
    http.http1().max_buf_size(READ_BUFFER_BYTES_MAX);
    http.http2().max_concurrent_streams(STREAMS_MAX).max_header_list_size(HEADER_BYTES_MAX);
    let served = server.acceptor(Acceptor { connections, tls, is_plain }).serve(app).await;
    closer.abort();
    sweeper.abort();
    served.map_err(io_error)
}

/// Combines the API, the agents' tunnel and the dashboard behind the middleware and compression. The simulator calls
/// the result without a socket.
pub fn router(services: Services, limits: RestLimits, shutdown: CancellationToken) -> Router {
    // Describing the API is slow, and a simulation starts many nodes.
    static API: LazyLock<(Router<RestState>, Operations)> = LazyLock::new(|| {
        let (routes, description) = routes::routes().split_for_parts();
        (routes, Operations::of(&description::complete(&description)))
    });
    let (routes, operations) = &*API;
    let cors_origins = services.cors_origins.clone();
    let state = RestState::new(services, limits, shutdown, operations);
    let may_compress = |_: StatusCode, _: Version, headers: &HeaderMap, extensions: &Extensions| {
        // Compress only for authenticated callers. Blobs, which have a `repr-digest`, are sent as they are, so that
        // their length, ranges and digest apply.
        extensions.get::<middleware::Authenticated>().is_some() && !headers.contains_key("repr-digest")
    };
    let compressible = SizeAbove::new(COMPRESS_BYTES_MIN)
        .and(may_compress)
        .and(NotForContentType::SSE)
        .and(NotForContentType::const_new("application/gzip"))
        .and(NotForContentType::const_new("application/octet-stream"));

    let api = routes.clone().merge(routes::docs::reference());
    let api = api.route(forge_protocol::TUNNEL_PATH, axum::routing::get(tunnel::open)).with_state(state.clone());
    let router = api
        .clone()
        .merge(forge_dashboard::routes(dashboard_node(api, &state)))
        .fallback(middleware::unknown_path)
        .layer(axum::middleware::from_fn_with_state(state, middleware::handle))
        .layer(CompressionLayer::new().compress_when(compressible));
    // This layer is the outermost, so that a page can also read the errors of the middleware.
    if cors_origins.is_empty() { router } else { router.layer(cors::layer(cors_origins)) }
}

/// Builds the dashboard's interface to this node.
fn dashboard_node(api: Router, state: &RestState) -> forge_dashboard::Node {
    let hub = state.hub.clone();
    let peers = state.peers.clone();
    forge_dashboard::Node {
        api,
        copy_context: |from, to| {
            // Share the caller, so that a key accepted by the API authenticates the connection and appears in the audit
            // log.
            if let Some(caller) = from.get::<middleware::Caller>() {
                to.insert(caller.clone());
            }
            if let Some(deadline) = from.get::<middleware::Deadline>() {
                to.insert(*deadline);
            }
        },
        renew_deadline: |context| {
            context.insert(middleware::Deadline::of_short_request());
        },
        applied: hub.applied(),
        progress: hub.progress().subscribe(),
        health: Box::new(move || {
            let health = peers.health(peers.member_statuses().unwrap_or_default());
            let nodes = health.status.members.iter().map(|member| health.state_of(member.node)).collect();
            forge_dashboard::Health { has_quorum: health.leader.is_some(), nodes }
        }),
        login_links: state.login_links.clone(),
        sessions_dir: state.sessions_dir.clone(),
        serves_tls: state.serves_tls,
        is_export: state.is_export,
        shutdown: state.shutdown.clone(),
        now: Box::new(move || hub.clock().now()),
    }
}
