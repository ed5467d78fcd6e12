//! The job of a rehearsal: what each task reads, how long it takes and what it writes.

use super::spread;
use anyhow::Result;
use forge_adapters::command::{self, EntryKind, Log, Outcome, Outputs, Slice, TaskResult, TreeEntry};
use forge_client::Client;
use forge_event::{Digest, ShardIndex};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// The number of distinct inputs. Emulated agents cache none, so every task downloads its own.
const INPUTS: usize = 200;
/// Size of an input. It is too large for a client's shared connection, so agents open several connections each.
const INPUT_BYTES: usize = 64 << 10;
const OUTPUT_BYTES: usize = 4 << 10;
const OUTPUT_PATH: &str = "result";

pub struct Workload {
    pub task_count: usize,
    /// The mean duration of a task.
    pub task_time: Duration,
    /// Whether all tasks take equally long.
    is_uniform: bool,
    inputs: Vec<Digest>,
    /// Whether any agent has had a session. The hub rejects the job before that.
    pub has_agent: AtomicBool,
    /// The number of programs that the hub has told an agent to stop.
    pub stopped_count: AtomicU64,
}

fn contents(seed: usize, bytes: usize) -> Vec<u8> {
    let mut contents = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut contents);
    contents
}

impl Workload {
    pub fn new(task_count_min: usize, task_time: Duration, is_uniform: bool) -> Workload {
        Workload {
            task_count: task_count_min.next_multiple_of(INPUTS),
            task_time,
            is_uniform,
            inputs: (0..INPUTS).map(|input| Digest::of(&contents(input, INPUT_BYTES))).collect(),
            has_agent: AtomicBool::default(),
            stopped_count: AtomicU64::default(),
        }
    }

    /// Uploads the inputs, and returns the request that submits the job.
    pub async fn upload(&self, client: &Client) -> Result<Value> {
        let mut files = Vec::new();
        for (input, digest) in self.inputs.iter().enumerate() {
            client.put_bytes(digest, None, contents(input, INPUT_BYTES).into()).await?;
            files.push(json!({"path": format!("in/{input}"), "digest": digest, "bytes": INPUT_BYTES, "shared": false}));
        }
        let manifest = serde_json::to_vec(&files)?;
        let digest = Digest::of(&manifest);
        client.put_bytes(&digest, None, manifest.into()).await?;
        let axis = |name: &str, count: usize| json!({"name": name, "from": 0, "to": count - 1});
        let spec = json!({
            "argv": ["simulate", "in/{input}", "{trial}"],
            "each": [axis("trial", self.task_count / INPUTS), axis("input", INPUTS)],
            "inputs": digest,
            "task_inputs": ["in/{input}"],
            "outputs": [OUTPUT_PATH],
        });
        Ok(json!({"kind": command::KIND, "spec": spec}))
    }

    pub fn input(&self, task: ShardIndex) -> Digest {
        self.inputs[task as usize % INPUTS]
    }

    /// Returns how long a task occupies its CPU, apart from transfers.
    pub fn duration(&self, task: ShardIndex) -> Duration {
        if self.is_uniform { self.task_time } else { self.task_time.mul_f64(0.75 + spread(task as usize) / 2.0) }
    }

    /// Returns the pack with a task's log and output file, and the result that refers to it.
    pub fn products(&self, task: ShardIndex) -> (Vec<u8>, TaskResult) {
        let log = format!("task {task} is done\n");
        let output = contents(task as usize, OUTPUT_BYTES);
        let pack = [log.as_bytes(), &output[..]].concat();
        let kept = Slice { digest: Digest::of(&pack), offset: 0, bytes: log.len() as u64 };
        let stored = Slice { offset: kept.bytes, bytes: OUTPUT_BYTES as u64, ..kept };
        let kind = EntryKind::File { digest: Digest::of(&output), is_executable: false, stored };
        let result = TaskResult {
            outcome: Outcome::Exited(0),
            duration_ms: self.duration(task).as_millis() as u64,
            stdout: Some(Log { kept, digest: Digest::of(log.as_bytes()), ..Log::default() }),
            outputs: Outputs::Inline(vec![TreeEntry { path: OUTPUT_PATH.into(), kind, mtime_ns: None }]),
            ..TaskResult::default()
        };
        (pack, result)
    }
}
