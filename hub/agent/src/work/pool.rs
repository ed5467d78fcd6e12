//! Compute threads, shared by all agents in a process.

use super::host::ShardHost;
use super::products::Finished;
use super::report::{Computed, Report};
use super::shortages::{self, Tasks};
use crate::attempt::{AgentHost, Attempt};
use crate::executors::{Executor, Registry};
use forge_event::{FailureCode, LeaseId};
use forge_kernels::host::Stop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

/// Maximum number of compute threads per process: enough for the largest agent.
const THREADS_MAX: usize = forge_event::limits::CPUS_MAX as usize;
/// Maximum number of queued shards whose inputs are downloaded at the same time.
const PREFETCH_THREADS_MAX: usize = 32;
/// How often a delayed failure report checks for cancellation.
const DELAY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The failures which mean that the machine has lost something that the agent still offers to the hub.
const OFFER_OUTDATED: [FailureCode; 5] = [
    FailureCode::GpuUnavailable,
    FailureCode::MicromambaNotFound,
    FailureCode::PythonNotFound,
    FailureCode::UvNotFound,
    FailureCode::VolumeNotProvided,
];
/// How long a task that failed with one of `OFFER_OUTDATED` is held before it is handed back, and up to which attempt.
/// Together, they give the agent time to probe the machine and update its offer.
const OFFER_OUTDATED_DELAY: Duration = Duration::from_secs(2);
const OFFER_OUTDATED_ATTEMPTS_MAX: u16 = 16;

/// A shard to run.
pub(crate) struct ReadyShard {
    pub lease: LeaseId,
    pub executor: Arc<dyn Executor>,
    /// All executors of the agent.
    pub registry: Arc<Registry>,
    pub payload: Vec<u8>,
    pub host: ShardHost,
    /// The channel to the agent. It has capacity for the maximum number of leases that an agent can hold.
    pub reports: mpsc::Sender<Report>,
}

/// A thread pool with a single queue. An agent never runs more shards than it has CPUs, and uploads take further threads.
#[derive(Clone, Debug)]
pub(crate) struct Pool {
    threads: Arc<Threads>,
    prefetch_threads: Arc<Threads>,
    tasks: Arc<Tasks>,
}

/// A runtime used only for its blocking pool. Dropping a runtime normally waits for those threads; this wrapper does
/// not, because nobody needs the shards of a stopped agent. `None` only during drop.
#[derive(Debug)]
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Threads {
    /// Creates a pool that spawns up to `count_max` threads on demand.
    fn new(name: &str, count_max: usize) -> Arc<Threads> {
        let runtime = Builder::new_current_thread().thread_name(name).max_blocking_threads(count_max).build();
        Arc::new(Threads(Some(runtime.expect("building a runtime without I/O cannot fail"))))
    }

    /// Queues `work`. If this fails, it never runs.
    fn spawn(&self, work: impl FnOnce() + Send + 'static) -> Result<(), Stop> {
        let runtime = self.0.as_ref().expect("the runtime is only taken on drop");
        // Tokio panics if it has no thread and cannot start one, but leaves the work in its queue.
        let may_run = Arc::new(OnceLock::new());
        let permit = may_run.clone();
        let queued = move || {
            if *permit.get_or_init(|| true) {
                work();
            }
        };
        let has_thread = catch_unwind(AssertUnwindSafe(|| drop(runtime.spawn_blocking(queued)))).is_ok();
        if *may_run.get_or_init(|| has_thread) {
            return Ok(());
        }
        Err(Stop::failed(FailureCode::AgentOutOfProcesses, "the agent cannot start a thread"))
    }
}

impl Default for Pool {
    fn default() -> Pool {
        Pool {
            threads: Threads::new("forge-compute", THREADS_MAX),
            prefetch_threads: Threads::new("forge-prefetch", PREFETCH_THREADS_MAX),
            tasks: Arc::default(),
        }
    }
}

