//! Executor for the `command` kind: runs a user's program in the sandbox, and collects its logs and output files.
//!
//! A program that fails is an ordinary result. A shard fails only if this machine cannot start the program.

pub(super) mod absolute_paths;
mod checkpoint;
pub(super) mod denials;
pub(super) mod environment;
mod in_place;
pub(super) mod outputs;
mod sandboxes;
mod undeclared;

pub(super) use sandboxes::Sandboxes;

use super::idle::Idle;
use super::{Executor, TaskConfig};
use crate::attempt::mask::{Chunk, Mask};
use crate::attempt::{AgentHost, Attempt, Log, Logs, Stream};
use crate::blobs::ShardBlobs;
use crate::machine;
use crate::runner::workdir::Workdir;
use crate::runner::{self, End, Limits, Observer, Report, Sandbox, SharedInputs, Workspace};
use absolute_paths::MissingFolders;
use forge_contract::adapter::{Adapter, Blobs, Fault};
use forge_event::{FailureCode, JobId};
use forge_kernels::host::Stop;
use forge_protocol::message::WorkerGroup;
use forge_tasks::command::{
    self, InputFile, Invocation, LAST_LINE_BYTES_MAX, Outcome, Payload, Program, Slice, TaskResult,
};
use rustix::io::Errno;
use sandboxes::Provided;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

/// How long the sandbox and working directory of a finished task are kept for reuse by the same job's next task. This
/// is longer than the hub takes to send that task.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);

/// The executor that runs users' own programs on an agent. The agent registers it automatically if its owner allows
/// commands.
#[derive(Debug)]
pub struct Commands {
    sandboxes: Arc<Sandboxes>,
    /// The loaded descriptions of jobs' programs, each with the blob range that it came from. The references are weak,
    /// so a description lives only while a running task or an idle workspace uses it.
    programs: Mutex<Vec<(Slice, Weak<Program>)>>,
    idle: Arc<Idle<Kept>>,
}

/// A task's sandbox and working directory (its workspace) that is kept for reuse. It comes with the settings that it
/// was created for, and with the program, software and volumes that must stay alive as long as it does.
type Kept = (Key, Workspace, Arc<Program>, Provided);

/// The settings that are fixed when a workspace is created. Tasks with the same key can reuse the workspace.
#[derive(PartialEq, Debug)]
struct Key {
    job: JobId,
    program: Slice,
    limits: Limits,
    devices: Vec<String>,
    /// The program's name if it is looked up on the `PATH`, which decides what else it may read.
    name: Option<String>,
    writable_folders: BTreeSet<String>,
}

impl Key {
    /// Returns the settings that one task needs its workspace to have. `slice` is the blob range in which `program` is
    /// stored.
    fn new(
        job: JobId,
        slice: Slice,
        program: &Program,
        invocation: &Invocation,
        limits: Limits,
        devices: Vec<String>,
    ) -> Key {
        let written = invocation.outputs.iter().chain(&invocation.checkpoint).map(|pattern| pattern.as_str());
        let own_paths = written.chain(invocation.inputs.iter().map(InputFile::path));
        let read_only = if program.spec().workdir { &[] } else { program.shared_inputs() };
        Key {
            job,
            program: slice,
            limits,
            devices,
            name: invocation.argv.first().filter(|name| !name.contains('/')).cloned(),
            writable_folders: writable_folders(read_only, own_paths),
        }
    }
}

impl Commands {
    /// Creates the executor of commands for an agent. Tasks run in `sandbox`, but under the policy in `config` instead
    /// of the sandbox's own.
    pub fn new(config: &TaskConfig, sandbox: Sandbox) -> Commands {
        Commands {
            sandboxes: Arc::new(Sandboxes::new(config, sandbox)),
            programs: Mutex::default(),
            idle: Idle::new(config.cpus as usize, |_, idle| idle <= IDLE_TIME_MAX),
        }
    }

    pub(super) fn sandboxes(&self) -> &Arc<Sandboxes> {
        &self.sandboxes
    }

