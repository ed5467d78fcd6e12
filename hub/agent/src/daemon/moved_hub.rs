//! Finding a hub that has moved, or that was restored from a backup at another address.
//!
//! The agent trusts a hub for its key, not for its address, so any known key is good at any address.

use super::fleet::{DialError, Fleet};
use forge_event::digest::unhex;
use forge_network::Identity;
use forge_protocol::{ALPN_AGENT, HubAddress};
use quinn::{Connection, ConnectionError};
use std::collections::BTreeSet;
use std::str::FromStr;

/// A hub address supplied by the agent's owner, written `HOST:PORT` or `HOST:PORT/KEY`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MovedHub {
    address: String,
    /// Needed only if the agent does not know the node.
    public_key: Option<[u8; 32]>,
}

impl FromStr for MovedHub {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<MovedHub, &'static str> {
        const ADDRESS: &str = "expected a node's UDP address for agents, such as hub.example.org:7401";
        let (address, key) = text.split_once('/').map_or((text, None), |(address, key)| (address, Some(key)));
        let is_valid = |(host, port): &(&str, &str)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0);
        address.rsplit_once(':').filter(is_valid).ok_or(ADDRESS)?;
        let public_key = key.map(|key| unhex(key).ok_or("expected 64 hex digits after `/`")).transpose()?;
        Ok(MovedHub { address: address.into(), public_key })
    }
}

impl MovedHub {
    /// Puts this hub at the front of `known`: with its own key, or else with each of theirs.
    pub(crate) fn add_to(&self, known: &mut Vec<HubAddress>) {
        let keys = self.public_key.map_or_else(|| keys_of(known), |key| BTreeSet::from([key]));
        known.retain(|other| other.address != self.address || !keys.contains(&other.public_key));
        let hubs = keys.into_iter().map(|public_key| HubAddress { address: self.address.clone(), public_key });
        known.splice(..0, hubs);
    }
}

fn keys_of(hubs: &[HubAddress]) -> BTreeSet<[u8; 32]> {
    hubs.iter().map(|hub| hub.public_key).collect()
}

impl Fleet {
    /// Opens a session's connection to `hub`. If the node there has another key, tries those of the `known` hubs.
    pub(crate) async fn connect_to_known(
        &self,
        key: &Identity,
        hub: &HubAddress,
        known: &[HubAddress],
    ) -> Result<Connection, DialError> {
        let mut dialled = self.connect(key, ALPN_AGENT, hub).await;
        for public_key in keys_of(known).into_iter().filter(|other| *other != hub.public_key) {
            if !matches!(dialled, Err(DialError::Connection { source: ConnectionError::TransportError(_), .. })) {
                break;
            }
            dialled = self.connect(key, ALPN_AGENT, &HubAddress { address: hub.address.clone(), public_key }).await;
        }
        dialled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_needs_a_port_and_may_have_a_key() {
        let key = |text: &str| text.parse::<MovedHub>().map(|hub| hub.public_key).ok();
        assert_eq!(key("[::1]:7401"), Some(None));
        assert_eq!(key(&format!("hub:7401/{}", "07".repeat(32))), Some(Some([7; 32])));
        assert_eq!(["hub", ":7401", "https://hub:7400", "hub:7401/07"].map(key), [None; 4]);
    }
}
