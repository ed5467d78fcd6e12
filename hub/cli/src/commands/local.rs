//! `forge dev` and `forge hub …`: commands that run a hub on this machine.

use super::service;
use crate::arguments::global::Global;
use crate::local::declared;
use crate::local::dev::{Dev, DevOptions};
use crate::local::hub::{self, InitFlags, RunFlags};
use crate::local::installed::Program;
use crate::local::{agent, demo, signal, team};
use crate::session::Session;
use crate::session::contexts::{Context, Contexts};
use crate::session::invitation::TEAM;
use crate::terminal::fail::{AUTH, CONFLICT, CommandResult, Failure, OTHER, UNAVAILABLE};
use crate::terminal::logging::init_logging;
use crate::terminal::output::{self, Column, column, field};
use clap::Subcommand;
use forge_client::Request;
use forge_hub::cluster::join::JoinError;
use forge_hub::node::admin_key;
use forge_hub::node::config::NodeFile;
use forge_hub::node::data_dir::{self, ADMIN_KEY_FILE, CA_FILE};
use forge_hub::node::init::InitError;
use forge_hub::node::recover::{self, RecoverError};
use forge_projections::genesis::DEFAULT_PROJECT;
use serde::Serialize;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::runtime::Runtime;

/// How long blocking work, such as a write to a stalled disk, may hold up the exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

const DEV_CONTEXT: &str = "dev";
/// Timeout for probing whether a dev hub is still running.
const DEV_TIMEOUT: Duration = Duration::from_secs(1);

const START_HELP: &str = "\
A new hub listens on all networks, with TLS, and remembers the addresses that it was created with.
Without --advertise, it advertises this machine's current IP address, even if that changes.

Examples:
  forge hub start
  forge hub start --advertise hub.example.org --data /srv/forge

For a cluster that forms by itself, run the same command on every node, with a secret from
`forge hub secrets`. A node that has lost its disk then rejoins automatically:
  forge hub start --data /srv/forge --nodes hub1,hub2,hub3 --secret-file nodes.env

After all nodes have moved, start each with its own new address and those of the others:
  forge hub start --data DIR --listen 10.1.0.1:7400 --peer 10.1.0.2,10.1.0.3

Signals:
  SIGTERM, SIGINT   hand over leadership, finish requests and exit; a second one exits immediately
  SIGHUP            reload the certificates";

const RECOVER_HELP: &str = "\
A cluster stops accepting writes when at least half of its nodes are down, and resumes once
they return. Use this command only if they are permanently lost:
  1. Stop the surviving node. If there are several, pick the one with the highest LAST LOG in
     `forge cluster status --local -o wide`.
  2. forge hub recover --data DIR
  3. forge hub start --data DIR                existing agents, clients and keys keep working
  4. forge invite --node                       run twice to get back to three nodes

Events that had not been replicated to this node are lost, even if they were acknowledged. The
command reports where the log ends. Delete the data directories of the lost nodes; a removed node
that is started by mistake shuts down.";

#[derive(Subcommand)]
pub enum HubVerb {
    /// Run a hub node; the first time, create a hub for your team and print how machines and colleagues join
    #[command(after_help = START_HELP)]
    Start {
        /// Data directory [default: ~/.local/share/forge/hub]
        #[arg(long, value_name = "DIR")]
        data: Option<PathBuf>,
        /// Fail if the directory has no node, instead of creating a new hub; for services and scripts
        #[arg(long)]
        no_create: bool,
        #[command(flatten)]
        flags: RunFlags,
        #[command(flatten)]
        declared: declared::DeclaredFlags,
    },
    /// Generate the secrets for a cluster whose nodes all start with the same command
    #[command(after_help = declared::SECRETS_HELP)]
    Secrets(declared::SecretsOptions),
    /// Like `start`, but as a user service, which survives logout and reboot
    #[command(after_help = "It needs systemd, but not root. Stop a hub that runs in a terminal first.")]
    Install {
        /// Data directory [default: ~/.local/share/forge/hub]
        #[arg(long, value_name = "DIR")]
        data: Option<PathBuf>,
        #[command(flatten)]
        addresses: hub::ListenFlags,
        #[command(flatten)]
        name: service::Name,
    },
    /// Initialize a new cluster, or a node that joins an existing one
    #[command(after_help = "Examples:
  forge hub init --data D1 && forge hub start --data D1
  forge invite --node              prints a join token for the next node:
  forge hub init --data D2 --join TOKEN && forge hub start --data D2
  forge hub init --data D --listen [::]:7400 --advertise hub1.example.org \\
      --tls-cert chain.pem --tls-key key.pem")]
    Init {
        /// Data directory of the node
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Name of the new cluster
        #[arg(long, default_value = "forge")]
        cluster_name: String,
        /// Join an existing cluster, using a token from `forge invite --node`
        #[arg(long, value_name = "TOKEN")]
        join: Option<String>,
        #[command(flatten)]
        flags: InitFlags,
    },
    /// Recover a cluster from a single node after permanently losing quorum
    #[command(after_help = RECOVER_HELP)]
    Recover {
        /// Data directory of the surviving node
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Proceed even if other nodes still respond, or if this is the only voter and its data was rolled back
        #[arg(long)]
        force_i_understand: bool,
    },
}

