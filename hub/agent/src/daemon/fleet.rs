//! Sockets and compute threads, shared by all agents in a process.

use super::agent::{self, AgentHandle};
use super::capabilities;
use super::config::AgentConfig;
use crate::data_dir::{KEY_FILE, StoreError, Stored};
use crate::machine::disk::private_folder;
use crate::machine::has_fma;
use crate::work::pool::Pool;
use forge_network::{ConnectionSettings, Identity, IdentityError, LossTolerantConfig, TLS_NAME, bind_endpoint};
use forge_protocol::limits::{IDLE_TIMEOUT_MS, KEEP_ALIVE_MS, attempt_streams_max};
use forge_protocol::{CloseCode, HubAddress};
use quinn::{Connection, Endpoint, EndpointConfig};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Semaphore;

const DIAL_DEADLINE: Duration = Duration::from_secs(5);
/// Maximum concurrent connection attempts per process. Without a limit, thousands of agents starting together would all
/// time out.
const DIALS_MAX: usize = 64;
const SETTINGS: ConnectionSettings = ConnectionSettings {
    streams_max: attempt_streams_max(1),
    stream_window_bytes: 256 * 1024,
    window_bytes: 2 * 1024 * 1024,
    idle_timeout: Duration::from_millis(IDLE_TIMEOUT_MS),
    keep_alive: Some(Duration::from_millis(KEEP_ALIVE_MS)),
};

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Key(#[from] IdentityError),
    #[error("{agent} has no hub addresses; enrol it again")]
    NoHubs { agent: forge_event::AgentId },
    #[error("this CPU lacks AVX2 or FMA, which all of the accepted kinds need; accept another kind")]
    NoFma,
}

/// Why a hub cannot be reached.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("cannot open a UDP socket")]
    Socket(#[source] io::Error),
    #[error("cannot resolve {address}")]
    Resolve { address: String, source: io::Error },
    #[error(
        "{address} did not respond within {DIAL_DEADLINE:?}; check that the hub is running there and that no firewall \
         blocks UDP to that port (agents connect with QUIC, so TCP access is not enough)"
    )]
    Deadline { address: String },
    #[error("cannot connect to {address}")]
    Connect { address: String, source: quinn::ConnectError },
    #[error("the connection to {address} failed{}", handshake_hint(.source))]
    Connection { address: String, source: quinn::ConnectionError },
}

/// Returns advice if this side rejected the hub in the TLS handshake. Source: RFC 9001, section 4.8.
fn handshake_hint(error: &quinn::ConnectionError) -> &'static str {
    match error {
        quinn::ConnectionError::TransportError(error) if u64::from(error.code) >> 8 == 1 => {
            " (check that the node there belongs to the cluster that issued the agent's token)"
        }
        _ => "",
    }
}

/// The agents in a process. They share sockets and compute threads, which are created on demand.
///
/// # Examples
///
/// ```no_run
/// use forge_agent::{AgentConfig, Fleet};
/// use std::path::Path;
///
/// # async fn run(token: &str) -> Result<(), Box<dyn std::error::Error>> {
/// let (fleet, data) = (Fleet::default(), Path::new("agent-data"));
/// fleet.enrol(token, data).await?; // only once
/// let agent = fleet.start(AgentConfig::new(data)).await?;
/// agent.ready().await?;
/// agent.drain().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Fleet(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    pool: Pool,
    dials: Semaphore,
    v4: Mutex<Option<Endpoint>>,
    v6: Mutex<Option<Endpoint>>,
}

impl Default for Shared {
    fn default() -> Shared {
        let (v4, v6) = (Mutex::default(), Mutex::default());
        Shared { pool: Pool::default(), dials: Semaphore::new(DIALS_MAX), v4, v6 }
    }
}

impl Fleet {
    /// Starts the agent enrolled in `config.data`. It keeps reconnecting until it is drained or stopped.
    ///
    /// # Errors
    /// [`StartError`], before any connection is opened.
    pub async fn start(&self, mut config: AgentConfig) -> Result<AgentHandle, StartError> {
        let stored = Stored::load(&config.data)?;
        private_folder(&config.data).map_err(|source| StoreError::Io { path: config.data.clone(), source })?;
        let key = Identity::load(&config.data.join(KEY_FILE))?;
        if stored.hubs.is_empty() {
            return Err(StartError::NoHubs { agent: stored.agent });
        }
        if !has_fma() {
            config.kinds = capabilities::kinds_without_fma(&config).ok_or(StartError::NoFma)?;
            let kinds = capabilities::FMA_KINDS.join(", ");
            tracing::warn!(kinds, "this CPU lacks AVX2 or FMA, so the agent does not accept these kinds of job");
        }
        Ok(agent::spawn(self.clone(), key, stored, config))
    }

    pub(crate) fn pool(&self) -> Pool {
        self.0.pool.clone()
    }

    /// Connects to a hub, which must present the expected public key. Tries every address that its name resolves to.
    ///
    /// # Errors
    /// [`DialError`]. The attempt times out after five seconds, not counting the wait for a connection slot.
    pub async fn connect(&self, key: &Identity, alpn: &[u8], hub: &HubAddress) -> Result<Connection, DialError> {
        let address = || hub.address.clone();
        let mut config = key.client_config(alpn, hub.public_key);
        let mut transport = SETTINGS.transport_config();
        transport.congestion_controller_factory(Arc::new(LossTolerantConfig::default()));
        config.transport_config(Arc::new(transport));
        let dial = async {
            let found = tokio::net::lookup_host(&hub.address).await;
            let found = found.map_err(|source| DialError::Resolve { address: address(), source })?;
            let nothing = io::Error::from(io::ErrorKind::NotFound);
            let mut last = DialError::Resolve { address: address(), source: nothing };
            for socket in found {
                let endpoint = self.endpoint(socket).map_err(DialError::Socket)?;
                let connecting = endpoint.connect_with(config.clone(), socket, TLS_NAME);
                match connecting.map_err(|source| DialError::Connect { address: address(), source })?.await {
                    Ok(connection) => return Ok(connection),
                    Err(source) => last = DialError::Connection { address: address(), source },
                }
            }
            Err(last)
        };
        let _permit = self.0.dials.acquire().await;
        tokio::time::timeout(DIAL_DEADLINE, dial)
            .await
            .unwrap_or_else(|_| Err(DialError::Deadline { address: address() }))
    }

    /// Closes all connections, and waits until their hubs have been told.
    pub(crate) async fn close(&self) {
        let take = |slot: &Mutex<Option<Endpoint>>| slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        for endpoint in [take(&self.0.v4), take(&self.0.v6)].into_iter().flatten() {
            endpoint.close(CloseCode::GoingAway.number().into(), CloseCode::GoingAway.phrase().as_bytes());
            endpoint.wait_idle().await;
        }
    }

    fn endpoint(&self, to: SocketAddr) -> io::Result<Endpoint> {
        let (slot, any) = match to {
            SocketAddr::V4(_) => (&self.0.v4, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))),
            SocketAddr::V6(_) => (&self.0.v6, SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))),
        };
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        match slot.as_ref() {
            Some(endpoint) => Ok(endpoint.clone()),
            None => Ok(slot.insert(bind_endpoint(any, EndpointConfig::default(), None)?).clone()),
        }
    }
}