    /// Returns the program that is stored in `slice`. All tasks that are using it share one copy.
    fn program(&self, slice: &Slice, blobs: &dyn Blobs) -> Result<Arc<Program>, Fault> {
        let programs = || self.programs.lock().unwrap_or_else(PoisonError::into_inner);
        let find_loaded =
            || programs().iter().filter(|(stored, _)| stored == slice).find_map(|(_, weak)| weak.upgrade());
        if let Some(program) = find_loaded() {
            return Ok(program);
        }
        let loaded = Program::load(slice, blobs)?;
        // The lock was not held during the load, so look again. If another task has loaded the same program meanwhile,
        // share its copy.
        if let Some(program) = find_loaded() {
            return Ok(program);
        }
        let program = Arc::new(loaded);
        let mut programs = programs();
        programs.retain(|(_, weak)| weak.strong_count() > 0);
        programs.push((*slice, Arc::downgrade(&program)));
        Ok(program)
    }

    /// Returns an idle workspace with the same key, software and volumes, or else creates one.
    fn workspace(
        &self,
        key: &Key,
        program: &Program,
        provided: &Provided,
        host: &mut dyn AgentHost,
    ) -> Result<Workspace, Stop> {
        if let Some((_, mut workspace, ..)) =
            self.idle.take(|(idle_key, .., idle_provided)| idle_key == key && provided.is_same_as(idle_provided))
        {
            workspace.fill_workdir(program.shared_inputs(), host)?;
            return Ok(workspace);
        }
        let mut access = self.sandboxes.access(key.name.as_deref(), key.devices.clone(), provided);
        access.client = program.spec().client.clone().unwrap_or_default();
        access.folder = program.spec().options.in_place.as_ref().map(|in_place| in_place.folder.clone());
        let inputs = SharedInputs {
            files: program.shared_inputs(),
            writable_folders: &key.writable_folders,
            prefix: "",
            is_workdir: program.spec().workdir,
        };
        let workspace =
            self.sandboxes.workspace(self.sandboxes.isolation(provided), key.limits, access, inputs, host)?;
        MissingFolders::find(program.spec().client.as_ref(), &workspace, provided)
            .check_files(program.shared_inputs(), host.blobs())?;
        Ok(workspace)
    }

    /// Converts the sandbox's report on a finished program into the task's result. It also uploads the checkpoint if
    /// the program has saved one, and puts the output files that it finds into `found_outputs`.
    fn conclude(
        &self,
        report: Report,
        invocation: &Invocation,
        workspace: &Workspace,
        attempt: &Attempt,
        found_outputs: &mut Vec<outputs::Found>,
    ) -> Result<TaskResult, Stop> {
        let not_started = |errno| self.sandboxes.environment.not_started(&invocation.argv[0], errno, workspace);
        let mut outcome = outcome_of(report.end).map_err(not_started)?;
        let is_interrupted = attempt.end(&outcome) || report.is_interrupted;
        let has_checkpoint = report.exit_code == Some(command::checkpoint::EXIT_CODE.into())
            && matches!(outcome, Outcome::Exited(_) | Outcome::Timeout)
            && !invocation.checkpoint.is_empty()
            && attempt.wants_checkpoint();
        attempt.set_may_checkpoint(has_checkpoint);
        let mut final_checkpoint = None;
        if has_checkpoint {
            match checkpoint::save(workspace, invocation, attempt)? {
                // A task that has timed out keeps that outcome, and its checkpoint is reported separately.
                Outcome::Checkpointed(digest) if outcome == Outcome::Timeout => final_checkpoint = Some(digest),
                saved => outcome = saved,
            }
        } else if is_interrupted {
            outcome = Outcome::Interrupted;
        }
        if !matches!(outcome, Outcome::Interrupted | Outcome::Checkpointed(_) | Outcome::OutOfDisk) {
            // Collect the outputs even if the program has failed, because they may help the user to find out why.
            let (files, problem) =
                outputs::collect(workspace, &invocation.outputs, &invocation.outputs[..invocation.required_count])?;
            let unfinished = outputs::unfinished(workspace, &files, &report.unfinished_files, invocation);
            *found_outputs = files;
            if outcome.is_success()
                && let Some(failure) = problem.or(unfinished)
            {
                outcome = failure;
            }
        }
        self.sandboxes.check_disk(&outcome, attempt)?;
        // CPU time is counted in ticks of 10 ms, which can overstate it for a very short task. Cap it at what all CPUs
        // could have used while the task ran.
        let cpu_time = report.cpu_time.min(report.duration * machine::cpus());
        Ok(TaskResult {
            outcome,
            final_checkpoint,
            deleted: workspace.workdir().map(Workdir::deleted_files).unwrap_or_default(),
            removed: workspace.workdir().map(Workdir::removed_paths).unwrap_or_default(),
            private: outputs::private(workspace, found_outputs),
            duration_ms: report.duration.as_micros().div_ceil(1000) as u64,
            cpu_ms: cpu_time.as_millis() as u64,
            peak_memory_bytes: report.peak_memory_bytes,
            ..TaskResult::default()
        })
    }
}

