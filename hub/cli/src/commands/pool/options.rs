//! The options of a pool, and what they mean for its engine, its agents and the hub.

use crate::commands::service;
use crate::local::agent::{self, duration};
use crate::local::installed::Program;
use crate::local::pool::{Engine, Templates};
use crate::terminal::fail::Failure;
use crate::terminal::output::{join, shell_word};
use anyhow::Context;
use bytesize::ByteSize;
use clap::builder::Resettable;
use clap::{ArgMatches, Args, value_parser};
use forge_api::pool::{PoolOffer, PoolReport};
use forge_event::gpu::WHOLE_PERMILLE;
use forge_event::limits::CPUS_MAX;
use forge_event::{CommandConsent, Gpus, RELEASE, UserId};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The options of a running pool.
#[derive(Args)]
// In a pool, `--allow-project` has a default, so no other option requires it.
#[command(mut_args = |argument: clap::Arg| argument.requires(Resettable::<clap::Id>::Reset))]
pub struct Options {
    /// What starts the machines: slurm, kubernetes, ssh, or the path of a file that defines another engine
    pub engine: String,
    /// Hosts for the ssh engine, each as `host` or `user@host`
    #[arg(value_name = "HOST", value_parser = host, required_if_eq("engine", "ssh"))]
    pub hosts: Vec<String>,
    /// Arguments for sbatch, kubectl or ssh
    #[arg(last = true, value_name = "ARGUMENT")]
    pub arguments: Vec<String>,
    /// Maximum number of machines at a time, including pending ones [default: the number of hosts]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), required_unless_present = "hosts")]
    max: Option<u32>,
    /// Name of the pool [default: that of the engine]
    #[arg(long, value_parser = service::name)]
    name: Option<String>,
    /// Provider that owns the machines [default: the API key's provider, or else `team`]
    #[arg(long)]
    pub provider: Option<String>,
    /// GPUs of each machine, as COUNT or MODEL:COUNT; machines then start only for work that needs a GPU
    #[arg(long, value_parser = gpus)]
    gpu: Option<String>,
    /// Container image that has `forge`, for Kubernetes
    #[arg(long, required_if_eq("engine", "kubernetes"))]
    image: Option<String>,
    /// Strategic merge patch for each Kubernetes Job, e.g. with a node selector or volumes
    #[arg(long, value_name = "FILE")]
    patch: Option<PathBuf>,
    /// Shell code to run on each machine before its agent, e.g. '. ~/env/bin/activate'
    #[arg(long, value_name = "CODE")]
    setup: Option<String>,
    /// Minimum time between two checks of the machines' state, e.g. with squeue [default: 30s; kubernetes: 10s; ssh:
    /// 2s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub poll_interval: Option<Duration>,
    #[command(flatten, next_help_heading = "Options of each agent")]
    pub agent: AgentOptions,
}

/// The options that are passed on to `forge agent run`.
#[derive(Args)]
pub struct AgentOptions {
    /// CPUs to request and offer [default: what the machine turns out to have]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(CPUS_MAX)))]
    #[arg(required_if_eq("engine", "kubernetes"))]
    cpus: Option<u32>,
    /// Memory to request and offer, e.g. 16GiB [default: what the machine turns out to have]
    #[arg(long, value_name = "SIZE", required_if_eq("engine", "kubernetes"))]
    memory: Option<ByteSize>,
    /// Disk space to use [default: 80% of the free space]
    #[arg(long, value_name = "SIZE")]
    disk: Option<ByteSize>,
    /// Lifetime of a machine, e.g. 4h [default: the engine's]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    time_limit: Option<Duration>,
    /// Stop taking work this long before a machine's time limit [default: a tenth of the limit]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    drain_timeout: Option<Duration>,
    /// Give a machine back after this long without work [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    exit_when_idle: Option<Duration>,
    /// Hub address that agents try first, such as the URL of a site's cache
    #[arg(long, value_name = "ADDRESS")]
    hub: Option<forge_agent::PreferredHub>,
    /// Accept only jobs of this kind (repeatable)
    #[arg(long = "kind", value_name = "KIND", value_parser = forge_agent::executors::kinds(), hide_possible_values = true)]
    kinds: Vec<String>,
    /// Region of the machines, e.g. eu; jobs can require it with `--region`
    #[arg(long)]
    region: Option<String>,
    /// Tag for installed software that jobs can require (repeatable)
    #[arg(long)]
    software: Vec<String>,
    #[command(flatten)]
    pub commands: agent::Commands,
}

