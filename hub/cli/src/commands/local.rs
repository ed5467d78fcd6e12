//! `forge dev`, `forge hub …`, `forge agent …`: nodes and agents on this machine.

use super::{CommandResult, agents};
use crate::args::Global;
use crate::client::{Client, Request};
use crate::contexts::{Context, Contexts};
use crate::fail::{AUTH, CONFLICT, Failure, OTHER, UNAVAILABLE};
use crate::local::dev::{Dev, DevOptions};
use crate::local::hub::ListenFlags;
use crate::local::{agent, demo, hub, ready, signal};
use crate::output::{self, column, fields, text};
use clap::Subcommand;
use forge_agent::{AgentConfig, EnrolError, Registry, ReplaceKeyError, Stored};
use forge_event::Gpus;
use forge_hub::cluster::join::JoinError;
use forge_hub::ingress::CA_FILE;
use forge_hub::node::config::NodeFile;
use forge_hub::node::init::{ADMIN_KEY_FILE, InitError};
use forge_hub::node::recover::{self, RecoverError};
use forge_projections::genesis::DEFAULT_PROJECT;
use serde_json::json;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::runtime::Runtime;

const DEV_CONTEXT: &str = "dev";
/// A running dev hub responds within this time.
const DEV_TIMEOUT: Duration = Duration::from_secs(1);

const RECOVER_HELP: &str = "\
A cluster of three stops writing when two nodes are gone. If you can start them again, the cluster continues by itself.
If they are lost for good:
  1. Stop the remaining node. If there are several, choose the one with the highest LAST LOG in
     `forge cluster status --local -o wide`.
  2. forge hub recover --data DIR
  3. forge hub run --data DIR                agents, clients and keys continue to work
  4. forge cluster add                       twice, to have three nodes again

Events that had not reached this node are lost, even if they were acknowledged; the command shows where the log ends.
Never start the old nodes again: delete their folders. A removed node that is started by accident ends by itself.";

#[derive(Subcommand)]
pub enum HubVerb {
    /// Create a new cluster, or with --join another node of a cluster
    #[command(after_help = "Examples:
  forge hub init --data D1 && forge hub run --data D1
  forge cluster add              prints a token, with which you add a node:
  forge hub init --data D2 --join TOKEN && forge hub run --data D2")]
    Init {
        #[arg(long)]
        data: PathBuf,
        #[arg(long, default_value = "forge")]
        cluster_name: String,
        /// Token from `forge cluster add`
        #[arg(long, value_name = "TOKEN")]
        join: Option<String>,
        /// Serve REST without TLS; only on loopback addresses
        #[arg(long)]
        plain_rest: bool,
        #[command(flatten)]
        flags: ListenFlags,
    },
    /// Continue with one node after a majority of the cluster is lost for good
    #[command(after_help = RECOVER_HELP)]
    Recover {
        #[arg(long)]
        data: PathBuf,
        /// Recover even if other nodes of the old cluster still respond
        #[arg(long)]
        force_i_understand: bool,
    },
    /// Run a node until SIGTERM or Ctrl-C
    Run {
        #[arg(long)]
        data: PathBuf,
        #[command(flatten)]
        flags: ListenFlags,
    },
}

#[derive(Subcommand)]
pub enum AgentVerb {
    /// Enrol an agent with a token from `forge agents invite`
    Enrol {
        token: String,
        #[arg(long)]
        data: PathBuf,
    },
    /// Run an agent; on SIGTERM or Ctrl-C it finishes its work and ends
    Run {
        #[arg(long)]
        data: PathBuf,
        /// Shards computed at once; by default one for each core
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        slots: Option<u32>,
        #[arg(long)]
        region: Option<String>,
        /// GPUs for shards, as MODEL:COUNT:MEMORY, e.g. a100:4:80GiB, or `none`; by default those that nvidia-smi lists
        #[arg(long, value_parser = gpus)]
        gpu: Option<String>,
        /// Installed software, e.g. ffmpeg-5.1; repeatable
        #[arg(long)]
        software: Vec<String>,
        /// Give wrong results that look right: `forge demo` shows that the hub catches such an agent
        #[arg(long, hide = true)]
        lie: bool,
    },
    /// Give a stopped agent a new key, for example because others may have seen the old one
    ReplaceKey {
        #[arg(long)]
        data: PathBuf,
    },
    /// Show what this agent's owner earned, how far the hub trusts the agent, and why it gets no work
    Status {
        #[arg(long)]
        data: PathBuf,
    },
}

