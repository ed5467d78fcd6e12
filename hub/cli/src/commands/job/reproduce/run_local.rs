//! Runs a reproduced task with an agent's own executor, so that it has the same sandbox, variables and software.
//!
//! The task's spec alone grants no access to this machine: the user must offer each secret, volume and the network.

use super::files::LocalBlobs;
use super::{DESCRIPTION, OUTPUTS, needed_options};
use crate::jobs::save::{Existing, Save};
use crate::local::{agent, signal};
use crate::terminal::fail::{CommandResult, Failure, INTERRUPTED, NOT_STARTED, OUT_OF_MEMORY, RUN_FAILED};
use crate::terminal::output::{self, Format};
use anyhow::Context;
use clap::Args;
use forge_agent::attempt::{AgentHost, Attempt, Contents, OutputFile, Placement, Stream};
use forge_agent::executors::command::Commands;
use forge_agent::executors::gpus::Inventory;
use forge_agent::executors::{Secrets, Volumes};
use forge_agent::host::{Host, Stop};
use forge_agent::runner::{self, SandboxMode};
use forge_agent::{AgentConfig, Executor};
use forge_api::invocation::TaskInvocation;
use forge_api::task::TaskFailure;
use forge_event::gpu::WHOLE_PERMILLE;
use forge_event::{GpuSet, LeaseId, Resources};
use forge_projections::adapter::{Adapter, Blobs};
use forge_tasks::command::{self, Outcome, Spec, TaskResult, WRITABLE, manifest};
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The executor's data directory, which has the installed software and the scratch space.
const RUNNER: &str = ".runner";

#[derive(Args)]
pub struct RunLocal {
    /// Run the task that is already in this folder, as its run.sh does; needs no hub
    #[arg(id = "run", long = "run", value_name = "DIR", required = false)]
    folder: PathBuf,
    /// Set a variable, such as one whose value only the job's owner can see
    #[arg(long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Provide one of the task's secrets, from your variable of that name or from a file
    #[arg(long, value_name = "NAME[=@FILE]")]
    secret: Vec<String>,
    /// Provide one of the task's volumes
    #[arg(long, value_name = "NAME=PATH[:rw]")]
    volume: Vec<String>,
    /// Let the task use this machine's network
    #[arg(long)]
    allow_network: bool,
    /// How strictly to confine the task: `required`, `auto` or `off`
    ///
    /// With `required`, the task runs only in a sandbox that keeps it from your files. `auto` accepts a weaker sandbox
    /// if this machine has no better one, and `off` gives the task all your files and variables.
    #[arg(long, value_name = "MODE", default_value_t, value_parser = sandbox_mode)]
    sandbox: SandboxMode,
    /// Let the task read a further file or folder, such as a program in your home directory
    #[arg(long, value_name = "PATH")]
    sandbox_read: Vec<PathBuf>,
    /// A command to run instead of the task's, such as a shell or a debugger
    ///
    /// It gets your stdin, has no memory limit, and can use the same placeholders as the task's own command.
    #[arg(last = true)]
    command: Vec<String>,
}

/// Parses `--sandbox`. An agent's `container` mode is rejected, because it deletes new files in /tmp.
fn sandbox_mode(text: &str) -> Result<SandboxMode, &'static str> {
    text.parse().ok().filter(|mode| *mode != SandboxMode::Container).ok_or("expected `required`, `auto` or `off`")
}

/// Runs the task in a downloaded folder on this machine, and replaces the folder's outputs.
pub async fn run(options: RunLocal) -> CommandResult {
    let description_path = options.folder.join(DESCRIPTION);
    let unreadable = || format!("cannot read {}", description_path.display());
    let file = File::open(&description_path).with_context(unreadable)?;
    if matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)) {
        return Err(Failure::usage(format!("the task in {} is already running", options.folder.display())));
    }
    let task: TaskInvocation = serde_json::from_reader(io::BufReader::new(&file)).with_context(unreadable)?;
    let folder = options.folder.canonicalize().with_context(unreadable)?;
    let spec = options.complete(task.spec.clone())?;
    let outputs = folder.join(OUTPUTS);
    if outputs.exists() {
        fs::remove_dir_all(&outputs).with_context(|| format!("cannot replace {}", outputs.display()))?;
    }

    let interrupt = signal::shutdown().context("cannot handle signals")?;
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let executor_interrupt_flag = is_interrupted.clone();
    let mut running =
        tokio::task::spawn_blocking(move || options.execute(&folder, &task, spec, &executor_interrupt_flag));
    let ended = tokio::select! { biased;
        ended = &mut running => ended,
        () = interrupt => {
            is_interrupted.store(true, Ordering::Relaxed);
            running.await
        }
    };
    let (result, files) = ended.context("the executor crashed")??;
    save_outputs(&outputs, files).await?;
    let result = TaskResult::decode(&result).expect("the executor returns a result");
    if !result.discarded.names.is_empty() {
        let names = result.discarded.names.join(", ");
        let fix = format!("to keep them, add them to `optional_outputs` in {DESCRIPTION}");
        output::warn(&format!("discarded files that are not outputs, such as {names}; {fix}"));
    }
    exit_code(result)
}

