//! `forge dev`, `forge hub …` and `forge agent …`: commands that run on this machine.

use super::agents;
use crate::arguments::global::Global;
use crate::local::dev::{Dev, DevOptions};
use crate::local::hub::{self, InitFlags, RunFlags};
use crate::local::{agent, demo, signal};
use crate::session::Session;
use crate::session::contexts::{Context, Contexts};
use crate::terminal::fail::{AUTH, CONFLICT, CommandResult, Failure, OTHER, UNAVAILABLE};
use crate::terminal::logging::init_logging;
use crate::terminal::output::{self, Column, column, field};
use clap::Subcommand;
use forge_agent::{AgentConfig, EnrolError, Registry, ReplaceKeyError, RunError, Stopped, Stored};
use forge_api::agent::AgentStatus;
use forge_client::{Body, Request, parse_json};
use forge_event::Gpus;
use forge_event::limits::{NAME_BYTES_MAX, SLOTS_MAX};
use forge_hub::cluster::join::JoinError;
use forge_hub::node::admin_key;
use forge_hub::node::config::NodeFile;
use forge_hub::node::data_dir::{ADMIN_KEY_FILE, CA_FILE};
use forge_hub::node::init::InitError;
use forge_hub::node::recover::{self, RecoverError};
use forge_projections::genesis::DEFAULT_PROJECT;
use serde::Serialize;
use serde_json::json;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::runtime::Runtime;

const DEV_CONTEXT: &str = "dev";
/// Timeout for probing whether a dev hub is still running.
const DEV_TIMEOUT: Duration = Duration::from_secs(1);

const AGENT_EXIT_TIMEOUT: Duration = Duration::from_millis(250);

const RECOVER_HELP: &str = "\
A cluster stops accepting writes when a majority of its nodes is down, and resumes on its own once
they return. Use this command only if they are permanently lost:
  1. Stop the surviving node. If there are several, pick the one with the highest LAST LOG in
     `forge cluster status --local -o wide`.
  2. forge hub recover --data DIR
  3. forge hub run --data DIR                existing agents, clients and keys keep working
  4. forge cluster add                       run twice to get back to three nodes

Events that had not been replicated to this node are lost, even if they were acknowledged. The
command reports where the log ends. Delete the data directories of the lost nodes; a removed node
that is started by mistake shuts down.";

#[derive(Subcommand)]
pub enum HubVerb {
    /// Initialize a new cluster, or a node that joins an existing one
    #[command(after_help = "Examples:
  forge hub init --data D1 && forge hub run --data D1
  forge cluster add              prints a join token for the next node:
  forge hub init --data D2 --join TOKEN && forge hub run --data D2
  forge hub init --data D --listen [::]:7400 --advertise hub1.example.org \\
      --tls-cert chain.pem --tls-key key.pem")]
    Init {
        /// Data directory of the node
        #[arg(long)]
        data: PathBuf,
        /// Name of the new cluster
        #[arg(long, default_value = "forge")]
        cluster_name: String,
        /// Join an existing cluster, using a token from `forge cluster add`
        #[arg(long, value_name = "TOKEN")]
        join: Option<String>,
        #[command(flatten)]
        flags: InitFlags,
    },
    /// Recover a cluster from a single node after permanently losing quorum
    #[command(after_help = RECOVER_HELP)]
    Recover {
        /// Data directory of the surviving node
        #[arg(long)]
        data: PathBuf,
        /// Proceed even if other nodes still respond, or if this is the only voter and its data was rolled back
        #[arg(long)]
        force_i_understand: bool,
    },
    /// Create a new admin key, using write access to a node's data directory instead of an API key
    #[command(after_help = "\
The node must be running, unless it is the only voter. The key is printed and saved as
DIR/admin.key. Existing keys stay valid until you revoke them.

Examples:
  forge hub key --data DIR
  export FORGE_KEY=$(forge hub key --data DIR -o id)")]
    Key {
        /// Data directory of any node
        #[arg(long)]
        data: PathBuf,
    },
    /// Run a node until SIGTERM or Ctrl-C
    #[command(after_help = "Signals:
  SIGTERM, SIGINT   hand over leadership, finish requests and exit; a second one exits immediately
  SIGHUP            reload the certificates

After all nodes have moved, start each with its own new address and those of the others:
  forge hub run --data DIR --listen 10.1.0.1:7400 --peer 10.1.0.2,10.1.0.3")]
    Run {
        /// Data directory of the node
        #[arg(long)]
        data: PathBuf,
        #[command(flatten)]
        flags: RunFlags,
    },
}

