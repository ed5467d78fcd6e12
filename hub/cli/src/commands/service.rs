//! User services: `install` of `forge hub` and `forge agent`, the parts that pools share, and `forge uninstall`.

use super::agent::{Options, configure};
use super::help;
use super::local::{block, init_failure};
use crate::local::hub::{self, ListenFlags, RunFlags};
use crate::local::service::{self, Role, Service, Unit};
use crate::local::{agent, team};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Format};
use anyhow::Context;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, ValueEnum};
use forge_agent::{Stored, location};
use forge_hub::node::data_dir::holds_a_node;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The enrolment token of an agent's service. It is in the data directory, so that the service cannot enrol a second
/// agent while that directory's disk is not mounted.
const TOKEN_FILE: &str = "service.token";
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);
/// The options that `install` does not copy into the service's command line as they were given, because it passes the
/// data directory and the token itself.
const REPLACED_OPTIONS: [&str; 3] = ["data", "token", "token_file"];
/// Prefixes of the environment variables that every service inherits from the shell, matched case-insensitively.
const VARIABLES: &str = "FORGE_LOG FORGE_CONFIG_DIR XDG_CONFIG_HOME XDG_STATE_HOME SSL_CERT_ HTTP_PROXY HTTPS_PROXY \
    ALL_PROXY NO_PROXY";

pub const AGENT_HELP: &str = "\
It takes the options of `forge agent run`, and keeps this shell's PATH and other software
settings. Run it again to change them. It needs systemd, but not root.

Examples:
  FORGE_AGENT_TOKEN=fa_… forge agent install --allow-project default
  forge agent install --allow-project default --cpus 4    change the options";

/// The `--name` option, which tells several services on one machine apart.
#[derive(Args)]
pub struct Name {
    /// Name of the service, if this machine is to have more than one
    #[arg(long, value_parser = name)]
    name: Option<String>,
}

pub fn name(text: &str) -> Result<String, &'static str> {
    let is_valid = (1..=64).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    if is_valid { Ok(text.into()) } else { Err("expected up to 64 letters, digits and hyphens") }
}

impl Name {
    /// Prints the commands that manage the service of a `hub` or an `agent`.
    fn print_commands(&self, role: &str, service: &Service) {
        let flag = output::join(&self.name, "", |name| format!(" --name {name}"));
        print_commands(&format!("forge uninstall {role}{flag}"), service);
    }
}

/// Prints the commands that remove a service and show its log.
pub fn print_commands(uninstall: &str, service: &Service) {
    output::err(&format!("The service starts at boot. `{uninstall}` removes it, and this shows its log:"));
    output::err(&format!("\n  {}\n", service.log_command()));
}

/// Creates a team's hub if there is none, starts it as a user service, and prints how to join it.
pub fn install_hub(format: Format, name: &Name, data: Option<PathBuf>, addresses: ListenFlags) -> CommandResult {
    let service = Service::hub(name.name.as_deref())?;
    let data = match data.or(service.data()) {
        Some(data) => absolute(&data)?,
        None => absolute(&team::default_directory()?)?,
    };
    team::check_not_missing(&data)?;
    service::enable_linger()?;
    // The service needs the address flags only for an existing hub. A new hub saves them in `node.toml` when it is
    // created.
    let options = if holds_a_node(&data) { given_options::<ListenFlags>(&own_matches())? } else { Vec::new() };
    let mut flags = RunFlags { addresses, ..RunFlags::default() };
    block(hub::create_if_missing(&data, &mut flags))?.map_err(init_failure)?;
    let has_bucket = hub::settings(&data, &flags)?.blobs.is_some();
    let variables = variables(|name| has_bucket && name.starts_with("AWS_"));
    output::note(format, &format!("starting {}", service.name));
    service.install(&Unit { role: Role::Hub, data: data.clone(), options, variables })?;

    // The team is set up here rather than in the service, which would print the agents' enrolment token to the system
    // journal.
    let node_settings = hub::settings(&data, &flags)?;
    let url = node_settings.url().map_err(anyhow::Error::from)?;
    let set_up = block(team::set_up(&data, node_settings.listen.rest, url.clone()))??;
    if format.is_json() {
        let agent_command = set_up.map(|set_up| set_up.agent_command);
        output::json(&json!({"service": service.name, "data": data, "url": url, "agent_command": agent_command}));
    } else {
        output::err(&format!("Forge Hub is running at {url}, with its data in {}.", data.display()));
        name.print_commands("hub", &service);
        team::print_next_steps(set_up.as_ref());
    }
    Ok(0)
}