impl RunLocal {
    /// Applies the options to the task's spec. Fails unless they provide all that it needs.
    fn complete(&self, mut spec: Spec) -> Result<Spec, Failure> {
        for text in &self.env {
            let malformed = || Failure::usage(format!("`--env` expects NAME=VALUE, got `{text}`"));
            let (name, value) = text.split_once('=').ok_or_else(malformed)?;
            spec.env.insert(name.into(), value.into());
        }
        let has_name = |given: &str, name: &str| given.split('=').next() == Some(name);
        let provides = |given: &str, volume: &str| match volume.strip_suffix(WRITABLE) {
            Some(name) => has_name(given, name) && given.ends_with(WRITABLE),
            None => has_name(given, volume),
        };
        // Remove the secrets and volumes that the options provide from a copy of the spec. What remains is missing.
        let mut unmet = spec.clone();
        unmet.options.secrets.retain(|name| !self.secret.iter().any(|given| has_name(given, name)));
        unmet.options.volumes.retain(|volume| !self.volume.iter().any(|given| provides(given, volume)));
        let missing = needed_options(&unmet);
        if !missing.is_empty() {
            let fix = format!(
                "pass these options, but only with values that you would trust the task's code with: {}",
                missing.join(" ")
            );
            return Err(Failure::usage(
                "the task needs values or folders that the hub cannot give you, such as secrets or volumes",
            )
            .with_fix(fix));
        }
        if spec.options.network && !self.allow_network && self.sandbox != SandboxMode::Off {
            output::warn("the task had network access on the cluster; to allow that here, add `--allow-network`");
        }
        spec.options.network = self.allow_network;
        spec.options.time_limit = command::TIME_LIMIT_MAX;
        spec.options.log_limit_bytes = command::LOG_BYTES_MAX;
        // Nothing would resume from a checkpoint, so its files are kept like outputs.
        spec.optional_outputs.append(&mut spec.checkpoint);
        // The user's own command, such as a shell, replaces the task's, and need not produce its outputs.
        if !self.command.is_empty() {
            spec.argv.clone_from(&self.command);
            spec.stdout = None;
            spec.optional_outputs.append(&mut spec.outputs);
        }
        Ok(spec)
    }

    /// Builds an executor whose sandbox grants only what the user's options allow.
    fn executor(&self, folder: &Path, reserved: Resources) -> Result<Commands, Failure> {
        let data = folder.join(RUNNER);
        fs::create_dir_all(&data).with_context(|| format!("cannot create {}", data.display()))?;
        let mut policy = agent::base_policy();
        // Hide the folder from the task. If it lay inside a writable volume, the task could replace `run.sh`, which the
        // user runs outside the sandbox.
        policy.hide(folder);
        for path in &self.sandbox_read {
            policy.grant(path);
        }
        let sandbox = self.sandbox.select(&runner::sandbox(&data, &policy).map_err(failure)?);
        if !sandbox.isolation().confines_files() && !self.sandbox.allows_unconfined() {
            let detail = "this machine has no sandbox that would keep the task from your files";
            return Err(Failure::usage(detail).with_fix("if you trust the task's code, add `--sandbox auto`"));
        }
        let projects = [Placement::default().project.to_string()];
        let mut config = AgentConfig::new(&data);
        // Give the task its original number of CPUs even if this machine has fewer, because its result can depend on
        // the number of threads.
        config.cpus = reserved.cpus;
        config.commands.network = self.allow_network;
        config.secrets = Secrets::read(&self.secret, &projects, &mut policy).map_err(Failure::usage)?;
        config.volumes = Volumes::read(&self.volume, &projects, &policy).map_err(Failure::usage)?;
        // `Secrets::read` has added the secrets' files to what the policy hides, so give the sandbox the new policy.
        let sandbox = sandbox.with_policy(policy.clone());
        config.policy = policy;
        if reserved.gpu_permille > 0 {
            config.gpus = Arc::new(Inventory::detected());
            config.gpus.refresh(Some(&sandbox), &data);
            if config.gpus.offer().is_none() {
                let fix = format!("to run the task without a GPU, set `resources.gpus` to 0 in {DESCRIPTION}");
                return Err(Failure::usage("the task had a GPU, but this machine has none").with_fix(fix));
            }
        }
        let mut tasks = config.tasks();
        tasks.is_interactive = !self.command.is_empty();
        Ok(Commands::new(&tasks, sandbox))
    }

