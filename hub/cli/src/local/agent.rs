//! `forge agent run`.

use super::service;
use crate::session::contexts::Contexts;
use crate::terminal::fail::{CONFLICT, Failure};
use crate::terminal::{output, systemd};
use clap::Args;
use forge_agent::Pythons;
use forge_agent::executors::{Secrets, Volumes, split_project};
use forge_agent::runner::{SandboxMode, SandboxPolicy};
use forge_agent::{AgentConfig, DataDir, LockError, RunOptions, Stored, location};
use forge_api::agent::AllowedCommands;
use forge_event::limits::{NAME_BYTES_MAX, WORDS_MAX};
use forge_event::{AgentId, CommandConsent, UserId};
use forge_protocol::Token;
use forge_tasks::command::WRITABLE;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use location::state_root;

const TOKEN_FIX: &str = "pass --data, or run the command that `forge invite --agent` prints, which has a token";

pub const EXAMPLES: &str = "Examples:
  forge agent run --token-file FILE          enrol once, and keep the identity
  forge agent run --allow-project ocean     also run the programs of project ocean
  forge agent run --hub HOST:7401            the hub has a new address
  FORGE_AGENT_TOKEN=fa_… forge agent run --ephemeral --exit-when-idle 5m --time-limit 4h

SIGTERM or Ctrl-C lets running shards finish, and a second signal abandons them. SIGHUP is ignored.
The agent needs outbound HTTPS to the hub (port 7400), and honours HTTPS_PROXY. It also uses
UDP port 7401 where that is open, and a tunnel over HTTPS where it is not.";

/// Whether an agent keeps its identity and its cache from one run to the next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lifetime {
    Persistent,
    Ephemeral,
}

/// How an agent enrols and when it exits.
#[derive(Args, Clone)]
pub struct Lifecycle {
    /// Enrolment token, used if the agent has not enrolled or the hub has forgotten it
    ///
    /// Other users of this machine can see this flag in `ps`, so prefer FORGE_AGENT_TOKEN or --token-file.
    #[arg(long, env = "FORGE_AGENT_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Read the enrolment token from a file
    #[arg(long, env = "FORGE_AGENT_TOKEN_FILE", value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Exit after this long without work, or without reaching the hub; 1m if no value is given
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1m", value_parser = duration)]
    exit_when_idle: Option<Duration>,
    /// Exit at the latest this long after starting, e.g. 4h or 3h55m [default: the end of the Slurm job]
    ///
    /// Shortly before then, the agent drains: it takes no new work, and finishes what it is running. See
    /// --drain-timeout.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    time_limit: Option<Duration>,
    /// Abandon shards that are still running after draining for this long [default: the last tenth of --time-limit;
    /// after a signal, no limit]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    drain_timeout: Option<Duration>,
}

pub fn duration(text: &str) -> Result<Duration, &'static str> {
    let duration = crate::arguments::time::duration(text).ok().filter(|duration| !duration.is_zero());
    duration.ok_or("expected a positive duration with a unit, such as 90s, 15m or 3h55m")
}

pub fn check_drain_timeout(time_limit: Option<Duration>, drain_timeout: Option<Duration>) -> Result<(), Failure> {
    if let (Some(limit), Some(drain)) = (time_limit, drain_timeout)
        && drain >= limit
    {
        return Err(Failure::usage("`--drain-timeout` must be shorter than `--time-limit`"));
    }
    Ok(())
}

/// Returns the policy that every sandbox of `forge` starts from. It hides the user's API keys.
pub fn base_policy() -> SandboxPolicy {
    let mut policy = SandboxPolicy::default();
    if let Ok(directory) = Contexts::directory() {
        policy.hide(&directory);
    }
    policy
}

impl Lifecycle {
    /// Returns the [`base_policy`], with the token file hidden too.
    pub fn policy(&self) -> SandboxPolicy {
        let mut policy = base_policy();
        if let Some(file) = &self.token_file {
            policy.hide(file);
        }
        policy
    }

