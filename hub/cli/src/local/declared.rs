//! `forge hub secrets`, and the options with which `forge hub start` runs a node of a *declared* cluster: one that
//! forms by itself, because every node is given the names of all nodes and a shared secret.

use super::hub::{InitFlags, RunFlags};
use super::signal;
use crate::arguments::global::Global;
use crate::session::contexts::Contexts;
use crate::session::invitation::Invitation;
use crate::terminal::fail::{CONFLICT, CommandResult, Failure};
use crate::terminal::output::{self, Column, field};
use anyhow::Context;
use forge_hub::cluster::secret::ClusterSecret;
use forge_hub::node::config::REST_PORT;
use forge_hub::node::data_dir::{ADMIN_KEY_FILE, CA_FILE, write_private};
use forge_hub::node::declared::{self, CLUSTER_NAME, NodeName, NodeNames, Secrets};
use forge_projections::genesis::DEFAULT_PROJECT;
use serde::Serialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

const SECRET_VARIABLE: &str = "FORGE_CLUSTER_SECRET";
const NODES_FILE: &str = "nodes.env";
const AGENTS_FILE: &str = "agents.env";
const HEADING: &str = "Declared cluster";

pub const SECRETS_HELP: &str = "\
It needs no running hub, and writes these files:
  nodes.env    the variables for `forge hub start`: the names and the cluster's secret
  agents.env   the variable for `forge agent run`: a token for any number of machines
  admin.key    the first admin key, which is also saved as your current context
  ca.pem       the certificate with which clients recognise the hub

The context uses the nodes' names, unless --url gives another address, such as a load balancer's.

Examples:
  forge hub secrets secrets --nodes hub1,hub2,hub3
  forge hub secrets secrets --nodes hub1,hub2,hub3 --url https://localhost:7400
  forge hub secrets secrets --nodes hub1,hub2,hub3 --existing      then restart one node at a time";

/// The options of `forge hub start` for a cluster that forms by itself: the names of all nodes, and their shared
/// secret.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct DeclaredFlags {
    /// Comma-separated names of all nodes, including this one, as HOST or HOST:PORT
    #[arg(long, env = "FORGE_NODES", value_name = "NAMES", help_heading = HEADING)]
    nodes: Option<NodeNames>,
    /// File with the cluster's secret, such as nodes.env; or set FORGE_CLUSTER_SECRET to the secret itself
    #[arg(long, env = "FORGE_CLUSTER_SECRET_FILE", value_name = "FILE", help_heading = HEADING)]
    secret_file: Option<PathBuf>,
}

impl DeclaredFlags {
    /// Returns the names and the secret, or `None` if neither was given.
    ///
    /// # Errors
    /// If only one of them was given, or the secret cannot be read or is invalid.
    pub fn read(self) -> Result<Option<(NodeNames, ClusterSecret)>, Failure> {
        let text = match &self.secret_file {
            Some(path) => Some(std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?),
            None => std::env::var(SECRET_VARIABLE).ok(),
        };
        match (self.nodes, text) {
            (Some(names), Some(text)) => Ok(Some((names, secret_in(&text)?))),
            (None, None) => Ok(None),
            (Some(_), None) => Err(Failure::usage("`--nodes` needs the cluster's secret")
                .with_fix(format!("pass `--secret-file` or set {SECRET_VARIABLE}; `forge hub secrets` makes one"))),
            (None, Some(_)) => Err(Failure::usage("the cluster's secret was given without the names of its nodes")
                .with_fix("pass `--nodes` or set FORGE_NODES")),
        }
    }
}

/// Returns the secret in a text that is either `nodes.env`, or nothing but the secret.
fn secret_in(text: &str) -> Result<ClusterSecret, Failure> {
    let assigned = text.lines().find_map(|line| line.strip_prefix(SECRET_VARIABLE)?.strip_prefix('='));
    assigned.unwrap_or(text).parse::<ClusterSecret>().map_err(|error| Failure::usage(error.to_string()))
}

/// How [`create_node`] has ended.
#[derive(PartialEq, Eq)]
pub enum Creation {
    Done,
    Interrupted,
}