impl Pool {
    /// Runs a shard on a compute thread, and reports to its agent how it has ended.
    pub(crate) fn submit(&self, shard: ReadyShard) {
        let tasks = self.tasks.clone();
        let lease = shard.lease;
        let reports = shard.reports.clone();
        let spawned = self.threads.spawn(move || {
            if let Some(attempt) = shard.host.attempt() {
                shard.registry.make_room_for(&shard.executor, attempt.placement());
            }
            // Only a task has GPUs in its placement.
            let claim = shard.host.attempt().map(|attempt| attempt.accelerators().claim(attempt.placement().gpus));
            let result = run_watched(&shard, &tasks).map_err(|stop| hand_back_if_offer_is_outdated(&shard, stop));
            drop(claim);
            let result = result.and_then(|result| finish(&shard, result).map_err(shortages::recode));
            // Sending fails only if the agent has stopped, in which case nobody needs the report.
            let _ = shard.reports.blocking_send(Report::Ended(shard.lease, result));
        });
        if let Err(stop) = spawned {
            let _ = reports.try_send(Report::Ended(lease, Err(stop)));
        }
    }

    /// Runs a download for a waiting shard. Downloads start in the order of these calls.
    pub(crate) fn prefetch(&self, work: impl FnOnce() + Send + 'static) {
        // A shard downloads whatever is missing when it runs.
        let _ = self.prefetch_threads.spawn(work);
    }
}

/// Attaches or uploads the logs and files that the executor has left, if any.
fn finish(shard: &ReadyShard, result: Vec<u8>) -> Result<Computed, Stop> {
    let finished = match shard.host.attempt() {
        Some(attempt) => Finished::of(attempt, &result)?,
        None => None,
    };
    match finished {
        None => Ok(result.into()),
        Some(finished) if finished.is_attachable() && !shard.host.is_revoked() => {
            let (result, attachment) = finished.attach()?;
            Ok(Computed { result, attachment })
        }
        Some(finished) => {
            // Have the shard's resources freed before the upload, which may take long.
            let _ = shard.reports.blocking_send(Report::Uploading(shard.lease));
            Ok(finished.upload()?.into())
        }
    }
}

/// Runs a shard, and detects whether it failed because the machine ran out of a resource such as memory.
///
/// If so, this ends the agent's idle workers and workspaces, which hold resources that the hub does not account for. A
/// task whose program had not started yet is then tried once more.
fn run_watched(shard: &ReadyShard, tasks: &Tasks) -> Result<Vec<u8>, Stop> {
    let result = tasks.watch(&shard.host, || run(shard));
    if shortages::code_of(&result).is_none() {
        return result;
    }
    shard.registry.retire_workers(None);
    if shard.host.attempt().is_some_and(Attempt::is_preparing) {
        tasks.watch(&shard.host, || run(shard))
    } else {
        result
    }
}

/// Hands a task back instead of failing it, if the machine has lost a capability and the hub has not been told yet.
fn hand_back_if_offer_is_outdated(shard: &ReadyShard, stop: Stop) -> Stop {
    match stop {
        Stop::Failed { code, detail }
            if OFFER_OUTDATED.contains(&code) && shard.lease.attempt <= OFFER_OUTDATED_ATTEMPTS_MAX =>
        {
            delay(shard, OFFER_OUTDATED_DELAY);
            Stop::failed(FailureCode::NotStartedInTime, detail)
        }
        other => other,
    }
}

/// Sleeps for `time`, or until the shard is cancelled.
fn delay(shard: &ReadyShard, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end && !shard.host.is_cancelled() {
        std::thread::sleep(DELAY_POLL_INTERVAL);
    }
}

/// Runs a task, retrying once if the executor panics.
fn run(shard: &ReadyShard) -> Result<Vec<u8>, Stop> {
    for _ in 0..2 {
        let mut host = shard.host.clone();
        match catch_unwind(AssertUnwindSafe(|| shard.executor.run(&shard.payload, &mut host))) {
            Ok(result) => return result,
            Err(_) if host.attempt().is_some_and(|attempt| attempt.is_unrepeatable()) => break,
            Err(_) => {
                tracing::error!(lease = %shard.lease, kind = shard.executor.kind(), "an executor panicked while \
                    running a shard")
            }
        }
    }
    Err(Stop::failed(FailureCode::Panicked, "the agent's code for this kind of job panicked"))
}
