//! Agent configuration.

use super::preferred_hub::PreferredHub;
use crate::executors::gpus::Inventory;
use crate::executors::python::interpreters::Pythons;
use crate::executors::{Registry, TaskConfig};
use crate::machine;
use crate::runner::{self, Sandbox, SandboxMode, SandboxPolicy};
use forge_event::CommandConsent;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The settings for [`crate::Fleet::start`].
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// The data directory, created by [`crate::Fleet::enrol`].
    pub data: PathBuf,
    /// Whether the data directory is deleted on exit, so that the agent can never return.
    pub is_ephemeral: bool,
    /// The name under which operators see this machine.
    pub host: String,
    /// A hub to try before the ones that the agent knows.
    pub hub: Option<PreferredHub>,
    /// CPUs to offer; at least 1. Most shards take one.
    pub cpus: u32,
    /// The class of this machine's CPU, as it is reported to the hub.
    pub cpu_class: String,
    /// Memory to offer.
    pub memory_bytes: u64,
    /// The disk space that the agent may use. A quarter of it, up to `cache_bytes_max`, is for the cache of inputs, and
    /// the rest is for what tasks write. Other caches, such as that of software, come on top.
    pub disk_bytes: u64,
    /// An absolute limit on the size of each of the agent's caches. It applies if it is smaller than the cache's share
    /// of `disk_bytes`.
    pub cache_bytes_max: u64,
    /// The kinds of job to accept; empty means all.
    pub kinds: Vec<String>,
    /// Which projects may run their own commands on this machine, and with what access. Its `unconfined` field is
    /// ignored, because the agent derives that from `sandbox`.
    pub commands: CommandConsent,
    /// Whether the agent accepts a task only if the task's job is verified, which means that results are compared
    /// between agents.
    pub only_verifies: bool,
    /// Words to put before every command, such as `apptainer exec image.sif`.
    pub launcher: Vec<String>,
    pub sandbox: SandboxMode,
    /// Which paths sandboxed tasks may read, and which are hidden from them. The agent's data directory is always
    /// hidden too.
    pub policy: SandboxPolicy,
    /// The Python interpreters that run clients' functions. A project may call functions only if `commands` allows it
    /// to run commands.
    pub pythons: Pythons,
    /// Region that jobs can require; may be empty.
    pub region: String,
    /// The GPUs to offer, and to hand to tasks.
    pub gpus: Arc<Inventory>,
    /// Installed software that jobs can require, e.g. `ffmpeg-5.1`.
    pub software: Vec<String>,
    /// The secrets that tasks can request. The agent advertises the names of these secrets to the hub, and ignores any
    /// names in `commands`.
    pub secrets: crate::executors::Secrets,
    pub volumes: crate::executors::Volumes,
    pub registry: Registry,
    /// Minimum time between checkpoints. If the agent is lost, another one resumes from the last checkpoint.
    pub checkpoint_interval: Duration,
    /// How long the agent will take work for, if it has a time limit.
    pub time_left: Option<Duration>,
    /// How long the agent tries to connect to the hub for the first time before it gives up. With `None`, it never
    /// gives up.
    pub connect_timeout: Option<Duration>,
}

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

impl AgentConfig {
    /// The default configuration: built-in executors, and everything that this process may use.
    pub fn new(data: impl Into<PathBuf>) -> Self {
        let data = data.into();
        let allocation = machine::Allocation::this();
        let allocated_cpus = allocation.map_or(u32::MAX, |allocation| allocation.cpus);
        let allocated_bytes = allocation.and_then(|allocation| allocation.memory_bytes).unwrap_or(u64::MAX);
        AgentConfig {
            host: machine::host_name(),
            cpus: machine::cpus().min(allocated_cpus),
            cpu_class: machine::cpu_class().into(),
            memory_bytes: machine::memory_bytes().min(allocated_bytes),
            disk_bytes: machine::disk_bytes(&data),
            cache_bytes_max: u64::MAX,
            data,
            is_ephemeral: false,
            hub: None,
            kinds: Vec::new(),
            commands: CommandConsent::default(),
            only_verifies: false,
            launcher: Vec::new(),
            sandbox: SandboxMode::Required,
            policy: SandboxPolicy::default(),
            pythons: Pythons::default(),
            region: String::new(),
            gpus: Arc::default(),
            software: Vec::new(),
            secrets: Default::default(),
            volumes: Default::default(),
            registry: Registry::standard(),
            checkpoint_interval: CHECKPOINT_INTERVAL,
            time_left: None,
            connect_timeout: None,
        }
    }

    /// Returns the settings of the executors of commands and Python calls.
    pub fn tasks(&self) -> TaskConfig {
        TaskConfig {
            data: self.data.clone(),
            policy: self.policy.clone(),
            cpus: self.cpus.max(1),
            disk_bytes: self.disk_bytes - self.cache_bytes(),
            cache_bytes: self.cache_bytes(),
            gpus: self.gpus.clone(),
            allows_network: self.commands.network,
            owner: self.commands.named_owner(),
            secrets: self.secrets.clone(),
            volumes: self.volumes.clone(),
            launcher: self.launcher.clone(),
            pythons: self.pythons.clone(),
            is_interactive: false,
        }
    }

    /// Returns the sandbox in which the agent runs commands and Python calls, if it has one.
    pub(crate) fn task_sandbox(&self) -> Option<Sandbox> {
        let strongest = runner::sandbox(&machine::temp_dir(), &self.policy).ok()?;
        Some(self.sandbox.select(&strongest))
    }

    /// Returns the part of the disk space that caches inputs. The rest is scratch space.
    pub(crate) fn cache_bytes(&self) -> u64 {
        (self.disk_bytes / 4).min(self.cache_bytes_max)
    }
}