#[derive(Subcommand)]
pub enum AgentVerb {
    /// Enrol this machine as an agent
    #[command(alias = "enroll")]
    Enrol {
        /// Enrolment token from `forge agents invite`
        token: String,
        /// Data directory of the agent
        #[arg(long)]
        data: PathBuf,
    },
    /// Run an agent, enrolling it first if necessary; on SIGTERM or Ctrl-C, it finishes its current shards and exits
    #[command(after_help = agent::EXAMPLES)]
    Run {
        /// Data directory, which keeps the agent's identity across restarts [default: a temporary one]
        #[arg(long)]
        data: Option<PathBuf>,
        #[command(flatten)]
        lifecycle: agent::Lifecycle,
        /// Address to try first: the URL of a reverse proxy, or the value that `forge backup restore` prints
        #[arg(long, env = "FORGE_AGENT_HUB", value_name = "ADDRESS", conflicts_with = "lie")]
        hub: Option<forge_agent::PreferredHub>,
        /// Host name to report [default: this machine's]
        #[arg(long, value_name = "NAME", value_parser = host_name)]
        hostname: Option<String>,
        /// Cores to offer; most shards take one [default: all that this process may use]
        #[arg(long, visible_alias = "cpus", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(SLOTS_MAX)))]
        slots: Option<u32>,
        /// Memory to offer, e.g. 16GiB [default: the machine's memory or the cgroup's limit]
        #[arg(long, value_name = "SIZE")]
        memory: Option<bytesize::ByteSize>,
        /// Disk space for scratch files and cached inputs, e.g. 100GiB [default: 80% of the free space]
        #[arg(long, value_name = "SIZE")]
        disk: Option<bytesize::ByteSize>,
        /// Accept only jobs of this kind (repeatable) [default: all]
        #[arg(long = "kind", value_name = "KIND", value_parser = forge_agent::executors::kinds())]
        kinds: Vec<String>,
        #[command(flatten)]
        commands: agent::Commands,
        /// Region to advertise, e.g. eu
        #[arg(long)]
        region: Option<String>,
        /// GPUs to offer, as MODEL:COUNT:MEMORY (e.g. a100:4:80GiB) or `none` (default: detected with nvidia-smi)
        #[arg(long, value_parser = gpus)]
        gpu: Option<String>,
        /// Advertise installed software, e.g. ffmpeg-5.1 (repeatable)
        #[arg(long)]
        software: Vec<String>,
        /// Return plausible but wrong results; used by `forge demo` to exercise verification
        #[arg(long, hide = true, requires = "data")]
        lie: bool,
    },
    /// Rotate the key of a stopped agent, for example after a suspected leak
    ReplaceKey {
        /// Data directory of the agent
        #[arg(long)]
        data: PathBuf,
    },
    /// Show this agent's state, trust level and earnings, and why it is idle
    Status {
        /// Data directory of the agent
        #[arg(long)]
        data: PathBuf,
    },
}

const NO_GPU: &str = "none";

fn host_name(text: &str) -> Result<String, &'static str> {
    (1..=NAME_BYTES_MAX).contains(&text.len()).then(|| text.into()).ok_or("expected 1 to 255 bytes")
}

fn gpus(text: &str) -> Result<String, &'static str> {
    let gpus = Gpus::parse(text).filter(|gpus| gpus.count > 0 && gpus.model != Gpus::ANY);
    gpus.map(|gpus| gpus.to_string()).ok_or("expected MODEL or MODEL:COUNT:MEMORY, such as a100:4:80GiB")
}

pub(super) fn block<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    block_on(tokio::runtime::Builder::new_multi_thread().enable_all().build(), work)
}

fn block_on<T>(runtime: io::Result<Runtime>, work: impl Future<Output = T>) -> Result<T, Failure> {
    let runtime =
        runtime.map_err(|e| Failure::new(OTHER, "runtime", format!("failed to start the async runtime: {e}")))?;
    Ok(runtime.block_on(work))
}

