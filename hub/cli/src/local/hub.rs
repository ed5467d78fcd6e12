//! `forge hub init` and `forge hub run`.

use super::ready::Ready;
use super::signal;
use crate::commands::CommandResult;
use crate::fail::{Failure, OTHER, STORAGE_FAILED};
use crate::output::{self, Format};
use anyhow::{Context, Result};
use bytesize::ByteSize;
use forge_hub::budget::WorkMemory;
use forge_hub::node::config::{AGENTS_PORT, ConfigError, Listen, NodeFile, PEERS_PORT, REST_PORT};
use forge_hub::node::data_dir::{self, RecoveryAdvice};
use forge_hub::node::init::{self, Settings};
use forge_hub::node::{Node, NodeError, STORAGE_EXIT};
use forge_protocol::token::Token;
use serde::Serialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Listen address options.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ListenFlags {
    /// REST listen address; agents and peers use the next two ports (port 0 picks free ports)
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<SocketAddr>,
    /// Listen address for agents (QUIC over UDP)
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen_agents: Option<SocketAddr>,
    /// Listen address for other nodes (QUIC over UDP)
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen_peers: Option<SocketAddr>,
    /// Host name or IP address at which clients, agents and other nodes can reach this node
    #[arg(long, value_name = "HOST")]
    pub advertise: Option<String>,
}

impl ListenFlags {
    /// Applies the flags to `base`. `--listen` moves all three ports, so one flag is enough to run a second node on
    /// the same machine.
    pub fn apply_to(&self, base: Listen) -> Listen {
        let other = |given: Option<SocketAddr>, base: SocketAddr, offset: u16| {
            given.unwrap_or_else(|| match self.listen {
                Some(rest) if rest.port() == 0 => rest,
                Some(rest) => SocketAddr::new(rest.ip(), rest.port().checked_add(offset).unwrap_or(0)),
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

/// Parses `--work-memory`.
///
/// # Errors
/// If it is not a size, or out of range.
pub fn work_memory(text: &str) -> Result<WorkMemory, &'static str> {
    text.parse::<ByteSize>().map_err(|_| "expected a size such as 4GiB")?.as_u64().try_into()
}

/// The output of `forge hub init`.
#[derive(Serialize)]
pub struct Initialized {
    pub node: String,
    /// Set only for a new cluster.
    pub cluster: Option<String>,
    pub data: PathBuf,
    /// Path to the admin key. Set only for a new cluster.
    pub admin_key: Option<PathBuf>,
    pub ca: PathBuf,
}

/// Initializes the data directory of a node, either for a new cluster or to `join` an existing one.
///
/// # Errors
/// Fails with [`init::InitError`], or if the join token is malformed.
pub async fn init(
    data: &Path,
    cluster_name: &str,
    join: Option<&str>,
    flags: &ListenFlags,
    plain_rest: bool,
) -> Result<Initialized> {
    let settings =
        Settings { listen: flags.apply_to(Listen::default()), advertise: flags.advertise.clone(), plain_rest };
    let ca = data.join(data_dir::CA_FILE);
    match join {
        None => {
            let founded = init::found(data, cluster_name, settings).await?;
            let (node, cluster) = (founded.node.to_string(), Some(founded.cluster.to_string()));
            Ok(Initialized {
                node,
                cluster,
                data: data.into(),
                admin_key: Some(data.join(data_dir::ADMIN_KEY_FILE)),
                ca,
            })
        }
        Some(token) => {
            let token: Token = token.parse().context("invalid join token")?;
            let node = init::join(data, &token, settings).await?.to_string();
            Ok(Initialized { node, cluster: None, data: data.into(), admin_key: None, ca })
        }
    }
}

/// Loads the node's configuration and applies the flags to it.
///
/// # Errors
/// Fails if the configuration file is missing or invalid.
pub fn settings(data: &Path, flags: &ListenFlags) -> Result<NodeFile> {
    let mut file = NodeFile::load(data)?;
    file.listen = flags.apply_to(file.listen);
    file.advertise = flags.advertise.clone().or(file.advertise);
    Ok(file)
}

/// Converts a startup error into a failure, adding recovery advice if the node's data is damaged.
pub fn startup_failure(error: anyhow::Error, node: &str, data: &Path) -> Failure {
    let advice = match error.downcast_ref::<NodeError>() {
        Some(known) => RecoveryAdvice::for_start_error(known, node, data),
        None => match error.downcast::<ConfigError>() {
            Ok(config) => return startup_failure(NodeError::Config(config).into(), node, data),
            Err(other) => return other.into(),
        },
    };
    let what = format!("{error:#}");
    match advice {
        Some(advice) => storage_failed(&what, &advice),
        None => error.into(),
    }
}

/// Builds the failure for damaged or unusable storage.
pub fn storage_failed(what: &str, advice: &RecoveryAdvice) -> Failure {
    let (exit, code) =
        if advice.is_storage_failure { (STORAGE_FAILED, "storage-failed") } else { (OTHER, "storage-unusable") };
    let failure = Failure::new(exit, code, format!("{what}; {}", advice.safe));
    advice.fix.iter().fold(failure, |failure, fix| failure.with_fix(fix))
}

/// Runs a node until SIGTERM or SIGINT, and returns the exit code. Prints a line once REST is ready.
///
/// # Errors
/// Fails if the node cannot start.
pub async fn run(data: &Path, flags: &ListenFlags, work_memory: Option<WorkMemory>, output: Format) -> CommandResult {
    let shutdown = signal::shutdown().context("installing signal handlers").map_err(Failure::from)?;
    let mut file = settings(data, flags).map_err(|error| startup_failure(error, "NODE", data))?;
    file.limits.work_memory_bytes = work_memory.or(file.limits.work_memory_bytes);
    let name = file.node.clone();
    let node = Node::start(data, file).await.map_err(|error| startup_failure(error.into(), &name, data))?;
    let line = Ready {
        context: node.name.clone(),
        url: node.url(),
        urls: vec![node.url()],
        agents: vec![node.listen.agents.to_string()],
        ca: node.ca_pem.as_ref().map(|_| data.join(data_dir::CA_FILE).display().to_string()),
        data: data.display().to_string(),
        node: Some(node.hub.node().to_string()),
        ..Ready::new()
    };
    if output.is_json() {
        output::json(&line);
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
            let id = node.hub.node();
            output::err(&format!("{id} was removed from the cluster; shutting down (its data can be deleted)"));
            node.drain().await;
            Ok(0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_flag_moves_all_three_ports() {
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
