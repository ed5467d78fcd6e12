//! QUIC connection settings.

use crate::congestion::LossTolerantConfig;
use quinn::{TransportConfig, VarInt};
use std::sync::Arc;
use std::time::Duration;

/// The longest round trip between nodes that timeouts allow for: 300 ms of distance, plus full queues or a lost packet.
pub const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// Returns the timeout for an exchange of small messages that takes `count` round trips.
pub const fn round_trips(count: u32) -> Duration {
    ROUND_TRIP_MAX.saturating_mul(count)
}

/// The settings that differ between peer connections and agent connections.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionSettings {
    /// Maximum number of concurrent streams that the peer may open.
    pub streams_max: u32,
    /// Receive window per stream.
    pub stream_window_bytes: u32,
    /// Receive and send window for the whole connection.
    pub window_bytes: u32,
    /// The connection is considered lost if nothing arrives for this long.
    pub idle_timeout: Duration,
    /// Interval between keep-alive packets. Only one end needs to send them.
    pub keep_alive: Option<Duration>,
}

impl ConnectionSettings {
    /// Converts to quinn's configuration, disabling unidirectional streams and datagrams.
    pub fn transport_config(&self) -> TransportConfig {
        let idle_timeout = self.idle_timeout.try_into().expect("the idle timeout is within QUIC's range");
        let mut transport = TransportConfig::default();
        transport
            .max_concurrent_bidi_streams(VarInt::from_u32(self.streams_max))
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .stream_receive_window(VarInt::from_u32(self.stream_window_bytes))
            .receive_window(VarInt::from_u32(self.window_bytes))
            .send_window(u64::from(self.window_bytes))
            .datagram_receive_buffer_size(None)
            .congestion_controller_factory(Arc::new(LossTolerantConfig::default()))
            .max_idle_timeout(Some(idle_timeout))
            .keep_alive_interval(self.keep_alive);
        transport
    }
}