/// Runs `work` to completion on a new multi-threaded runtime.
pub(super) fn block<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    block_on(tokio::runtime::Builder::new_multi_thread().enable_all().build(), work)
}

/// Runs `work` to completion, and then gives the runtime up to [`EXIT_TIMEOUT`] to shut down.
fn block_on<T>(runtime: io::Result<Runtime>, work: impl Future<Output = T>) -> Result<T, Failure> {
    let runtime =
        runtime.map_err(|e| Failure::new(OTHER, "runtime", format!("failed to start the async runtime: {e}")))?;
    let outcome = runtime.block_on(work);
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    Ok(outcome)
}

/// Runs a development hub with its agents, saved as a context, until it is stopped, fails or is upgraded.
pub fn run_dev(global: &Global, options: DevOptions) -> CommandResult {
    init_logging("warn", global.verbose);
    let output_format = global.format;
    let mut policy = agent::base_policy();
    let pythons = agent::pythons(&options.python, &mut policy)?;
    let program = Program::locate()?;
    block(async move {
        let context_name = dev_context(global.context.as_deref()).await?;
        let shutdown = signal::shutdown().map_err(anyhow::Error::from)?;
        tokio::pin!(shutdown);
        let running = tokio::select! { biased;
            () = &mut shutdown => return Ok(0),
            running = Dev::start(&options, &pythons, policy, &context_name) => {
                running.map_err(|error| hub::startup_failure(error, "NODE", &options.data))?
            }
        };
        let ready = &running.ready;
        let context = Context {
            urls: ready.urls.clone(),
            key: ready.key.clone(),
            project: ready.project.clone(),
            ca: ready.ca.as_ref().map(Into::into),
            ..Context::default()
        };
        Contexts::save_context(&context_name, context)?;
        if output_format.is_json() {
            output::json(ready);
        } else {
            ready.print_banner(options.agents);
            if global.context.is_none() && context_name != DEV_CONTEXT {
                output::err(&format!(
                    " Context \"{DEV_CONTEXT}\" belongs to another hub; switch back with `forge context use {DEV_CONTEXT}`"
                ));
            }
        }
        let is_upgrading = tokio::select! { biased;
            failure = running.failed() => return Err(failure),
            () = shutdown => false,
            () = running.ready_to_switch() => true,
        };
        if !output_format.is_json() {
            output::err(" Shutting down; waiting up to 5 s for running shards");
        }
        running.stop().await;
        if is_upgrading { Err(program.exec()) } else { Ok(0) }
    })?
}

/// Picks the context name for a dev hub: `chosen`, or the first free name among `dev`, `dev-2`, and so on.
async fn dev_context(chosen: Option<&str>) -> Result<String, Failure> {
    let contexts = Contexts::load()?;
    if let Some(name) = chosen {
        if is_taken(&contexts, name).await {
            return Err(Failure::usage(format!("context `{name}` already holds the API key of another hub"))
                .with_fix("choose another name with `forge dev --context NAME`"));
        }
        return Ok(name.into());
    }
    let mut name = DEV_CONTEXT.to_owned();
    let mut number = 1;
    while is_taken(&contexts, &name).await {
        number += 1;
        name = format!("{DEV_CONTEXT}-{number}");
    }
    Ok(name)
}

