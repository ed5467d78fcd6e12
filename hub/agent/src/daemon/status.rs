//! Queries the hub for an agent's status. It authenticates with the agent's key, because providers have no API key.

use super::dial::DialError;
use super::fleet::{Fleet, StartError};
use crate::data_dir::{KEY_FILE, Stored};
use forge_network::Identity;
use forge_protocol::{ALPN_STATUS, CloseCode, HubAddress};
use std::path::Path;
use std::time::Duration;

const RESPONSE_DEADLINE: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Why the status could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum StatusError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("no hub is reachable")]
    Unreachable(#[source] DialError),
    #[error("the hub at {address} returned no status: {reason}")]
    NoResponse { address: String, reason: String },
}

impl Fleet {
    /// Returns the hub's JSON status document for the agent in the directory `data`.
    ///
    /// # Errors
    /// [`StatusError`].
    pub async fn status(&self, data: &Path) -> Result<String, StatusError> {
        let stored = Stored::load(data).map_err(StartError::from)?;
        let key = Identity::load(&data.join(KEY_FILE)).map_err(StartError::from)?;
        if stored.hubs.is_empty() {
            return Err(StartError::NoHubs { agent: stored.agent }.into());
        }
        ask(self, &key, &stored.hubs).await
    }
}

/// Requests the status document from whichever of `hubs` accepts a connection first.
async fn ask(fleet: &Fleet, key: &Identity, hubs: &[HubAddress]) -> Result<String, StatusError> {
    let (connection, hub) =
        fleet.dialer().connect(key, ALPN_STATUS, hubs, |_| true).await.map_err(StatusError::Unreachable)?;
    let exchange = async {
        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        // The hub only sees a stream once something is sent on it, so finish it right away.
        send.finish().ok()?;
        String::from_utf8(recv.read_to_end(RESPONSE_BYTES_MAX).await.ok()?).ok()
    };
    let response = tokio::time::timeout(RESPONSE_DEADLINE, exchange).await.ok().flatten();
    let reason = connection.close_reason().map_or_else(|| "timed out".into(), |end| end.to_string());
    connection.close(CloseCode::Done.number().into(), b"done");
    response.ok_or_else(|| StatusError::NoResponse { address: hub.to_string(), reason })
}
