//! Initialises the data directory of a node of a [declared cluster](crate::cluster::declared), and generates the
//! secrets for such a cluster. In a declared cluster, all nodes start with the same list of nodes and the same secret,
//! and form the cluster by themselves.

use super::addresses::{AddressError, HostPort};
use super::config::{AGENTS_PORT, NodeFile, PEERS_PORT, REST_PORT};
use super::data_dir;
use super::init::{self, InitError, NewDir, NoPeers, Settings};
use crate::clock::Clock;
use crate::cluster::declared::{Entry, Newcomer};
use crate::cluster::secret::{ClusterSecret, Declaration, Founding};
use crate::ingress::{RestCa, TlsError};
use forge_api::key;
use forge_event::NodeId;
use forge_network::{Identity, QuicTransport};
use forge_projections::genesis::{ADMIN_KEY, Declared};
use forge_protocol::message::{HubAddress, Secret};
use forge_protocol::token::Token;
use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tracing::info;

/// The cluster name that is used whenever a cluster is started from a declared list of nodes.
pub const CLUSTER_NAME: &str = "forge";
/// Maximum number of nodes in the list with which a cluster is declared. Each node votes, so more would only make
/// writes slower.
const NODES_MAX: usize = 9;
const DIRECTORY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One entry in the list of nodes with which a cluster is declared, as `HOST` or `HOST:PORT`. The port is that of REST,
/// and agents and peers use the next two ports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeName {
    host: String,
    rest_port: u16,
}

impl NodeName {
    /// Returns the node's address for the service whose default port is `default_port`.
    fn address(&self, default_port: u16) -> String {
        HostPort { host: self.host.clone(), port: Some(self.rest_port + (default_port - REST_PORT)) }.to_string()
    }

    /// Returns the URL of the node's REST API.
    pub fn url(&self) -> String {
        format!("https://{}", self.address(REST_PORT))
    }
}

/// The list of nodes with which a cluster is declared, keyed by the address at which other nodes reach each of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeNames {
    by_address: BTreeMap<String, NodeName>,
    text: String,
}

/// Why a list of names cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum NamesError {
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("`{0}` is in the list of nodes twice")]
    Repeated(String),
    #[error("a cluster can be declared with at most {NODES_MAX} nodes; three or five are usual")]
    TooMany,
}

impl FromStr for NodeNames {
    type Err = NamesError;

    /// Parses names that are separated by commas.
    fn from_str(text: &str) -> Result<NodeNames, NamesError> {
        let words = Vec::from_iter(text.split(',').map(str::trim));
        let mut by_address = BTreeMap::new();
        for word in words.iter().copied() {
            let HostPort { host, port } = word.parse()?;
            let rest_port = port.unwrap_or(REST_PORT);
            rest_port.checked_add(PEERS_PORT - REST_PORT).ok_or_else(|| AddressError::NoRoom(word.into()))?;
            let name = NodeName { host, rest_port };
            if by_address.insert(name.address(PEERS_PORT), name).is_some() {
                return Err(NamesError::Repeated(word.into()));
            }
        }
        if by_address.len() > NODES_MAX {
            return Err(NamesError::TooMany);
        }
        Ok(NodeNames { by_address, text: words.join(",") })
    }
}

impl std::fmt::Display for NodeNames {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl NodeNames {
    pub fn iter(&self) -> impl Iterator<Item = &NodeName> {
        self.by_address.values()
    }

