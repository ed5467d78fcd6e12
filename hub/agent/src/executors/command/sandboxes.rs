//! Sets up the sandboxes of an agent's tasks, with their software, volumes and limits. Commands and Python calls both
//! use this.

use super::environment::Environment;
use super::in_place;
use crate::attempt::{AgentHost, Attempt, Identity};
use crate::executors::environments::{Environments, Installed};
use crate::executors::gpus::{self, Assigned, Inventory};
use crate::executors::python::interpreters::{Interpreter, Interpreters};
use crate::executors::volumes::Volume;
use crate::executors::{TaskConfig, Volumes};
use crate::machine::disk;
use crate::runner::{Access, InputSpace, Isolation, Limits, ProcessSpec, Sandbox, SharedInputs, Workspace};
use forge_event::{FailureCode, Resources, UserId};
use forge_kernels::host::Stop;
use forge_tasks::command::{Outcome, Spec, TaskOptions};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The installed software and the volumes that this agent provides to a job's tasks.
#[derive(Debug)]
pub struct Provided {
    pub software: Option<Arc<Installed>>,
    /// The interpreter of a Python worker, or of a command with packages.
    pub interpreter: Option<Arc<Interpreter>>,
    pub home_cache: Option<Arc<Installed>>,
    volumes: Vec<Volume>,
    has_network: bool,
    pub(super) submitter: Option<Submitter>,
}

/// What a task inherits from the user who submitted it, if it runs directly in that user's folder ("in place").
#[derive(Debug)]
pub(super) struct Submitter {
    pub variables: BTreeMap<String, String>,
    umask: u32,
    is_owner: bool,
}

impl Provided {
    /// Returns whether these are the same software, cache and volumes that an `earlier` task of the job had, so that
    /// the earlier task's sandbox can be reused.
    pub fn is_same_as(&self, earlier: &Provided) -> bool {
        self.software.as_ref().map(Arc::as_ptr) == earlier.software.as_ref().map(Arc::as_ptr)
            && self.home_cache.as_ref().map(Arc::as_ptr) == earlier.home_cache.as_ref().map(Arc::as_ptr)
            && self.python_prefix() == earlier.python_prefix()
            && self.volumes == earlier.volumes
    }

    /// Returns whether an absolute path lies on one of the job's volumes.
    pub(super) fn has_on_a_volume(&self, path: &Path) -> bool {
        self.volumes.iter().any(|volume| path.starts_with(&volume.mount.target))
    }

    fn python_prefix(&self) -> Option<PathBuf> {
        self.interpreter.as_ref()?.prefix()
    }
}

/// Sets up the sandboxes in which an agent runs its clients' own code.
#[derive(Debug)]
pub struct Sandboxes {
    pub sandbox: Sandbox,
    /// The folder for workspaces and other temporary files.
    pub scratch: PathBuf,
    pub environment: Environment,
    pub input_space: InputSpace,
    pub gpus: Arc<Inventory>,
    pub secrets: crate::executors::Secrets,
    pub environments: Arc<Environments>,
    pub interpreters: Interpreters,
    pub volumes: Volumes,
    allows_network: bool,
    owner: Option<UserId>,
    is_interactive: bool,
    cpus: u32,
    /// The agent's total disk space, which is the limit for a task that has reserved none. 0 if unknown.
    disk_bytes: u64,
}

impl Sandboxes {
    /// Prepares an agent's sandboxes with its policy, and hides its data directory from them.
    pub fn new(config: &TaskConfig, sandbox: Sandbox) -> Sandboxes {
        let mut policy = config.policy.clone();
        policy.hide(&config.data);
        let sandbox = sandbox.with_policy(policy);
        let disk_bytes = config.disk_bytes;
        let environments = Arc::new(Environments::new(config, sandbox.for_software()));
        Sandboxes {
            interpreters: Interpreters::new(config, environments.clone()),
            environments,
            volumes: config.volumes.clone(),
            scratch: config.data.join(disk::SCRATCH_FOLDER),
            environment: Environment::new(config.launcher.clone(), sandbox.policy()),
            sandbox,
            input_space: InputSpace::new(if disk_bytes == 0 { u64::MAX } else { disk_bytes }),
            gpus: config.gpus.clone(),
            secrets: config.secrets.clone(),
            allows_network: config.allows_network,
            owner: config.owner,
            is_interactive: config.is_interactive,
            cpus: config.cpus,
            disk_bytes,
        }
    }

