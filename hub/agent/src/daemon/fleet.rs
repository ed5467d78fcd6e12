//! Sockets and compute threads, shared by all agents in a process.

use super::agent::{self, AgentHandle};
use super::capabilities;
use super::config::AgentConfig;
use super::dial::{DialError, Dialer};
use crate::data_dir::{KEY_FILE, StoreError, Stored};
use crate::machine::disk::private_folder;
use crate::machine::has_fma;
use crate::work::pool::Pool;
use forge_network::{Identity, IdentityError};
use forge_protocol::HubAddress;
use quinn::Connection;
use std::sync::Arc;

/// Why an agent could not start.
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

/// The agents in a process. They share sockets and compute threads, which are created on demand.
///
/// # Examples
///
/// ```no_run
/// use forge_agent::{AgentConfig, Fleet};
/// use std::path::Path;
///
/// # async fn run(token: &str) -> Result<(), Box<dyn std::error::Error>> {
/// let fleet = Fleet::default();
/// let data = Path::new("agent-data");
/// fleet.enrol(token, data).await?; // only once
/// let agent = fleet.start(AgentConfig::new(data)).await?;
/// agent.ready().await?;
/// agent.drain().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Fleet(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    pool: Pool,
    dialer: Dialer,
    /// Counts the running agents by its reference count, because each of them holds a clone.
    members: Arc<()>,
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

    /// Registers an agent as running, and returns a function that counts this fleet's running agents. Dropping that
    /// function ends the registration.
    pub(crate) fn join(&self) -> impl Fn() -> u32 + use<> {
        let members = self.0.members.clone();
        // One reference is the fleet's own.
        move || Arc::strong_count(&members) as u32 - 1
    }

    pub(crate) fn pool(&self) -> Pool {
        self.0.pool.clone()
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.0.dialer
    }

    /// Connects to a hub, which must present the expected public key.
    ///
    /// # Errors
    /// [`DialError`]. The attempt times out within ten seconds, not counting the wait for a connection slot.
    pub async fn connect(&self, key: &Identity, alpn: &[u8], hub: &HubAddress) -> Result<Connection, DialError> {
        Ok(self.dialer().connect(key, alpn, std::slice::from_ref(hub), |_| true).await?.0)
    }
}
