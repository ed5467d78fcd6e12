//! Executor for the `python` kind: calls a user's function in a Python process that stays warm in the sandbox.
//!
//! A call that raises or crashes is an ordinary result. A shard fails only if this machine cannot start the interpreter.
//! The agent never unpickles anything.

mod batch;
mod files;
pub(crate) mod interpreters;
mod process;
mod records;
mod request;
mod warm;

use super::command::absolute_paths::MissingFolders;
use super::command::{Capture, Commands, Sandboxes, attempt_of, denials, writable_folders};
use super::{Executor, TaskConfig};
use crate::attempt::{AgentHost, Placement};
use crate::blobs::ShardBlobs;
use crate::runner::{Isolation, SharedInputs, Worker, parents};
use batch::Batch;
use forge_contract::adapter::{Adapter, Blobs, Fault};
use forge_event::{Digest, LeaseId};
use forge_kernels::host::Stop;
use forge_protocol::message::WorkerGroup;
use forge_tasks::command::InputFile;
use forge_tasks::python::{self, Payload, Spec};
use interpreters::Interpreter;
use process::Process;
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use warm::{Warm, WorkerKey};

/// The most specs of Python jobs that the agent keeps in memory. An agent rarely works on more jobs at once.
const SPECS_MAX: usize = 32;
const HASH_SEED: &str = "PYTHONHASHSEED";

/// The executor that runs Python function calls on an agent. The agent registers it automatically if its owner allows
/// commands.
#[derive(Debug)]
pub struct Calls {
    warm: Warm,
    sandboxes: Arc<Sandboxes>,
    /// The cached job specs with their digests, oldest first.
    specs: Mutex<VecDeque<(Digest, Arc<Spec>)>>,
}

impl Calls {
    /// Returns the executor of the agent with this configuration. It shares the sandbox and the GPUs of `commands`.
    pub fn new(config: &TaskConfig, commands: &Commands) -> Calls {
        let sandboxes = commands.sandboxes().clone();
        Calls { warm: Warm::new(config.cpus as usize), sandboxes, specs: Mutex::default() }
    }

    /// Returns the spec of a payload's job, from the cache if possible.
    fn spec(&self, payload: &Payload, blobs: &dyn Blobs) -> Result<Arc<Spec>, Fault> {
        let specs = || self.specs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, spec)) = specs().iter().rfind(|(digest, _)| *digest == payload.spec) {
            return Ok(spec.clone());
        }
        let spec = Arc::new(payload.load_spec(blobs)?);
        let mut specs = specs();
        if specs.len() == SPECS_MAX {
            specs.pop_front();
        }
        specs.push_back((payload.spec, spec.clone()));
        Ok(spec)
    }

    /// Starts a new Python worker process for `key` in a sandbox. It does not wait until the interpreter is ready.
    fn start(
        &self,
        key: &WorkerKey,
        lease: LeaseId,
        secrets: Vec<(String, String)>,
        capture: &mut Capture<'_>,
    ) -> Result<Process, Stop> {
        let WorkerKey { placement, reserved, gpus, spec, .. } = key;
        let sandboxes = &self.sandboxes;
        self.warm.make_room(*placement);
        let mut provided = sandboxes.provide(&spec.options, &spec.env, capture.host)?;
        let interpreter = match provided.software.clone() {
            Some(software) => Arc::new(Interpreter::within(software, &spec.python)?),
            None if let Some(program) = spec.own_interpreter() => Arc::new(Interpreter::of_submitter(program)),
            None => sandboxes.interpreters.get(
                placement.project,
                Some(&spec.python),
                spec.packages.as_deref(),
                spec.options.wheels.as_deref().unwrap_or_default(),
                key.shared_venv(),
                capture.host,
            )?,
        };
        provided.interpreter = Some(interpreter.clone());
        let isolation = sandboxes.isolation(&provided);
        let files = Files::of(spec, lease, capture.host.blobs())?;
        sandboxes.input_space.check(files.entries.iter())?;

        let mut access = sandboxes.access(None, gpus.devices(), &provided);
        access.maps_blobs = true;
        access.client = spec.client.clone().unwrap_or_default();
        access.is_extensible = true;
        // The worker process gets no time limit, because it serves many calls, and `Batch` enforces a limit on each of
        // them.
        let mut limits = sandboxes.limits(*reserved, Duration::MAX, &spec.options);
        // Without a sandbox, the function can write to the user's own disks, for which the default limit (the agent's
        // disk space) makes no sense. Apply a disk limit only if the job has reserved some.
        if isolation == Isolation::Host && reserved.disk_bytes == 0 {
            limits.disk_bytes = None;
        }
        let workspace = sandboxes.workspace(isolation, limits, access, files.inputs(), capture.host)?;
        MissingFolders::find(spec.client.as_ref(), &workspace, &provided)
            .check_files(&files.entries, capture.host.blobs())?;
        denials::note_placeholders(&files.entries, &workspace, capture.logs)?;

        let mut variables = attempt_of(capture.host)?.reproducibility_variables();
        variables.extend(spec.env.clone());
        variables.extend(secrets);
        let mut program = sandboxes.program(
            &Process::argv(&interpreter),
            &variables,
            attempt_of(capture.host)?.identity(),
            *reserved,
            gpus,
            &provided,
            &workspace,
        );
        // Fix the hash seed unless the job has set it. All workers then hash strings alike and iterate over sets in the
        // same order, as the forked workers of a local process pool do.
        if program.environment.iter().all(|(name, _)| name != HASH_SEED) {
            program.environment.push((HASH_SEED.into(), "0".into()));
        }
        Ok(Process::new(Worker::start(workspace, program, capture)?, interpreter, provided.home_cache))
    }

    /// Finds an idle worker process that could run this job except that it lacks some of the job's data files, and adds
    /// those files to its folder. Returns `None` if there is no such process or adding fails, in which case the caller
    /// starts a new one.
    fn extend_warm(&self, key: &WorkerKey, lease: LeaseId, host: &mut dyn AgentHost) -> Option<Process> {
        let files = Files::of(&key.spec, lease, host.blobs()).ok()?;
        let mut process = self.warm.take_extensible(key, lease.job, files.inputs())?;
        process.worker.workspace.add_shared_inputs(files.inputs(), host).ok()?.then_some(process)
    }
}

