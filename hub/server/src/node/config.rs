//! Node configuration: `node.toml` in the data directory, written by `forge hub init`.

use super::addresses::{self, AddressError, HostPort};
use super::data_dir::{holds_a_node, write_private};
use crate::cluster::secret::Declaration;
use crate::ingress::{CorsOrigin, LimitsConfig};
use crate::storage::blobs::BucketConfig;
use crate::storage::scrub::ScrubConfig;
use forge_event::{Addresses, NodeId};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Default ports for REST (TCP), agents (UDP) and peers (both).
pub const REST_PORT: u16 = 7400;
pub const AGENTS_PORT: u16 = 7401;
pub const PEERS_PORT: u16 = 7402;

/// The addresses on which a node listens: TCP for REST, UDP for agents, and both for other nodes.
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

/// The `[tls]` table.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// The PEM file with the certificate chain to serve, leaf first. By default, the node issues its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// Host names or IP addresses that the certificate must cover besides the advertised one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
}

/// A peer as it was known when this node joined. Used until the replicated state has caught up, and whenever the peer
/// does not respond at its recorded address.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Seed {
    pub node: String,
    pub peers: String,
    /// Hex-encoded Ed25519 key.
    pub public_key: String,
}

/// The contents of `node.toml`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct NodeFile {
    /// The node id, such as `n1`.
    pub node: String,
    pub cluster_name: String,
    pub listen: Listen,
    /// The `HOST` or `HOST:PORT` that others use to reach this node. Defaults to the listen address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Whether `advertise` was detected automatically, and should be updated when this machine no longer has that
    /// address.
    #[serde(default, skip_serializing_if = "is_default")]
    pub follow_address: bool,
    /// Overrides `advertise` for agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise_agents: Option<String>,
    /// Overrides `advertise` for other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise_peers: Option<String>,
    /// Peer addresses at which to look for nodes that have moved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<String>,
    /// Serve REST without TLS. Only allowed on loopback addresses.
    #[serde(default)]
    pub plain_rest: bool,
    /// The origins of the web pages that may call the REST API.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cors_origins: Vec<CorsOrigin>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seeds: Vec<Seed>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blobs: Option<BucketConfig>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tls: TlsConfig,
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: LimitsConfig,
    #[serde(default, skip_serializing_if = "is_default")]
    pub scrub: ScrubConfig,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub testing: Option<Testing>,
    /// The list of nodes and the shared secret, if the cluster's nodes are declared up front instead of joining with
    /// tokens. Both are given at every start, and never stored.
    #[serde(skip)]
    pub declaration: Option<Declaration>,
}

/// The parts of `node.toml` that do not depend on the node's machine.
#[derive(Serialize, Deserialize)]
struct SharedSettings {
    #[serde(default)]
    cors_origins: Vec<CorsOrigin>,
    blobs: Option<BucketConfig>,
    limits: LimitsConfig,
    scrub: ScrubConfig,
    testing: Option<Testing>,
}

/// Settings for tests and benchmarks.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct Testing {
    /// Events per archive segment. It must be the same on all nodes, from their first start.
    pub segment_events: std::num::NonZeroU64,
    /// Log entries between two snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_entries: Option<std::num::NonZeroU64>,
    /// The cluster format that the node pretends to have. No real release can open its data directory afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_format: Option<u8>,
}

fn is_default<T: Default + PartialEq>(table: &T) -> bool {
    *table == T::default()
}

/// Why `node.toml` could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The directory has not been initialised.
    #[error(
        "{path} does not exist; run `forge hub init --data {dir}` first, or mount the disk that has the node's data"
    )]
    NoNode { path: PathBuf, dir: PathBuf },
    /// The directory contains node data but no configuration file.
    #[error("{path} is missing; it holds this node's id and addresses")]
    Missing { path: PathBuf },
    #[error("failed to read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("failed to write {path}")]
    Write { path: PathBuf, source: io::Error },
    #[error("invalid configuration in {path}: {reason}")]
    Malformed { path: PathBuf, reason: String },
}

impl NodeFile {
    /// Returns the cluster format that the node runs.
    pub(super) fn cluster_format(&self) -> u8 {
        self.testing.and_then(|testing| testing.cluster_format).unwrap_or(forge_event::CLUSTER_FORMAT)
    }

    /// Returns the settings that should be the same on all nodes, as TOML.
    pub(super) fn shared_settings(&self) -> String {
        let NodeFile { cors_origins, blobs, limits, scrub, testing, .. } = self.clone();
        toml::to_string(&SharedSettings { cors_origins, blobs, limits, scrub, testing })
            .expect("the configuration is serialisable")
    }