fn host(text: &str) -> Result<String, &'static str> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:@".contains(c));
    if !is_plain || text.is_empty() || text.starts_with('-') {
        return Err("expected HOST or USER@HOST; put other settings in ~/.ssh/config, or after `--`");
    }
    Ok(text.into())
}

/// Parses `--gpu`, which must be a whole number of devices, and returns it in its normal form.
fn gpus(text: &str) -> Result<String, &'static str> {
    let gpus = Gpus::parse(text).filter(|gpus| gpus.permille == gpus.device_count().max(1) * WHOLE_PERMILLE);
    gpus.map(|gpus| gpus.to_string()).ok_or("expected 1 to 64 whole GPUs, such as 2 or a100:4")
}

/// Formats an option as the value of an environment variable, such as `POOL_CPUS`, for the scripts that start machines.
/// The value is empty if the option was not given.
fn text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

impl Options {
    fn engine_name(&self) -> String {
        let stem = Path::new(&self.engine).file_stem().unwrap_or_default().to_string_lossy();
        stem.replace(|c: char| !c.is_ascii_alphanumeric(), "-")
    }

    /// Rejects options that contradict each other, or that the engine would ignore.
    pub fn check(&self, templates: &Templates) -> Result<(), Failure> {
        let engine = &self.engine;
        if !self.hosts.is_empty() && !templates.uses("POOL_HOSTS") {
            return Err(Failure::usage(format!("the engine `{engine}` takes no hosts"))
                .with_fix("put the engine's own arguments after `--`"));
        }
        let flags = [("--image", self.image.is_some(), "POOL_IMAGE"), ("--patch", self.patch.is_some(), "POOL_PATCH")];
        if let Some((flag, ..)) = flags.iter().find(|(_, is_given, variable)| *is_given && !templates.uses(variable)) {
            return Err(Failure::usage(format!("the engine `{engine}` does not use `{flag}`")));
        }
        // Slurm users write `4000` for megabytes, but here it means bytes. A size below 1 MiB is rejected as a
        // forgotten unit.
        for (flag, size) in [("--memory", self.agent.memory), ("--disk", self.agent.disk)] {
            if let Some(size) = size.filter(|size| *size < ByteSize::mib(1)) {
                return Err(Failure::usage(format!("`{flag}` is only {} bytes", size.as_u64()))
                    .with_fix("add a unit, as in 4000MiB or 16GiB"));
            }
        }
        agent::check_drain_timeout(self.agent.time_limit, self.agent.drain_timeout)
    }

