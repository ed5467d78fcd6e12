//! `forge agent …`: the commands for the agent on this machine. The others are in `agents.rs`.

use super::local::block;
use super::{agents, service};
use crate::arguments::global::Global;
use crate::local::{agent, signal};
use crate::session::{Session, contexts};
use crate::terminal::fail::{AUTH, CONFLICT, CommandResult, Failure, UNAVAILABLE};
use crate::terminal::logging::init_logging;
use crate::terminal::output;
use clap::{Args, Subcommand};
use forge_agent::executors::gpus::{GpuSources, Inventory};
use forge_agent::machine::Allocation;
use forge_agent::{AgentConfig, DataDir, EnrolError, Registry, ReplaceKeyError, RunError, Stopped, Stored, location};
use forge_api::agent::AgentStatus;
use forge_api::cluster::Version;
use forge_client::{Body, Request, RetryPolicy, parse_json};
use forge_event::limits::{CPUS_MAX, NAME_BYTES_MAX};
use forge_event::{AgentId, CommandConsent, Gpus};
use forge_protocol::Token;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::watch;

const AGENT_EXIT_TIMEOUT: Duration = Duration::from_millis(250);
/// Size limit of each cache if the agent uses the default data directory, whose disk is not dedicated to it.
const DEFAULT_CACHE_BYTES_MAX: u64 = 32 << 30;

#[derive(Subcommand)]
pub enum Verb {
    /// Enrol this machine as an agent without running it, or replace its key
    Enrol {
        /// Enrolment token from `forge invite --provider`
        #[arg(required_unless_present = "replace_key", requires = "data")]
        token: Option<String>,
        /// Data directory of the agent [default with --replace-key: that of this machine's only agent]
        #[arg(long, value_name = "DIR")]
        data: Option<PathBuf>,
        /// Give a stopped agent a new key, for example after a suspected leak; it keeps its identity
        #[arg(long, conflicts_with = "token")]
        replace_key: bool,
    },
    /// Run an agent, enrolling it first if necessary; on SIGTERM or Ctrl-C, it finishes its current shards and exits
    #[command(after_help = agent::EXAMPLES)]
    Run(Options),
    /// Run an agent as a user service, which survives logout and reboot
    #[command(after_help = service::AGENT_HELP)]
    Install {
        #[command(flatten)]
        name: service::Name,
        #[command(flatten)]
        options: Options,
    },
    #[command(flatten)]
    Manage(agents::Verb),
}

impl Verb {
    /// Returns whether the command acts on this machine's agent, and so needs no API key.
    pub fn is_local(&self) -> bool {
        match self {
            Verb::Manage(verb) => matches!(verb, agents::Verb::Show { id: None, .. }),
            _ => true,
        }
    }
}

/// The options of a running agent.
#[derive(Args)]
pub struct Options {
    /// Data directory, which keeps the agent's identity and caches [default: under ~/.local/state/forge/agents]
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Run as a new agent whose data directory is deleted on exit [default in a batch job, e.g. under Slurm]
    #[arg(long, conflicts_with = "data")]
    pub ephemeral: bool,
    #[command(flatten)]
    pub lifecycle: agent::Lifecycle,
    /// Hub address to try first: the URL of a reverse proxy, or the value that `forge backup restore` prints
    #[arg(long, env = "FORGE_AGENT_HUB", value_name = "ADDRESS", conflicts_with = "lie")]
    hub: Option<forge_agent::PreferredHub>,
    /// Host name to report [default: this machine's]
    #[arg(long, value_name = "NAME", value_parser = host_name)]
    hostname: Option<String>,
    /// CPUs to offer; most shards take one [default: all that this process may use]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(CPUS_MAX)))]
    cpus: Option<u32>,
    /// Class of CPU to report, if a launcher emulates it
    #[arg(long, hide = true, value_name = "NAME", value_parser = forge_api::submit::CPU_CLASSES)]
    cpu_class: Option<String>,
    /// Memory to offer, e.g. 16GiB [default: that of the machine, the cgroup or the Slurm job]
    #[arg(long, value_name = "SIZE")]
    memory: Option<bytesize::ByteSize>,
    /// Disk space for the files that tasks write, e.g. 100GiB, not counting caches [default: 80% of the free space]
    #[arg(long, value_name = "SIZE")]
    disk: Option<bytesize::ByteSize>,
    /// Accept only jobs of this kind (repeatable) [default: all]
    #[arg(long = "kind", value_name = "KIND", value_parser = forge_agent::executors::kinds())]
    kinds: Vec<String>,
    #[command(flatten)]
    pub commands: agent::Commands,
    /// Region of this machine, e.g. eu; jobs can require it with `--region`
    #[arg(long)]
    region: Option<String>,
    /// GPUs to offer, as MODEL:COUNT:MEMORY (e.g. a100:4:80GiB) or `none` (default: detected)
    #[arg(long, value_parser = gpus)]
    gpu: Option<String>,
    /// Tag for installed software that jobs can require, e.g. ffmpeg-5.1 (repeatable)
    #[arg(long)]
    software: Vec<String>,
    /// Return plausible but wrong results; used by `forge demo` to exercise verification
    #[arg(long, hide = true, requires = "data")]
    lie: bool,
}