    /// Reads the token and checks the limits.
    ///
    /// # Errors
    /// A usage error that names the flag.
    pub fn options(&self, data: Option<&Path>) -> Result<RunOptions, Failure> {
        let Lifecycle { token, token_file, exit_when_idle, time_limit, drain_timeout } = self.clone();
        check_drain_timeout(time_limit, drain_timeout)?;
        let token = read_token(token, token_file, data)?;
        Ok(RunOptions {
            token,
            replaces_removed: data.is_none(),
            idle_timeout: exit_when_idle,
            queued_for: queued_for(),
            time_limit,
            drain_timeout,
        })
    }
}

/// Returns how long ago a pool requested this machine, if one did.
fn queued_for() -> Option<Duration> {
    let requested_at = humantime::parse_rfc3339(&std::env::var("POOL_REQUESTED_AT").ok()?).ok()?;
    Some(requested_at.elapsed().unwrap_or_default())
}

/// Returns the token of `--token` or `--token-file`, for the agent in `data` or in the default directory.
///
/// # Errors
/// A usage error if it cannot be read or is malformed.
fn read_token(
    token: Option<String>,
    token_file: Option<PathBuf>,
    data: Option<&Path>,
) -> Result<Option<Token>, Failure> {
    let text = match token_file {
        None => token,
        Some(file) => match std::fs::read_to_string(&file) {
            Ok(text) => Some(text),
            // A missing token file is fine if the agent has enrolled, since its owner may well have deleted the token
            // afterwards.
            Err(error)
                if error.kind() == std::io::ErrorKind::NotFound
                    && enrolled_directory(data.map(PathBuf::from)).is_ok() =>
            {
                None
            }
            Err(error) => {
                return Err(Failure::usage(format!("cannot read the token file {}: {error}", file.display())));
            }
        },
    };
    text.map(|text| text.parse::<Token>()).transpose().map_err(|e| Failure::usage(e.to_string()))
}

/// The options that decide which projects may run their own programs on an agent, and how these are confined.
#[derive(Args)]
pub struct Commands {
    /// Run the programs that this project submits with `forge run` (ID or name; repeatable); the project has to allow
    /// this agent's provider too
    #[arg(long, value_name = "PROJECT", value_parser = project)]
    pub allow_project: Vec<String>,
    /// Run your own `--in-place` jobs, directly in their folder on a shared disk
    ///
    /// These jobs run without a sandbox, and can use any folder. The agent needs your API key. It runs the jobs of
    /// that key, and of the keys that you create with it from now on or approve with `forge key approve`.
    #[arg(long)]
    pub in_place: bool,
    /// ID of the user whose `--in-place` jobs this agent runs; set by the pool that this user has started
    #[arg(long, hide = true, value_name = "USER", value_parser = |text: &str| text.parse::<UserId>().map_err(|_| "expected a user's ID"))]
    pub pool_user: Option<UserId>,
    /// Let commands use the network if their job asks for it
    #[arg(long, requires = "allow_project")]
    allow_network: bool,
    /// How to confine commands and Python functions: `required`, `auto`, `container` or `off`
    ///
    /// With `required`, the agent runs them only if it can restrict their access to files. With `auto`, it uses the
    /// best sandbox that this machine has, however weak. Use `container` if the agent runs in a container that exists
    /// only for it. `off` uses no sandbox.
    #[arg(long, env = "FORGE_SANDBOX", value_name = "MODE", default_value_t)]
    sandbox: SandboxMode,

