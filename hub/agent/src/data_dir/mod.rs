//! The agent's data directory. It contains the agent's key (`agent.key`), its state (`agent.toml`), the number of its
//! last session and the list of its running shards.

pub(crate) mod epoch_file;
pub mod location;
pub(crate) mod running_file;

use forge_event::digest::{hex, unhex};
use forge_event::{AgentId, Digest, EventIndex, ProviderId};
use forge_protocol::limits::HUB_ADDRESSES_MAX;
use forge_protocol::{HubAddress, Token};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The file that holds the agent's key pair.
pub(crate) const KEY_FILE: &str = "agent.key";
pub(crate) const FILE: &str = "agent.toml";

/// Why `agent.toml` could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "{path} does not contain an enrolled agent; pass a token to `forge agent run`, or run `forge agent enrol TOKEN --data {path}` first"
    )]
    NotEnrolled { path: PathBuf },
    #[error("cannot read or write {path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is invalid: {reason}")]
    Damaged { path: PathBuf, reason: String },
}

/// Contents of `agent.toml`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    pub agent: AgentId,
    pub provider: ProviderId,
    /// The cluster ID.
    pub cluster: Digest,
    /// The provisional cluster ID in the agent's enrolment token, if the token was created before the cluster had its
    /// final ID.
    pub cluster_alias: Option<Digest>,
    /// Known hubs.
    pub hubs: Vec<HubAddress>,
    /// A URL from the token that the cluster does not advertise, such as that of a reverse proxy.
    pub fallback_url: Option<String>,
    /// Identifies the cluster's life since its last recovery or restore (its incarnation). `position` and `chain` are
    /// valid only within that period.
    pub incarnation: EventIndex,
    /// The number of this agent's results that the hub has acknowledged. `chain` is the running hash of those results.
    pub position: u64,
    pub chain: [u8; 32],
}

/// The format of `agent.toml`. Other releases read this file too, so a new field needs a default, and unknown fields
/// are ignored.
#[derive(Serialize, Deserialize)]
struct AgentFile {
    agent: String,
    provider: String,
    cluster: String,
    cluster_alias: Option<String>,
    incarnation: u64,
    position: u64,
    chain: String,
    fallback_url: Option<String>,
    hub: Vec<HubEntry>,
}

#[derive(Serialize, Deserialize)]
struct HubEntry {
    address: String,
    url: String,
    public_key: String,
}