/// Installs or replaces an agent's user service, and waits for the agent to connect.
pub fn install_agent(format: Format, name: &Name, given: Options) -> CommandResult {
    if given.ephemeral || location::is_batch_allocation() {
        return Err(Failure::usage("an ephemeral agent, or one in a batch allocation, cannot be a service")
            .with_fix("use `forge agent run`"));
    }
    let service = Service::agent(name.name.as_deref())?;
    let installed_data = service.data();
    let chosen_data = match &given.data {
        Some(data) => Some(absolute(data)?),
        None => installed_data.clone(),
    };
    let lifecycle = given.lifecycle.options(chosen_data.as_deref())?;
    let token = lifecycle.token.as_ref();
    service::enable_linger()?;
    let data = match chosen_data {
        // When reinstalling, the running service holds the lock on this directory, so use it without trying to lock it.
        Some(chosen_data) if Some(&chosen_data) == installed_data.as_ref() && chosen_data.exists() => chosen_data,
        chosen_data => agent::data_directory(chosen_data, agent::Lifetime::Persistent, token)?.path().to_owned(),
    };
    if let Some(token) = token
        && let Ok(stored) = Stored::load(&data)
        && !stored.is_of_cluster(token)
    {
        return Err(Failure::usage(format!("{} belongs to another hub than the token", data.display()))
            .with_fix("add a second service with `--name NAME`, or run `forge uninstall agent` first"));
    }
    let needed_variables = given.commands.variable_names(&given.lifecycle.policy());
    // Build the configuration only to validate the options, so that a mistake cannot replace a service that works.
    configure(given, &data)?;

    let token_file = data.join(TOKEN_FILE);
    if let Some(token) = token {
        service::write(&token_file, &token.encode())?;
    }
    let mut options = given_options::<Options>(&own_matches())?;
    options.push(format!("--token-file={}", token_file.display()));
    if lifecycle.drain_timeout.is_none() && lifecycle.time_limit.is_none() {
        options.push(format!("--drain-timeout={}", humantime::format_duration(DRAIN_TIMEOUT)));
    }
    let role = Role::Agent { drain_timeout: lifecycle.drain_timeout.unwrap_or(DRAIN_TIMEOUT) };
    let variables = variables(|name| needed_variables.iter().any(|needed| needed == name));
    match installed_data {
        Some(_) => output::note(format, &format!("restarting {}, once it has drained", service.name)),
        None => output::note(format, &format!("starting {}, and waiting for it to connect", service.name)),
    }
    service.install(&Unit { role, data: data.clone(), options, variables })?;

    let agent = Stored::load(&data).map_err(anyhow::Error::from)?.agent.to_string();
    if format.is_json() {
        output::json(&json!({"service": service.name, "data": data, "agent": agent}));
    } else {
        output::err(&format!("Agent {agent} is connected, with its data in {}.", data.display()));
        name.print_commands("agent", &service);
    }
    Ok(0)
}