const NO_GPU: &str = "none";

fn host_name(text: &str) -> Result<String, &'static str> {
    if (1..=NAME_BYTES_MAX).contains(&text.len()) { Ok(text.into()) } else { Err("expected 1 to 255 bytes") }
}

/// Parses `--gpu`, which must name a model and whole devices, and returns it in its normal form.
fn gpus(text: &str) -> Result<String, &'static str> {
    let is_whole = |gpus: &Gpus<'_>| gpus.permille == gpus.device_count().max(1) * forge_event::gpu::WHOLE_PERMILLE;
    let gpus = Gpus::parse(text).filter(|gpus| is_whole(gpus) && gpus.model != Gpus::ANY);
    gpus.map(|gpus| gpus.to_string())
        .ok_or("expected MODEL or MODEL:COUNT:MEMORY with 1 to 64 whole GPUs, such as a100:4:80GiB")
}

/// Runs the agent subcommands that act on this machine, and so need no API client.
pub fn run(global: &Global, verb: Verb) -> CommandResult {
    init_logging(if matches!(verb, Verb::Run { .. }) { "info" } else { "warn" }, global.verbose);
    match verb {
        Verb::Enrol { token, data, replace_key: false } => {
            let token = token.expect("clap requires a token");
            let data = data.expect("clap requires --data with a token");
            let enrolled = block(forge_agent::Fleet::default().enrol(&token, &data))?.map_err(enrol_failure)?;
            output::json(&json!({"agent": enrolled.agent.to_string(), "provider": enrolled.provider.to_string()}));
            Ok(0)
        }
        Verb::Enrol { data, replace_key: true, .. } => {
            let data = agent::enrolled_directory(data)?;
            let stored = block(forge_agent::Fleet::default().replace_key(&data))?.map_err(|error| match error {
                ReplaceKeyError::Hub(error) => enrol_failure(error),
                ReplaceKeyError::Running => Failure::new(CONFLICT, "agent_connected", error.to_string()),
                ReplaceKeyError::Rejected(rejection) => Failure::new(AUTH, rejection.code(), error.to_string()),
                _ => Failure::from(anyhow::Error::from(error)),
            })?;
            output::json(&json!({"agent": stored.agent.to_string(), "provider": stored.provider.to_string()}));
            Ok(0)
        }
        Verb::Manage(agents::Verb::Show { id: None, data }) => {
            let data = agent::enrolled_directory(data)?;
            let status = block(forge_agent::Fleet::default().status(&data))?.map_err(anyhow::Error::from)?;
            agents::print_status(global.format, &parse_json::<Body<AgentStatus>>(status.as_bytes())?);
            Ok(0)
        }
        Verb::Run(options) => run_agent(global, options),
        Verb::Install { name, options } => service::install_agent(global.format, &name, options),
        Verb::Manage(_) => unreachable!("handled with a client"),
    }
}

