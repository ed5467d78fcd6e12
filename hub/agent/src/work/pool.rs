//! Compute threads, shared by all agents in a process.

use super::host::ShardHost;
use super::packs::{self, Finished, Member};
use super::report::Report;
use crate::executors::{Executor, Registry};
use forge_event::{FailureCode, JobId, LeaseId};
use forge_kernels::host::Stop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

/// Maximum number of compute threads per process: enough for the largest agent.
const THREADS_MAX: usize = forge_event::limits::CPUS_MAX as usize;
/// Maximum number of waiting shards that download at a time.
const PREFETCH_THREADS_MAX: usize = 32;
/// How often a delayed failure report checks for cancellation.
const DELAY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A failure report is delayed by at most 2 to this power, in seconds.
const DELAY_LOG2_MAX: u32 = 3;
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
    /// Consecutive shards that failed because the disk was full.
    disk_full_count: Arc<AtomicU32>,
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

    fn spawn(&self, work: impl FnOnce() + Send + 'static) {
        self.0.as_ref().expect("the runtime is only taken on drop").spawn_blocking(work);
    }
}

impl Default for Pool {
    fn default() -> Pool {
        Pool {
            threads: Threads::new("forge-compute", THREADS_MAX),
            prefetch_threads: Threads::new("forge-prefetch", PREFETCH_THREADS_MAX),
            disk_full_count: Arc::default(),
        }
    }
}

impl Pool {
    /// Runs a shard on a compute thread, and reports to its agent how it has ended.
    pub(crate) fn submit(&self, shard: ReadyShard) {
        let disk_full_count = self.disk_full_count.clone();
        self.threads.spawn(move || {
            let started = tokio::time::Instant::now();
            if let Some(attempt) = shard.host.attempt() {
                shard.registry.make_room_for(&shard.executor, attempt.placement());
            }
            let result = run(&shard).map_err(|stop| hand_back_if_offer_is_outdated(&shard, stop));
            delay_if_disk_full(&shard, &result, &disk_full_count);
            let report = result.and_then(|result| finish(&shard, result, started));
            // Sending fails only if the agent has stopped, in which case nobody needs the report.
            let _ = shard.reports.blocking_send(report.unwrap_or_else(|stop| Report::Ended(shard.lease, Err(stop))));
        });
    }

    /// Uploads a pack of one job's tasks.
    pub(crate) fn upload(&self, job: JobId, members: Vec<Member>, reports: mpsc::Sender<Report>) {
        self.threads.spawn(move || drop(reports.blocking_send(Report::Uploaded(job, packs::upload(members)))));
    }

    /// Runs a download for a waiting shard. Downloads start in the order of these calls.
    pub(crate) fn prefetch(&self, work: impl FnOnce() + Send + 'static) {
        self.prefetch_threads.spawn(work);
    }
}

/// Deals with the logs and files that the executor has left, if any, and returns the shard's last report.
fn finish(shard: &ReadyShard, result: Vec<u8>, started: tokio::time::Instant) -> Result<Report, Stop> {
    let finished = match shard.host.attempt() {
        Some(attempt) => Finished::of(attempt, &result, started)?,
        None => None,
    };
    match finished {
        None => Ok(Report::Ended(shard.lease, Ok(result))),
        Some(finished) if finished.is_small() && !shard.host.is_revoked() => {
            Ok(Report::Packed(Box::new(finished.into_member()?)))
        }
        Some(finished) => {
            // Have the shard's resources freed before the upload, which may take long.
            let _ = shard.reports.blocking_send(Report::Uploading(shard.lease));
            Ok(Report::Ended(shard.lease, Ok(finished.upload_alone()?)))
        }
    }
}

/// Delays the failure report after repeated disk-full failures. Otherwise this agent would always have a free CPU, and
/// the hub would keep sending it shards.
fn delay_if_disk_full(shard: &ReadyShard, result: &Result<Vec<u8>, Stop>, disk_full_count: &AtomicU32) {
    if !matches!(result, Err(Stop::Failed { code: FailureCode::AgentDiskFull, .. })) {
        return disk_full_count.store(0, Ordering::Relaxed);
    }
    // The first failure is reported at once, the second after a second, and then the delay doubles.
    let earlier_failures = disk_full_count.fetch_add(1, Ordering::Relaxed);
    let Some(doublings) = earlier_failures.checked_sub(1) else { return };
    delay(shard, Duration::from_secs(1 << doublings.min(DELAY_LOG2_MAX)));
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
            Err(_) => tracing::error!(lease = %shard.lease, kind = shard.executor.kind(), "an executor panicked"),
        }
    }
    Err(Stop::failed(FailureCode::Panicked, "the executor panicked twice"))
}