const NO_GPU: &str = "none";

fn gpus(text: &str) -> Result<String, &'static str> {
    let gpus = Gpus::parse(text).filter(|gpus| gpus.count > 0 && gpus.model != Gpus::ANY);
    gpus.map(|gpus| gpus.to_string()).ok_or("write the model, or MODEL:COUNT:MEMORY such as a100:4:80GiB")
}

/// Starts logging to stderr, from a level on. Requests are logged only if `verbose`. `FORGE_LOG` overrides the levels.
fn init_logging(level: &str, verbose: bool) {
    let level = if verbose { "info" } else { level };
    let default = format!("{level},audit={}", if verbose { "info" } else { "warn" });
    let chosen = std::env::var("FORGE_LOG").ok().filter(|chosen| !chosen.trim().is_empty());
    let filter = tracing_subscriber::EnvFilter::try_new(log_filter(chosen.as_deref().unwrap_or(&default)));
    let filter = filter.unwrap_or_else(|_| log_filter(&default).into());
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(output::colours_on_stderr());
    let log = log.with_writer(std::io::stderr);
    let _ = log.try_init();
}

/// Limits the log of the Raft library, which has a line for each unanswered heartbeat, unless the filter names it.
fn log_filter(filter: &str) -> String {
    let raft = forge_log::RAFT_TARGET;
    if filter.contains(raft) { filter.into() } else { format!("{filter},{raft}=error") }
}

fn block<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    block_on(tokio::runtime::Builder::new_multi_thread().enable_all().build(), work)
}

fn block_on<T>(runtime: io::Result<Runtime>, work: impl Future<Output = T>) -> Result<T, Failure> {
    let runtime = runtime.map_err(|e| Failure::new(OTHER, "runtime", format!("starting: {e}")))?;
    Ok(runtime.block_on(work))
}

pub fn run_dev(global: &Global, options: DevOptions) -> CommandResult {
    init_logging("warn", global.verbose);
    let output = global.output;
    block(async move {
        let context_name = dev_context(global.context.as_deref()).await?;
        let shutdown = signal::shutdown().map_err(anyhow::Error::from)?;
        tokio::pin!(shutdown);
        let running = tokio::select! { biased;
            () = &mut shutdown => return Ok(0),
            running = Dev::start(&options, &context_name) => {
                running.map_err(|error| hub::not_started(error, "NODE", &options.data))?
            }
        };
        let ready = &running.ready;
        let context = Context {
            urls: ready.urls.clone(),
            key: ready.key.clone(),
            project: ready.project.clone(),
            ..Context::default()
        };
        Contexts::save_context(&context_name, context)?;
        if output.is_json() {
            ready::print(&ready.to_json()).map_err(anyhow::Error::from)?;
        } else {
            banner(ready, options.agents);
            if global.context.is_none() && context_name != DEV_CONTEXT {
                output::err(&format!(
                    " Another dev hub uses context \"{DEV_CONTEXT}\". To return to it: forge context use {DEV_CONTEXT}"
                ));
            }
        }
        tokio::select! { biased;
            failure = running.failed() => return Err(failure),
            () = shutdown => {}
        }
        if !output.is_json() {
            output::err(" Stopping: agents may finish what they compute, for 5 s at most");
        }
        running.stop().await;
        Ok(0)
    })?
}

/// The name of a dev hub's context: the chosen one, or the first of `dev`, `dev-2` … that is free.
async fn dev_context(chosen: Option<&str>) -> Result<String, Failure> {
    let contexts = Contexts::load()?;
    if let Some(name) = chosen {
        return match is_taken(&contexts, name).await {
            false => Ok(name.into()),
            true => {
                Err(Failure::usage(format!("context `{name}` contains the key of another hub, which would be lost"))
                    .with_fix("choose a new name: `forge dev --context NAME`"))
            }
        };
    }
    let (mut name, mut number) = (DEV_CONTEXT.to_owned(), 1);
    while is_taken(&contexts, &name).await {
        number += 1;
        name = format!("{DEV_CONTEXT}-{number}");
    }
    Ok(name)
}

