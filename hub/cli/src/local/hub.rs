//! `forge hub init` and `forge hub start`.

use super::address::{self, Watcher};
use super::installed::Program;
use super::ready::Ready;
use super::{signal, team};
use crate::terminal::fail::{CONFLICT, CommandResult, Failure, INTERRUPTED, OTHER, STORAGE_FAILED};
use crate::terminal::output::{self, Format};
use crate::terminal::{stdio, systemd};
use anyhow::{Context, Result};
use bytesize::ByteSize;
use forge_hub::budget::WorkMemory;
use forge_hub::cluster::secret::Declaration;
use forge_hub::ingress::CorsOrigin;
use forge_hub::node::certificates::CaFiles;
use forge_hub::node::config::{AGENTS_PORT, ConfigError, Listen, NodeFile, PEERS_PORT, REST_PORT, TlsConfig};
use forge_hub::node::data_dir::{self, RecoveryAdvice};
use forge_hub::node::init::{self, Settings};
use forge_hub::node::{Node, NodeError, STORAGE_EXIT};
use forge_protocol::token::Token;
use serde::Serialize;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tokio::signal::unix::Signal;

/// Listen address options.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ListenFlags {
    /// REST listen address; agents and peers use the next two ports (port 0 picks free ports)
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<SocketAddr>,
    /// Listen address for agents (QUIC over UDP)
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen_agents: Option<SocketAddr>,
    /// Listen address for other nodes (UDP and TCP)
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen_peers: Option<SocketAddr>,
    /// Host name or IP address at which others reach this node; with a port, agents and peers use the next two
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise: Option<String>,
    /// Address at which agents reach this node, if it differs from --advertise
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise_agents: Option<String>,
    /// Address at which other nodes reach this node, if it differs from --advertise
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise_peers: Option<String>,
}

/// Options for the certificate of the REST API.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct TlsFlags {
    /// Serve this certificate chain (PEM, leaf first) instead of issuing one; read again on SIGHUP
    #[arg(long, value_name = "FILE", requires = "tls_key", value_parser = absolute)]
    pub tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_parser = absolute)]
    pub tls_key: Option<PathBuf>,
    /// Another host name or IP address for the certificate, such as a load balancer's (repeatable)
    #[arg(long, value_name = "HOST")]
    pub tls_name: Vec<String>,
}

/// Makes a path absolute. It is stored in `node.toml`, so it must not depend on the working directory.
fn absolute(path: &str) -> std::io::Result<PathBuf> {
    std::path::absolute(path)
}

impl TlsFlags {
    pub fn apply_to(&self, base: TlsConfig) -> TlsConfig {
        TlsConfig {
            certificate: self.tls_cert.clone().or(base.certificate),
            key: self.tls_key.clone().or(base.key),
            names: [base.names, self.tls_name.clone()].concat(),
        }
    }
}

/// The options of `forge hub init` that configure the node.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct InitFlags {
    /// Serve REST without TLS (loopback addresses only)
    #[arg(long, conflicts_with = "tls_ca")]
    pub plain_rest: bool,
    #[command(flatten)]
    pub addresses: ListenFlags,
    #[command(flatten)]
    pub tls: TlsFlags,
    /// CA certificate (PEM) that clients and agents trust: the root of --tls-cert, or the CA of --tls-ca-key
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Issue certificates with this CA key (PKCS #8 PEM) instead of generating one; joining nodes receive a copy
    #[arg(long, value_name = "FILE", requires = "tls_ca")]
    pub tls_ca_key: Option<PathBuf>,
}

impl InitFlags {
    pub fn settings(&self) -> Settings {
        Settings {
            listen: self.addresses.apply_to(Listen::default()),
            advertise: self.addresses.advertise.clone(),
            follow_address: false,
            advertise_agents: self.addresses.advertise_agents.clone(),
            advertise_peers: self.addresses.advertise_peers.clone(),
            plain_rest: self.plain_rest,
            tls: self.tls.apply_to(TlsConfig::default()),
            ca: CaFiles { certificate: self.tls_ca.clone(), key: self.tls_ca_key.clone() },
        }
    }
}

/// The options of `forge hub start`, which take precedence over `node.toml`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct RunFlags {
    #[command(flatten)]
    pub addresses: ListenFlags,
    /// Extra address at which to look for the other nodes, if their addresses have changed (repeatable)
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    pub peer: Vec<String>,
    #[command(flatten)]
    pub tls: TlsFlags,
    /// Memory limit for the node's own computations (default: 1GiB)
    ///
    /// These are validating inputs, planning jobs, checking results, combining them into a job's result, and rebuilding
    /// past states from the log.
    #[arg(long, value_name = "SIZE", value_parser = work_memory)]
    pub work_memory: Option<WorkMemory>,
    #[command(flatten)]
    pub cors: CorsFlags,
    #[arg(skip)]
    pub declaration: Option<Declaration>,
}