    /// Returns whether the agent's owner submitted this job to run directly in the owner's own folder. Such a job runs
    /// without a sandbox.
    fn is_owners(&self, options: &TaskOptions) -> bool {
        options.in_place.as_ref().is_some_and(|in_place| Some(in_place.place().user) == self.owner)
    }

    /// Checks that this agent allows network access, if the task wants it.
    ///
    /// # Errors
    /// `network_not_allowed`.
    pub fn check_network(&self, options: &TaskOptions) -> Result<(), Stop> {
        if options.network && !self.allows_network && !self.is_owners(options) {
            return Err(Stop::failed(
                FailureCode::NetworkNotAllowed,
                "this agent does not allow the network, which the task asks for",
            ));
        }
        Ok(())
    }

    /// Checks that a task's failure cannot be due to the agent's disk being full.
    ///
    /// # Errors
    /// `agent_disk_full` if that may be why a task has failed.
    pub fn check_disk(&self, outcome: &Outcome, attempt: &Attempt) -> Result<(), Stop> {
        if !outcome.is_success()
            && !attempt.is_unrepeatable()
            && *outcome != Outcome::OutOfDisk
            && disk::is_full(&self.scratch)
        {
            return Err(disk::full_fault("the task may have failed for lack of disk space").into());
        }
        Ok(())
    }

    /// Returns the sandbox limits of a task with these reserved resources and this time limit.
    pub fn limits(&self, reserved: Resources, time: Duration, options: &TaskOptions) -> Limits {
        let mut limits = Limits::new(reserved, time);
        limits.grace_period = Duration::from_millis(options.grace_period.0);
        if self.is_owners(options) {
            limits.disk_bytes = None;
        } else if limits.disk_bytes.is_none() && self.disk_bytes > 0 {
            limits.disk_bytes = Some(self.disk_bytes);
        }
        limits
    }

    /// Returns the volumes that a job's tasks can access. These are normally the volumes that the job asks for. A job
    /// that runs directly in its submitter's folder gets all volumes that are open to its project, or needs none if the
    /// submitter owns this agent.
    ///
    /// # Errors
    /// `volume_not_provided` or `folder_not_shared`.
    pub fn volumes_of(&self, options: &TaskOptions, host: &mut dyn AgentHost) -> Result<Vec<Volume>, Stop> {
        let attempt = super::attempt_of(host)?;
        let Some(place) = &options.in_place else { return self.volumes.select(&options.volumes, attempt) };
        let mut volumes = Vec::new();
        if !self.is_owners(options) {
            volumes = self.volumes.all_for(attempt);
            if !volumes.iter().any(|volume| volume.can_change(Path::new(&place.folder))) {
                return Err(in_place::not_shared(
                    place,
                    "the folder is in no writable volume that this agent offers to the job's project",
                ));
            }
        }
        in_place::check_folder(place, host)?;
        Ok(volumes)
    }

    /// Finds a job's volumes, and installs its software unless that has been done.
    ///
    /// # Errors
    /// See [`Sandboxes::volumes_of`] and [`Environments::get`].
    pub fn provide(
        &self,
        options: &TaskOptions,
        variables: &BTreeMap<String, String>,
        host: &mut dyn AgentHost,
    ) -> Result<Provided, Stop> {
        let project = super::attempt_of(host)?.placement().project;
        let volumes = self.volumes_of(options, host)?;
        let mut submitter = None;
        if let Some(place) = &options.in_place {
            let variables = in_place::environment(variables)?;
            submitter = Some(Submitter { variables, umask: place.umask, is_owner: self.is_owners(options) });
        }
        if options.image.is_some() && !self.sandbox.for_software().isolation().has_namespaces() {
            return Err(Stop::failed(
                FailureCode::SandboxUnavailable,
                "this agent cannot run images, because it cannot create namespaces",
            ));
        }
        let mut provided = Provided {
            software: self.environments.of_job(project, options, host)?,
            interpreter: None,
            volumes,
            has_network: options.network,
            submitter,
            home_cache: None,
        };
        // Only a sandboxed task that does not run in its submitter's folder gets a cache. The others have a real home
        // folder.
        if options.in_place.is_none() && self.isolation(&provided) != Isolation::Host {
            provided.home_cache = self.environments.home_cache(super::attempt_of(host)?)?;
        }
        Ok(provided)
    }