/// Returns whether a context belongs to a running dev hub or to a regular hub, and so must not be overwritten.
async fn is_taken(contexts: &Contexts, name: &str) -> bool {
    let Some(context) = contexts.contexts.get(name) else { return false };
    if context.key.as_ref().is_some_and(|key| !key.starts_with("fk_dev_")) {
        return true;
    }
    // The context is a dev hub's, so it may be reused unless that hub still responds.
    let Ok(Session { client, .. }) = Session::new(context, Global::default()) else { return false };
    client.set_timeout(Some(DEV_TIMEOUT));
    client.send(Request { retry_for: Duration::ZERO, ..Request::get("/v1/cluster?consistency=local") }).await.is_ok()
}

pub fn run_demo(global: &Global, options: &demo::DemoOptions) -> CommandResult {
    Ok(block(demo::run(options, global.format))??)
}

const INITIALIZED: &[Column<hub::Initialized>] =
    &[field!("node", node), field!("cluster", cluster), field!("admin key", admin_key), field!("ca", ca)];
/// The output for a node that joins a cluster, which creates neither a cluster nor a key.
const JOINED: &[Column<hub::Initialized>] = &[field!("node", node), field!("ca", ca)];

/// The output of `forge key create --data`.
#[derive(Serialize)]
struct AdminKey {
    key: String,
    /// The file that holds the key.
    admin_key: PathBuf,
}

/// The output of `forge hub recover`.
#[derive(Serialize)]
struct Recovery {
    node: String,
    removed: Vec<String>,
    last_index: u64,
    last_time: String,
    incarnation: u64,
    blobs_missing: u64,
    history_missing: bool,
}

const RECOVERY: &[Column<Recovery>] = &[
    field!("node", node),
    field!("removed", removed),
    column("last event", |recovery| {
        format!("{} at {}; any later events are lost, even if acknowledged", recovery.last_index, recovery.last_time)
    }),
    field!("next event", incarnation),
    field!("missing blobs", blobs_missing),
    column("history", |recovery| if recovery.history_missing { "incomplete on this node" } else { "complete" }.into()),
];

pub fn run_hub(global: &Global, verb: HubVerb) -> CommandResult {
    // `start` sets up logging itself, because its level depends on whether the node is a team's hub.
    if !matches!(verb, HubVerb::Start { .. }) {
        init_logging("warn", global.verbose);
    }
    match verb {
        HubVerb::Init { data, cluster_name, join, flags } => {
            let node =
                block(hub::init(&data, &cluster_name, join.as_deref(), flags.settings()))?.map_err(init_failure)?;
            output::object(global.format, &node, if join.is_some() { JOINED } else { INITIALIZED });
            let mut next = vec![run_command(&data)];
            if join.is_none() {
                next.extend(["then, in another terminal:".into(), context_command(&data, &cluster_name)?]);
                // Jobs fail if their project has no credits.
                next.push(format!("forge project credits {DEFAULT_PROJECT} 1000"));
            }
            output::next_steps(global.format, &next);
            Ok(0)
        }
        HubVerb::Start { data, no_create, flags, declared } => start(global, data, no_create, flags, declared),
        HubVerb::Secrets(options) => declared::write_secrets(global, &options),
        HubVerb::Install { data, addresses, name } => service::install_hub(global.format, &name, data, addresses),
        HubVerb::Recover { data, force_i_understand } => {
            let recovered = block(recover::recover(&data, force_i_understand))?.map_err(recover_failure)?;
            let recovery = Recovery {
                node: recovered.node.to_string(),
                removed: recovered.removed.iter().map(ToString::to_string).collect(),
                last_index: recovered.last.0,
                last_time: recovered.at.to_string(),
                incarnation: recovered.incarnation.0,
                blobs_missing: recovered.blobs_missing,
                history_missing: recovered.history_missing,
            };
            output::object(global.format, &recovery, RECOVERY);
            output::next_steps(global.format, &[run_command(&data)]);
            Ok(0)
        }
    }
}

