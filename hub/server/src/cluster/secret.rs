//! The secret that the nodes of a [declared](super::declared) cluster share.
//!
//! Two values are derived from the secret. The first is a key pair that every node can present in a TLS handshake,
//! which proves to a new node that it has reached a holder of the secret. Only then does the new node send the second
//! value, which proves that it holds the secret too. So a stranger who answers at a node's address learns nothing.
//!
//! The secret is needed only to found a cluster and to join it. Members know each other by their own keys, and neither
//! the log nor the data directory has the secret, so each node can be given a new one whenever it restarts.

use forge_event::Digest;
use forge_network::Identity;
use forge_protocol::message::Secret;
use forge_protocol::token::{decode_checked, encode_checked};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "fc_";

/// The list of nodes and the shared secret with which every node of a *declared* cluster is started. Such a cluster
/// forms by itself, without join tokens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Declaration {
    /// The address at which each node listens for its peers, as `HOST:PORT`.
    pub nodes: BTreeSet<String>,
    pub secret: ClusterSecret,
}

/// A cluster's secret. It is redacted in debug output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSecret {
    seed: [u8; 32],
    /// The credentials that are needed to found a new cluster. `None` if the secret was made for a cluster that exists
    /// already, so that it can be used only to join.
    pub founding: Option<Founding>,
}

/// What the first node needs to know about the credentials that were handed to clients and agents before the cluster
/// existed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    /// The REST CA's certificate and key, in PEM format.
    pub ca_pem: String,
    pub ca_key_pem: String,
    /// The digests of the first admin key and of the agents' token. No node sees the values themselves.
    pub admin_key: Digest,
    pub agent_token: Digest,
}

/// The text is not a cluster secret.
#[derive(Debug, thiserror::Error)]
#[error("the cluster secret is incomplete, or was not made by `forge hub secrets`; it cannot be chosen by hand")]
pub struct InvalidSecret;

impl ClusterSecret {
    /// Returns the secret with this `seed`, which must be random.
    pub fn new(seed: [u8; 32], founding: Option<Founding>) -> ClusterSecret {
        ClusterSecret { seed, founding }
    }

    /// Encodes the secret as the text that the operator gives to each node.
    pub fn encode(&self) -> String {
        encode_checked(PREFIX, self)
    }

    /// Returns the key pair with which a node proves that it has the secret, when it accepts a connection.
    pub fn identity(&self) -> Identity {
        Identity::from_seed(blake3::derive_key("forge-hub 2027 cluster secret identity v1", &self.seed))
    }

    /// Returns the value with which a node proves that it has the secret, when it has opened a connection.
    pub(crate) fn proof(&self) -> Secret {
        Secret(blake3::derive_key("forge-hub 2027 cluster secret proof v1", &self.seed))
    }

    /// Compares bytes with the [proof](Self::proof) in constant time.
    pub(super) fn is_proof(&self, bytes: &[u8]) -> bool {
        blake3::hash(bytes) == blake3::hash(&self.proof().0)
    }
}

impl FromStr for ClusterSecret {
    type Err = InvalidSecret;

    fn from_str(text: &str) -> Result<ClusterSecret, InvalidSecret> {
        decode_checked(PREFIX, text.trim()).or(Err(InvalidSecret))
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_generated_secret_is_accepted() {
        let secret = ClusterSecret::new([7; 32], None);
        let text = secret.encode();
        assert_eq!(format!("{text}\n").parse::<ClusterSecret>().ok(), Some(secret));
        let made_up = format!("fc_{}", "A".repeat(text.len() - PREFIX.len()));
        for wrong in ["", "changeme", "fc_changeme", &made_up, &text[..text.len() - 1]] {
            assert!(wrong.parse::<ClusterSecret>().is_err(), "{wrong}");
        }
    }
}
