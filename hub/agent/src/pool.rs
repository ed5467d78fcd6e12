//! Compute threads, shared by all agents of a process.

use crate::executor::{Executor, ShardHost};
use crate::session::ShardEvent;
use crate::work::outcome;
use forge_event::{LeaseId, ShardReportedFailed};
use forge_kernels::host::Stop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

/// Most compute threads of a process.
const THREADS_MAX: usize = 64;
/// Interval of checks whether the shard was cancelled.
const DELAY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Longest delay, as a power of two. Units: seconds.
const DELAY_LOG2_MAX: u32 = 3;

/// A shard to run.
pub(crate) struct Task {
    pub lease: LeaseId,
    pub executor: Arc<dyn Executor>,
    pub payload: Vec<u8>,
    pub host: ShardHost,
    /// Capacity: the most leases that an agent can hold.
    pub reports: mpsc::Sender<ShardEvent>,
}

/// Threads that take tasks from one queue. An agent submits no more tasks than it has slots.
#[derive(Clone, Debug)]
pub(crate) struct Pool {
    threads: Arc<Threads>,
    /// Consecutive shards that failed because the disk was full.
    disk_full_count: Arc<AtomicU32>,
}

/// The blocking threads of a runtime that does nothing else. A runtime waits for these threads when it is dropped, but
/// nobody should wait for the shards of a stopped agent. `None` only while this is dropped.
#[derive(Debug)]
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Default for Pool {
    /// Starts no thread yet.
    fn default() -> Pool {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.thread_name("forge-compute").max_blocking_threads(THREADS_MAX).build();
        let runtime = runtime.expect("a runtime without I/O needs nothing that could be missing");
        Pool { threads: Arc::new(Threads(Some(runtime))), disk_full_count: Arc::default() }
    }
}

impl Pool {
    pub(crate) fn submit(&self, task: Task) {
        let disk_full_count = self.disk_full_count.clone();
        let runtime = self.threads.0.as_ref().expect("it is not being dropped");
        runtime.spawn_blocking(move || {
            let result = run(&task);
            delay_if_disk_full(&task, &result, &disk_full_count);
            // The agent may have been dropped.
            let _ = task.reports.blocking_send(ShardEvent::Ended(task.lease, outcome(result)));
        });
    }
}

/// Delays the failure report if the disk was full several times in a row. Otherwise the hub would send one shard after the
/// other to this agent, because it always has a free slot.
fn delay_if_disk_full(task: &Task, result: &Result<Vec<u8>, Stop>, disk_full_count: &AtomicU32) {
    if !matches!(result, Err(Stop::Failed { code: ShardReportedFailed::DISK_FULL, .. })) {
        return disk_full_count.store(0, Ordering::Relaxed);
    }
    let Some(earlier) = disk_full_count.fetch_add(1, Ordering::Relaxed).checked_sub(1) else { return };
    let end = Instant::now() + Duration::from_secs(1 << earlier.min(DELAY_LOG2_MAX));
    while Instant::now() < end && !task.host.is_cancelled() {
        std::thread::sleep(DELAY_POLL_INTERVAL);
    }
}

/// Runs a task. If the executor panics, tries once more before the shard fails.
fn run(task: &Task) -> Result<Vec<u8>, Stop> {
    for _ in 0..2 {
        let mut host = task.host.clone();
        match catch_unwind(AssertUnwindSafe(|| task.executor.run(&task.payload, &mut host))) {
            Ok(result) => return result,
            Err(_) => tracing::error!(lease = %task.lease, kind = task.executor.kind(), "an executor panicked"),
        }
    }
    Err(Stop::failed("panicked", "the executor panicked twice"))
}
