//! Initialises a data directory, either bootstrapping a new cluster or joining an existing one.

use super::addresses::AddressError;
use super::certificates::{self, CaFiles, CertificateError};
use super::config::{ConfigError, Listen, NodeFile, Seed, TlsConfig};
use super::data_dir::{
    self, ADMIN_KEY_FILE, DataDirError, IDENTITY_FILE, LOG_DIR, holds_a_node, save_ca, write_private,
};
use super::free_port::free_port;
use crate::clock::Clock;
use crate::cluster::directory::SeedNode;
use crate::cluster::genesis::{self, FoundError};
use crate::cluster::join::{self, JoinError, JoinResponse};
use crate::handle::committed::CommittedWorld;
use crate::ingress::{LimitsConfig, RestCa, TlsError};
use crate::storage::scrub::ScrubConfig;
use forge_adapters::Registry;
use forge_api::key;
use forge_event::digest::hex;
use forge_event::{Addresses, Digest, NodeId};
use forge_log::files::private_folder;
use forge_log::{Log, OpenError, Options, RaftLog};
use forge_network::{
    Directory, Identity, IdentityError, JoinTransport, Link, LinkKind, PublicKey, QuicTransport, Transport,
};
use forge_projections::genesis::{ADMIN_KEY, Declared, Genesis};
use forge_protocol::token::{Token, TokenKind};
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Settings for a new node. See [`NodeFile`] for their meaning.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    pub listen: Listen,
    pub advertise: Option<String>,
    pub follow_address: bool,
    pub advertise_agents: Option<String>,
    pub advertise_peers: Option<String>,
    pub plain_rest: bool,
    pub tls: TlsConfig,
    pub ca: CaFiles,
}

/// The identity and the initial credentials of a new cluster.
#[derive(Clone, Debug)]
pub struct NewCluster {
    pub cluster: Digest,
    pub node: NodeId,
    pub admin_key: String,
    pub ca_pem: String,
}