impl Executor for Commands {
    fn kind(&self) -> &str {
        command::KIND
    }

    fn version(&self) -> u16 {
        command::Command.version()
    }

    fn prefetch(&self, payload: &[u8], shard: u32, blobs: &ShardBlobs) -> Result<(), Stop> {
        let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
        let program = self.program(&payload.program, blobs)?;
        // If another task or an idle workspace holds the program, the shared inputs need no prefetch.
        let shared = if Arc::strong_count(&program) == 1 { program.shared_inputs() } else { &[] };
        let own = program.invocation(payload.task, shard, blobs)?.inputs;
        self.sandboxes.input_space.check(shared.iter().chain(&own))?;
        Ok(blobs.fetch_files(shared.iter().chain(&own).filter_map(|file| file.entry.stored().copied()))?)
    }

    fn retire_workers(&self, group: Option<&WorkerGroup>) {
        if group.is_none() {
            self.idle.retain(|_, _| false);
        }
    }

    /// Runs one task: prepares its workspace, runs its program, collects its outputs, and returns its encoded result.
    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
        let lease = attempt_of(host)?.lease();
        let reserved = host.resources();
        let program = self.program(&payload.program, host.blobs())?;
        let mut invocation = program.invocation(payload.task, lease.shard, host.blobs())?;
        let terms = attempt_of(host)?.terms().cloned();
        if let Some(checkpoint) = terms.as_ref().and_then(|terms| terms.checkpoint) {
            program.resume(&mut invocation, &checkpoint, host.blobs())?;
        }

        let sandboxes = &self.sandboxes;
        let options = &program.spec().options;
        sandboxes.check_network(options)?;
        let secrets = sandboxes.secrets.select(&options.secrets, attempt_of(host)?)?;
        invocation.env.extend_from_slice(&secrets);
        sandboxes.input_space.check(program.shared_inputs().iter().chain(&invocation.inputs))?;
        let gpus = sandboxes.gpus.assigned(attempt_of(host)?.placement().gpus, reserved)?;
        let time_left = terms.map_or(options.time_limit, |terms| terms.time_left);
        if time_left.0 == 0 {
            return Ok(TaskResult { outcome: Outcome::Timeout, ..TaskResult::default() }.encode());
        }
        let limits = sandboxes.limits(reserved, Duration::from_millis(time_left.0), options);
        let key = Key::new(lease.job, payload.program, &program, &invocation, limits, gpus.devices());
        let provided = sandboxes.provide_for_command(program.spec(), host)?;
        let mut workspace = self.workspace(&key, &program, &provided, host)?;
        MissingFolders::find(program.spec().client.as_ref(), &workspace, &provided)
            .check_command(&invocation, program.shared_inputs())?;
        stage_task(&invocation, &mut workspace, host)?;

