//! What the tasks of all kinds share on one agent.

use super::environment::Environment;
use super::gpus::{self, Assigned, Gpus};
use crate::executors::TaskConfig;
use crate::machine::disk;
use crate::runner::{self, Access, InputSpace, Limits, ProcessSpec, Sandbox, SharedInputs, Workspace};
use forge_adapters::command::{Outcome, TaskOptions};
use forge_event::{LeaseId, Resources};
use forge_kernels::host::{Host, Stop};
use std::path::PathBuf;
use std::time::Duration;

/// Sets up the sandboxes in which an agent runs its clients' own code.
#[derive(Debug)]
pub struct Sandboxes {
    pub sandbox: Sandbox,
    /// The folder for workspaces and other temporary files.
    pub scratch: PathBuf,
    pub environment: Environment,
    pub input_space: InputSpace,
    pub gpus: Gpus,
    pub secrets: crate::executors::Secrets,
    allows_network: bool,
    cores: u32,
    /// All that the agent offers, which limits a task that has reserved no scratch space. 0 if unknown.
    scratch_bytes: u64,
}

impl Sandboxes {
    /// Also [hides](runner::hide) the agent's data directory.
    pub fn new(config: &TaskConfig, sandbox: Sandbox) -> Sandboxes {
        runner::hide(&config.data);
        let scratch_bytes = config.scratch_bytes;
        Sandboxes {
            sandbox,
            scratch: config.data.join(disk::SCRATCH_FOLDER),
            environment: Environment::new(config.launcher.clone()),
            input_space: InputSpace::new(if scratch_bytes == 0 { u64::MAX } else { scratch_bytes }),
            gpus: Gpus::detect(config.gpu.as_deref()),
            secrets: config.secrets.clone(),
            allows_network: config.allows_network,
            cores: config.cores,
            scratch_bytes,
        }
    }

    /// # Errors
    /// `network-not-allowed`.
    pub fn check_network(&self, is_wanted: bool) -> Result<(), Stop> {
        if is_wanted && !self.allows_network {
            return Err(Stop::failed("network-not-allowed", "this agent does not allow the network"));
        }
        Ok(())
    }

    /// # Errors
    /// `agent-disk-full` if that may be why a task has failed.
    pub fn check_disk(&self, outcome: &Outcome) -> Result<(), Stop> {
        if !outcome.is_success() && *outcome != Outcome::OutOfDisk && disk::is_full(&self.scratch) {
            return Err(disk::full_fault("the task may have failed because of that").into());
        }
        Ok(())
    }

    pub fn limits(&self, reserved: Resources, time: Duration, options: &TaskOptions) -> Limits {
        let limits =
            Limits { grace_period: Duration::from_millis(options.grace_period.0), ..Limits::new(reserved, time) };
        Limits { scratch_bytes: limits.scratch_bytes.or(Some(self.scratch_bytes).filter(|bytes| *bytes > 0)), ..limits }
    }

    /// Returns what a task may use whose program has this `name` on the `PATH`.
    pub fn access(&self, name: Option<&str>, devices: Vec<String>, has_network: bool) -> Access {
        let mut readable = self.environment.readable(name);
        readable.extend(gpus::READABLE.iter().filter(|_| !devices.is_empty()).map(PathBuf::from));
        Access { readable, devices, has_network, is_installer: false }
    }

    /// # Errors
    /// See [`Workspace::new`].
    pub fn workspace(
        &self,
        limits: Limits,
        access: Access,
        inputs: SharedInputs<'_>,
        host: &mut dyn Host,
    ) -> Result<Workspace, Stop> {
        crate::runner::staging::fetch(inputs.files.iter().map(|file| &file.entry), host)?;
        Workspace::new(&self.sandbox, &self.scratch, &self.input_space, limits, access, inputs, host)
    }

    /// Returns how to start `argv` with a job's own `variables`.
    pub fn program(
        &self,
        argv: &[String],
        variables: &[(String, String)],
        lease: LeaseId,
        reserved: Resources,
        gpus: &Assigned,
        workspace: &Workspace,
    ) -> ProcessSpec {
        let visible_gpus = gpus.names(self.sandbox.isolation().confines_files());
        self.environment.program(argv, variables, lease, reserved.cores.clamp(1, self.cores), visible_gpus, workspace)
    }
}
