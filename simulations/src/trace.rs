//! Hashes every step of a run into one digest. The same seed must always produce the same digest.

use crate::lock;
use forge_api::event::LogEntry;
use forge_projections::export::Exported;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// A kind of step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum Kind {
    Sent,
    Arrived,
    Synced,
    Folded,
    Fault,
    Command,
    Response,
    Computed,
    Session,
}

/// The record of one run. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Trace(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    started: Instant,
    hasher: blake3::Hasher,
    steps: u64,
    /// The steps as text, if requested.
    lines: Option<Vec<String>>,
    faults: BTreeMap<&'static str, u64>,
    workloads: BTreeMap<&'static str, u64>,
    write_time_max: Duration,
}

impl Trace {
    /// Starts a trace. If `keep_lines` is set, steps are also recorded as text.
    pub fn new(keep_lines: bool) -> Trace {
        Trace(Arc::new(Mutex::new(Inner {
            started: Instant::now(),
            hasher: blake3::Hasher::new(),
            steps: 0,
            lines: keep_lines.then(Vec::new),
            faults: BTreeMap::new(),
            workloads: BTreeMap::new(),
            write_time_max: Duration::ZERO,
        })))
    }

    /// Returns the simulated time since the start of the run.
    pub fn now_us(&self) -> u64 {
        lock(&self.0).started.elapsed().as_micros() as u64
    }

    /// Records a step.
    pub fn note(&self, kind: Kind, who: u64, what: u64, bytes: &[u8]) {
        let mut inner = lock(&self.0);
        let at = inner.started.elapsed().as_micros() as u64;
        let mut head = [0; 33];
        head[0] = kind as u8;
        for (slot, number) in head[1..].chunks_mut(8).zip([at, who, what, bytes.len() as u64]) {
            slot.copy_from_slice(&number.to_le_bytes());
        }
        inner.hasher.update(&head);
        inner.hasher.update(bytes);
        inner.steps += 1;
        if let Some(lines) = &mut inner.lines {
            let digest = blake3::hash(bytes).to_hex();
            lines.push(format!("{at} {kind:?} {who:x} {what:x} {} {}", bytes.len(), &digest[..8]));
        }
    }

    /// Records a step with a textual description.
    pub fn note_text(&self, kind: Kind, text: impl FnOnce() -> String) {
        let text = text();
        self.note(kind, 0, 0, text.as_bytes());
        let mut inner = lock(&self.0);
        let at = inner.started.elapsed().as_micros() as u64;
        if let Some(lines) = &mut inner.lines {
            lines.push(format!("{at} -- {text}"));
        }
    }

    /// Lists the events of a batch among the lines, if those are kept.
    pub fn note_events(&self, batch: &forge_event::EventBatch) {
        let mut inner = lock(&self.0);
        let at = inner.started.elapsed().as_micros();
        if let Some(lines) = &mut inner.lines {
            lines.extend(batch.events().map(|(index, event)| format!("{at} -- event {index}: {event:?}")));
        }
    }

    /// Lists the public form of some events among the lines. `render` is called only if those are kept.
    pub fn note_json(&self, render: impl FnOnce() -> Vec<Exported>) {
        let mut inner = lock(&self.0);
        let at = inner.started.elapsed().as_micros();
        if let Some(lines) = &mut inner.lines {
            lines.extend(render().iter().map(|event| format!("{at} -- json {}", json!(LogEntry::for_auditor(event)))));
        }
    }

    /// Counts one occurrence of a fault.
    pub fn count_fault(&self, fault: &'static str) {
        *lock(&self.0).faults.entry(fault).or_default() += 1;
    }

    pub fn faults(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.0).faults.clone()
    }

    /// Counts one occurrence of a workload.
    pub fn count_workload(&self, workload: &'static str) {
        *lock(&self.0).workloads.entry(workload).or_default() += 1;
    }

    pub fn workloads(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.0).workloads.clone()
    }

    /// Records how long a write has taken to commit during lasting faults.
    pub fn record_write_time(&self, time: Duration) {
        let mut inner = lock(&self.0);
        inner.write_time_max = inner.write_time_max.max(time);
    }

    pub fn write_time_max(&self) -> Duration {
        lock(&self.0).write_time_max
    }

    /// Returns the digest and the step count.
    pub fn digest(&self) -> (String, u64) {
        let inner = lock(&self.0);
        (inner.hasher.finalize().to_hex().to_string(), inner.steps)
    }

    pub fn lines(&self) -> Vec<String> {
        lock(&self.0).lines.clone().unwrap_or_default()
    }
}
