//! The WebSocket through which agents connect where UDP is blocked.
//!
//! Anyone may open one. Until the QUIC handshake inside it has shown an enrolled agent's key, it counts as an idle,
//! unauthenticated connection, which is closed after a few seconds and evicted first.

use super::middleware::Caller;
use super::response::ApiResult;
use super::state::RestState;
use axum::Extension;
use axum::extract::State;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use forge_api::{Code, Problem};
use forge_network::tunnel::{BUFFER_BYTES, MESSAGE_BYTES_MAX};
use futures::future::{ok, ready};
use futures::{SinkExt, StreamExt};

/// Upgrades a request to a WebSocket, and serves an agent's QUIC connection through it.
pub async fn open(
    State(rest): State<RestState>,
    Extension(caller): Extension<Caller>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> ApiResult {
    let tunnels = rest
        .tunnels
        .clone()
        .ok_or_else(|| Problem::new(Code::NotSupported, "this server does not accept connections from agents"))?;
    let upgrade = upgrade.map_err(|_| {
        Problem::new(
            Code::InvalidRequest,
            "expected a WebSocket request; a reverse proxy must forward the `Upgrade` header",
        )
    })?;
    if rest.hub.refuses_agents() {
        return Err(Problem::new(Code::NoLeader, "this node cannot serve agents at present; use another node").into());
    }
    let upgrade = upgrade.max_message_size(MESSAGE_BYTES_MAX).max_frame_size(MESSAGE_BYTES_MAX);
    let upgrade =
        upgrade.read_buffer_size(BUFFER_BYTES).write_buffer_size(BUFFER_BYTES).max_write_buffer_size(4 * BUFFER_BYTES);
    Ok(upgrade.on_upgrade(move |socket: WebSocket| {
        let (sink, messages) = socket.split();
        let sink = sink.with(|datagram| ok::<_, axum::Error>(Message::Binary(datagram)));
        // Treat every WebSocket message as a datagram; `scan` ends the stream at the first error. QUIC discards any
        // message that is not a valid packet, such as a proxy's ping.
        let datagrams = messages.scan((), |(), message| ready(message.ok().map(Message::into_data)));
        tunnels.serve((sink, datagrams), move || caller.hold_connection(), rest.shutdown.clone())
    }))
}