/// Raises the soft limit on open files to that of the agent's service, as far as the hard limit allows. Each running
/// task takes several descriptors, so the usual 1,024 are too few for a large machine.
fn allow_open_files() {
    // Tasks inherit the limit, and some programs close every descriptor below it. A hard limit can be a billion.
    const OPEN_FILES_MAX: u64 = 65_536;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(u64::MAX).min(OPEN_FILES_MAX);
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        tracing::warn!(%error, "failed to raise the limit on open files");
    }
}

/// Locks a data directory, and runs an agent until it stops or loses the directory's lock.
fn run_agent(global: &Global, options: Options) -> CommandResult {
    allow_open_files();
    let mut lifecycle = options.lifecycle.options(options.data.as_deref())?;
    if let Some(time_left) = Allocation::this().and_then(|allocation| allocation.time_left()) {
        tracing::info!(
            seconds_left = time_left.as_secs(),
            "the batch allocation that this agent runs in has a time limit"
        );
        lifecycle.time_limit = Some(lifecycle.time_limit.map_or(time_left, |limit| limit.min(time_left)));
    }
    let runtime = Runtime::new().map_err(anyhow::Error::from)?;
    let stop_requests = runtime.block_on(async { signal::stop_requests() }).map_err(anyhow::Error::from)?;
    let is_ephemeral = options.ephemeral || location::is_batch_allocation();
    let needs_owner = options.commands.in_place && options.commands.pool_user.is_none();
    let lifetime = if is_ephemeral { agent::Lifetime::Ephemeral } else { agent::Lifetime::Persistent };
    let lock = |chosen| agent::data_directory(chosen, lifetime, lifecycle.token.as_ref());
    let (mut config, mut data) = if let Some(chosen) = options.data.clone() {
        // Check the options before locking the directory, so that an invalid command leaves it untouched.
        let config = configure(options, &chosen)?;
        (config, lock(Some(chosen))?)
    } else {
        let data = lock(None)?;
        (configure(options, data.path())?, data)
    };
    config.is_ephemeral = data.is_ephemeral();
    let outcome = runtime.block_on(async {
        let owner =
            if needs_owner { Some(name_owner(global, &mut config, lifecycle.token.as_ref()).await?) } else { None };
        let (connected, identities) = watch::channel(AgentId::default());
        let fleet = forge_agent::Fleet::default();
        let running = fleet.run(config, lifecycle, stop_requests, |id| _ = connected.send_replace(id));
        tokio::select! { biased;
            ended = running => ended.map_err(|error| run_failure(error, &data)),
            failed = announce_each(identities, owner) => failed,
            lock_error = data.keep_locked() => Err(agent::lock_failure(lock_error)),
        }
    });
    // A DNS lookup that hangs must not hold up the exit.
    runtime.shutdown_timeout(AGENT_EXIT_TIMEOUT);
    outcome.map(|()| 0)
}

/// Makes the user of the current context the agent's owner, whose jobs the agent may run in place, and returns that
/// user's session with the hub.
async fn name_owner(global: &Global, config: &mut AgentConfig, token: Option<&Token>) -> Result<Session, Failure> {
    const FIX: &str = "`--in-place` needs your own context for the agent's hub; see `forge context list`";
    let (_, context) = contexts::resolve(global).map_err(|failure| failure.with_fix(FIX))?;
    let session = Session::new(&context, global.clone())?;
    let user = session.user().await.map_err(|failure| failure.with_fix(FIX))?;
    // On another hub, the same ID is another user's.
    let hub: Version = session.client.json(Request::get("/version")).await?;
    let cluster = Stored::load(&config.data).map(|stored| stored.cluster).ok().or(token.map(|token| token.cluster));
    if cluster.map(|cluster| cluster.hex()) != Some(hub.cluster) {
        return Err(Failure::usage("the current context is for another hub than the one that this agent connects to")
            .with_fix(FIX));
    }
    config.commands.projects.push(CommandConsent::owner_entry(user));
    config.commands.projects.extend(session.key_id.map(CommandConsent::key_entry));
    session.client.set_retry_policy(RetryPolicy::Unlimited);
    Ok(session)
}