    /// Runs the task, and returns its encoded result and its output files. Blocks.
    fn execute(
        &self,
        folder: &Path,
        task: &TaskInvocation,
        spec: Spec,
        is_interrupted: &AtomicBool,
    ) -> Result<(Vec<u8>, Vec<OutputFile>), Failure> {
        let reserved = Resources {
            cpus: task.resources.cpus,
            // The task's memory reservation does not apply to the user's own command, such as a debugger.
            memory_bytes: if self.command.is_empty() { task.resources.memory_bytes } else { 0 },
            gpu_permille: (task.resources.gpus * f64::from(WHOLE_PERMILLE)) as u32,
            disk_bytes: task.resources.disk_bytes,
        };
        let executor = self.executor(folder, reserved)?;
        let (blobs, inputs) = LocalBlobs::scan(folder, task)?;
        let (manifest_digest, _) = blobs.put(&mut std::iter::once(Ok(manifest::encode(&inputs)))).map_err(failure)?;
        let spec =
            serde_json::to_vec(&Spec { inputs: Some(manifest_digest), ..spec }).expect("a spec serializes to JSON");
        let plan = command::plan(&spec, Vec::new(), &blobs).map_err(failure)?;

        let job = task.job.parse().map_err(|_| Failure::usage(format!("`job` in {DESCRIPTION} is not a job ID")))?;
        let gpu_count = reserved.gpu_permille.div_ceil(WHOLE_PERMILLE);
        // The lowest `gpu_count` bits select this machine's first GPUs.
        let gpus = GpuSet(!u64::MAX.unbounded_shl(gpu_count));
        let placement = Placement { gpus, ..Placement::default() };
        let attempt = Attempt::new(LeaseId { job, shard: task.task, attempt: 1 }, None).placed(placement);
        let mut host = Terminal { blobs, reserved, attempt, shown_bytes: [0; 2], is_interrupted };
        let result = executor.run(&command::Command.payload(&spec, &plan.body, 0), &mut host);
        host.show_logs().map_err(failure)?;
        Ok((result.map_err(failure)?, host.attempt.take_outputs()))
    }
}

fn failure(stop: impl Into<Stop>) -> Failure {
    match stop.into() {
        Stop::Cancelled => Failure::silent(INTERRUPTED),
        Stop::BadPayload => unreachable!("the adapter has just written the payload"),
        Stop::Failed { code, detail } => Failure::new(NOT_STARTED, code.name(), detail),
    }
}

/// Takes the place of an agent when a reproduced task runs locally: it gives the executor the task's files and
/// resources, and shows the task's output in the terminal.
struct Terminal<'a> {
    blobs: LocalBlobs,
    reserved: Resources,
    attempt: Attempt,
    /// How much of stdout and of stderr has been shown.
    shown_bytes: [u64; 2],
    is_interrupted: &'a AtomicBool,
}

impl Terminal<'_> {
    /// Prints what the task has written to stdout and stderr since the last call.
    fn show_logs(&mut self) -> Result<(), Stop> {
        let Some(logs) = self.attempt.logs() else { return Ok(()) };
        for (stream, shown) in [Stream::Stdout, Stream::Stderr].into_iter().zip(&mut self.shown_bytes) {
            while *shown < logs.of(stream).written() {
                let part = logs.of(stream).read(*shown)?;
                *shown = part.offset + part.bytes.len() as u64;
                match stream {
                    Stream::Stdout => output::raw(&part.bytes),
                    Stream::Stderr => output::raw_err(&part.bytes),
                }
            }
        }
        Ok(())
    }
}

impl Host for Terminal<'_> {
    fn progress(&mut self, _done: u64, _total: u64) -> Result<(), Stop> {
        self.show_logs()?;
        if self.is_interrupted.load(Ordering::Relaxed) { Err(Stop::Cancelled) } else { Ok(()) }
    }

    fn blobs(&self) -> &dyn Blobs {
        &self.blobs
    }

    fn resources(&self) -> Resources {
        self.reserved
    }
}

impl AgentHost for Terminal<'_> {
    fn attempt(&self) -> Option<&Attempt> {
        Some(&self.attempt)
    }
}

async fn save_outputs(folder: &Path, files: Vec<OutputFile>) -> Result<(), Failure> {
    if files.is_empty() {
        return Ok(());
    }
    let save = Save::new(folder, Existing::Keep).await?;
    for OutputFile { entry, contents, .. } in files {
        let mut reader = open(&contents).with_context(|| format!("cannot read the output `{}`", entry.path))?;
        save.add_entry(&entry.into(), &mut reader);
    }
    output::note(Format::Table, &save.summary());
    save.finish_tree()
}

/// Opens an output's contents for reading from the start.
fn open(contents: &Contents) -> io::Result<Box<dyn Read + '_>> {
    let mut file = match contents {
        Contents::Bytes(bytes) => return Ok(Box::new(bytes.as_slice())),
        Contents::File { file, .. } => file.try_clone()?,
        Contents::Closed { folder, path, .. } => folder.open(path)?,
    };
    file.rewind()?;
    Ok(Box::new(file.take(contents.bytes())))
}

/// Returns the same exit code as `forge run` would.
fn exit_code(result: TaskResult) -> CommandResult {
    let exit = match result.outcome {
        Outcome::Exited(code) => return Ok(code),
        // Shells report a signal as 128 plus its number.
        Outcome::Signalled(signal) => signal.saturating_add(128),
        Outcome::OutOfMemory => OUT_OF_MEMORY,
        _ => RUN_FAILED,
    };
    let TaskFailure { cause, detail, .. } = TaskFailure::of_result(result);
    Err(Failure::new(exit, &cause.name().replace('_', "-"), format!("the task failed: {detail}")))
}