#[derive(Args)]
#[command(after_help = "Examples:\n  forge uninstall agent\n  forge uninstall pool --name slurm")]
pub struct Uninstall {
    /// What the service runs
    #[arg(value_enum)]
    service: ServiceKind,
    /// Name that the service was installed with; for a pool, the default name is its engine, e.g. slurm
    #[arg(long, value_parser = name, required_if_eq("service", "pool"))]
    name: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum ServiceKind {
    Hub,
    Agent,
    Pool,
}

/// Stops and removes a user service, and keeps its data.
pub fn uninstall(format: Format, options: &Uninstall) -> CommandResult {
    let name = options.name.as_deref();
    let service = match options.service {
        ServiceKind::Hub => Service::hub(name)?,
        ServiceKind::Agent => Service::agent(name)?,
        ServiceKind::Pool => Service::pool(name.expect("clap requires the name of a pool"))?,
    };
    let Some(data) = service.data() else {
        let failure = Failure::not_found(format!("the service {} is not installed", service.name));
        let others = service::installed()
            .into_iter()
            .map(|(file, _)| format!("another service is installed: {}", file.display()));
        return Err(others.fold(failure, Failure::with_fix));
    };
    output::note(format, &format!("stopping {}, and waiting for it to exit", service.name));
    service.remove()?;
    service::delete(&data.join(TOKEN_FILE))?;
    if format.is_json() {
        output::json(&json!({"service": service.name, "data": data}));
    } else {
        output::err(&format!("removed the service; its data is still in {}", data.display()));
    }
    Ok(0)
}

/// Returns the variables of this process that every service needs, and those for which `is_needed` holds.
pub fn variables(is_needed: impl Fn(&str) -> bool) -> BTreeMap<String, String> {
    let is_common = |name: &str| VARIABLES.split(' ').any(|start| name.to_uppercase().starts_with(start));
    forge_agent::machine::variables().filter(|(name, _)| is_common(name) || is_needed(name)).collect()
}

/// Returns the arguments of the subcommand that this process runs.
pub fn own_matches() -> ArgMatches {
    let mut matches = help::command().get_matches();
    while let Some((_, inner)) = matches.remove_subcommand() {
        matches = inner;
    }
    matches
}

/// Returns the options of `T` that the user gave as flags or environment variables, as command-line arguments. Paths
/// are made absolute, so that the arguments mean the same in any directory.
pub fn given_options<T: Args>(matches: &ArgMatches) -> Result<Vec<String>, Failure> {
    let mut words = Vec::new();
    for argument in T::augment_args(Command::new("options")).get_arguments() {
        let id = argument.get_id().as_str();
        let is_given = matches.value_source(id).is_some_and(|source| source != ValueSource::DefaultValue);
        if !is_given || REPLACED_OPTIONS.contains(&id) {
            continue;
        }
        let Some(flag) = argument.get_long() else { continue };
        if !argument.get_action().takes_values() {
            if matches.get_flag(id) {
                words.push(format!("--{flag}"));
            }
            continue;
        }
        for value in matches.get_raw(id).into_iter().flatten() {
            let value = value.to_str().ok_or_else(|| Failure::usage(format!("`--{flag}` is not valid UTF-8")))?;
            words.push(format!("--{flag}={}", with_absolute_path(flag, value)?));
        }
    }
    Ok(words)
}

/// Makes the path in an option's value absolute, if it has one.
fn with_absolute_path(flag: &str, value: &str) -> Result<String, Failure> {
    let path_start = match flag {
        "sandbox-read" | "patch" => Some(0),
        // A bare name is looked up on the PATH.
        "python" if value.contains('/') => Some(0),
        "volume" => value.find('=').map(|separator| separator + 1),
        "secret" => value.find("=@").map(|separator| separator + 2),
        _ => None,
    };
    let Some(path_start) = path_start else { return Ok(value.into()) };
    let (prefix, path) = value.split_at(path_start);
    Ok(format!("{prefix}{}", absolute(Path::new(path))?.display()))
}

/// Returns an absolute path that can be written into a unit file.
pub fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    let path = std::path::absolute(path).with_context(|| format!("resolving {}", path.display()))?;
    match path.to_str() {
        Some(text) if !text.contains(char::is_control) => Ok(path),
        _ => Err(Failure::usage(format!(
            "a service cannot use the path {path:?}; choose a path that is valid UTF-8 and has no control characters"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_gets_absolute_paths_and_no_token() {
        let line = "install --token fa_x --data d --cpus 2 --allow-project p --allow-network --python python3 \
            --python env/python --secret A --secret B=@b --volume v=data:rw --sandbox-read /opt";
        let matches = Options::augment_args(Command::new("install")).get_matches_from(line.split(' '));
        let here = std::env::current_dir().expect("there is a working directory");
        let words = given_options::<Options>(&matches).expect("the options are valid").join(" ");
        assert_eq!(
            words.replace(&*here.to_string_lossy(), "HERE"),
            "--cpus=2 --allow-project=p --allow-network --python=python3 --python=HERE/env/python --secret=A \
             --secret=B=@HERE/b --volume=v=HERE/data:rw --sandbox-read=/opt"
        );
    }
}