/// Whether a context belongs to a running dev hub, or to a hub that is not a dev hub.
async fn is_taken(contexts: &Contexts, name: &str) -> bool {
    let Some(context) = contexts.contexts.get(name) else { return false };
    if context.key.as_ref().is_some_and(|key| !key.starts_with("fk_dev_")) {
        return true;
    }
    let Ok(client) = Client::new(name.into(), context.clone(), &Global::default()) else { return false };
    client.set_time_limit(Some(DEV_TIMEOUT));
    client.json(Request { retry_for: Duration::ZERO, ..Request::get("/v1/cluster?consistency=local") }).await.is_ok()
}

fn banner(ready: &ready::Ready, agents: usize) {
    output::err(&format!(" Forge Hub {}   (data: {}, Ctrl-C stops it)", env!("CARGO_PKG_VERSION"), ready.data));
    for (url, agents_address) in ready.urls.iter().zip(&ready.agents) {
        output::err(&format!("  ✓ hub     REST {url}   agents {agents_address}/udp"));
    }
    output::err(&format!(
        "  ✓ agents  {agents} ready      ✓ project demo (1000000 credits), key saved to context \"{}\"",
        ready.context
    ));
    if let Some(link) = &ready.dashboard {
        output::err(&format!("  ✓ dashboard, logs in once:  {link}"));
    }
    output::err(" Next:  forge submit monte_carlo model=pi samples=1e8 --wait");
}

/// Runs the demo.
pub fn run_demo(options: &demo::DemoOptions) -> CommandResult {
    Ok(block(demo::run(options))??)
}

pub fn run_hub(global: &Global, verb: HubVerb) -> CommandResult {
    match verb {
        // Operators need the log of elections and of nodes that join or fail.
        HubVerb::Run { .. } => init_logging("info", global.verbose),
        _ => init_logging("warn", global.verbose),
    }
    match verb {
        HubVerb::Init { data, cluster_name, join, plain_rest, flags } => {
            let made = hub::init(&data, &cluster_name, join.as_deref(), &flags, plain_rest);
            let body = block(made)?.map_err(init_failure)?;
            let fields = [fields("node cluster"), column("admin key", |b| text(&b["admin_key"])), fields("ca")];
            output::object(global.output, &body, &fields);
            let mut next = vec![run_command(&data)];
            if join.is_none() {
                next.extend(["then, in another terminal:".into(), add_context(&data, &cluster_name)?]);
                // Jobs of a project without credits fail.
                next.push(format!("forge project credits {DEFAULT_PROJECT} 1000"));
            }
            output::next_steps(global.output, &next);
            Ok(0)
        }
        HubVerb::Recover { data, force_i_understand } => {
            let recovered = block(recover::recover(&data, force_i_understand))?.map_err(recover_failure)?;
            let body = json!({
                "node": recovered.node.to_string(),
                "removed": recovered.removed.iter().map(ToString::to_string).collect::<Vec<_>>(),
                "last_index": recovered.last.0,
                "last_time": recovered.at.to_string(),
                "blobs_missing": recovered.blobs_missing,
                "history_missing": recovered.history_missing,
            });
            let fields = [
                fields("node removed"),
                column("log ends", |b| {
                    let (index, time) = (text(&b["last_index"]), text(&b["last_time"]));
                    format!("at event {index}, {time}; later events are lost, even if they were acknowledged")
                }),
                column("blobs missing", |b| text(&b["blobs_missing"])),
                column("old history", |b| {
                    if b["history_missing"] == true { "partly missing on this node".into() } else { "whole".into() }
                }),
            ];
            output::object(global.output, &body, &fields);
            output::next_steps(global.output, &[run_command(&data)]);
            Ok(0)
        }
        HubVerb::Run { data, flags } => {
            block_on(forge_hub::node::log_thread::node_runtime(), hub::run(&data, &flags, global.output))?
        }
    }
}

fn run_command(data: &Path) -> String {
    format!("forge hub run --data {}", output::shell_word(&data.to_string_lossy()))
}

