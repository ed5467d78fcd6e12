//! `forge hub init` and `forge hub run`.

use super::ready::{self, Ready};
use super::signal;
use crate::commands::CommandResult;
use crate::fail::{Failure, OTHER, STORAGE_FAILED};
use crate::output::{self, Format};
use anyhow::{Context, Result};
use forge_hub::node::config::{AGENTS_PORT, ConfigError, Listen, NodeFile, PEERS_PORT, REST_PORT};
use forge_hub::node::data_folder::RecoveryAdvice;
use forge_hub::node::init::{self, Settings};
use forge_hub::node::{Node, NodeError, STORAGE_EXIT};
use forge_protocol::token::Token;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;

/// Addresses to listen on.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ListenFlags {
    /// Address for REST. Agents and other nodes get the next two ports; port 0 chooses free ones
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<SocketAddr>,
    /// Address for agents (QUIC, UDP)
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen_agents: Option<SocketAddr>,
    /// Address for other nodes (QUIC, UDP)
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen_peers: Option<SocketAddr>,
    /// Host name or address under which clients, agents and nodes reach this node
    #[arg(long, value_name = "HOST")]
    pub advertise: Option<String>,
}

impl ListenFlags {
    /// Applies the flags to `base`. With another port for REST, a second node on the machine needs other ports for the rest, too.
    pub fn apply_to(&self, base: Listen) -> Listen {
        let other = |given: Option<SocketAddr>, base: SocketAddr, distance: u16| {
            given.unwrap_or_else(|| match self.listen {
                Some(rest) if rest.port() == 0 => rest,
                Some(rest) => SocketAddr::new(rest.ip(), rest.port().checked_add(distance).unwrap_or(0)),
                None => base,
            })
        };
        Listen {
            rest: self.listen.unwrap_or(base.rest),
            agents: other(self.listen_agents, base.agents, AGENTS_PORT - REST_PORT),
            peers: other(self.listen_peers, base.peers, PEERS_PORT - REST_PORT),
        }
    }
}

/// Creates the data folder of a node; gives what `forge hub init` prints.
///
/// # Errors
/// [`init::InitError`], or an invalid token.
pub async fn init(
    data: &Path,
    cluster_name: &str,
    join: Option<&str>,
    flags: &ListenFlags,
    plain_rest: bool,
) -> Result<Value> {
    let settings =
        Settings { listen: flags.apply_to(Listen::default()), advertise: flags.advertise.clone(), plain_rest };
    let ca = data.join(forge_hub::ingress::CA_FILE);
    match join {
        None => {
            let founded = init::found(data, cluster_name, settings).await?;
            let (node, cluster) = (founded.node.to_string(), founded.cluster.to_string());
            let admin_key = data.join(init::ADMIN_KEY_FILE);
            Ok(json!({"node": node, "cluster": cluster, "data": data, "admin_key": admin_key, "ca": ca}))
        }
        Some(token) => {
            let token: Token = token.parse().context("reading the join token")?;
            let node = init::join(data, &token, settings).await?.to_string();
            Ok(json!({"node": node, "cluster": null, "data": data, "admin_key": null, "ca": ca}))
        }
    }
}

/// The node's settings, overridden by flags.
///
/// # Errors
/// If the folder has no readable settings.
pub fn settings(data: &Path, flags: &ListenFlags) -> Result<NodeFile> {
    let mut file = NodeFile::load(data)?;
    file.listen = flags.apply_to(file.listen);
    file.advertise = flags.advertise.clone().or(file.advertise);
    Ok(file)
}

/// Why a node did not start. If its data is damaged, the failure says what is safe and how to repair it.
pub fn not_started(error: anyhow::Error, node: &str, data: &Path) -> Failure {
    let advice = match error.downcast_ref::<NodeError>() {
        Some(known) => RecoveryAdvice::for_start_error(known, node, data),
        None => match error.downcast::<ConfigError>() {
            Ok(lost) => return not_started(NodeError::Config(lost).into(), node, data),
            Err(other) => return other.into(),
        },
    };
    let what = format!("{error:#}");
    match advice {
        Some(advice) => storage_failed(&what, &advice),
        None => error.into(),
    }
}

/// The failure for damaged or unusable storage.
pub fn storage_failed(what: &str, advice: &RecoveryAdvice) -> Failure {
    let (exit, code) =
        if advice.is_storage_failure { (STORAGE_FAILED, "storage-failed") } else { (OTHER, "storage-unusable") };
    let failure = Failure::new(exit, code, format!("{what}; {}", advice.safe));
    advice.fix.iter().fold(failure, |failure, fix| failure.with_fix(fix))
}

/// Runs a node until SIGTERM or SIGINT. Prints a line when REST is ready. Gives the exit code.
///
/// # Errors
/// If the node does not start.
pub async fn run(data: &Path, flags: &ListenFlags, output: Format) -> CommandResult {
    let shutdown = signal::shutdown().context("installing signal handlers").map_err(Failure::from)?;
    let file = settings(data, flags).map_err(|error| not_started(error, "NODE", data))?;
    let name = file.node.clone();
    let node = Node::start(data, file).await.map_err(|error| not_started(error.into(), &name, data))?;
    let line = Ready {
        context: node.name.clone(),
        urls: vec![node.url()],
        agents: vec![node.listen.agents.to_string()],
        ca: node.ca_pem.as_ref().map(|_| data.join(forge_hub::ingress::CA_FILE).display().to_string()),
        data: data.display().to_string(),
        node: Some(node.hub.node().to_string()),
        ..Ready::default()
    };
    if output.is_json() {
        ready::print(&line.to_json()).context("writing the ready line")?;
    } else {
        output::err(&format!(" node {}  REST {}  agents {}/udp", node.hub.node(), node.url(), node.listen.agents));
    }
    tokio::select! { biased;
        fault = node.fatal() => {
            storage_failed(&fault.to_string(), &node.recovery_advice()).print(output);
            Ok(STORAGE_EXIT)
        }
        () = shutdown => {
            node.drain().await;
            Ok(0)
        }
        () = node.removed() => {
            let removed = format!("{} was removed from its cluster and ends", node.hub.node());
            output::err(&format!("{removed}; you can delete its data folder"));
            node.drain().await;
            Ok(0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_node_on_a_machine_needs_one_flag() {
        let ports = |flags: &ListenFlags| {
            let Listen { rest, agents, peers } = flags.apply_to(Listen::default());
            [rest, agents, peers].map(|address| address.port())
        };
        let at = |port: u16| Some(SocketAddr::from(([127, 0, 0, 1], port)));
        assert_eq!(ports(&ListenFlags::default()), [7400, 7401, 7402]);
        assert_eq!(ports(&ListenFlags { listen: at(7600), ..ListenFlags::default() }), [7600, 7601, 7602]);
        assert_eq!(ports(&ListenFlags { listen: at(0), listen_peers: at(9), ..ListenFlags::default() }), [0, 0, 9]);
    }
}