    /// Returns the pool's engine, which starts and lists its machines, and the description of the pool that is reported
    /// to the hub, as yet without any machines. `project` is the default of `--allow-project`. `user` is the user whose
    /// jobs may run in place, if `--in-place` was given.
    pub fn resolve(
        &self,
        templates: Templates,
        matches: &ArgMatches,
        provider: &str,
        project: Option<&str>,
        user: Option<UserId>,
    ) -> Result<(Engine, PoolReport), Failure> {
        let agent = &self.agent;
        let gpus = self.gpu.as_deref().map(Gpus::of);
        let variables = [
            ("POOL_PROGRAM", Program::locate()?.path().display().to_string()),
            ("POOL_HOSTS", self.hosts.join(" ")),
            ("POOL_IMAGE", text(self.image.as_ref())),
            ("POOL_PATCH", String::new()),
            ("POOL_CPUS", text(agent.cpus)),
            ("POOL_MEMORY_MIB", text(agent.memory.map(|size| size.as_u64().div_ceil(1 << 20)))),
            ("POOL_GPUS", text(gpus.map(|gpus| gpus.device_count()))),
            ("POOL_GPU_MODEL", text(gpus.map(|gpus| gpus.model).filter(|model| *model != Gpus::ANY))),
            ("POOL_MINUTES", text(agent.time_limit.map(|limit| limit.as_millis().div_ceil(60_000)))),
        ];
        let setup = join(&self.setup, "", |code| format!("eval {} || exit\n", shell_word(code)));
        let mut words = self.agent_words(matches, project)?;
        let mut commands = agent.commands.declared(project)?;
        if let Some(user) = user {
            words.push(format!("--pool-user={user}"));
            commands.projects.push(CommandConsent::owner_entry(user));
        }
        let words = join(words, " ", |word| shell_word(&word).into_owned());
        let agent_script = format!("{setup}exec \"${{POOL_PROGRAM:-forge}}\" {words}");
        let read = |path: &PathBuf| std::fs::read(path).with_context(|| format!("reading {}", path.display()));
        let patch = self.patch.as_ref().map(read).transpose()?;
        let arguments = self.arguments.clone();
        let engine = Engine { templates, arguments, variables: variables.into(), agent_script, patch };

        let host_count = if self.hosts.is_empty() { None } else { Some(BTreeSet::from_iter(&self.hosts).len() as u32) };
        let user = std::env::var("USER").unwrap_or_else(|_| rustix::process::getuid().as_raw().to_string());
        let report = PoolReport {
            provider: provider.into(),
            name: self.name.clone().unwrap_or_else(|| self.engine_name()),
            runner: format!("{user}@{}", forge_agent::machine::host_name()),
            engine: self.engine_name(),
            // The release is part of the fingerprint, so that an upgrade changes it. The hub then forgets what it has
            // learned that the pool's agents lack.
            fingerprint: blake3::hash(format!("{RELEASE} {engine:?}").as_bytes()).to_string(),
            max: self.max.into_iter().chain(host_count).min().expect("clap requires a maximum or hosts"),
            host_count,
            offer: PoolOffer {
                cpus: agent.cpus,
                memory_bytes: agent.memory.map(|size| size.as_u64()),
                gpu: self.gpu.clone(),
                region: agent.region.clone(),
                kinds: agent.kinds.clone(),
                commands,
                time_limit_ms: agent.time_limit.map(|limit| limit.as_millis() as u64),
                idle_timeout_ms: agent.exit_when_idle.unwrap_or(IDLE_TIMEOUT).as_millis() as u64,
            },
            machines: None,
            error: None,
        };
        Ok((engine, report))
    }

    /// Returns the arguments with which each machine runs `forge`.
    fn agent_words(&self, matches: &ArgMatches, project: Option<&str>) -> Result<Vec<String>, Failure> {
        let mut words = Vec::from(["agent", "run", "--ephemeral"].map(String::from));
        words.extend(service::given_options::<AgentOptions>(matches)?);
        if let Some(project) = project {
            words.push(format!("--allow-project={project}"));
        }
        if self.agent.exit_when_idle.is_none() {
            words.push(format!("--exit-when-idle={}", humantime::format_duration(IDLE_TIMEOUT)));
        }
        Ok(words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::help;
    use clap::{Command, FromArgMatches};

    #[test]
    fn agent_accepts_every_option_that_a_pool_passes_on() {
        let line = "run ssh a b a --cpus 2 --memory 1GiB --disk 1GiB --time-limit 61s --drain-timeout 1s --kind null \
            --hub https://cache:7400 --region eu --software x --allow-network --secret A=@a --volume v=/v:rw -- -p 22";
        let matches = Options::augment_args(Command::new("run")).try_get_matches_from(line.split(' ')).expect(line);
        let options = Options::from_arg_matches(&matches).expect(line);
        let words = options.agent_words(&matches, Some("p")).expect(line);
        help::command().no_binary_name(true).try_get_matches_from(words).expect("the agent accepts them");

        let templates = Templates::load("ssh").expect("the engine is built in");
        let (engine, report) = options.resolve(templates, &matches, "v1", Some("p"), None).expect(line);
        assert_eq!(engine.arguments, ["-p", "22"]);
        assert_eq!(engine.variables["POOL_MINUTES"], "2");
        assert_eq!(report.max, 2);
        assert_eq!(report.host_count, Some(2));
        assert_eq!(report.offer.commands.secrets, ["p:A"]);
        assert_eq!(report.offer.commands.volumes, ["p:v", "p:/v", "p:v:rw"]);
    }
}