/// The web pages that may call a node's REST API.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct CorsFlags {
    /// Let web pages from this origin call the REST API, as in https://app.example.org (repeatable)
    #[arg(long, value_name = "ORIGIN", value_delimiter = ',')]
    cors_origin: Vec<CorsOrigin>,
}

impl CorsFlags {
    /// Replaces the allowed CORS origins in a node's configuration, if `--cors-origin` was given.
    pub fn apply_to(&self, file: &mut NodeFile) {
        if !self.cors_origin.is_empty() {
            file.cors_origins.clone_from(&self.cors_origin);
        }
    }
}

impl ListenFlags {
    /// Applies the flags to `base`. `--listen` moves all three ports, so one flag is enough to run a second node on
    /// the same machine.
    pub fn apply_to(&self, base: Listen) -> Listen {
        let next_to_rest = |given: Option<SocketAddr>, base: SocketAddr, offset: u16| {
            given.unwrap_or_else(|| match self.listen {
                // Port 0 stands for any free port, so it gets no offset.
                Some(rest) if rest.port() == 0 => rest,
                Some(rest) => SocketAddr::new(rest.ip(), rest.port().checked_add(offset).unwrap_or(0)),
                None => base,
            })
        };
        Listen {
            rest: self.listen.unwrap_or(base.rest),
            agents: next_to_rest(self.listen_agents, base.agents, AGENTS_PORT - REST_PORT),
            peers: next_to_rest(self.listen_peers, base.peers, PEERS_PORT - REST_PORT),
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
    /// The cluster that was created. `None` if the node joins an existing one.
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
pub async fn init(data: &Path, cluster_name: &str, join: Option<&str>, settings: Settings) -> Result<Initialized> {
    let ca = data.join(data_dir::CA_FILE);
    match join {
        None => {
            let founded = init::found(data, cluster_name, settings).await?;
            let node = founded.node.to_string();
            let cluster = Some(founded.cluster.to_string());
            Ok(Initialized {
                node,
                cluster,
                data: data.into(),
                admin_key: Some(data.join(data_dir::ADMIN_KEY_FILE)),
                ca,
            })
        }
        Some(token) => {
            // Mark the directory as joining before the token is parsed, so that a later `forge hub start` does not
            // create a new hub here after a mistyped token.
            data_dir::begin_joining(data)?;
            let token: Token = token.parse().context("invalid join token")?;
            let node = init::join(data, &token, settings).await?.to_string();
            Ok(Initialized { node, cluster: None, data: data.into(), admin_key: None, ca })
        }
    }
}

/// Creates a new hub for one team, unless the directory `data` already contains a node. A new hub saves the addresses
/// from `flags` in its configuration, so they are removed from `flags`.
///
/// # Errors
/// Fails with [`init::InitError`], or if the port is in use.
pub async fn create_if_missing(data: &Path, flags: &mut RunFlags) -> Result<()> {
    if data_dir::holds_a_node(data) {
        return Ok(());
    }
    let mut addresses = std::mem::take(&mut flags.addresses);
    addresses.listen.get_or_insert(SocketAddr::from(([0, 0, 0, 0], REST_PORT)));
    team::create(data, InitFlags { addresses, ..InitFlags::default() }.settings()).await
}

/// Loads the node's configuration and applies the flags to it.
///
/// # Errors
/// Fails if the configuration file is missing or invalid.
pub fn settings(data: &Path, flags: &RunFlags) -> Result<NodeFile> {
    let mut file = NodeFile::load(data)?;
    file.listen = flags.addresses.apply_to(file.listen);
    file.advertise = flags.addresses.advertise.clone().or(file.advertise);
    file.follow_address &= flags.addresses.advertise.is_none();
    file.advertise_agents = flags.addresses.advertise_agents.clone().or(file.advertise_agents);
    file.advertise_peers = flags.addresses.advertise_peers.clone().or(file.advertise_peers);
    file.peers.extend_from_slice(&flags.peer);
    file.tls = flags.tls.apply_to(file.tls);
    flags.cors.apply_to(&mut file);
    file.declaration = flags.declaration.clone();
    file.limits.work_memory_bytes = flags.work_memory.or(file.limits.work_memory_bytes);
    Ok(file)
}

/// Converts a startup error into a failure, adding recovery advice if the node's data is damaged.
pub fn startup_failure(error: anyhow::Error, node: &str, data: &Path) -> Failure {
    let advice = match error.downcast_ref::<NodeError>() {
        Some(node_error) => RecoveryAdvice::for_start_error(node_error, node, data),
        None => match error.downcast::<ConfigError>() {
            // The advice is looked up by `NodeError`, so wrap the error and start again.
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
        if advice.is_storage_failure { (STORAGE_FAILED, "storage_failed") } else { (OTHER, "storage_unusable") };
    let failure = Failure::new(exit, code, format!("{what}; {}", advice.safe));
    advice.fix.iter().fold(failure, |failure, fix| failure.with_fix(fix))
}

/// Runs a node until SIGTERM or SIGINT, and returns the exit code. Once the REST API is ready, it prints the node's
/// addresses. If `is_for_team` is set, it prints how to add machines and colleagues instead.
///
/// # Errors
/// Fails if the node cannot start, or the cluster refuses it.
pub async fn run(data: &Path, flags: &RunFlags, output: Format, is_for_team: bool) -> CommandResult {
    let mut shutdown = std::pin::pin!(signal::shutdown().context("installing signal handlers")?);
    let hangups = signal::hangups().context("installing signal handlers")?;
    let file = settings(data, flags).map_err(|error| startup_failure(error, "NODE", data))?;
    let name = file.node.clone();
    let program = Program::locate()?;
    let mut watcher = Watcher::new(file);
    let start = async {
        address::wait_for(watcher.file.listen).await;
        watcher.check(data);
        Node::start_upgradable(data, watcher.file.clone(), Some(program.clone())).await
    };
    let node = tokio::select! { biased;
        // A signal during startup exits at once: replaying a long log takes a while, and there are no requests to drain
        // yet.
        () = &mut shutdown => exit_now(0),
        node = start => node.map_err(|error| startup_failure(error.into(), &name, data))?,
    };
    if node.is_removed_before_sync().await {
        print_removal(&node);
        node.drain().await;
        return Ok(0);
    }
    let set_up = tokio::select! {
        biased;
        () = &mut shutdown, if is_for_team => exit_now(0),
        set_up = team::set_up(data, node.listen.rest, node.url()), if is_for_team => set_up?,
        else => None,
    };
    let ready = Ready {
        context: set_up.as_ref().map_or(&node.name, |set_up| &set_up.context).clone(),
        agent_command: set_up.as_ref().map(|set_up| set_up.agent_command.clone()),
        url: node.url(),
        urls: vec![node.url()],
        agents: vec![node.listen.agents.to_string()],
        ca: Some(data.join(data_dir::CA_FILE).display().to_string()),
        data: data.display().to_string(),
        node: Some(node.hub.node().to_string()),
        ..Ready::new()
    };
    systemd::set_status(systemd::READY);
    if output.is_json() {
        output::json(&ready);
    } else if is_for_team {
        team::print_banner(&ready.url, data, set_up.as_ref());
    } else {
        output::err(&format!(" node {}  REST {}  agents {}/udp", node.hub.node(), node.url(), node.listen.agents));
    }

    let mut is_removed = false;
    let mut is_upgrading = false;
    tokio::select! { biased;
        fault = node.fatal() => {
            storage_failed(&fault.to_string(), &node.recovery_advice()).print(output);
            return Ok(STORAGE_EXIT);
        }
        refusal = node.refused() => {
            let failure = Failure::new(CONFLICT, refusal.code(), refusal.to_string());
            return Err(refusal.fixes().into_iter().fold(failure, Failure::with_fix));
        }
        () = shutdown => tracing::info!("shutting down; send the signal again to exit immediately"),
        () = node.removed() => {
            is_removed = true;
            print_removal(&node);
        }
        () = node.ready_to_switch() => {
            is_upgrading = true;
            tracing::info!("restarting with the new release");
        }
        never = keep_current(&node, data, flags, watcher, hangups) => match never {},
    }
    let second_signal = signal::shutdown().context("installing signal handlers")?;
    tokio::select! { biased;
        // A second signal skips the drain and exits at once. A node that was removed from the cluster began to drain
        // without any signal, so one signal does not cut its drain short.
        () = second_signal, if !is_removed => exit_now(INTERRUPTED),
        () = node.drain() => tracing::info!("stopped"),
    }
    if is_upgrading { Err(program.exec()) } else { Ok(0) }
}

fn print_removal(node: &Node) {
    let id = node.hub.node();
    output::err(&format!("{id} was removed from the cluster; shutting down (its data can be deleted)"));
}

/// Keeps a running node up to date with the machine's address and, at each SIGHUP, with its certificates.
async fn keep_current(
    node: &Node,
    data: &Path,
    flags: &RunFlags,
    mut watcher: Watcher,
    mut hangups: Signal,
) -> Infallible {
    let reload = || -> Result<Watcher> {
        let mut watcher = Watcher::new(settings(data, flags)?);
        watcher.check(data);
        node.reload(watcher.file.clone())?;
        Ok(watcher)
    };
    loop {
        tokio::select! { biased;
            Some(()) = hangups.recv() => match reload() {
                Ok(reloaded) => {
                    watcher = reloaded;
                    tracing::info!("reloaded certificates");
                }
                Err(error) => tracing::error!("failed to reload certificates; keeping the current ones: {error:#}"),
            },
            () = tokio::time::sleep(address::CHECK_INTERVAL) => {
                if watcher.check(data) && let Err(error) = node.reload(watcher.file.clone()) {
                    let error = anyhow::Error::from(error);
                    tracing::error!("failed to advertise the new address; send SIGHUP to try again: {error:#}");
                }
            }
        }
    }
}

/// Exits without waiting for any task or thread. Like a crash, this loses nothing that was acknowledged.
fn exit_now(code: u8) -> ! {
    stdio::flush();
    std::process::exit(code.into())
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
