//! Creates a node's data folder, for a new cluster or for joining one.

use crate::clock::Clock;
use crate::cluster::directory::SeedNode;
use crate::cluster::genesis::{self, FoundError};
use crate::cluster::join::{self, JoinError};
use crate::ingress::{RestCa, TlsError};
use crate::node::config::{ConfigError, Limits, Listen, NodeFile, Seed, write_private};
use crate::node::data_folder::holds_a_node;
use crate::node::free_port::free_port;
use crate::node::{IDENTITY_FILE, LOG_FOLDER};
use crate::storage::committed::CommittedWorld;
use forge_adapters::Registry;
use forge_api::key;
use forge_event::digest::hex;
use forge_event::{Digest, NodeId};
use forge_log::files::private_folder;
use forge_log::{Log, OpenError, Options, RaftLog};
use forge_network::{Directory, Identity, IdentityError, Link, LinkKind, PublicKey, QuicTransport, Transport};
use forge_projections::genesis::{ADMIN_KEY, Genesis};
use forge_protocol::token::{Token, TokenKind};
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The first API key's file in a data folder.
pub const ADMIN_KEY_FILE: &str = "admin.key";

/// Settings of a new node.
#[derive(Clone, Debug)]
pub struct Settings {
    pub listen: Listen,
    pub advertise: Option<String>,
    pub plain_rest: bool,
}

#[derive(Clone, Debug)]
pub struct Founded {
    pub cluster: Digest,
    pub node: NodeId,
    pub admin_key: String,
    pub ca_pem: String,
}