impl Stored {
    /// Reads `agent.toml`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn load(folder: &Path) -> Result<Stored, StoreError> {
        let path = folder.join(FILE);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(StoreError::NotEnrolled { path: folder.into() });
            }
            Err(source) => return Err(StoreError::Io { path, source }),
        };
        let damaged = |reason: String| StoreError::Damaged { path: path.clone(), reason };
        let file: AgentFile = toml::from_str(&text).map_err(|error| damaged(error.to_string()))?;
        let parse_hex = |text: &str| unhex::<32>(text).ok_or_else(|| damaged(format!("{text:?} is not 64 hex digits")));
        let hubs = file.hub.iter().map(|hub| {
            Ok(HubAddress {
                address: hub.address.clone(),
                url: hub.url.clone(),
                public_key: parse_hex(&hub.public_key)?,
            })
        });
        Ok(Stored {
            agent: file.agent.parse().map_err(|error| damaged(format!("{error}")))?,
            provider: file.provider.parse().map_err(|error| damaged(format!("{error}")))?,
            cluster: Digest(parse_hex(&file.cluster)?),
            cluster_alias: file.cluster_alias.as_deref().map(parse_hex).transpose()?.map(Digest),
            hubs: hubs.collect::<Result<_, _>>()?,
            fallback_url: file.fallback_url.clone(),
            incarnation: EventIndex(file.incarnation),
            position: file.position,
            chain: parse_hex(&file.chain)?,
        })
    }

    /// Returns whether a token is for the cluster of this agent.
    pub fn is_of_cluster(&self, token: &Token) -> bool {
        token.cluster == self.cluster || Some(token.cluster) == self.cluster_alias
    }

    /// Returns `hubs`, followed by an entry for the fallback URL from the enrolment token, if there is one. That entry
    /// also gets the first node's UDP address, so that the URL is used only if UDP fails.
    pub(crate) fn with_fallback(&self, hubs: &[HubAddress]) -> Vec<HubAddress> {
        let mut all = hubs.to_vec();
        if let Some(url) = &self.fallback_url
            && let Some(first) = hubs.first()
            && hubs.iter().all(|hub| hub.url != *url)
        {
            all.push(HubAddress { url: url.clone(), ..first.clone() });
        }
        all
    }

    /// Adds a token's node addresses to `agent.toml`, so that an enrolled agent can be given a new token to find a hub
    /// that has moved. The token's public keys are ignored, because the token may list a node that has since been
    /// removed.
    pub(crate) fn add_addresses(folder: &Path, token: &Token) -> Result<(), StoreError> {
        let before = Stored::load(folder)?;

        // The new addresses are paired with a key that the agent already trusts.
        let Some(public_key) = before.hubs.first().map(|hub| hub.public_key) else { return Ok(()) };
        let mut stored = before.clone();
        for hub in &token.hubs {
            let is_known = before.hubs.iter().any(|known| known.address == hub.address);
            if !hub.address.is_empty() && !is_known {
                stored.hubs.push(HubAddress { public_key, ..hub.clone() });
            }
        }
        stored.hubs.truncate(2 * HUB_ADDRESSES_MAX);
        if let Some(url) = token.fallback_url() {
            stored.fallback_url = Some(url.into());
        }
        stored.hubs = stored.with_fallback(&stored.hubs);
        if stored == before { Ok(()) } else { stored.save(folder) }
    }

    /// Writes `agent.toml` atomically.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    pub fn save(&self, folder: &Path) -> Result<(), StoreError> {
        let hub = |h: &HubAddress| HubEntry {
            address: h.address.clone(),
            url: h.url.clone(),
            public_key: hex(&h.public_key),
        };
        let file = AgentFile {
            agent: self.agent.to_string(),
            provider: self.provider.to_string(),
            cluster: self.cluster.hex(),
            cluster_alias: self.cluster_alias.map(|alias| alias.hex()),
            incarnation: self.incarnation.0,
            position: self.position,
            chain: hex(&self.chain),
            fallback_url: self.fallback_url.clone(),
            hub: self.hubs.iter().map(hub).collect(),
        };
        let path = folder.join(FILE);
        let text =
            toml::to_string(&file).map_err(|e| StoreError::Damaged { path: path.clone(), reason: e.to_string() })?;
        let temporary = folder.join(format!("{FILE}.tmp"));
        let write = || {
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(text.as_bytes())?;
            // Without this, the file could be empty after a power failure.
            file.sync_all()?;
            std::fs::rename(&temporary, &path)
        };
        write().map_err(|source| StoreError::Io { path: path.clone(), source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_of_release_0_3_can_be_read() {
        let folder = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/0.3"));
        let stored = Stored::load(folder).expect("load");
        assert_eq!((stored.agent, stored.position, stored.chain), (AgentId(37), 300, [7; 32]));
        assert_eq!(stored.hubs[0].public_key, [9; 32]);
        assert_eq!(epoch_file::load(folder), 4);
        let (_, crashed) = running_file::RunningFile::open(folder);
        assert_eq!(Vec::from_iter(crashed.iter().map(ToString::to_string)), ["j1842.17.2"]);
    }

    #[test]
    fn saved_files_can_be_loaded() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        assert!(matches!(Stored::load(folder.path()), Err(StoreError::NotEnrolled { .. })));
        let stored = Stored {
            cluster_alias: Some(Digest([4; 32])),
            agent: AgentId(37),
            provider: ProviderId(12),
            cluster: Digest([3; 32]),
            hubs: vec![HubAddress { address: "127.0.0.1:7401".into(), url: String::new(), public_key: [9; 32] }],
            fallback_url: Some("https://proxy".into()),
            incarnation: EventIndex(1_000_043),
            position: 300,
            chain: [7; 32],
        };
        stored.save(folder.path()).expect("save");
        assert_eq!(Stored::load(folder.path()).expect("load"), stored);
    }
}