/// Why a data directory could not be initialised.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    #[error("{0} already contains a node; choose an empty directory")]
    Taken(PathBuf),
    #[error("cannot access {path}")]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("failed to create the node's key")]
    Identity(#[from] IdentityError),
    #[error("failed to create the REST CA")]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("failed to create the log")]
    Log(#[from] OpenError),
    #[error("failed to bootstrap the cluster")]
    Found(#[from] FoundError),
    #[error("this is an agent enrolment token; create a join token with `forge invite --node`")]
    WrongToken,
    #[error("none of the nodes in the join token is reachable: {0}")]
    Unreachable(io::Error),
    #[error("cannot listen for the other nodes on {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("failed to join the cluster")]
    Join(#[from] JoinError),
}

/// A transport and directory with no peers, for a node operating offline.
pub(crate) struct NoPeers;

impl Transport for NoPeers {
    fn open(&self, _: NodeId, _: LinkKind) -> BoxFuture<'static, io::Result<Link>> {
        Box::pin(async { Err(io::ErrorKind::NotConnected.into()) })
    }
}

impl Directory for NoPeers {
    fn public_key(&self, _: NodeId) -> Option<PublicKey> {
        None
    }

    fn address(&self, _: NodeId) -> Option<String> {
        None
    }

    fn node_of(&self, _: &PublicKey) -> Option<NodeId> {
        None
    }
}

/// Creates the first node of a new cluster.
///
/// # Errors
/// [`InitError`].
pub async fn found(dir: &Path, cluster_name: &str, settings: Settings) -> Result<NewCluster, InitError> {
    let new_dir = NewDir::new(dir)?;
    let ca = settings.ca.add_to(RestCa::generate()?, &settings.tls)?;
    let file = node_file(NodeId(1).to_string(), cluster_name.to_owned(), settings);
    let secret: [u8; key::SECRET_BYTES] = Clock::system().random();
    let cluster = write_first_node(dir, &file, &ca, key::digest(&secret), None).await?;

    let admin_key = key::compose("admin", ADMIN_KEY, &secret);
    write_secret(&dir.join(ADMIN_KEY_FILE), format!("{admin_key}\n").as_bytes())?;
    file.save(dir)?;
    new_dir.keep()?;
    Ok(NewCluster { cluster, node: NodeId(1), admin_key, ca_pem: ca.certificate })
}

/// Writes the key, the CA and the log of a cluster's first node, and returns the cluster's ID. `admin_key` is the
/// digest of the first API key.
pub(super) async fn write_first_node(
    dir: &Path,
    file: &NodeFile,
    ca: &RestCa,
    admin_key: Digest,
    declared: Option<Declared>,
) -> Result<Digest, InitError> {
    let addresses = file.addresses()?;
    // Load the certificate only to check the TLS settings.
    certificates::load(file, ca)?;
    let identity = Identity::generate();
    save_identity(dir, &identity)?;
    save_ca(dir, ca)?;

    let committed = Arc::new(CommittedWorld::default());
    let (_links, inbox) = tokio::sync::mpsc::channel(1);
    let log = dir.join(LOG_DIR);
    forge_log::create(&log, NodeId(1), Some(identity.public_key())).map_err(OpenError::Store)?;
    let options = Options::production(NodeId(1), log);
    let (log, _) = RaftLog::start(options, committed.clone(), Arc::new(NoPeers), inbox).await?;
    let genesis = Genesis { addresses, public_key: identity.public_key(), admin_key, declared };
    let log: Arc<dyn Log> = log;
    genesis::found(&log, &committed, &genesis, &Clock::system(), &Registry).await?;
    log.shutdown_with_snapshot().await;
    Ok(committed.read(|world| world.genesis))
}

/// Creates a node that joins the cluster identified by `token`, and returns its id.
///
/// # Errors
/// [`InitError`]. The directory then remembers that [a join was tried](data_dir::has_tried_to_join).
pub async fn join(dir: &Path, token: &Token, settings: Settings) -> Result<NodeId, InitError> {
    data_dir::begin_joining(dir)?;
    if token.kind != TokenKind::Node {
        return Err(InitError::WrongToken);
    }
    let new_dir = NewDir::new(dir)?;
    let identity = Arc::new(Identity::generate());
    // The node id and cluster name are filled in from the response.
    let file = node_file(String::new(), String::new(), settings.clone());
    // Check as much as possible before spending the token. A generated CA stands in for the cluster's.
    let addresses = file.addresses()?;
    certificates::load(&file, &settings.ca.add_to(RestCa::generate()?, &file.tls)?)?;

    // Listen on the configured peer address if possible: if the cluster finds this node at a member's address, it knows
    // that the node replaces that member. A node that replaces no member can use any port.
    let bind = |address| QuicTransport::bind(identity.clone(), address, Arc::new(NoPeers));
    let bound = bind(file.listen.peers).or_else(|_| bind(SocketAddr::new(file.listen.peers.ip(), 0)));
    let (transport, _inbox) = bound.map_err(|source| InitError::Listen { address: file.listen.peers, source })?;
    let welcome = ask_to_join(&transport, token, addresses).await;
    transport.release().await;

    let welcome = welcome?;
    let node = welcome.node;
    write_joined_node(dir, file, &identity, &settings.ca, welcome)?;
    new_dir.keep()?;
    Ok(node)
}

/// Asks the nodes in a token to admit this one, until one of them does or refuses.
async fn ask_to_join(
    transport: &QuicTransport,
    token: &Token,
    addresses: Addresses,
) -> Result<JoinResponse, InitError> {
    let mut last_error = InitError::Unreachable(io::ErrorKind::NotConnected.into());
    for hub in &token.hubs {
        let link = match transport.join(&hub.address, hub.public_key).await {
            Ok(link) => link,
            Err(error) => {
                last_error = InitError::Unreachable(error);
                continue;
            }
        };
        match join::request(link, join::JoinRequest { secret: token.secret, addresses: addresses.clone() }).await {
            Ok(welcome) => return Ok(welcome),
            Err(error @ (JoinError::NoLeader | JoinError::Link(_))) => last_error = error.into(),
            // Another node would refuse for the same reason, so do not try the rest.
            Err(error) => return Err(error.into()),
        }
    }
    Err(last_error)
}

/// Writes all files of a node that has been admitted.
pub(super) fn write_joined_node(
    dir: &Path,
    mut file: NodeFile,
    identity: &Identity,
    ca_files: &CaFiles,
    welcome: JoinResponse,
) -> Result<(), InitError> {
    save_identity(dir, identity)?;
    let log = dir.join(LOG_DIR);
    let created = forge_log::create(&log, welcome.node, Some(identity.public_key()));
    created.map_err(|source| InitError::File { path: log, source })?;
    let ca = RestCa { certificate: welcome.ca_pem, key: welcome.ca_key_pem };
    save_ca(dir, &ca_files.add_to(ca, &file.tls)?)?;

    file.node = welcome.node.to_string();
    file.cluster_name = welcome.cluster_name;
    file.seeds = welcome.members.iter().filter(|member| member.node != welcome.node).map(seed).collect();
    Ok(file.save(dir)?)
}

pub(super) fn node_file(node: String, cluster_name: String, settings: Settings) -> NodeFile {
    NodeFile {
        node,
        cluster_name,
        listen: choose_free_ports(settings.listen),
        advertise: settings.advertise,
        follow_address: settings.follow_address,
        advertise_agents: settings.advertise_agents,
        advertise_peers: settings.advertise_peers,
        peers: Vec::new(),
        plain_rest: settings.plain_rest,
        seeds: Vec::new(),
        blobs: None,
        tls: settings.tls,
        cors_origins: Vec::new(),
        limits: LimitsConfig::default(),
        scrub: ScrubConfig::default(),
        testing: None,
        declaration: None,
    }
}

fn seed(member: &SeedNode) -> Seed {
    Seed { node: member.node.to_string(), peers: member.peers.clone(), public_key: hex(&member.public_key) }
}

/// A guard that removes everything created in a new data directory unless [`NewDir::keep`] is called.
pub(super) struct NewDir {
    dir: PathBuf,
    /// Entries that already existed.
    before: BTreeSet<OsString>,
    /// Directories that were created, deepest first.
    created: Vec<PathBuf>,
    keep: bool,
}

impl NewDir {
    /// Records what exists at `dir`, so that a failed initialisation removes only what it has added.
    ///
    /// # Errors
    /// Fails if the directory already contains a node or cannot be listed.
    pub fn new(dir: &Path) -> Result<NewDir, InitError> {
        if holds_a_node(dir) {
            return Err(InitError::Taken(dir.to_owned()));
        }
        let missing = |f: &&Path| !f.as_os_str().is_empty() && !f.exists();
        // The folders that do not exist yet and that the initialisation will create, deepest first.
        let created = dir.ancestors().take_while(missing).map(Path::to_owned).collect();
        let before = match std::fs::read_dir(dir) {
            Ok(entries) => entries.flatten().map(|entry| entry.file_name()).collect(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(source) => return Err(InitError::File { path: dir.to_owned(), source }),
        };
        Ok(NewDir { dir: dir.to_owned(), before, created, keep: false })
    }

    /// Keeps the directory's new contents, because the initialisation has succeeded.
    ///
    /// # Errors
    /// If the marker file of an attempt to join a cluster cannot be removed.
    pub fn keep(mut self) -> Result<(), InitError> {
        self.keep = true;
        Ok(data_dir::end_joining(&self.dir)?)
    }
}

impl Drop for NewDir {
    fn drop(&mut self) {
        if self.keep {
            return;
        }
        let entries = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| !self.before.contains(&entry.file_name())) {
            let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
            let _ = if is_folder { std::fs::remove_dir_all(entry.path()) } else { std::fs::remove_file(entry.path()) };
        }
        for dir in &self.created {
            let _ = std::fs::remove_dir(dir);
        }
    }
}

/// Creates the directory, and writes the node's key.
fn save_identity(dir: &Path, identity: &Identity) -> Result<(), InitError> {
    private_folder(dir).map_err(|source| InitError::File { path: dir.to_owned(), source })?;
    Ok(identity.save(&dir.join(IDENTITY_FILE))?)
}

fn write_secret(path: &Path, bytes: &[u8]) -> Result<(), InitError> {
    write_private(path, bytes).map_err(|source| InitError::File { path: path.to_owned(), source })
}

/// Replaces port 0 with a concrete free port, so that the node's addresses are stable across restarts.
fn choose_free_ports(listen: Listen) -> Listen {
    let choose = |address: SocketAddr| match address.port() {
        0 => SocketAddr::new(address.ip(), free_port(address.ip()).unwrap_or(0)),
        _ => address,
    };
    Listen { rest: choose(listen.rest), agents: choose(listen.agents), peers: choose(listen.peers) }
}