/// The input files that all calls of a Python job share, such as its local modules, and the folders in which the calls
/// may write.
struct Files {
    entries: Vec<InputFile>,
    writable_folders: BTreeSet<String>,
    prefix: String,
    is_workdir: bool,
}

impl Files {
    fn of(spec: &Spec, lease: LeaseId, blobs: &dyn Blobs) -> Result<Files, Fault> {
        let entries = spec.module_files(blobs)?;
        let prefix = spec.workdir_prefix();
        // A call can add files to the folders of its outputs and to those of writable entries.
        let mut written =
            Vec::from_iter(spec.output_patterns(lease.shard).iter().map(|output| format!("{prefix}{output}")));
        written.extend(entries.iter().filter(|file| file.is_writable).map(|file| file.entry.path.clone()));
        let mut writable_folders = writable_folders(&entries, written.iter().map(String::as_str));
        writable_folders.extend(parents(&prefix).map(String::from));
        Ok(Files { entries, writable_folders, prefix, is_workdir: spec.workdir.is_some() })
    }

    fn inputs(&self) -> SharedInputs<'_> {
        let Files { entries, writable_folders, prefix, is_workdir } = self;
        SharedInputs { files: entries, writable_folders, prefix, is_workdir: *is_workdir }
    }
}

impl Executor for Calls {
    fn kind(&self) -> &str {
        python::KIND
    }

    fn version(&self) -> u16 {
        python::Python.version()
    }

    /// Downloads the pickled arguments of the task's first call, if the job's arguments are stored in a blob.
    fn prefetch(&self, payload: &[u8], _: u32, blobs: &ShardBlobs) -> Result<(), Stop> {
        let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
        let spec = self.spec(&payload, blobs)?;
        let Some(digest) = spec.items.blob() else { return Ok(()) };
        let slice = |call: python::Call| forge_tasks::command::Slice {
            digest,
            offset: call.pickle.start,
            bytes: call.pickle.end - call.pickle.start,
        };
        Ok(blobs.fetch(payload.calls(&spec, 1, blobs)?.into_iter().map(slice))?)
    }

    fn make_room(&self, placement: Placement) {
        self.warm.make_room(placement);
    }

    fn retire_workers(&self, group: Option<&WorkerGroup>) {
        self.warm.retire(group);
    }

    /// Runs a batch of calls in a warm or a new worker, and returns its encoded result.
    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
        let spec = self.spec(&payload, host.blobs())?;
        self.sandboxes.check_network(&spec.options)?;
        let volumes = self.sandboxes.volumes_of(&spec.options, host)?;
        let attempt = attempt_of(host)?;
        let lease = attempt.lease();
        let logs = attempt.capture(spec.options.log_limit_bytes);
        let secrets = self.sandboxes.secrets.select(&spec.options.secrets, attempt)?;
        let key = WorkerKey {
            placement: attempt.placement(),
            submitter: attempt.terms().and_then(|terms| terms.submitter),
            reserved: host.resources(),
            gpus: self.sandboxes.gpus.assigned(attempt.placement().gpus, host.resources())?,
            volumes,
            spec: spec.clone(),
            is_verified: attempt.is_verified(),
        };
        let limits = self.sandboxes.limits(key.reserved, Duration::MAX, &spec.options);
        let disk_bytes = limits.disk_bytes.unwrap_or(u64::MAX);

        let capture = Capture {
            logs: &logs,
            masks: super::command::masks(&secrets),
            host: &mut *host,
            grace_period: limits.grace_period,
            can_checkpoint: false,
        };
        let mut batch = Batch::new(&spec, &payload, lease, capture, &self.sandboxes.scratch, disk_bytes)?;

        let warm = self.warm.take(&key, (lease.job, payload.spec));
        let warm = warm.or_else(|| self.extend_warm(&key, lease, batch.capture.host));
        if let Some(process) = batch.run(warm, |capture| self.start(&key, lease, secrets.clone(), capture))? {
            self.warm.put(key, process);
        }
        let (result, records, sums) = batch.finish()?;
        self.sandboxes.check_disk(&result.outcome, attempt_of(host)?)?;
        denials::explain(self.sandboxes.sandbox.isolation(), &result.outcome, &logs)?;
        attempt_of(host)?.attach_value(records, sums);
        Ok(result.encode())
    }
}