    /// Like [`Sandboxes::provide`], and also builds the virtual environment of a command that has packages.
    ///
    /// # Errors
    /// See [`Sandboxes::provide`] and [`Interpreters::get`].
    pub fn provide_for_command(&self, spec: &Spec, host: &mut dyn AgentHost) -> Result<Provided, Stop> {
        let mut provided = self.provide(&spec.options, &spec.env, host)?;
        if let Some(packages) = spec.packages.as_deref() {
            let project = super::attempt_of(host)?.placement().project;
            let wheels = spec.options.wheels.as_deref().unwrap_or_default();
            provided.interpreter =
                Some(self.interpreters.get(project, spec.python.as_deref(), Some(packages), wheels, None, host)?);
        }
        Ok(provided)
    }

    /// Returns the kind of sandbox in which a job's tasks run. It depends on whether the job brings its own software,
    /// and on whether the agent's owner runs it in the owner's own folder.
    pub fn isolation(&self, provided: &Provided) -> Isolation {
        if provided.submitter.as_ref().is_some_and(|submitter| submitter.is_owner) {
            Isolation::Host
        } else if provided.software.is_some() {
            self.sandbox.for_software().isolation()
        } else {
            self.sandbox.isolation()
        }
    }

    /// Returns the files, devices and network access that a task's sandbox grants. `name` is the task's program if that
    /// is looked up on the `PATH`, in which case the program's installation is made readable too.
    pub fn access(&self, name: Option<&str>, devices: Vec<String>, provided: &Provided) -> Access {
        let has_gpus = !devices.is_empty();
        let volumes = provided.volumes.iter();
        let mut access = Access {
            devices,
            has_network: provided.has_network,
            is_interactive: self.is_interactive,
            home_cache: provided.home_cache.as_ref().map(|folder| self.environments.grant(folder)),
            links: volumes.clone().map(|volume| (volume.name.clone(), volume.mount.target.clone())).collect(),
            mounts: volumes.map(|volume| volume.mount.clone()).collect(),
            ..Access::default()
        };
        if let Some(submitter) = &provided.submitter {
            access.umask = Some(submitter.umask);
            access.links.clear();
        }
        if has_gpus {
            access.readable.extend(gpus::READABLE.map(PathBuf::from));
        }
        match &provided.software {
            Some(image) if image.is_image => {
                access.image = Some(image.prefix().to_string_lossy().into_owned());
                if has_gpus {
                    access.mounts.extend(self.gpus.driver_files());
                }
            }

            // Without an image, the task uses this machine's software, and its conda environment if it has one.
            conda => {
                access.readable.extend(self.environment.readable(name, self.sandbox.policy()));
                if let Some(conda) = conda {
                    access.readable.push(conda.prefix().into());
                    access.job_software = Some(conda.prefix().into());
                }
            }
        }
        if let Some(interpreter) = &provided.interpreter {
            access.readable.extend_from_slice(&interpreter.readable);
            access.job_software = interpreter.prefix();
        }
        access
    }

    /// Downloads a job's shared inputs, and creates a workspace with them.
    ///
    /// # Errors
    /// See [`Workspace::new`].
    pub fn workspace(
        &self,
        isolation: Isolation,
        limits: Limits,
        access: Access,
        inputs: SharedInputs<'_>,
        host: &mut dyn AgentHost,
    ) -> Result<Workspace, Stop> {
        Workspace::new(&self.sandbox.at(isolation), &self.scratch, &self.input_space, limits, access, inputs, host)
    }

    /// Returns the command line and the environment with which to start `argv` in a task's sandbox. `variables` are the
    /// job's own environment variables.
    pub fn program(
        &self,
        argv: &[String],
        variables: &[(String, String)],
        identity: Identity,
        reserved: Resources,
        gpus: &Assigned,
        provided: &Provided,
        workspace: &Workspace,
    ) -> ProcessSpec {
        let visible_gpus = gpus.names(workspace.isolation());
        let reserved = Resources { cpus: reserved.cpus.clamp(1, self.cpus), ..reserved };
        let mut all_variables = Vec::new();
        // An image or a conda environment has its own variables.
        if let Some(interpreter) = &provided.interpreter
            && provided.software.is_none()
            && provided.submitter.is_none()
        {
            all_variables = interpreter.variables(self.environment.search_path(), workspace.isolation());
        }
        all_variables.extend_from_slice(variables);
        self.environment.program(argv, &all_variables, identity, reserved, visible_gpus, provided, workspace)
    }
}
