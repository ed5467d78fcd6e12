//! Handles changes of a node's IP address: the machine may get it only after the node has started, get a different one,
//! or lose it.

use crate::terminal::{output, systemd};
use forge_hub::node::addresses::HostPort;
use forge_hub::node::config::{Listen, NodeFile};
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

/// How often a node looks at this machine's addresses.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// An address outside every local network (RFC 5737).
const ELSEWHERE: &str = "192.0.2.1:9";

/// This machine's addresses, other than loopback and link-local ones.
pub struct Network {
    /// The address on the default route.
    routed: Option<IpAddr>,
    all: Vec<IpAddr>,
}

impl Network {
    /// Finds this machine's usable IP addresses, and the one that its default route uses.
    pub fn detect() -> Network {
        // Connecting a UDP socket sends nothing, but makes the kernel pick the local address of the default route.
        let socket = UdpSocket::bind("0.0.0.0:0");
        let routed = socket.and_then(|socket| socket.connect(ELSEWHERE).and_then(|()| socket.local_addr()));
        let routed = routed.ok().map(|address| address.ip()).filter(|ip| !ip.is_loopback() && !ip.is_unspecified());
        let interfaces = if_addrs::get_if_addrs().unwrap_or_default().into_iter();
        let usable = interfaces.filter(|interface| !interface.is_loopback() && !interface.is_link_local());
        Network { routed, all: usable.map(|interface| interface.ip()).collect() }
    }

    /// Returns the IP address that the node should advertise. That is the `usual` one for as long as the machine has
    /// it, so that connecting to a VPN does not change the hub's address. Otherwise, it is the address on the default
    /// route, or else the first IPv4 address.
    pub fn choose(&self, usual: Option<IpAddr>) -> Option<IpAddr> {
        if usual.is_some_and(|ip| self.all.contains(&ip)) {
            return usual;
        }
        self.routed.or_else(|| self.all.iter().copied().find(IpAddr::is_ipv4))
    }

    /// Says that this machine lacks an address, and which `flag` selects another.
    fn describe_missing(&self, ip: IpAddr, flag: &str) -> String {
        let others = if self.all.is_empty() { "none".into() } else { output::join(&self.all, ", ", IpAddr::to_string) };
        format!(
            "waiting for the address {ip}, which this machine does not have (it has {others}); if the address has \
             changed, start the hub with `{flag}`"
        )
    }
}

/// Waits until this machine has the addresses that a node is to listen on.
pub async fn wait_for(listen: Listen) {
    for ip in [listen.rest, listen.agents, listen.peers].map(|address| address.ip()) {
        let mut last_message = String::new();
        while UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable) {
            let message = Network::detect().describe_missing(ip, &listen_flag(listen));
            if message != last_message {
                tracing::warn!("{message}");
                systemd::set_status(&message);
                last_message = message;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

fn listen_flag(listen: Listen) -> String {
    format!("--listen ADDRESS:{}", listen.rest.port())
}

/// Watches a node's IP address. A detected address is updated when the machine's changes; a configured one is only
/// reported if it disappears.
pub struct Watcher {
    /// The node's configuration, with the address that it should advertise now.
    pub file: NodeFile,
    /// The advertised address that is saved in `node.toml`, if the node updates its address when the machine's changes.
    /// `None` if the node's address is fixed.
    usual: Option<IpAddr>,
    /// Whether the machine has the node's address. `None` if it never had, which is normal behind NAT.
    is_present: Option<bool>,
}

impl Watcher {
    /// Starts to watch a node's address. The advertised address follows changes of the machine's only if the node
    /// listens on all addresses and issues its own certificate.
    pub fn new(mut file: NodeFile) -> Watcher {
        let follows = file.follow_address && file.listen.rest.ip().is_unspecified() && file.tls.certificate.is_none();
        let usual = match &file.advertise {
            Some(host) if follows => host.parse::<IpAddr>().ok(),
            _ => None,
        };
        let host = forge_agent::machine::host_name();
        // Add the host name to the certificate. Enrolment tokens contain it, so agents that can resolve it still reach
        // the hub after its IP address has changed.
        if usual.is_some() && host.parse::<HostPort>().is_ok() {
            file.tls.names.push(host);
        }
        Watcher { file, usual, is_present: usual.map(|_| true) }
    }

    /// Returns the IP address that the node depends on, and the flag that changes it.
    fn address(&self) -> Option<(IpAddr, String)> {
        let listen = self.file.listen;
        if !listen.rest.ip().is_unspecified() {
            return Some((listen.rest.ip(), listen_flag(listen)));
        }
        let advertised: HostPort = self.file.advertise.as_ref()?.parse().ok()?;
        Some((advertised.host.parse().ok()?, "--advertise HOST".into()))
    }

    /// Checks whether this machine's address has changed, gone or returned, and logs it. Returns whether the node in
    /// `data` has a new address to advertise.
    pub fn check(&mut self, data: &Path) -> bool {
        let Some((old, flag)) = self.address() else { return false };
        let network = Network::detect();
        // `usual` is set only if the node follows changes of the machine's address. Otherwise it keeps the old one.
        let current = self.usual.and(network.choose(self.usual)).unwrap_or(old);
        if current != old {
            self.file.advertise = Some(current.to_string());
            tracing::warn!(
                "this machine's address has changed from {old} to {current}, which the hub now advertises\n  \
                 colleagues run `forge context set --url https://{current}:{}`\n  agents that do not reconnect need a \
                 new command from `forge invite --agent`",
                self.file.listen.rest.port()
            );
        }
        // Save a new address only if it is on the default route. Any other may belong to a container bridge that was
        // chosen only because the real network is down.
        if self.usual.is_some_and(|usual| usual != current) && network.routed == Some(current) {
            self.usual = Some(current);
            let advertise = self.file.advertise.clone();
            if let Err(error) = NodeFile::load(data).and_then(|file| NodeFile { advertise, ..file }.save(data)) {
                tracing::warn!(%error, "failed to save the new address");
            }
        }
        let is_present = network.all.contains(&current) || network.routed == Some(current);
        match (self.is_present, is_present) {
            // The machine has never had this address, which may be a NAT's, so its absence is not worth a warning.
            (None, false) => return false,
            (Some(true), false) if self.usual.is_some() => {
                tracing::warn!("this machine has no network address; others can reach the hub once it has one");
            }
            (Some(true), false) => tracing::warn!("{}", network.describe_missing(current, &flag)),
            (Some(false), true) if current == old => tracing::warn!("this machine has the address {current} again"),
            _ => {}
        }
        self.is_present = Some(is_present);
        current != old
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hub_moves_only_when_its_address_is_gone() {
        let [usual, bridge, other] = [[10, 9, 0, 5], [172, 17, 0, 1], [10, 9, 0, 77]].map(IpAddr::from);
        let choice = |routed, all: &[IpAddr]| Network { routed, all: all.into() }.choose(Some(usual));
        assert_eq!(choice(Some(other), &[other, usual]), Some(usual));
        assert_eq!(choice(Some(other), &[bridge, other]), Some(other));
        assert_eq!(choice(None, &[other]), Some(other));
        assert_eq!(choice(None, &[]), None);
    }
}
