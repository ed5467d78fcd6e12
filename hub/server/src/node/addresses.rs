//! Works out and validates the addresses at which others reach a node.

use super::config::{AGENTS_PORT, Listen, PEERS_PORT, REST_PORT};
use forge_event::Addresses;
use rustls::pki_types::DnsName;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

/// An address in the configuration that cannot work.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AddressError {
    #[error(
        "`{0}` is not a valid address; expected HOST or HOST:PORT, such as hub1.example.org, 10.0.0.7:443 or \
         [2001:db8::7]:443"
    )]
    Malformed(String),
    #[error(
        "`{0}` is a wildcard or multicast address, to which nobody can connect; use this machine's name or address"
    )]
    Wildcard(String),
    #[error(
        "the node listens on the wildcard address {0}, so others cannot tell how to reach it; add `--advertise HOST` \
         with this machine's name or address"
    )]
    NotAdvertised(SocketAddr),
    #[error(
        "the port of `{0}` is too high, because agents and other nodes use the next two ports; choose a port below \
         65534"
    )]
    NoRoom(String),
    #[error("agents and other nodes cannot share the UDP address {0}; give each its own port")]
    SharedPort(String),
    #[error("cannot serve REST on {0} without TLS: plain HTTP is only allowed on loopback addresses")]
    PlainBeyondLoopback(SocketAddr),
}

/// A host name or IP address, with an optional port. IPv6 addresses need brackets only before a port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostPort {
    /// The host name or IP address, without the brackets of an IPv6 address.
    pub host: String,
    pub port: Option<u16>,
}

impl FromStr for HostPort {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<HostPort, AddressError> {
        let malformed = || AddressError::Malformed(text.into());
        let (host, port) = match text.rsplit_once(':') {
            // The last colon starts a port, unless it is part of an IPv6 address.
            Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
                (host, Some(port.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(malformed)?))
            }
            _ => (text, None),
        };
        let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        let host = match bare.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(ip) if ip.is_unspecified() || ip.is_multicast() => return Err(AddressError::Wildcard(text.into())),
            Ok(ip) => ip.to_string(),
            Err(_) => DnsName::try_from(host).map(|_| host.to_ascii_lowercase()).map_err(|_| malformed())?,
        };
        Ok(HostPort { host, port })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (open, close) = if self.host.contains(':') { ("[", "]") } else { ("", "") };
        write!(f, "{open}{}{close}", self.host)?;
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

impl HostPort {
    /// Formats this as `HOST:PORT`, using `port` unless it has its own.
    pub fn with_default_port(&self, port: u16) -> String {
        HostPort { host: self.host.clone(), port: self.port.or(Some(port)) }.to_string()
    }
}

/// Returns the addresses to publish, given what is advertised for REST, for agents and for peers.
///
/// The addresses for agents and peers default to the host that is advertised for REST. If the REST address includes a
/// port, agents and peers get the next two ports. Otherwise they get the ports on which the node listens for them.
///
/// # Errors
/// [`AddressError`].
pub(super) fn published(listen: Listen, advertised: [Option<&str>; 3]) -> Result<Addresses, AddressError> {
    let [rest, agents, peers] = advertised.map(|text| text.map(HostPort::from_str).transpose());
    let rest = rest?;
    let address = |explicit: Option<HostPort>, bound: SocketAddr, offset: u16| match (explicit, &rest) {
        (Some(explicit), _) => Ok(explicit.with_default_port(bound.port())),
        (None, Some(rest)) => {
            let port = match rest.port {
                Some(port) => port.checked_add(offset).ok_or_else(|| AddressError::NoRoom(rest.to_string()))?,
                None => bound.port(),
            };
            Ok(HostPort { host: rest.host.clone(), port: Some(port) }.to_string())
        }
        (None, None) if bound.ip().is_unspecified() => Err(AddressError::NotAdvertised(bound)),
        (None, None) => Ok(bound.to_string()),
    };
    let addresses = Addresses {
        rest: address(None, listen.rest, 0)?,
        agents: address(agents?, listen.agents, AGENTS_PORT - REST_PORT)?,
        peers: address(peers?, listen.peers, PEERS_PORT - REST_PORT)?,
    };
    match listen.agents.port() {
        // Port 0 lets the system choose a free port, so there can be no conflict.
        0 => Ok(addresses),
        _ if listen.agents == listen.peers => Err(AddressError::SharedPort(listen.agents.to_string())),
        _ if addresses.agents == addresses.peers => Err(AddressError::SharedPort(addresses.agents)),
        _ => Ok(addresses),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(ip: &str, advertised: [Option<&str>; 3]) -> Result<String, AddressError> {
        let at = |port| SocketAddr::new(ip.parse().expect("an IP address"), port);
        let listen = Listen { rest: at(7400), agents: at(7401), peers: at(7402) };
        published(listen, advertised).map(|Addresses { rest, agents, peers }| format!("{rest} {agents} {peers}"))
    }

    #[test]
    fn advertised_addresses_are_normalised() {
        for (advertised, expected) in [
            ([Some("::1"), None, None], "[::1]:7400 [::1]:7401 [::1]:7402"),
            ([Some("[::1]"), None, None], "[::1]:7400 [::1]:7401 [::1]:7402"),
            ([Some("[2001:DB8::7]:443"), None, None], "[2001:db8::7]:443 [2001:db8::7]:444 [2001:db8::7]:445"),
            ([Some("Hub.example"), None, None], "hub.example:7400 hub.example:7401 hub.example:7402"),
            ([Some("hub:443"), Some("hub:31000"), Some("10.0.0.7")], "hub:443 hub:31000 10.0.0.7:7402"),
        ] {
            assert_eq!(on("::", advertised).as_deref(), Ok(expected));
        }
        assert_eq!(on("::1", [None; 3]).as_deref(), Ok("[::1]:7400 [::1]:7401 [::1]:7402"));
    }

    #[test]
    fn unusable_addresses_are_rejected() {
        let of = |text| on("0.0.0.0", [Some(text), None, None]);
        for text in ["", "https://hub", "hub/", "hub:0", "hub:70000", "a b", "*", "[hub]", "[::1", "fe80::1%eth0"] {
            assert_eq!(of(text), Err(AddressError::Malformed(text.into())));
        }
        for text in ["0.0.0.0", "::", "[::]:7400", "224.0.0.1"] {
            assert_eq!(of(text), Err(AddressError::Wildcard(text.into())));
        }
        assert_eq!(of("hub:65535"), Err(AddressError::NoRoom("hub:65535".into())));
        assert_eq!(on("::", [Some("hub"), Some("hub:7402"), None]), Err(AddressError::SharedPort("hub:7402".into())));
        let unadvertised = on("0.0.0.0", [None; 3]);
        assert!(matches!(unadvertised, Err(AddressError::NotAdvertised(_))), "{unadvertised:?}");
    }
}
