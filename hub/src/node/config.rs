//! A node's settings: `node.toml` in its data folder, written by `forge hub init`.

use crate::node::data_folder::holds_a_node;
use forge_event::NodeId;
use forge_log::files::sync_folder;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

/// Default ports: REST (TCP), agents (UDP), other nodes (UDP).
pub const REST_PORT: u16 = 7400;
pub const AGENTS_PORT: u16 = 7401;
pub const PEERS_PORT: u16 = 7402;

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Listen {
    pub rest: SocketAddr,
    pub agents: SocketAddr,
    pub peers: SocketAddr,
}

impl Default for Listen {
    fn default() -> Self {
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        Listen { rest: at(REST_PORT), agents: at(AGENTS_PORT), peers: at(PEERS_PORT) }
    }
}

/// Another node of the cluster, as this node knew it when it joined. Used until the state is here.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Seed {
    pub node: String,
    pub peers: String,
    /// Ed25519, hex.
    pub public_key: String,
}

/// Table `[blobs]`: stores blobs in an S3-compatible object store instead of on the nodes. It must be equal on all
/// nodes of a cluster.
///
/// Credentials come from the environment (`AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN`, or a role
/// of the platform) and are never stored.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct BlobStore {
    /// For example `https://s3.example.org`. Default: Amazon S3 in `region`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    pub bucket: String,
    #[serde(default = "region")]
    pub region: String,
    /// Prefix of every key, for example `compute/blobs`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
    /// Size of the local cache, not counting files in use. Units: bytes.
    #[serde(default = "cache_bytes")]
    pub cache_bytes: u64,
}

/// Table `[limits]`: limits for REST clients of this node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Connections at once. Default: half of the available file descriptors, at most 16,384.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<NonZeroU32>,
    /// Connections at once from one address. Default: half of `connections`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections_per_address: Option<NonZeroU32>,
    /// Requests per second with one API key. Default: 1,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_key: Option<NonZeroU32>,
    /// Requests per second with all keys of one project. Default: 2,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_project: Option<NonZeroU32>,
}

impl Limits {
    fn are_left_out(&self) -> bool {
        *self == Limits::default()
    }
}

fn region() -> String {
    "us-east-1".into()
}

fn cache_bytes() -> u64 {
    16 << 30
}

/// `node.toml`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct NodeFile {
    /// `n1`, …
    pub node: String,
    pub cluster_name: String,
    pub listen: Listen,
    /// Host name that others use to reach this node. Default: the listening address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// REST without TLS; allowed on loopback addresses only.
    #[serde(default)]
    pub plain_rest: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seeds: Vec<Seed>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blobs: Option<BlobStore>,
    #[serde(default, skip_serializing_if = "Limits::are_left_out")]
    pub limits: Limits,
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The folder holds no node.
    #[error("{path} does not exist; run `forge hub init --data {folder}` first")]
    NoNode { path: PathBuf, folder: PathBuf },
    /// The folder holds a node's data, but not this file.
    #[error("{path} is missing: the number and the addresses of the node whose data lies here")]
    Missing { path: PathBuf },
    #[error("{path} cannot be read")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} cannot be written")]
    Write { path: PathBuf, source: io::Error },
    #[error("{path} is not what `forge hub init` writes: {why}")]
    Malformed { path: PathBuf, why: String },
}

impl NodeFile {
    pub fn path(folder: &Path) -> PathBuf {
        folder.join("node.toml")
    }

    /// # Errors
    /// If the file is missing, unreadable or has fields this program does not know.
    pub fn load(folder: &Path) -> Result<NodeFile, ConfigError> {
        let path = NodeFile::path(folder);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound && holds_a_node(folder) => {
                return Err(ConfigError::Missing { path });
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return Err(ConfigError::NoNode { path, folder: folder.to_owned() });
            }
            Err(source) => return Err(ConfigError::Read { path, source }),
        };
        toml::from_str(&text).map_err(|e| ConfigError::Malformed { path, why: e.message().to_owned() })
    }

    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, folder: &Path) -> Result<(), ConfigError> {
        let path = NodeFile::path(folder);
        let text = toml::to_string(self).expect("settings are plain values");
        write_private(&path, text.as_bytes()).map_err(|source| ConfigError::Write { path, source })
    }

    /// # Errors
    /// If the id is not one.
    pub fn node(&self, folder: &Path) -> Result<NodeId, ConfigError> {
        let malformed =
            |_| ConfigError::Malformed { path: NodeFile::path(folder), why: "`node` is not a node id".into() };
        self.node.parse().map_err(malformed)
    }

    /// The addresses that others use to reach this node.
    pub fn addresses(&self) -> forge_event::Addresses {
        let advertised = |at: SocketAddr| match &self.advertise {
            Some(host) => format!("{host}:{}", at.port()),
            None => at.to_string(),
        };
        forge_event::Addresses {
            rest: advertised(self.listen.rest),
            agents: advertised(self.listen.agents),
            peers: advertised(self.listen.peers),
        }
    }
}

/// Writes a file that only its owner may read, completely or not at all.
///
/// # Errors
/// The file system's.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let temporary = path.with_extension("tmp");
    let mut file = std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;
    sync_folder(path.parent().unwrap_or(path))
}