/// Runs the node in the data directory `data`. If the directory has no node and `no_create` is not set, first creates
/// one: a node of the cluster that `--nodes` lists or, without that option, a new single-node hub for a team.
fn start(
    global: &Global,
    data: Option<PathBuf>,
    no_create: bool,
    mut flags: RunFlags,
    declared: declared::DeclaredFlags,
) -> CommandResult {
    let data = match data {
        Some(data) => data,
        None => team::default_directory()?,
    };
    let declared = declared.read()?;
    // A team's hub always has the cluster name `TEAM`. Any other name means that an operator initialised the node.
    let is_from_init = NodeFile::load(&data).is_ok_and(|file| file.cluster_name != TEAM);
    let is_for_team = !no_create && !is_from_init && declared.is_none();
    // A cluster's operator needs to see elections and membership changes. A team's hub logs only warnings, so that the
    // printed instructions for joining it stay visible.
    init_logging(if is_for_team { "warn" } else { "info" }, global.verbose);
    if let Some((names, secret)) = declared {
        if !no_create && data_dir::is_vacant(&data) {
            let created = block(declared::create_node(&data, &names, secret.clone(), &flags))?;
            if created.map_err(init_failure)? == declared::Creation::Interrupted {
                return Ok(0);
            }
        }
        flags.declaration = Some(names.with_secret(secret));
    } else if is_for_team {
        team::check_not_missing(&data)?;
        block(hub::create_if_missing(&data, &mut flags))?.map_err(init_failure)?;
    }
    block_on(forge_hub::node::runtimes::node_runtime(), hub::run(&data, &flags, global.format, is_for_team))?
}

/// Creates and prints an admin key, using write access to a node's data directory.
pub fn create_admin_key(global: &Global, data: &Path) -> CommandResult {
    init_logging("warn", global.verbose);
    let key = block(admin_key::create(data))?.map_err(anyhow::Error::from)?;
    let created = AdminKey { key, admin_key: data.join(ADMIN_KEY_FILE) };
    output::object::<AdminKey>(global.format, &created, &[field!("key", key), field!("saved to", admin_key)]);
    Ok(0)
}

pub(super) fn run_command(data: &Path) -> String {
    format!("forge hub start --data {}", output::shell_word(&data.to_string_lossy()))
}

/// Returns the command that saves a new cluster's URL and admin key as a context.
fn context_command(data: &Path, name: &str) -> Result<String, Failure> {
    let file = NodeFile::load(data).map_err(anyhow::Error::from)?;
    let host = file.addresses().map_err(anyhow::Error::from)?.rest;
    let name = output::shell_word(name);
    let directory = data.to_string_lossy();
    let quoted_path = |file: &str| output::shell_word(&format!("{directory}/{file}")).into_owned();
    let url = if file.plain_rest {
        output::shell_word(&format!("http://{host}")).into_owned()
    } else {
        format!("{} --ca {}", output::shell_word(&format!("https://{host}")), quoted_path(CA_FILE))
    };
    Ok(format!("forge context set {name} --url {url} --key \"$(cat {})\"", quoted_path(ADMIN_KEY_FILE)))
}

pub(super) fn init_failure(error: anyhow::Error) -> Failure {
    let detail = format!("{error:#}");
    match error.downcast_ref::<InitError>() {
        Some(InitError::Join(JoinError::Spent)) => Failure::new(AUTH, "enrolment_spent", detail),
        Some(InitError::Join(JoinError::Unknown)) => Failure::new(AUTH, "token_unknown", detail),
        Some(InitError::Join(JoinError::CannotReplace { .. })) => Failure::new(CONFLICT, "quorum_at_risk", detail),
        Some(InitError::Join(JoinError::NoLeader)) => Failure::new(UNAVAILABLE, "no_leader", detail),
        Some(InitError::Join(JoinError::Link(_)) | InitError::Unreachable(_)) => {
            Failure::new(UNAVAILABLE, "unreachable", detail)
        }
        Some(InitError::Taken(_) | InitError::WrongToken) => Failure::usage(detail),
        Some(InitError::Address(_) | InitError::Certificate(_)) => Failure::usage(detail),
        _ if error.is::<forge_protocol::TokenError>() => Failure::usage(detail),
        _ => Failure::from(error),
    }
}

fn recover_failure(error: RecoverError) -> Failure {
    let detail = format!("{:#}", anyhow::Error::new(error));
    Failure::new(CONFLICT, "recovery_failed", detail)
}