    /// Run Python functions with this interpreter (repeatable, one per version) [default: python3 and each python3.N on
    /// the PATH]
    #[arg(long, value_name = "PATH", requires = "allow_project")]
    python: Vec<PathBuf>,
    /// Give this environment variable, or the contents of a file, to a project's jobs that ask for it with `forge run
    /// --secret NAME`; the hub learns only the name (repeatable)
    #[arg(long, value_name = "[PROJECT:]NAME[=@FILE]", requires = "allow_project")]
    secret: Vec<String>,
    /// Offer this folder to a project's jobs that ask for it with `forge run --volume NAME`; it is read-only without
    /// :rw (repeatable)
    #[arg(long, value_name = "[PROJECT:]NAME=PATH[:rw]", requires = "allow_project")]
    volume: Vec<String>,
    /// Let sandboxed programs read this file or directory too (repeatable); FORGE_SANDBOX_READ lists more, separated by
    /// colons
    #[arg(long, value_name = "PATH")]
    sandbox_read: Vec<PathBuf>,
    /// Put these words, separated by spaces, before every command, e.g. 'conda run -n analysis'; a container runtime
    /// needs `--sandbox off`
    #[arg(long, value_name = "WORDS", requires = "allow_project")]
    launcher: Option<String>,
}

fn project(text: &str) -> Result<String, &'static str> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.chars().any(char::is_control);
    if is_valid { Ok(text.into()) } else { Err("expected a project's ID or name") }
}

/// Checks the interpreters that `--python` names, and records them in `policy` as programs that tasks must not be able
/// to change.
///
/// # Errors
/// A usage error that names the interpreter.
pub fn pythons(programs: &[PathBuf], policy: &mut SandboxPolicy) -> Result<Pythons, Failure> {
    Pythons::named(programs, policy).map_err(|error| Failure::usage(format!("invalid `--python`: {error}")))
}

impl Commands {
    /// Returns the names of the environment variables that an agent with these options reads.
    pub fn variable_names(&self, policy: &SandboxPolicy) -> Vec<String> {
        let from_environment = self.secret.iter().filter(|secret| !secret.contains('='));
        let secrets = from_environment.filter_map(|secret| secret.rsplit(':').next()).map(String::from);
        let context: &[&str] =
            if self.in_place { &["FORGE_CA", "FORGE_CONTEXT", "FORGE_KEY", "FORGE_URL"] } else { &[] };
        secrets
            .chain(context.iter().map(ToString::to_string))
            .chain(forge_agent::executors::variable_names(policy))
            .collect()
    }

    /// Returns the projects, secrets, volumes and network access that an agent with these options will offer, if it
    /// also allows `project`. A pool reports this to the hub before any of its machines has started.
    ///
    /// # Errors
    /// A usage error if a secret or a volume belongs to no allowed project, or if a secret includes its value.
    pub fn declared(&self, project: Option<&str>) -> Result<AllowedCommands, Failure> {
        let projects = Vec::from_iter(self.allow_project.iter().cloned().chain(project.map(String::from)));
        if self.secret.iter().filter_map(|secret| secret.split_once('=')).any(|(_, source)| !source.starts_with('@')) {
            return Err(Failure::usage("other users can see a secret's value on the command line; use NAME=@FILE"));
        }
        let full_name = |given: &String| {
            let target = given.split('=').next().unwrap_or_default();
            let name = split_project(target, &projects).map(|(project, name)| format!("{project}:{name}"));
            name.map_err(|why| Failure::usage(format!("`{target}`: {why}")))
        };
        let secrets = self.secret.iter().map(full_name).collect::<Result<_, _>>()?;
        let mut volumes = Vec::new();
        for volume in &self.volume {
            let name = full_name(volume)?;
            volumes.push(name.clone());
            // A writable volume also satisfies jobs that ask for write access, and jobs that run in place in its
            // folder.
            if let Some((_, path)) = volume.strip_suffix(WRITABLE).and_then(|volume| volume.split_once('=')) {
                let (project, _) = name.rsplit_once(':').unwrap_or_default();
                let path = Path::new(path).canonicalize().unwrap_or_else(|_| path.into());
                volumes.push(format!("{project}:{}", path.display()));
                volumes.push(name + WRITABLE);
            }
        }
        let unconfined = self.sandbox == SandboxMode::Off;
        Ok(AllowedCommands { projects, network: self.allow_network, unconfined, secrets, volumes })
    }