        let mut variables =
            environment::trust_repositories(program.shared_inputs().iter().chain(&invocation.inputs), &workspace)?;
        variables.extend(attempt_of(host)?.reproducibility_variables());
        variables.extend_from_slice(&invocation.env);
        let mut process = sandboxes.program(
            &invocation.argv,
            &variables,
            attempt_of(host)?.identity(),
            reserved,
            &gpus,
            &provided,
            &workspace,
        );
        process.stdout.clone_from(&invocation.stdout);
        let logs = attempt_of(host)?.capture(options.log_limit_bytes);
        denials::note_placeholders(program.shared_inputs(), &workspace, &logs)?;
        attempt_of(host)?.commit_to_start()?;
        attempt_of(host)?.start();
        let grace_period = limits.grace_period;
        let can_checkpoint = !invocation.checkpoint.is_empty();
        attempt_of(host)?.set_may_checkpoint(can_checkpoint);
        let mut capture =
            Capture { logs: &logs, masks: masks(&secrets), host: &mut *host, grace_period, can_checkpoint };
        attempt_of(capture.host)?.record_launch(options);
        let report = workspace.run(runner::Action::Exec(process), &mut capture)?;
        capture.finish()?;
        workspace.find_changes()?;

        // If the program could not even be started, the workspace is untouched and can be reused. A misspelt program
        // name fails every task of a job, and should not cost a new sandbox each time.
        let is_untouched = matches!(report.end, End::NotExecuted(_));
        if is_untouched {
            attempt_of(host)?.revert_launch();
        }
        let isolation = workspace.isolation();
        let mut found_outputs = Vec::new();
        let mut concluded = self.conclude(report, &invocation, &workspace, attempt_of(host)?, &mut found_outputs);
        if let Ok(result) = &mut concluded
            && !matches!(result.outcome, Outcome::Interrupted | Outcome::Checkpointed(_))
        {
            undeclared::hide_secrets(&mut result.outcome, &secrets);
            result.discarded = undeclared::discarded(&workspace, &invocation, &secrets, &found_outputs);
            denials::explain_paths(program.spec().client.as_ref(), &workspace, &result.outcome, &logs)?;
        }
        let (files, workspace) = outputs::open(found_outputs, workspace)?;
        attempt_of(host)?.attach(files);
        if (concluded.is_ok() || is_untouched)
            && let Some(workspace) = workspace.and_then(Workspace::reset)
        {
            self.idle.put((key, workspace, program, provided));
        }
        if let Ok(result) = &concluded {
            denials::explain(isolation, &result.outcome, &logs)?;
        }
        let fields = fields(logs.of(Stream::Stdout))?;
        Ok(TaskResult { fields, memory_limit_bytes: reserved.memory_bytes, ..concluded? }.encode())
    }
}

/// Adds a task's own inputs to a workspace, and creates the folders for its outputs and its checkpoint.
fn stage_task(invocation: &Invocation, workspace: &mut Workspace, host: &mut dyn AgentHost) -> Result<(), Stop> {
    runner::staging::fetch(invocation.inputs.iter().map(|file| &file.entry), host)?;
    for input in &invocation.inputs {
        workspace.add_input(input, host)?;
    }
    workspace.track_changes()?;
    workspace.apply_changes(invocation, host)?;
    for pattern in invocation.outputs.iter().chain(&invocation.checkpoint) {
        workspace.add_folder(pattern.folder())?;
    }
    Ok(())
}

/// Returns the outcome of a program, or why it could not be executed.
pub(super) fn outcome_of(end: End) -> Result<Outcome, Errno> {
    match end {
        End::Exited(code) => Ok(Outcome::Exited(code as u8)),
        End::Signalled(signal) => Ok(Outcome::Signalled(signal as u8)),
        End::MemoryExceeded => Ok(Outcome::OutOfMemory),
        End::DiskExceeded => Ok(Outcome::OutOfDisk),
        End::TimeExceeded => Ok(Outcome::Timeout),
        End::NotExecuted(errno) => Err(Errno::from_raw_os_error(errno)),
    }
}