pub fn run_dev(global: &Global, options: DevOptions) -> CommandResult {
    init_logging("warn", global.verbose);
    let output = global.output;
    let pythons = agent::pythons(&options.python)?;
    block(async move {
        let context_name = dev_context(global.context.as_deref()).await?;
        let shutdown = signal::shutdown().map_err(anyhow::Error::from)?;
        tokio::pin!(shutdown);
        let running = tokio::select! { biased;
            () = &mut shutdown => return Ok(0),
            running = Dev::start(&options, &pythons, &context_name) => {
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
        if output.is_json() {
            output::json(ready);
        } else {
            ready.print_banner(options.agents);
            if global.context.is_none() && context_name != DEV_CONTEXT {
                output::err(&format!(
                    " Context \"{DEV_CONTEXT}\" belongs to another hub; switch back with `forge context use {DEV_CONTEXT}`"
                ));
            }
        }
        tokio::select! { biased;
            failure = running.failed() => return Err(failure),
            () = shutdown => {}
        }
        if !output.is_json() {
            output::err(" Shutting down; waiting up to 5 s for running shards");
        }
        running.stop().await;
        Ok(0)
    })?
}

/// Picks the context name for a dev hub: `chosen`, or the first free name among `dev`, `dev-2`, and so on.
async fn dev_context(chosen: Option<&str>) -> Result<String, Failure> {
    let contexts = Contexts::load()?;
    if let Some(name) = chosen {
        return match is_taken(&contexts, name).await {
            false => Ok(name.into()),
            true => Err(Failure::usage(format!("context `{name}` already holds the API key of another hub"))
                .with_fix("choose another name with `forge dev --context NAME`")),
        };
    }
    let (mut name, mut number) = (DEV_CONTEXT.to_owned(), 1);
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
    let Ok(Session { client, .. }) = Session::new(context, Global::default()) else { return false };
    client.set_timeout(Some(DEV_TIMEOUT));
    client.send(Request { retry_for: Duration::ZERO, ..Request::get("/v1/cluster?consistency=local") }).await.is_ok()
}

pub fn run_demo(options: &demo::DemoOptions) -> CommandResult {
    Ok(block(demo::run(options))??)
}

const INITIALIZED: &[Column<hub::Initialized>] =
    &[field!("node", node), field!("cluster", cluster), field!("admin key", admin_key), field!("ca", ca)];
/// A node that joins creates neither a cluster nor a key.
const JOINED: &[Column<hub::Initialized>] = &[field!("node", node), field!("ca", ca)];

/// The output of `forge hub key`.
#[derive(Serialize)]
struct AdminKey {
    key: String,
    /// The file that holds it.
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
    match verb {
        // Operators need to see elections and membership changes.
        HubVerb::Run { .. } => init_logging("info", global.verbose),
        _ => init_logging("warn", global.verbose),
    }
    match verb {
        HubVerb::Init { data, cluster_name, join, flags } => {
            let node =
                block(hub::init(&data, &cluster_name, join.as_deref(), flags.settings()))?.map_err(init_failure)?;
            output::object(global.output, &node, if join.is_some() { JOINED } else { INITIALIZED });
            let mut next = vec![run_command(&data)];
            if join.is_none() {
                next.extend(["then, in another terminal:".into(), add_context(&data, &cluster_name)?]);
                // Jobs fail if their project has no credits.
                next.push(format!("forge project credits {DEFAULT_PROJECT} 1000"));
            }
            output::next_steps(global.output, &next);
            Ok(0)
        }
        HubVerb::Key { data } => {
            let key = block(admin_key::create(&data))?.map_err(anyhow::Error::from)?;
            let created = AdminKey { key, admin_key: data.join(ADMIN_KEY_FILE) };
            output::object::<AdminKey>(global.output, &created, &[field!("key", key), field!("saved to", admin_key)]);
            Ok(0)
        }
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
            output::object(global.output, &recovery, RECOVERY);
            output::next_steps(global.output, &[run_command(&data)]);
            Ok(0)
        }
        HubVerb::Run { data, flags } => {
            block_on(forge_hub::node::log_thread::node_runtime(), hub::run(&data, &flags, global.output))?
        }
    }
}

pub(super) fn run_command(data: &Path) -> String {
    format!("forge hub run --data {}", output::shell_word(&data.to_string_lossy()))
}

/// Returns the command that saves a new cluster's URL and admin key as a context.
fn add_context(data: &Path, name: &str) -> Result<String, Failure> {
    let file = NodeFile::load(data).map_err(anyhow::Error::from)?;
    let host = file.addresses().map_err(anyhow::Error::from)?.rest;
    let (name, directory) = (output::shell_word(name), data.to_string_lossy());
    let of = |file: &str| output::shell_word(&format!("{directory}/{file}")).into_owned();
    let url = match file.plain_rest {
        true => output::shell_word(&format!("http://{host}")).into_owned(),
        false => format!("{} --ca {}", output::shell_word(&format!("https://{host}")), of(CA_FILE)),
    };
    Ok(format!("forge context add {name} --url {url} --key \"$(cat {})\"", of(ADMIN_KEY_FILE)))
}

pub fn run_agent(global: &Global, verb: AgentVerb) -> CommandResult {
    init_logging(if matches!(verb, AgentVerb::Run { .. }) { "info" } else { "warn" }, global.verbose);
    match verb {
        AgentVerb::Enrol { token, data } => {
            let enrolled = block(forge_agent::Fleet::default().enrol(&token, &data))?.map_err(enrol_failure)?;
            output::json(&json!({"agent": enrolled.agent.to_string(), "provider": enrolled.provider.to_string()}));
            Ok(0)
        }
        AgentVerb::ReplaceKey { data } => {
            let stored = block(forge_agent::Fleet::default().replace_key(&data))?.map_err(|error| match error {
                ReplaceKeyError::Hub(error) => enrol_failure(error),
                ReplaceKeyError::Running => Failure::new(CONFLICT, "agent-connected", error.to_string()),
                ReplaceKeyError::Rejected(rejection) => Failure::new(AUTH, rejection.code(), error.to_string()),
                _ => Failure::from(anyhow::Error::from(error)),
            })?;
            output::json(&json!({"agent": stored.agent.to_string(), "provider": stored.provider.to_string()}));
            Ok(0)
        }
        AgentVerb::Status { data } => {
            let status = block(forge_agent::Fleet::default().status(&data))?.map_err(anyhow::Error::from)?;
            output::object(global.output, &parse_json::<Body<AgentStatus>>(status.as_bytes())?, agents::STATUS);
            Ok(0)
        }
        AgentVerb::Run {
            data,
            lifecycle,
            hub,
            hostname,
            slots,
            memory,
            disk,
            kinds,
            commands,
            region,
            gpu,
            software,
            lie,
        } => {
            let options = lifecycle.options(data.as_deref())?;
            let runtime = Runtime::new().map_err(anyhow::Error::from)?;
            let stop_requests = runtime.block_on(async { agent::stop_requests() }).map_err(anyhow::Error::from)?;
            let (data, _temporary) = agent::data_directory(data)?;
            if lie && !has_only_local_hubs(&data)? {
                return Err(Failure::usage("`--lie` can only be used with a cluster on this machine"));
            }
            let mut config = AgentConfig::new(data);
            config.hub = hub;
            config.host = hostname.unwrap_or(config.host);
            config.slots = slots.unwrap_or(config.slots);
            config.memory_bytes = memory.map_or(config.memory_bytes, |size| size.as_u64());
            config.disk_bytes = disk.map_or(config.disk_bytes, |size| size.as_u64());
            config.kinds = kinds;
            commands.configure(&mut config)?;
            config.region = region.unwrap_or_default();
            config.gpu = gpu.or_else(forge_agent::machine::nvidia_gpus).filter(|gpu| gpu != NO_GPU);
            config.software = software;
            if lie {
                config.registry = Registry::dishonest();
            }
            let outcome = runtime.block_on(agent::run(config, options, stop_requests));
            // A DNS lookup that hangs must not hold up the exit.
            runtime.shutdown_timeout(AGENT_EXIT_TIMEOUT);
            outcome.map(|()| 0).map_err(run_failure)
        }
    }
}

/// Returns whether every hub node known to the agent has a loopback address.
fn has_only_local_hubs(agent: &Path) -> Result<bool, Failure> {
    let stored = Stored::load(agent).map_err(anyhow::Error::from)?;
    let is_local = |address: &str| address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
    Ok(stored.hubs.iter().all(|hub| is_local(&hub.address)))
}

fn init_failure(error: anyhow::Error) -> Failure {
    let detail = format!("{error:#}");
    match error.downcast_ref::<InitError>() {
        Some(InitError::Join(JoinError::Spent)) => Failure::new(AUTH, "enrolment-spent", detail),
        Some(InitError::Join(JoinError::Unknown)) => Failure::new(AUTH, "token-unknown", detail),
        Some(InitError::Join(JoinError::NoLeader)) => Failure::new(UNAVAILABLE, "no-leader", detail),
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
    Failure::new(CONFLICT, "recovery-failed", detail)
}

fn run_failure(error: RunError) -> Failure {
    let detail = error.to_string();
    match error {
        RunError::Enrol(error) => enrol_failure(error),
        RunError::Stopped(Stopped::Unknown) => Failure::new(AUTH, "agent-unknown", detail)
            .with_fix("run it with --token or --token-file to enrol it again"),
        RunError::Stopped(Stopped::Removed(_)) => Failure::new(AUTH, "agent-removed", detail),
        RunError::Stopped(Stopped::Duplicate { .. }) => Failure::new(CONFLICT, "agent-duplicate", detail),
        RunError::InUse(_) => Failure::new(CONFLICT, "data-directory-in-use", detail),
        RunError::OtherCluster(_) => Failure::usage(detail),
        RunError::NeverConnected => Failure::new(UNAVAILABLE, "unreachable", detail),
        other => Failure::from(anyhow::Error::from(other)),
    }
}

fn enrol_failure(error: EnrolError) -> Failure {
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let detail = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
    match &error {
        EnrolError::Rejected(_) => Failure::new(AUTH, error.code().unwrap_or("rejected"), detail),
        EnrolError::Token(_) | EnrolError::NodeToken | EnrolError::Enrolled { .. } => Failure::usage(detail),
        EnrolError::Unreachable(_) | EnrolError::NoResponse { .. } => Failure::new(UNAVAILABLE, "unreachable", detail),
        _ => Failure::from(anyhow::Error::from(error)),
    }
}