    /// Returns this configuration with its [cluster-wide settings](Self::shared_settings) replaced by those in `text`,
    /// which is TOML from another node. `dir` is used only in the error.
    pub(super) fn with_shared_settings(self, text: &str, dir: &Path) -> Result<NodeFile, ConfigError> {
        let malformed = |error: toml::de::Error| ConfigError::Malformed {
            path: NodeFile::path(dir),
            reason: format!("cannot apply the settings that were received from the other nodes: {}", error.message()),
        };
        let SharedSettings { cors_origins, blobs, limits, scrub, testing } = toml::from_str(text).map_err(malformed)?;
        Ok(NodeFile { cors_origins, blobs, limits, scrub, testing, ..self })
    }

    /// Returns the path of `node.toml` in a data directory.
    pub fn path(dir: &Path) -> PathBuf {
        dir.join("node.toml")
    }

    /// Reads `node.toml` from a data directory.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable or invalid.
    pub fn load(dir: &Path) -> Result<NodeFile, ConfigError> {
        let path = NodeFile::path(dir);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound && holds_a_node(dir) => {
                return Err(ConfigError::Missing { path });
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return Err(ConfigError::NoNode { path, dir: dir.to_owned() });
            }
            Err(source) => return Err(ConfigError::Read { path, source }),
        };
        toml::from_str(&text).map_err(|error| {
            // The parser's own report quotes the line, which may contain a secret.
            let mut reason = error.message().to_owned();
            if let Some(before) = error.span().and_then(|span| text.get(..span.start)) {
                reason += &format!(" (line {})", before.split('\n').count());
            }
            ConfigError::Malformed { path, reason }
        })
    }

    /// Writes `node.toml` atomically, readable only by its owner.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self, dir: &Path) -> Result<(), ConfigError> {
        let path = NodeFile::path(dir);
        let text = toml::to_string(self).expect("the configuration is serialisable");
        write_private(&path, text.as_bytes()).map_err(|source| ConfigError::Write { path, source })
    }

    /// Parses the node's ID. `dir` is used only in the error.
    ///
    /// # Errors
    /// Fails if `node` is not a valid node id.
    pub fn node(&self, dir: &Path) -> Result<NodeId, ConfigError> {
        let malformed =
            |_| ConfigError::Malformed { path: NodeFile::path(dir), reason: "`node` is not a valid node id".into() };
        self.node.parse().map_err(malformed)
    }

    /// Returns the addresses that others use to reach this node.
    ///
    /// # Errors
    /// [`AddressError`] if the listen or advertised addresses cannot work.
    pub fn addresses(&self) -> Result<Addresses, AddressError> {
        if self.plain_rest && !self.listen.rest.ip().is_loopback() {
            return Err(AddressError::PlainBeyondLoopback(self.listen.rest));
        }
        let advertised = [&self.advertise, &self.advertise_agents, &self.advertise_peers].map(Option::as_deref);
        addresses::published(self.listen, advertised)
    }

    /// Returns the REST URL to show: the listen address if a client can use that, and otherwise the advertised one.
    ///
    /// # Errors
    /// See [`NodeFile::addresses`].
    pub fn url(&self) -> Result<String, AddressError> {
        let scheme = if self.plain_rest { "http" } else { "https" };
        // Use the advertised address if the node listens on a wildcard address, or if it serves the operator's own
        // certificate, which may not be valid for the listen address.
        if self.listen.rest.ip().is_unspecified() || self.tls.certificate.is_some() {
            Ok(format!("{scheme}://{}", self.addresses()?.rest))
        } else {
            Ok(format!("{scheme}://{}", self.listen.rest))
        }
    }

    /// Returns the REST URL under the first of the certificate's additional names (`tls.names`), if there is one.
    pub fn alias_url(&self) -> Option<String> {
        let name: HostPort = self.tls.names.first()?.parse().ok()?;
        Some(format!("https://{}", name.with_default_port(self.listen.rest.port())))
    }

    /// Returns `peers` as `HOST:PORT`. The port defaults to the one on which this node listens for peers.
    ///
    /// # Errors
    /// [`AddressError`] if one is malformed.
    pub fn peer_hints(&self) -> Result<Vec<String>, AddressError> {
        let hint = |peer: &String| Ok(peer.parse::<HostPort>()?.with_default_port(self.listen.peers.port()));
        self.peers.iter().map(hint).collect()
    }
}