#[derive(Debug, thiserror::Error)]
pub enum InitError {
    #[error("{0} holds a node already; choose an empty folder")]
    Taken(PathBuf),
    #[error("{path}")]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("the node's identity")]
    Identity(#[from] IdentityError),
    #[error("the REST CA")]
    Tls(#[from] TlsError),
    #[error("the new log")]
    Log(#[from] OpenError),
    #[error("founding the cluster")]
    Found(#[from] FoundError),
    #[error("a token of `forge cluster add` is needed; this one is for an agent")]
    WrongToken,
    #[error("no node of the token answers: {0}")]
    Unreachable(io::Error),
    #[error("joining the cluster")]
    Join(#[from] JoinError),
}

/// A transport that reaches nobody, for a node that works on its own.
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
pub async fn found(folder: &Path, cluster_name: &str, settings: Settings) -> Result<Founded, InitError> {
    let new_folder = NewFolder::new(folder)?;
    let (identity, clock) = (prepare(folder)?, Clock::system());
    let file = node_file(NodeId(1).to_string(), cluster_name.to_owned(), settings);
    let ca = RestCa::generate()?;
    ca.save(folder)?;
    let secret: [u8; key::SECRET_BYTES] = clock.random();
    let committed = Arc::new(CommittedWorld::default());
    let (_links, inbox) = tokio::sync::mpsc::channel(1);
    let log = folder.join(LOG_FOLDER);
    forge_log::create(&log, NodeId(1), Some(identity.public_key())).map_err(OpenError::Store)?;
    let options = Options::production(NodeId(1), log);
    let (log, _) = RaftLog::start(options, committed.clone(), Arc::new(NoPeers), inbox).await?;
    let genesis =
        Genesis { addresses: file.addresses(), public_key: identity.public_key(), admin_key: key::digest(&secret) };
    let log: Arc<dyn Log> = log;
    genesis::found(&log, &committed, &genesis, &clock, &Registry).await?;
    log.shutdown().await;
    let admin_key = key::compose("admin", ADMIN_KEY, &secret);
    write_secret(&folder.join(ADMIN_KEY_FILE), format!("{admin_key}\n").as_bytes())?;
    file.save(folder)?;
    new_folder.keep();
    let cluster = committed.read(|w| w.genesis);
    Ok(Founded { cluster, node: NodeId(1), admin_key, ca_pem: ca.certificate })
}

/// Creates a node that joins the cluster of `token`; gives its id.
///
/// # Errors
/// [`InitError`].
pub async fn join(folder: &Path, token: &Token, settings: Settings) -> Result<NodeId, InitError> {
    if token.kind != TokenKind::Node {
        return Err(InitError::WrongToken);
    }
    let new_folder = NewFolder::new(folder)?;
    let identity = Arc::new(prepare(folder)?);
    // The cluster gives the node its id and tells its own name.
    let mut file = node_file(String::new(), String::new(), settings);
    let public_key = identity.public_key();
    let local = SocketAddr::new(file.listen.peers.ip(), 0);
    let bound = QuicTransport::bind(identity, local, Arc::new(NoPeers));
    let (transport, _inbox) = bound.map_err(InitError::Unreachable)?;
    let mut last: InitError = InitError::Unreachable(io::ErrorKind::NotConnected.into());
    for hub in &token.hubs {
        let link = match transport.join(&hub.address, hub.public_key).await {
            Ok(link) => link,
            Err(error) => {
                last = InitError::Unreachable(error);
                continue;
            }
        };
        let request = join::JoinRequest { secret: token.secret, addresses: file.addresses() };
        match join::request(link, request).await {
            Ok(welcome) => {
                file.node = welcome.node.to_string();
                file.cluster_name = welcome.cluster_name;
                let log = folder.join(LOG_FOLDER);
                let made = forge_log::create(&log, welcome.node, Some(public_key));
                made.map_err(|source| InitError::File { path: log, source })?;
                file.seeds = welcome.members.iter().filter(|m| m.node != welcome.node).map(seed).collect();
                RestCa { certificate: welcome.ca_pem, key: welcome.ca_key_pem }.save(folder)?;
                file.save(folder)?;
                new_folder.keep();
                transport.close();
                return Ok(welcome.node);
            }
            Err(error @ (JoinError::Spent | JoinError::Unknown | JoinError::Refused(_))) => return Err(error.into()),
            Err(error) => last = error.into(),
        }
    }
    Err(last)
}

fn node_file(node: String, cluster_name: String, settings: Settings) -> NodeFile {
    NodeFile {
        node,
        cluster_name,
        listen: choose_free_ports(settings.listen),
        advertise: settings.advertise,
        plain_rest: settings.plain_rest,
        seeds: Vec::new(),
        blobs: None,
        limits: Limits::default(),
    }
}

fn seed(member: &SeedNode) -> Seed {
    Seed { node: member.node.to_string(), peers: member.peers.clone(), public_key: hex(&member.public_key) }
}

/// A new data folder. Its content is removed again unless [`NewFolder::keep`] is called.
struct NewFolder {
    folder: PathBuf,
    /// Files that existed before.
    before: BTreeSet<OsString>,
    /// Folders that were created, deepest first.
    made: Vec<PathBuf>,
    keep: bool,
}

impl NewFolder {
    /// # Errors
    /// If the folder holds a node, or cannot be looked at.
    fn new(folder: &Path) -> Result<NewFolder, InitError> {
        if holds_a_node(folder) {
            return Err(InitError::Taken(folder.to_owned()));
        }
        let missing = |f: &&Path| !f.as_os_str().is_empty() && !f.exists();
        let made = folder.ancestors().take_while(missing).map(Path::to_owned).collect();
        let before = match std::fs::read_dir(folder) {
            Ok(entries) => entries.flatten().map(|entry| entry.file_name()).collect(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(source) => return Err(InitError::File { path: folder.to_owned(), source }),
        };
        Ok(NewFolder { folder: folder.to_owned(), before, made, keep: false })
    }

    fn keep(mut self) {
        self.keep = true;
    }
}

impl Drop for NewFolder {
    fn drop(&mut self) {
        if self.keep {
            return;
        }
        let entries = std::fs::read_dir(&self.folder).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| !self.before.contains(&entry.file_name())) {
            let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
            let _ = if is_folder { std::fs::remove_dir_all(entry.path()) } else { std::fs::remove_file(entry.path()) };
        }
        for folder in &self.made {
            let _ = std::fs::remove_dir(folder);
        }
    }
}

/// Creates the folder with a new key in it.
fn prepare(folder: &Path) -> Result<Identity, InitError> {
    private_folder(folder).map_err(|source| InitError::File { path: folder.to_owned(), source })?;
    let identity = Identity::generate();
    identity.save(&folder.join(IDENTITY_FILE))?;
    Ok(identity)
}

fn write_secret(path: &Path, bytes: &[u8]) -> Result<(), InitError> {
    write_private(path, bytes).map_err(|source| InitError::File { path: path.to_owned(), source })
}

/// Replaces port 0 by free ports, so that the node keeps its addresses.
fn choose_free_ports(listen: Listen) -> Listen {
    let choose = |at: SocketAddr| match at.port() {
        0 => SocketAddr::new(at.ip(), free_port(at.ip()).unwrap_or(0)),
        _ => at,
    };
    Listen { rest: choose(listen.rest), agents: choose(listen.agents), peers: choose(listen.peers) }
}