    /// Applies these options to an agent's configuration.
    ///
    /// # Errors
    /// A usage error if there are too many projects, or a volume or an interpreter is unsuitable.
    pub fn configure(self, config: &mut AgentConfig) -> Result<(), Failure> {
        let Commands { allow_project: projects, allow_network: network, .. } = self;
        if projects.len() > WORDS_MAX {
            return Err(Failure::usage(format!("`--allow-project` can be given at most {WORDS_MAX} times")));
        }
        for path in &self.sandbox_read {
            config.policy.grant(path);
        }
        config.secrets = Secrets::read(&self.secret, &projects, &mut config.policy).map_err(Failure::usage)?;
        config.policy.hide(&config.data);
        config.pythons = pythons(&self.python, &mut config.policy)?;
        config.volumes = Volumes::read(&self.volume, &projects, &config.policy).map_err(Failure::usage)?;
        config.commands = CommandConsent { projects, network, ..CommandConsent::default() };
        config.commands.projects.extend(self.pool_user.map(CommandConsent::owner_entry));
        config.launcher = self.launcher.iter().flat_map(|words| words.split_whitespace()).map(String::from).collect();
        config.sandbox = self.sandbox;
        if !config.commands.projects.is_empty() {
            config.sandbox.check(&config.policy, &config.volumes.paths()).map_err(Failure::usage)?;
        }
        Ok(())
    }
}

/// Locks the `chosen` data directory, or else a default one for the cluster of `token`.
///
/// # Errors
/// Fails if the directory is in use or cannot be created, or if there is neither a token nor an enrolled agent.
pub fn data_directory(chosen: Option<PathBuf>, lifetime: Lifetime, token: Option<&Token>) -> Result<DataDir, Failure> {
    let is_ephemeral = lifetime == Lifetime::Ephemeral;
    let locked = match (chosen, token) {
        (Some(chosen), Some(_)) => DataDir::open(&chosen),
        (None, Some(_)) if is_ephemeral => DataDir::ephemeral(&location::scratch_root()),
        (None, Some(token)) => {
            let directories_of_services = Vec::from_iter(service::installed().into_iter().map(|(_, data)| data));
            DataDir::persistent(&state_root(), token.cluster, &directories_of_services)
        }
        (None, None) if is_ephemeral => {
            return Err(Failure::usage("an ephemeral agent needs an enrolment token").with_fix(TOKEN_FIX));
        }
        (chosen, None) => {
            if let Some(path) = &chosen {
                DataDir::restore_access(path);
            }
            DataDir::open(&enrolled_directory(chosen)?)
        }
    };
    locked.map_err(lock_failure)
}

pub fn lock_failure(error: LockError) -> Failure {
    match error {
        LockError::Io { .. } => anyhow::Error::from(error).into(),
        _ => Failure::new(CONFLICT, "data_directory_in_use", error.to_string()),
    }
}

/// Returns the `chosen` directory, or else the default directory of this host's only agent.
///
/// # Errors
/// Fails if no agent has enrolled there, or if there are several to choose from.
pub fn enrolled_directory(chosen: Option<PathBuf>) -> Result<PathBuf, Failure> {
    if let Some(chosen) = chosen {
        // Loading only checks that an agent has enrolled there.
        Stored::load(&chosen).map_err(anyhow::Error::from)?;
        return Ok(chosen);
    }
    match DataDir::enrolled(&state_root()).as_slice() {
        [only] => Ok(only.clone()),
        [] => Err(Failure::usage("the agent needs an enrolment token, or a data directory in which it has enrolled")
            .with_fix(TOKEN_FIX)),
        several => {
            let flag = |path: &PathBuf| format!("--data {}", output::shell_word(&path.to_string_lossy()));
            let failure = Failure::usage("this machine has several agents; choose one");
            Err(several.iter().map(flag).fold(failure, Failure::with_fix))
        }
    }
}

/// Tells systemd, and prints as a JSON line, that an agent is connected.
pub fn announce(agent: AgentId) {
    systemd::set_status(systemd::READY);
    output::json(&json!({"ready": true, "agent": agent.to_string(), "pid": std::process::id()}));
}
