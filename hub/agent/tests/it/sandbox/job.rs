//! Runs the tasks of a command job through the executor, without a hub.

use super::runner::SANDBOXES;
use forge_agent::attempt::{AgentHost, Attempt, Contents, Placement, Shutdown, Stream};
use forge_agent::executors::command::Commands;
use forge_agent::host::{Host, Stop};
use forge_agent::runner::Sandbox;
use forge_agent::{AgentConfig, Executor};
use forge_conformance::MemoryBlobs;
use forge_event::{DurationMs, LeaseId, Resources};
use forge_projections::adapter::{Adapter, Blobs};
use forge_protocol::TaskTerms;
use forge_tasks::command::{self, EntryKind, InputFile, Slice, TaskResult, TreeEntry};
use serde_json::{Value, json};
use std::io::Read;
use tempfile::TempDir;

/// Returns the levels of this machine at which commands run without `--sandbox auto`.
pub fn confining() -> impl Iterator<Item = &'static Sandbox> {
    SANDBOXES.iter().filter(|sandbox| sandbox.isolation().confines_files())
}

pub fn with_namespaces() -> impl Iterator<Item = &'static Sandbox> {
    SANDBOXES.iter().filter(|sandbox| sandbox.isolation().has_namespaces())
}

/// Returns the spec of a job whose ten tasks run a script.
pub fn script(text: &str) -> Value {
    json!({"argv": ["bash", "-c", text], "each": [{"name": "n", "from": 0, "to": 9, "step": 1}]})
}

/// Returns `spec` with one more field.
pub fn with(mut spec: Value, field: &str, value: Value) -> Value {
    spec[field] = value;
    spec
}

/// A job on an agent of its own.
pub struct Job {
    executor: Commands,
    spec: Vec<u8>,
    plan: Vec<u8>,
    blobs: MemoryBlobs,
    pub resources: Resources,
    pub placement: Placement,
    terms: Option<TaskTerms>,
    /// The agent's data directory.
    data: TempDir,
}

/// The result, logs and output files of a task.
#[derive(Debug)]
pub struct Finished {
    pub result: TaskResult,
    pub stdout: String,
    pub stderr: String,
    /// `FILE=CONTENTS`, `FOLDER/` or `LINK->TARGET` for each output.
    pub outputs: Vec<String>,
}

impl Job {
    /// Creates a job from the paths and contents of its inputs. `.sh` files are executable, `.own` files are not shared
    /// between tasks, and `.rw` files are writable.
    pub fn new(sandbox: &Sandbox, spec: Value, inputs: &[(&str, &str)]) -> Job {
        Job::configured(sandbox, spec, inputs, |_| {})
    }

    pub fn configured(
        sandbox: &Sandbox,
        spec: Value,
        inputs: &[(&str, &str)],
        configure: impl Fn(&mut AgentConfig),
    ) -> Job {
        let blobs = MemoryBlobs::default();
        let data = tempfile::tempdir().expect("create a directory");
        let input = |(path, text): &(&str, &str)| {
            let digest = blobs.keep(text.as_bytes());
            let stored = Slice { digest, offset: 0, bytes: text.len() as u64 };
            let kind = EntryKind::File { digest, is_executable: path.ends_with(".sh"), stored };
            let entry = TreeEntry { path: path.to_string(), kind, mtime_ns: Some(1_000_000_000_000_000_000) };
            InputFile { entry, is_shared: !path.ends_with(".own"), is_writable: path.ends_with(".rw") }
        };
        let manifest = command::manifest::encode(&Vec::from_iter(inputs.iter().map(input)));
        let spec = with(spec, "inputs", blobs.keep(&manifest).to_string().into());
        let spec = command::Command.check_spec(&spec, None).expect("the spec is valid").spec;
        let plan = command::plan(&spec, Vec::new(), &blobs).expect("the job can be planned").body;
        let mut config = AgentConfig { cpus: 4, ..AgentConfig::new(data.path()) };
        configure(&mut config);
        let executor = Commands::new(&config.tasks(), sandbox.clone());
        Job {
            executor,
            spec,
            plan,
            blobs,
            resources: Resources::one_cpu(256 << 20),
            placement: Placement::default(),
            terms: None,
            data,
        }
    }

    /// Makes tasks resume from a checkpoint with one file.
    pub fn resume(&mut self, path: &str, text: &str, deleted: &[&str]) {
        let entry = TreeEntry::of_blob(path.into(), self.blobs.keep(text.as_bytes()), text.len() as u64);
        let trailer = command::checkpoint::trailer("j7.0.1".parse().expect("a lease"), vec![entry], deleted);
        let checkpoint = Some(self.blobs.keep(&[text.as_bytes(), &trailer].concat()));
        self.terms = Some(TaskTerms { checkpoint, time_left: DurationMs(60_000), ..TaskTerms::default() });
    }

    /// Drops the executor, and returns the data directory.
    pub fn stop(self) -> TempDir {
        self.data
    }

    pub fn run(&self, task: u32) -> Finished {
        self.try_run(task, &|_| false).expect("the task runs")
    }

    /// Runs a task, and cancels it once `is_cancelled` returns true for its output so far.
    pub fn try_run(&self, task: u32, is_cancelled: &dyn Fn(&str) -> bool) -> Result<Finished, Stop> {
        let lease: LeaseId = format!("j7.{task}.1").parse().expect("a lease");
        let attempt =
            Attempt::new(lease, None).placed(self.placement).with_terms(self.terms.clone(), Shutdown::default());
        let mut host = TaskHost { job: self, attempt, is_cancelled };
        let result = self.executor.run(&command::Command.payload(&self.spec, &self.plan, task), &mut host)?;
        let outputs = host.attempt.take_outputs().into_iter().map(|output| {
            let mut text = String::new();
            match output.contents {
                Contents::Bytes(bytes) => bytes.as_slice().read_to_string(&mut text),
                Contents::File { mut file, .. } => file.read_to_string(&mut text),
                Contents::Closed { folder, path, .. } => {
                    folder.open(&path).and_then(|mut file| file.read_to_string(&mut text))
                }
            }
            .expect("read the output");
            match output.entry {
                TreeEntry { path, kind: EntryKind::Folder, .. } => format!("{path}/"),
                TreeEntry { path, kind: EntryKind::Link { target }, .. } => format!("{path}->{target}"),
                TreeEntry { path, .. } => format!("{path}={}", text.trim_end()),
            }
        });
        Ok(Finished {
            result: TaskResult::decode(&result).expect("a result"),
            stdout: host.log(Stream::Stdout),
            stderr: host.log(Stream::Stderr),
            outputs: outputs.collect(),
        })
    }
}

struct TaskHost<'a> {
    job: &'a Job,
    attempt: Attempt,
    is_cancelled: &'a dyn Fn(&str) -> bool,
}

impl TaskHost<'_> {
    fn log(&self, stream: Stream) -> String {
        let parts = self.attempt.logs().into_iter().flat_map(|logs| logs.of(stream).parts());
        String::from_utf8_lossy(&Vec::from_iter(parts.flat_map(|part| part.expect("read the log")))).into_owned()
    }
}

impl Host for TaskHost<'_> {
    fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
        if (self.is_cancelled)(&self.log(Stream::Stdout)) { Err(Stop::Cancelled) } else { Ok(()) }
    }

    fn blobs(&self) -> &dyn Blobs {
        &self.job.blobs
    }

    fn resources(&self) -> Resources {
        self.job.resources
    }
}

impl AgentHost for TaskHost<'_> {
    fn attempt(&self) -> Option<&Attempt> {
        Some(&self.attempt)
    }
}