/// Initializes the empty data directory `data` as a node of the cluster whose nodes are `names`. This waits for other
/// nodes, and returns `Creation::Interrupted` if a shutdown signal arrives first.
///
/// # Errors
/// Fails with [`forge_hub::node::init::InitError`].
pub async fn create_node(
    data: &Path,
    names: &NodeNames,
    secret: ClusterSecret,
    flags: &RunFlags,
) -> anyhow::Result<Creation> {
    let shutdown = signal::shutdown().context("installing signal handlers")?;
    let mut addresses = flags.addresses.clone();
    addresses.listen.get_or_insert(SocketAddr::from(([0, 0, 0, 0], REST_PORT)));
    let settings = InitFlags { addresses, ..InitFlags::default() }.settings();
    tokio::select! { biased;
        () = shutdown => Ok(Creation::Interrupted),
        created = declared::init(data, names, secret, settings) => Ok(created.map(|()| Creation::Done)?),
    }
}

/// The options of `forge hub secrets`.
#[derive(clap::Args, Debug)]
pub struct SecretsOptions {
    /// Directory to write the files to; created if necessary
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Comma-separated names of all nodes, as HOST or HOST:PORT
    #[arg(long, value_name = "NAMES")]
    nodes: NodeNames,
    /// Write only nodes.env, with a new secret for a cluster that already exists
    ///
    /// This secret cannot be used to create a new cluster.
    #[arg(long)]
    existing: bool,
}

/// The output of `forge hub secrets`. Only `nodes` is set for an existing cluster.
#[derive(Serialize, Default)]
struct Written {
    nodes: PathBuf,
    agents: Option<PathBuf>,
    admin_key: Option<PathBuf>,
    ca: Option<PathBuf>,
    context: Option<String>,
}

const WRITTEN: &[Column<Written>] = &[
    field!("for nodes", nodes),
    field!("for agents", agents),
    field!("admin key", admin_key),
    field!("ca", ca),
    field!("context", context),
];

/// Runs `forge hub secrets`.
pub fn write_secrets(global: &Global, options: &SecretsOptions) -> CommandResult {
    if options.existing {
        let nodes = options.write_for_nodes(&ClusterSecret::new(rand::random(), None))?;
        output::object(global.format, &Written { nodes, ..Written::default() }, &WRITTEN[..1]);
        output::note(
            global.format,
            "Give this file to all nodes, and restart them one at a time. Containers must be recreated instead.",
        );
        return Ok(0);
    }

    let paths = [NODES_FILE, AGENTS_FILE, ADMIN_KEY_FILE, CA_FILE].map(|name| options.directory.join(name));
    if let Some(path) = paths.iter().find(|path| path.exists()) {
        return Err(Failure::new(CONFLICT, "secrets_exist", format!("{} exists already", path.display()))
            .with_fix("for a new cluster, choose another directory or delete this one")
            .with_fix("to change the secret of a running cluster, add `--existing`"));
    }
    let secrets = Secrets::generate(&options.nodes).context("generating the secrets")?;
    let nodes = options.write_for_nodes(&secrets.cluster_secret)?;
    let agents = options.write(AGENTS_FILE, &format!("FORGE_AGENT_TOKEN={}\n", secrets.agent_token.encode()))?;
    let admin_key = options.write(ADMIN_KEY_FILE, &format!("{}\n", secrets.admin_key))?;
    let ca = options.write(CA_FILE, &secrets.ca_pem)?;

    let urls =
        if global.url.is_empty() { options.nodes.iter().map(NodeName::url).collect() } else { global.url.clone() };
    let mut context = Invitation { urls, ca_pem: Some(secrets.ca_pem), key: secrets.admin_key }.into_context()?;
    context.project = Some(DEFAULT_PROJECT.into());
    let context = Contexts::add(global.context.as_deref().unwrap_or(CLUSTER_NAME), context)?;

    let written =
        Written { nodes, agents: Some(agents), admin_key: Some(admin_key), ca: Some(ca), context: Some(context) };
    output::object(global.format, &written, WRITTEN);
    output::note(global.format, "Keep these files out of version control. Whoever has them can control the cluster.");
    Ok(0)
}

impl SecretsOptions {
    fn write_for_nodes(&self, secret: &ClusterSecret) -> Result<PathBuf, Failure> {
        self.write(NODES_FILE, &format!("FORGE_NODES={}\n{SECRET_VARIABLE}={}\n", self.nodes, secret.encode()))
    }

    /// Writes a file that only its owner can read, and returns its path.
    fn write(&self, name: &str, text: &str) -> Result<PathBuf, Failure> {
        let path = self.directory.join(name);
        let written = std::fs::create_dir_all(&self.directory).and_then(|()| write_private(&path, text.as_bytes()));
        written.with_context(|| format!("writing {}", path.display()))?;
        Ok(path)
    }
}
