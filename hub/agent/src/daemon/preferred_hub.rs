//! A hub address that the agent's owner supplies because the cluster does not advertise it, such as the address of a
//! reverse proxy, or of a hub that has moved or was restored.
//!
//! The agent authenticates a node by its public key, not by its address, so it accepts any key that it knows at any
//! address.

use forge_event::digest::unhex;
use forge_protocol::HubAddress;
use std::str::FromStr;

/// A hub address supplied by the agent's owner, written `HOST:PORT` or `https://HOST[:PORT]`, and optionally `/KEY`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PreferredHub {
    /// The hub's `HOST:PORT`. Empty if the hub was given as a `url`.
    address: String,
    url: String,
    /// The node's public key, which is needed only if the agent does not know the node yet.
    public_key: Option<[u8; 32]>,
}

impl FromStr for PreferredHub {
    type Err = &'static str;

    /// Parses a URL or a `host:port`, optionally followed by `/` and the node's public key in hex.
    fn from_str(text: &str) -> Result<PreferredHub, &'static str> {
        const INVALID_ADDRESS: &str =
            "expected a URL such as https://hub.example.org, or a UDP address such as hub.example.org:7401";
        let (place, public_key) = if let Some((place, key)) = text.rsplit_once('/')
            && let Some(key) = unhex(key)
        {
            (place, Some(key))
        } else {
            (text.trim_end_matches('/'), None)
        };
        if place.contains("://") {
            if !reqwest::Url::parse(place).is_ok_and(|url| matches!(url.scheme(), "https" | "http")) {
                return Err(INVALID_ADDRESS);
            }
            return Ok(PreferredHub { address: String::new(), url: place.into(), public_key });
        }
        if place.contains('/') {
            return Err("expected 64 hex digits after `/`, which are the node's public key");
        }
        let (host, port) = place.rsplit_once(':').ok_or(INVALID_ADDRESS)?;
        if host.is_empty() || !port.parse::<u16>().is_ok_and(|port| port > 0) {
            return Err(INVALID_ADDRESS);
        }
        Ok(PreferredHub { address: place.into(), url: String::new(), public_key })
    }
}

impl PreferredHub {
    pub(crate) fn is(&self, hub: &HubAddress) -> bool {
        (&hub.address, &hub.url) == (&self.address, &self.url)
    }

    pub(crate) fn url(&self) -> Option<String> {
        if self.url.is_empty() { None } else { Some(self.url.clone()) }
    }

    /// Puts this hub at the front of `hubs`, which is not empty.
    pub(crate) fn add_to(&self, hubs: &mut Vec<HubAddress>) {
        let public_key = self.public_key.unwrap_or(hubs[0].public_key);
        hubs.retain(|hub| !self.is(hub));
        hubs.insert(0, HubAddress { address: self.address.clone(), url: self.url.clone(), public_key });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_needs_a_port_or_a_scheme_and_may_have_a_key() {
        let key = |text: &str| text.parse::<PreferredHub>().map(|hub| hub.public_key).ok();
        for place in ["[::1]:7401", "https://hub", "https://hub:7400/forge"] {
            assert_eq!(key(place), Some(None));
            assert_eq!(key(&format!("{place}/{}", "07".repeat(32))), Some(Some([7; 32])));
        }
        assert_eq!(["hub", ":7401", "ftp://hub:7400", "hub:7401/07"].map(key), [None; 4]);
    }
}