/// The command that saves a new cluster's URL and key as a context.
fn add_context(data: &Path, name: &str) -> Result<String, Failure> {
    let file = NodeFile::load(data).map_err(anyhow::Error::from)?;
    let mut at = file.listen.rest;
    if at.ip().is_unspecified() {
        at.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let host = file.advertise.map_or_else(|| at.to_string(), |host| format!("{host}:{}", at.port()));
    let (name, folder) = (output::shell_word(name), data.to_string_lossy());
    let of = |file: &str| output::shell_word(&format!("{folder}/{file}")).into_owned();
    let way = match file.plain_rest {
        true => format!("http://{host}"),
        false => format!("https://{host} --ca {}", of(CA_FILE)),
    };
    Ok(format!("forge context add {name} --url {way} --key \"$(cat {})\"", of(ADMIN_KEY_FILE)))
}

pub fn run_agent(global: &Global, verb: AgentVerb) -> CommandResult {
    init_logging("warn", global.verbose);
    match verb {
        AgentVerb::Enrol { token, data } => {
            let enrolled = block(forge_agent::Fleet::default().enrol(&token, &data))?.map_err(enrol_failure)?;
            let body = json!({"agent": enrolled.agent.to_string(), "provider": enrolled.provider.to_string()});
            ready::print(&body).map_err(anyhow::Error::from)?;
            Ok(0)
        }
        AgentVerb::ReplaceKey { data } => {
            let kept = block(forge_agent::Fleet::default().replace_key(&data))?.map_err(|error| match error {
                ReplaceKeyError::Hub(error) => enrol_failure(error),
                ReplaceKeyError::Running => Failure::new(CONFLICT, "agent-connected", error.to_string()),
                ReplaceKeyError::Refused(refusal) => Failure::new(AUTH, refusal.code(), error.to_string()),
                _ => Failure::from(anyhow::Error::from(error)),
            })?;
            ready::print(&json!({"agent": kept.agent.to_string(), "provider": kept.provider.to_string()}))
                .map_err(anyhow::Error::from)?;
            Ok(0)
        }
        AgentVerb::Status { data } => {
            let status = block(forge_agent::Fleet::default().status(&data))?.map_err(anyhow::Error::from)?;
            let status = output::parse(status.as_bytes())?;
            output::object_of(global.output, &status, &[agents::OWN]);
            Ok(0)
        }
        AgentVerb::Run { data, slots, region, gpu, software, lie } => {
            if lie && !is_of_local_cluster(&data)? {
                return Err(Failure::usage("--lie is only for a cluster on this machine"));
            }
            let mut config = AgentConfig::new(data);
            config.slots = slots.unwrap_or(config.slots);
            config.region = region.unwrap_or_default();
            config.gpu = gpu.or_else(forge_agent::capabilities::nvidia_gpus).filter(|gpu| gpu != NO_GPU);
            config.software = software;
            if lie {
                config.registry = Registry::lying();
            }
            Ok(block(agent::run(config))??)
        }
    }
}

/// Whether all hubs that an agent knows listen on loopback.
fn is_of_local_cluster(agent: &Path) -> Result<bool, Failure> {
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
        _ if error.is::<forge_protocol::TokenError>() => Failure::usage(detail),
        _ => Failure::from(error),
    }
}

fn recover_failure(error: RecoverError) -> Failure {
    let detail = format!("{:#}", anyhow::Error::new(error));
    Failure::new(CONFLICT, "not-recovered", detail)
}

fn enrol_failure(error: EnrolError) -> Failure {
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let detail = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
    match &error {
        EnrolError::Refused(_) => Failure::new(AUTH, error.code().unwrap_or("refused"), detail),
        EnrolError::Token(_) | EnrolError::NodeToken | EnrolError::Enrolled { .. } => Failure::usage(detail),
        EnrolError::Unreachable(_) | EnrolError::BrokenOff { .. } => Failure::new(UNAVAILABLE, "unreachable", detail),
        _ => Failure::from(anyhow::Error::from(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_raft_library_logs_errors_only_unless_the_filter_names_it() {
        assert_eq!(log_filter("info"), "info,openraft=error");
        assert_eq!(log_filter("info,openraft=debug"), "info,openraft=debug");
    }
}