/// Prints the agent's ID each time that it connects under a new one. If the agent has an `owner`, that user is first
/// registered with the hub as its owner.
async fn announce_each(mut identities: watch::Receiver<AgentId>, owner: Option<Session>) -> Result<(), Failure> {
    while identities.changed().await.is_ok() {
        let id = *identities.borrow_and_update();
        if let Some(owner) = &owner {
            owner.client.claim_agent(id).await?;
        }
        agent::announce(id);
    }
    Ok(())
}

/// Checks the options, and returns the configuration of an agent in the directory `data`.
pub(super) fn configure(options: Options, data: &Path) -> Result<AgentConfig, Failure> {
    let Options { hub, hostname, cpus, memory, disk, kinds, commands, region, gpu, software, lie, .. } = options;
    if lie && !has_only_local_hubs(data)? {
        return Err(Failure::usage("`--lie` can only be used with a cluster on this machine"));
    }
    let state_root = agent::state_root();
    let mut config = AgentConfig::new(data);
    config.policy = options.lifecycle.policy();
    // The state directory has the keys of this user's other agents.
    config.policy.hide(&state_root);
    config.hub = hub;
    config.host = hostname.unwrap_or(config.host);
    config.cpus = cpus.unwrap_or(config.cpus);
    config.cpu_class = options.cpu_class.unwrap_or(config.cpu_class);
    config.memory_bytes = memory.map_or(config.memory_bytes, |size| size.as_u64());
    config.disk_bytes = disk.map_or(config.disk_bytes, |size| size.as_u64());
    if disk.is_none() && data.starts_with(&state_root) {
        config.cache_bytes_max = DEFAULT_CACHE_BYTES_MAX;
    }
    config.kinds = kinds;
    commands.configure(&mut config)?;
    config.region = region.unwrap_or_default();
    if gpu.as_deref() != Some(NO_GPU) {
        config.gpus = Inventory::new(GpuSources::this(), gpu).into();
    }
    config.software = software;
    if lie {
        config.registry = Registry::dishonest();
    }
    Ok(config)
}

/// Returns whether every hub node known to the agent has a loopback address.
fn has_only_local_hubs(agent: &Path) -> Result<bool, Failure> {
    let stored = Stored::load(agent).map_err(anyhow::Error::from)?;
    let is_local = |address: &str| address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
    Ok(stored.hubs.iter().all(|hub| is_local(&hub.address)))
}

/// Converts the reason why an agent has stopped into the CLI's failure, with its exit code and any fix.
fn run_failure(error: RunError, data: &DataDir) -> Failure {
    let detail = error.to_string();
    match error {
        RunError::Enrol(error) => enrol_failure(error),
        RunError::Stopped(Stopped::Unknown) => Failure::new(AUTH, "agent_unknown", detail)
            .with_fix("run the agent with --token or --token-file to enrol it again"),
        RunError::Stopped(Stopped::Removed(_)) if data.is_ephemeral() => Failure::new(AUTH, "agent_removed", detail),
        RunError::Stopped(Stopped::Removed(_)) => Failure::new(AUTH, "agent_removed", detail)
            .with_fix(format!("to join as a new agent, delete {} and use a valid token", data.key_file().display())),
        RunError::Stopped(Stopped::Duplicate { .. }) => Failure::new(CONFLICT, "agent_duplicate", detail),
        RunError::OtherCluster(_) => Failure::usage(detail),
        RunError::NeverConnected | RunError::Stopped(Stopped::CutOff(_)) => {
            Failure::new(UNAVAILABLE, "unreachable", detail)
        }
        other => Failure::from(anyhow::Error::from(other)),
    }
}

/// Converts an enrolment error into the CLI's failure, whose message includes all of the error's causes.
fn enrol_failure(error: EnrolError) -> Failure {
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let detail = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
    match &error {
        EnrolError::Rejected(_) => Failure::new(AUTH, error.code().unwrap_or("rejected"), detail),
        EnrolError::Token(_) | EnrolError::NodeToken | EnrolError::Enrolled { .. } => Failure::usage(detail),
        EnrolError::Unreachable(_) | EnrolError::NoResponse { .. } | EnrolError::TimedOut(_) => {
            Failure::new(UNAVAILABLE, "unreachable", detail)
        }
        _ => Failure::from(anyhow::Error::from(error)),
    }
}