pub(super) fn attempt_of(host: &dyn AgentHost) -> Result<&Attempt, Stop> {
    host.attempt().ok_or_else(|| Stop::failed(FailureCode::NoAttempt, "a task needs a host that provides an `Attempt`"))
}

/// Passes a running task's output to its logs, and stops it when its shard is cancelled.
pub(super) struct Capture<'a> {
    pub logs: &'a Logs,
    /// The filters that mask secrets in stdout and stderr.
    pub masks: [Mask; 2],
    pub host: &'a mut dyn AgentHost,
    pub grace_period: Duration,
    pub can_checkpoint: bool,
}

/// Returns a filter of these secrets for stdout, and another for stderr.
pub(super) fn masks(secrets: &[(String, String)]) -> [Mask; 2] {
    [(); 2].map(|()| Mask::new(secrets.iter().map(|(_, value)| value.as_str())))
}

impl Capture<'_> {
    /// Masks the secrets in some output, and adds it to the log of stdout (`stream` 0) or stderr (1).
    fn append(&mut self, stream: usize, bytes: &[u8], chunk: Chunk) -> Result<(), Stop> {
        let log = self.logs.of([Stream::Stdout, Stream::Stderr][stream]);
        let mask = &mut self.masks[stream];
        Ok(if mask.is_empty() { log.append(bytes) } else { log.append(&mask.push(bytes, chunk)) }?)
    }

    /// Ends both logs. It appends any trailing bytes that were held back because they could have been the start of a
    /// secret.
    pub fn finish(&mut self) -> Result<(), Stop> {
        (0..2).try_for_each(|stream| self.append(stream, &[], Chunk::Last))
    }
}

impl Observer for Capture<'_> {
    fn tick(&mut self) -> Result<(), Stop> {
        self.host.progress(0, 1)
    }

    fn stop_within(&self) -> Option<Duration> {
        self.host.attempt()?.stop_within(self.grace_period, self.can_checkpoint)
    }

    fn extra_time(&self) -> Duration {
        self.host.attempt().map_or(Duration::ZERO, Attempt::extra_time)
    }

    fn used(&mut self, usage: runner::Usage) {
        if let Some(attempt) = self.host.attempt() {
            attempt.add_usage(usage.cpu_time, usage.peak_memory_bytes);
        }
    }

    fn output(&mut self, stream: usize, bytes: &[u8]) -> Result<(), Stop> {
        self.append(stream, bytes, Chunk::Intermediate)
    }
}

/// Returns the folders among the job's `shared` inputs in which a task has files of its own, such as inputs and
/// outputs, at the given `paths`. Those folders must be writable. `shared` is sorted by path.
pub(super) fn writable_folders<'p>(shared: &[InputFile], paths: impl Iterator<Item = &'p str>) -> BTreeSet<String> {
    let is_shared_folder = |folder: &&str| {
        let prefix = format!("{folder}/");
        let is_empty_folder = |index: usize| shared[index].entry.kind == command::EntryKind::Folder;

        // In sorted order, any contents of the folder start at the first path that is not less than `prefix`.
        let first_inside = shared.get(shared.partition_point(|file| file.entry.path < prefix));
        let has_contents = first_inside.is_some_and(|file| file.path().starts_with(&prefix));
        has_contents || shared.binary_search_by_key(folder, InputFile::path).is_ok_and(is_empty_folder)
    };
    paths.flat_map(|path| runner::parents(path).chain([path])).filter(is_shared_folder).map(String::from).collect()
}

/// Returns the JSON object in the last line of `stdout`, if there is one, and whether that line has more than could be
/// returned.
fn fields(stdout: &Log) -> Result<Option<String>, Fault> {
    let mut offset = stdout.written().saturating_sub(2 * LAST_LINE_BYTES_MAX as u64).max(stdout.omitted().end);
    let is_cut = offset > 0;
    let mut tail = Vec::new();
    while offset < stdout.written() {
        let part = stdout.read(offset)?;
        offset = part.offset + part.bytes.len() as u64;
        tail.extend(part.bytes);
    }
    Ok(command::fields_of(&tail, is_cut))
}
