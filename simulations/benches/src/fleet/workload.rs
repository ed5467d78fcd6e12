//! The job of a rehearsal: what each task reads, how long it takes and what it writes.

use super::{Rehearsal, spread};
use anyhow::Result;
use forge_client::Client;
use forge_event::{Digest, ShardIndex};
use forge_tasks::command::{self, EntryKind, Log, Outcome, Outputs, Slice, TaskResult, TreeEntry};
use serde_json::{Value, json};
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The number of distinct inputs. Emulated agents cache none, so every task downloads its own.
const INPUTS: usize = 200;
const INPUT_BYTES: usize = 64 << 10;
const OUTPUT_BYTES: usize = 4 << 10;
const OUTPUT_PATH: &str = "result";

/// What each task does.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Program {
    /// Reads 64 KiB, writes a file of 4 KiB and prints a line
    Files,
    /// Prints a line
    Line,
}

pub struct Workload {
    program: Program,
    /// Whether agents upload what each task has written, instead of attaching it.
    pub uploads: bool,
    pub task_count: usize,
    /// The mean duration of a task.
    pub task_time: Duration,
    /// Whether all tasks take equally long.
    is_uniform: bool,
    inputs: Vec<Digest>,
    /// The number of agents that have had a session.
    pub joined_count: AtomicU64,
    /// The number of programs that the hub has told an agent to stop.
    pub stopped_count: AtomicU64,
}

fn contents(seed: usize, bytes: usize) -> Vec<u8> {
    let mut contents = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut contents);
    contents
}

impl Workload {
    pub fn new(options: &Rehearsal, task_count_min: usize) -> Workload {
        Workload {
            program: options.program,
            uploads: options.upload,
            task_count: task_count_min.next_multiple_of(INPUTS),
            task_time: Duration::from_secs_f64(options.task_seconds),
            is_uniform: options.burst,
            inputs: (0..INPUTS).map(|input| Digest::of(&contents(input, INPUT_BYTES))).collect(),
            joined_count: AtomicU64::default(),
            stopped_count: AtomicU64::default(),
        }
    }

    /// Uploads the inputs, and returns the request that submits a job of `task_count` tasks.
    pub async fn upload(&self, client: &Client, task_count: usize) -> Result<Value> {
        let axis = |name: &str, count: usize| json!({"name": name, "from": 0, "to": count - 1});
        let each = [axis("trial", task_count / INPUTS), axis("input", INPUTS)];
        if self.program == Program::Line {
            return Ok(json!({"kind": command::KIND, "spec": {"argv": ["echo", "{input}", "{trial}"], "each": each}}));
        }
        let mut files = Vec::new();
        for (input, digest) in self.inputs.iter().enumerate() {
            client.put_bytes(digest, None, contents(input, INPUT_BYTES).into()).await?;
            files.push(json!({"path": format!("in/{input}"), "digest": digest, "bytes": INPUT_BYTES, "shared": false}));
        }
        let manifest = serde_json::to_vec(&files)?;
        let digest = Digest::of(&manifest);
        client.put_bytes(&digest, None, manifest.into()).await?;
        let spec = json!({
            "argv": ["simulate", "in/{input}", "{trial}"],
            "each": each,
            "inputs": digest,
            "task_inputs": ["in/{input}"],
            "outputs": [OUTPUT_PATH],
        });
        Ok(json!({"kind": command::KIND, "spec": spec}))
    }

    pub fn input(&self, task: ShardIndex) -> Option<Digest> {
        if self.program == Program::Files { Some(self.inputs[task as usize % INPUTS]) } else { None }
    }

    /// Returns how long a task occupies its CPU, apart from transfers.
    pub fn duration(&self, task: ShardIndex) -> Duration {
        if self.is_uniform { self.task_time } else { self.task_time.mul_f64(0.75 + spread(task as usize) / 2.0) }
    }

    /// Returns a task's log and any output file as one blob, and the result that refers to it.
    pub fn products(&self, task: ShardIndex) -> (Vec<u8>, TaskResult) {
        let log = format!("task {task} is done\n");
        let output = if self.program == Program::Files { contents(task as usize, OUTPUT_BYTES) } else { Vec::new() };
        let pack = [log.as_bytes(), &output[..]].concat();
        let kept = Slice { digest: Digest::of(&pack), offset: 0, bytes: log.len() as u64 };
        let stored = Slice { offset: kept.bytes, bytes: OUTPUT_BYTES as u64, ..kept };
        let kind = EntryKind::File { digest: Digest::of(&output), is_executable: false, stored };
        let entry = TreeEntry { path: OUTPUT_PATH.into(), kind, mtime_ns: None };
        let result = TaskResult {
            outcome: Outcome::Exited(0),
            duration_ms: self.duration(task).as_millis() as u64,
            stdout: Some(Log { kept, digest: Digest::of(log.as_bytes()), ..Log::default() }),
            outputs: Outputs::Inline(if output.is_empty() { Vec::new() } else { vec![entry] }),
            ..TaskResult::default()
        };
        (pack, result)
    }
}