    /// Returns the declaration of the cluster that has these nodes and this secret.
    pub fn with_secret(&self, secret: ClusterSecret) -> Declaration {
        Declaration { nodes: self.by_address.keys().cloned().collect(), secret }
    }
}

/// The credentials that the nodes, agents and clients of a new cluster need, generated before any node has started.
pub struct Secrets {
    pub cluster_secret: ClusterSecret,
    pub agent_token: Token,
    pub admin_key: String,
    pub ca_pem: String,
}

impl Secrets {
    /// Generates the secrets for a cluster of these nodes. Needs neither the nodes nor a network.
    ///
    /// # Errors
    /// If the CA cannot be generated.
    pub fn generate(names: &NodeNames) -> Result<Secrets, TlsError> {
        let clock = Clock::system();
        let ca = RestCa::generate()?;
        let public_key = ca.identity().public_key();
        let hubs =
            names.iter().map(|name| HubAddress { address: name.address(AGENTS_PORT), url: name.url(), public_key });
        let agent_token = Token::in_advance(Secret(clock.random()), hubs.collect());
        let admin_secret: [u8; key::SECRET_BYTES] = clock.random();
        let founding = Founding {
            ca_pem: ca.certificate.clone(),
            ca_key_pem: ca.key,
            admin_key: key::digest(&admin_secret),
            agent_token: agent_token.digest(),
        };
        Ok(Secrets {
            cluster_secret: ClusterSecret::new(clock.random(), Some(founding)),
            agent_token,
            admin_key: key::compose("admin", ADMIN_KEY, &admin_secret),
            ca_pem: ca.certificate,
        })
    }
}

/// Returns the configuration of the node that has `name`. The addresses in `settings` take precedence.
fn file_of(name: &NodeName, mut settings: Settings) -> NodeFile {
    if settings.advertise.is_some() {
        // Clients use another address, such as a load balancer's, but agents and peers have to reach this very node.
        settings.advertise_agents.get_or_insert(name.address(AGENTS_PORT));
        settings.advertise_peers.get_or_insert(name.address(PEERS_PORT));
    } else {
        settings.advertise = Some(name.address(REST_PORT));
    }
    init::node_file(NodeId(1).to_string(), CLUSTER_NAME.into(), settings)
}

/// Resolves once a directory has a node, for example because its disk was mounted late or a backup was restored.
async fn data_appears(dir: &Path) {
    while data_dir::is_vacant(dir) {
        tokio::time::sleep(DIRECTORY_POLL_INTERVAL).await;
    }
}

/// Creates a node in a [vacant](data_dir::is_vacant) data directory. Waits until the node can either join the cluster
/// that consists of `names`, or create that cluster. If a node's data appears in the directory meanwhile, returns
/// without touching it.
///
/// It is safe to drop the future, or to lose power, at any point.
///
/// # Errors
/// [`InitError`], if the settings or the directory cannot be used. Trouble with the other nodes is logged instead.
pub async fn init(dir: &Path, names: &NodeNames, secret: ClusterSecret, settings: Settings) -> Result<(), InitError> {
    // The node does not know yet which of the names is its own, so prepare addresses and a configuration for each name.
    let mut files = BTreeMap::new();
    for (address, name) in &names.by_address {
        let file = file_of(name, settings.clone());
        files.insert(address.clone(), (file.addresses()?, file));
    }

    let identity = Arc::new(Identity::generate().with_alias(secret.identity()));
    let address = settings.listen.peers;
    let bound = QuicTransport::bind(identity.clone(), address, Arc::new(NoPeers));
    let (transport, inbox) = bound.map_err(|source| InitError::Listen { address, source })?;
    data_dir::begin_joining(dir)?;

    let declaration = names.with_secret(secret);
    let addresses_at = |address: &str| files[address].0.clone();
    let newcomer = Newcomer {
        declaration: &declaration,
        transport: &*transport,
        public_key: identity.public_key(),
        addresses_at: &addresses_at,
    };
    let entry = tokio::select! { biased;
        () = data_appears(dir) => {
            info!("the data directory now has a node; starting it");
            transport.release().await;
            return Ok(());
        }
        entry = newcomer.enter(inbox) => entry,
    };

    // This guard deletes whatever appears after it was made, so it must not be held during the wait.
    let new_dir = NewDir::new(dir)?;
    match entry {
        Entry::Found { address } => {
            info!("all nodes are present, and none has data; founding the cluster");
            let founding = declaration.secret.founding.expect("a node founds a cluster only if its secret can");
            let ca = RestCa { certificate: founding.ca_pem, key: founding.ca_key_pem };
            let declared = Declared { node_count: files.len() as u32, agent_token: founding.agent_token };
            let (_, file) = &files[&address];
            init::write_first_node(dir, file, &ca, founding.admin_key, Some(declared)).await?;
            file.save(dir)?;
        }
        Entry::Joined { address, welcome } => {
            info!(node = %welcome.node, "joined the cluster");
            let (_, file) = &files[&address];
            // No operator is going to edit the file, and without the cluster's object store the node would find no
            // blob.
            let file = file.clone().with_shared_settings(&welcome.shared_settings, dir)?;
            init::write_joined_node(dir, file, &identity, &settings.ca, welcome)?;
        }
    }
    new_dir.keep()?;
    transport.release().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::join::{self, JoinError, JoinRequest};
    use crate::node::Node;
    use crate::node::config::Listen;
    use forge_network::JoinTransport;
    use std::net::{Ipv4Addr, SocketAddr};

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs a loopback address of its own")]
    async fn secret_admits_nobody_who_is_not_at_a_declared_address() {
        let [.., high, low] = std::process::id().to_be_bytes();
        let at = |port| SocketAddr::from((Ipv4Addr::new(127, 117, high, low), port));
        let listen = Listen { rest: at(17_400), agents: at(17_401), peers: at(17_402) };
        let names: NodeNames = listen.rest.to_string().parse().expect("a valid name");
        let secret = Secrets::generate(&names).expect("the secrets").cluster_secret;
        let dir = tempfile::tempdir().expect("a temporary directory");
        init(dir.path(), &names, secret.clone(), Settings { listen, ..Settings::default() }).await.expect("founded");
        let mut file = NodeFile::load(dir.path()).expect("node.toml");
        file.declaration = Some(names.with_secret(secret.clone()));
        let addresses = file.addresses().expect("valid addresses");
        let node = Node::start(dir.path(), file).await.expect("a running node");

        let join_as = async |identity: Identity| {
            let (transport, _inbox) = QuicTransport::bind(identity.into(), at(0), Arc::new(NoPeers)).expect("a port");
            let link = transport.join(&addresses.peers, secret.identity().public_key()).await.expect("a link");
            join::request(link, JoinRequest { secret: secret.proof(), addresses: addresses.clone() }).await
        };
        let stranger = join_as(Identity::generate()).await;
        assert!(matches!(stranger, Err(JoinError::NotDeclared(_))), "{stranger:?}");
        let with_shared_key = join_as(secret.identity()).await;
        assert!(matches!(with_shared_key, Err(JoinError::Rejected(_))), "{with_shared_key:?}");
        node.drain().await;
    }

    #[test]
    fn names_are_the_same_in_any_order_and_must_differ() {
        let addresses =
            |text: &str| text.parse::<NodeNames>().map(|names| Vec::from_iter(names.by_address.into_keys()));
        assert_eq!(addresses("b, A:9000,[::1]").expect("the names are valid"), ["[::1]:7402", "a:9002", "b:7402"]);
        for wrong in ["", "a,", "a,a:7400", "a:65534", "a,b,c,d,e,f,g,h,i,j"] {
            assert!(addresses(wrong).is_err(), "{wrong}");
        }
    }
}
