//! Executor for the `python` kind: calls a user's function in a Python process that stays warm in the sandbox.
//!
//! A call that raises or crashes is an ordinary result. A shard fails only if this machine cannot start the interpreter.
//! The agent never unpickles anything.

mod batch;
pub(crate) mod interpreters;
mod process;
mod records;
mod warm;

use super::command::{Capture, Commands, Sandboxes, attempt_of};
use super::{Executor, TaskConfig};
use crate::attempt::Contents;
use crate::blobs::ShardBlobs;
use crate::runner::{SharedInputs, Worker};
use batch::Batch;
use forge_adapters::command::{INLINE_VALUE_BYTES_MAX, TaskValue};
use forge_adapters::python::{self, Payload, Spec, VALUE_BYTES_MAX};
use forge_event::{Digest, LeaseId, Resources};
use forge_kernels::host::{Host, Stop};
use forge_projections::adapter::{Adapter, Blobs, Fault};
use interpreters::Interpreters;
use process::Process;
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use warm::{Purpose, Warm};

/// Maximum number of cached specs. An agent rarely works on more jobs at once.
const SPECS_MAX: usize = 32;
/// The part of a task's value that is kept free for the record of a call that fails.
const FAILURES_BYTES_MAX: u64 = 512;

/// Runs the Python calls of one agent. An agent whose owner allows commands registers it by itself.
#[derive(Debug)]
pub struct Calls {
    warm: Warm,
    sandboxes: Arc<Sandboxes>,
    interpreters: Interpreters,
    /// Oldest first.
    specs: Mutex<VecDeque<(Digest, Arc<Spec>)>>,
}

impl Calls {
    /// Returns the executor of the agent with this configuration. It shares the sandbox and the GPUs of `commands`.
    pub fn new(config: &TaskConfig, commands: &Commands) -> Calls {
        let sandboxes = commands.sandboxes().clone();
        Calls {
            warm: Warm::new(config.cores as usize),
            interpreters: Interpreters::new(config, &sandboxes.sandbox),
            sandboxes,
            specs: Mutex::default(),
        }
    }

    fn spec(&self, payload: &Payload, blobs: &dyn Blobs) -> Result<Arc<Spec>, Fault> {
        let specs = || self.specs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, spec)) = specs().iter().rfind(|(digest, _)| *digest == payload.spec) {
            return Ok(spec.clone());
        }
        let (spec, mut specs) = (Arc::new(payload.load_spec(blobs)?), specs());
        if specs.len() == SPECS_MAX {
            specs.pop_front();
        }
        specs.push_back((payload.spec, spec.clone()));
        Ok(spec)
    }

    /// Starts a process, without waiting until it is ready.
    fn start(
        &self,
        purpose: &Purpose,
        lease: LeaseId,
        secrets: Vec<(String, String)>,
        capture: &mut Capture<'_>,
    ) -> Result<Process, Stop> {
        let (Purpose { placement, reserved, spec, .. }, sandboxes) = (purpose, &self.sandboxes);
        self.warm.shrink_to(placement.room);
        let gpus = sandboxes.gpus.assign(reserved.gpus)?;
        let interpreter =
            self.interpreters.get(placement.project, &spec.python, spec.packages.as_deref(), capture.host)?;
        let files = spec.module_files(capture.host.blobs())?;
        sandboxes.input_space.check(files.iter())?;

        let mut access = sandboxes.access(None, gpus.devices(), spec.options.network);
        access.readable.extend(interpreter.readable.iter().cloned());
        let inputs = SharedInputs { files: &files, writable_folders: &BTreeSet::new(), has_other_tasks: true };
        // Each call has a time limit of its own.
        let workspace = sandboxes.workspace(
            sandboxes.limits(*reserved, Duration::MAX, &spec.options),
            access,
            inputs,
            capture.host,
        )?;

        let folder = interpreter.program.rsplit_once('/').map_or("", |(folder, _)| folder);
        let search_path = ("PATH".to_owned(), format!("{folder}:{}", sandboxes.environment.search_path()));
        let variables = Vec::from_iter([search_path].into_iter().chain(spec.env.clone()).chain(secrets));
        let program = sandboxes.program(&Process::argv(&interpreter), &variables, lease, *reserved, &gpus, &workspace);
        Ok(Process::new(Worker::start(workspace, program, capture)?, gpus, interpreter))
    }
}

impl Executor for Calls {
    fn kind(&self) -> &str {
        python::KIND
    }

    fn version(&self) -> u16 {
        python::Python.version()
    }

    fn prefetch(&self, payload: &[u8], _: u32, blobs: &ShardBlobs) -> Result<(), Stop> {
        let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
        let spec = self.spec(&payload, blobs)?;
        let Some(digest) = spec.items.blob() else { return Ok(()) };
        let slice = |call: python::Call| forge_adapters::command::Slice {
            digest,
            offset: call.pickle.start,
            bytes: call.pickle.end - call.pickle.start,
        };
        Ok(blobs.fetch(payload.calls(&spec, 1, blobs)?.into_iter().map(slice))?)
    }

    fn make_room(&self, room: Resources) {
        self.warm.shrink_to(room);
    }

    fn run(&self, payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
        let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
        let spec = self.spec(&payload, host.blobs())?;
        self.sandboxes.check_network(spec.options.network)?;
        let attempt = attempt_of(host)?;
        let (lease, logs) = (attempt.lease(), attempt.capture(spec.options.log_limit));
        let secrets = self.sandboxes.secrets.select(&spec.options.secrets, attempt)?;
        let purpose = Purpose {
            placement: attempt.placement(),
            submitter: attempt.terms().and_then(|terms| terms.submitter),
            reserved: host.resources(),
            spec: spec.clone(),
        };
        let limits = self.sandboxes.limits(purpose.reserved, Duration::MAX, &spec.options);
        let scratch_bytes = limits.scratch_bytes.unwrap_or(u64::MAX);
        let value_bytes_max =
            scratch_bytes.clamp(records::MEMORY_BYTES_MAX as u64, VALUE_BYTES_MAX - FAILURES_BYTES_MAX);

        let capture = Capture {
            logs: &logs,
            masks: super::command::masks(&secrets),
            host: &mut *host,
            grace_period: limits.grace_period,
            can_checkpoint: false,
        };
        let mut batch = Batch::new(&spec, &payload, lease, capture, &self.sandboxes.scratch, value_bytes_max)?;

        let process = match self.warm.take(&purpose, (lease.job, payload.spec)) {
            Some(process) => process,
            None => self.start(&purpose, lease, secrets, &mut batch.capture)?,
        };
        if let Some(process) = batch.run(process)? {
            self.warm.put(purpose, process);
        }
        let (mut result, records) = batch.finish()?;
        self.sandboxes.check_disk(&result.outcome)?;
        match records {
            Contents::Bytes(bytes) if bytes.len() <= INLINE_VALUE_BYTES_MAX => {
                result.value = Some(TaskValue::Inline(bytes));
            }
            records => attempt_of(host)?.attach_value(records),
        }
        Ok(result.encode())
    }
}
