//! The state of a running attempt, which is shared between the agent and the executor that runs the user's program: the
//! lease, the logs and the output files.
//!
//! Such an executor
//!
//! 1. finds its [`Attempt`] with [`AgentHost::attempt`],
//! 2. calls [`Attempt::capture`] and [`Attempt::commit_to_start`] before it starts the program, and appends what that
//!    prints to the [`Logs`],
//! 3. calls [`Attempt::attach`] with the output files, or [`Attempt::attach_value`] with a value, and
//! 4. returns an encoded `TaskResult` that has no logs and no outputs.
//!
//! The agent then frees the CPU, uploads the logs and the files, and adds their slices to the result.

mod build;
mod gauge;
mod log;
pub(crate) mod mask;
mod shutdown;

pub use forge_protocol::log::Stream;
pub use log::{Log, Logs};
pub use shutdown::{Shutdown, Trigger};

use crate::accelerators::Accelerators;
use crate::blobs::{BlobHost, ShardBlobs};
use crate::runner::SandboxPolicy;
use build::BuildWait;
use forge_event::{AttemptStatus, Digest, DurationMs, EventIndex, Features, LeaseId, Phase, ProjectId, Resources};
use forge_kernels::host::{Bare, Stop};
use forge_protocol::{TaskSample, TaskTerms};
use forge_tasks::command::{CallSums, Outcome, TaskOptions, TreeEntry};
use gauge::Gauge;
use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// How old an attempt must be before the agent reports its phase, such as fetching or running, to the hub. Each
/// reported phase adds an event to the log, so short attempts are not reported.
pub(crate) const REPORTED_AGE_MIN: Duration = Duration::from_secs(1);
/// After a program ends, the agent waits for the program's run time divided by this number before it reports the
/// result. A batch system such as Slurm may signal the program just before it signals the agent. The delay lets the
/// agent notice that, and report an interruption instead of the program's exit.
const HOLD_DIVISOR: u32 = 50;
const HOLD: std::ops::Range<Duration> = Duration::from_millis(2)..Duration::from_secs(1);
/// The most time that a task gets to exit after it has lost its lease. It is short because nobody pays for this time,
/// and the hub regards the task's CPUs as free. A task that is saving a checkpoint may take longer, up to the time that
/// it has already run, since that work would otherwise be lost.
const REVOKED_GRACE_MAX: Duration = Duration::from_secs(10);
const SIGTERM: u8 = 15;

/// The environment variables, as (name, value), that tell a task's program its job ID and its attempt number.
pub type Identity = [(&'static str, String); 2];

/// Finds the volumes on which the shards of built-in kinds read input files.
pub(crate) trait VolumeFolders: std::fmt::Debug + Send + Sync {
    /// Returns the real path of the volume `wanted`, if it is available and offered to the project. Such a shard knows
    /// the name of its project only by its digest.
    fn folder(&self, wanted: &str, project: ProjectId, project_name: &Digest) -> Option<String>;
}

/// The state of one running attempt at a shard, shared between the agent and the executor that runs it: its lease,
/// logs, outputs and progress. An executor gets it from `AgentHost::attempt`.
#[derive(Debug)]
pub struct Attempt {
    lease: LeaseId,
    placement: Placement,
    policy: Arc<SandboxPolicy>,
    accelerators: Arc<Accelerators>,
    volumes: Option<Arc<dyn VolumeFolders>>,
    pub(crate) build: BuildWait,
    blobs: Option<ShardBlobs>,
    logs: OnceLock<Logs>,
    outputs: Mutex<Vec<OutputFile>>,
    value: Mutex<Option<(Contents, CallSums)>>,
    terms: Option<TaskTerms>,
    shutdown: Shutdown,
    created: Instant,
    state: Mutex<RunState>,
    /// Whether the program may start, or unset while that is undecided. The executor sets it to `true` just before it
    /// starts the program, and the agent sets it to `false` to hand the task back to the hub. Whichever comes first
    /// wins.
    may_start: OnceLock<bool>,
}

/// How far an attempt at a task has got.
#[derive(Clone, Copy, Debug, Default)]
struct RunState {
    /// When the task's program started.
    started: Option<Instant>,
    ended: Option<Instant>,
    /// How many tasks have started in this attempt. It exceeds 1 only if the attempt runs a batch of Python calls.
    call_count: u32,
    /// Whether the Python call that is running is the last of its batch that this attempt will start.
    is_batch_final: bool,
    /// By how much the task's time limit has been raised since it was assigned.
    extra_time: Duration,
    gauge: Gauge,
    is_revoked: bool,
    /// Whether the hub has told the agent to stop the task, which keeps its lease until it has ended.
    is_preempted: bool,
    /// Whether the task is being suspended, which means that it should save a checkpoint and stop. Its checkpoint is
    /// then uploaded even though its lease has been revoked.
    is_suspended: bool,
    /// How long the program had run when it was told to save a checkpoint and stop. This is the work that is lost if it
    /// does not manage to.
    unsaved_time: Duration,
    /// Whether the program may yet save a checkpoint, or has saved one.
    may_checkpoint: bool,
    /// Where the client's program runs, or `None` while the program has certainly not started.
    launched: Option<Location>,
}

/// Where a client's program runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Location {
    /// The program runs in a temporary folder of the agent, so it is safe to run the task again.
    Scratch,
    /// The program runs directly in a folder of the user and may change files there, so the task must start at most
    /// once.
    InPlace,
}

/// The context in which a shard runs on this agent. An executor that keeps processes alive between shards uses it to
/// decide which processes it may reuse or keep.
#[derive(Clone, Copy, Debug, Default)]
pub struct Placement {
    /// Identifies the cluster's life since its last recovery or restore from a backup. A project's ID is unique only
    /// within that period.
    pub incarnation: EventIndex,
    pub project: ProjectId,
    /// The resources that idle processes, which are kept for reuse by later shards, may occupy while this shard runs.
    pub room: Resources,
    /// The GPUs that the hub has chosen for this shard.
    pub gpus: forge_event::GpuSet,
    /// How long the shard has been in the agent's queue.
    pub waited: Duration,
}

/// A file, directory or symbolic link among a task's outputs.
#[derive(Debug)]
pub struct OutputFile {
    /// The entry's path and metadata. A file's digest and storage location are set when it is uploaded.
    pub entry: TreeEntry,
    /// Empty unless the entry is a file.
    pub contents: Contents,
}

/// A folder with a task's output files, which stays unchanged and on disk until this value is dropped.
pub trait KeptFolder: std::fmt::Debug + Send + Sync {
    /// Opens the regular file at a relative path.
    fn open(&self, path: &str) -> io::Result<File>;
}

/// The bytes of an [`OutputFile`] or of a task's return value, either in memory or in a file.
#[derive(Debug)]
pub enum Contents {
    Bytes(Vec<u8>),
    /// The first `bytes` of a regular file. It may be unlinked, but must not change any more.
    File {
        file: File,
        bytes: u64,
        /// The digest of those bytes, if they were hashed while they were written.
        digest: Option<Digest>,
    },
    /// A file that is opened only when it is read, because its task has too many outputs to keep them all open.
    Closed {
        folder: Arc<dyn KeptFolder>,
        path: String,
        bytes: u64,
    },
}

impl Contents {
    /// Returns the size of the contents.
    pub fn bytes(&self) -> u64 {
        match self {
            Contents::Bytes(bytes) => bytes.len() as u64,
            Contents::File { bytes, .. } | Contents::Closed { bytes, .. } => *bytes,
        }
    }
}

impl Attempt {
    /// Returns an attempt that has no logs or outputs yet.
    pub fn new(lease: LeaseId, blobs: Option<ShardBlobs>) -> Attempt {
        let placement = Placement::default();
        let logs = OnceLock::new();
        Attempt {
            lease,
            placement,
            policy: Arc::default(),
            accelerators: Arc::default(),
            volumes: None,
            build: BuildWait::default(),
            blobs,
            logs,
            outputs: Mutex::default(),
            value: Mutex::default(),
            terms: None,
            shutdown: Shutdown::default(),
            created: Instant::now(),
            state: Mutex::default(),
            may_start: OnceLock::new(),
        }
    }

    /// Sets the agent's sandbox policy. It applies to the helper programs, such as ffmpeg, that built-in kinds of job
    /// start.
    pub(crate) fn with_policy(self, policy: Arc<SandboxPolicy>) -> Attempt {
        Attempt { policy, ..self }
    }

    pub(crate) fn policy(&self) -> Arc<SandboxPolicy> {
        self.policy.clone()
    }

    /// Sets the GPUs on which the agent may compute the shards of built-in kinds.
    pub fn with_accelerators(self, accelerators: Arc<Accelerators>) -> Attempt {
        Attempt { accelerators, ..self }
    }

    pub(crate) fn accelerators(&self) -> Arc<Accelerators> {
        self.accelerators.clone()
    }

    /// Sets the volumes on which the shards of built-in kinds may read input files.
    pub(crate) fn with_volumes(self, volumes: impl VolumeFolders + 'static) -> Attempt {
        Attempt { volumes: Some(Arc::new(volumes)), ..self }
    }

    pub(crate) fn volumes(&self) -> Option<Arc<dyn VolumeFolders>> {
        self.volumes.clone()
    }

    /// Sets the hub's terms for the task, such as its time limit, and the agent's shutdown signal.
    pub fn with_terms(self, terms: Option<TaskTerms>, shutdown: Shutdown) -> Attempt {
        Attempt { terms, shutdown, ..self }
    }

    /// Returns the terms that the hub has set for a task, such as its time limit, or `None` if the shard is not a task.
    pub fn terms(&self) -> Option<&TaskTerms> {
        self.terms.as_ref()
    }

    /// Returns whether the task's job is verified by running tasks again on other agents. Every run of the task then
    /// needs the same conditions, so that the results can be compared.
    pub(crate) fn is_verified(&self) -> bool {
        self.terms().is_some_and(|terms| terms.features.contains(Features::VERIFY))
    }

    /// Returns the environment variables that make the runs of a verified task on different agents comparable: they fix
    /// the iteration order of Python's sets, and the dates that tools write into files. The job's own variables
    /// override them. The list is empty if the task is not verified.
    pub(crate) fn reproducibility_variables(&self) -> Vec<(String, String)> {
        if !self.is_verified() {
            return Vec::new();
        }
        // The date is 2 January 1980, because zip rejects a local time before that year.
        vec![("PYTHONHASHSEED".into(), "0".into()), ("SOURCE_DATE_EPOCH".into(), "315619200".into())]
    }

    /// Returns the environment variables that tell a task its job and the number of this attempt. A verified task
    /// always sees attempt 1, so that its runs on different agents get the same input.
    pub fn identity(&self) -> Identity {
        let number =
            if self.is_verified() { 1 } else { self.terms().map_or(self.lease.attempt, |terms| terms.attempt) };
        [("FORGE_JOB", self.lease.job.to_string()), ("FORGE_ATTEMPT", number.to_string())]
    }

    fn state(&self) -> MutexGuard<'_, RunState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Commits the agent to starting this task, so that it can no longer be handed back to the hub as unstarted. Call
    /// this just before the step that lets the user's program or Python call run.
    ///
    /// # Errors
    /// [`Stop::Cancelled`] if the task has been handed back, so that it must not start.
    pub fn commit_to_start(&self) -> Result<(), Stop> {
        if *self.may_start.get_or_init(|| true) { Ok(()) } else { Err(Stop::Cancelled) }
    }

    /// Returns whether this attempt is a task that is still being prepared: the agent has neither committed to starting
    /// its program nor handed it back to the hub.
    pub(crate) fn is_preparing(&self) -> bool {
        self.terms.is_some() && self.may_start.get().is_none()
    }

    /// Makes sure that the program never starts. Returns `false` if it is too late for that.
    pub(crate) fn forbid_start(&self) -> bool {
        !*self.may_start.get_or_init(|| false)
    }

    /// Records that the program, or the next call of a batch, is starting.
    pub(crate) fn start(&self) {
        assert_eq!(self.may_start.get(), Some(&true), "an executor must commit to starting a program first");
        let mut state = self.state();
        state.started.get_or_insert_with(Instant::now);
        state.call_count += 1;
    }

    /// Records that a Python worker process is starting for this task. The task counts as running from then on, because
    /// the worker may already execute the job's code while it starts.
    pub(crate) fn start_worker(&self) -> Result<(), Stop> {
        self.commit_to_start()?;
        self.state().started.get_or_insert_with(Instant::now);
        Ok(())
    }

    /// Records that the Python worker will start no call of its batch after the current one, so that the hub may give
    /// the remaining calls to other agents.
    pub(crate) fn finalize_batch(&self) {
        self.state().is_batch_final = true;
    }

    /// Returns whether the Python call that is running is the last of its batch that this attempt will start.
    pub(crate) fn is_batch_final(&self) -> bool {
        self.state().is_batch_final
    }

    /// Records that the program has ended. Returns whether the agent was told to shut down by a signal at about the
    /// same time, in which case the program was probably interrupted too.
    ///
    /// A batch system signals one process after another, so a program may exit, even with 0, before the agent gets its
    /// own signal. This function therefore may sleep a little, to let that signal arrive.
    pub(crate) fn end(&self, outcome: &Outcome) -> bool {
        let ended = *self.state().ended.insert(Instant::now());
        let signal_wait = match *outcome {
            Outcome::Signalled(SIGTERM) => HOLD.end,
            // A shell exits with this code if SIGTERM has killed its child.
            Outcome::Exited(code) if code == 128 + SIGTERM => HOLD.end,
            Outcome::Timeout | Outcome::OutOfMemory | Outcome::OutOfDisk => return false,
            _ => self.state().started.map_or(Duration::ZERO, |started| (ended - started) / HOLD_DIVISOR),
        };
        if signal_wait >= HOLD.start && !self.shutdown.has_begun() && !self.is_revoked() {
            std::thread::sleep(signal_wait.min(HOLD.end));
        }
        self.shutdown.coincides_with(ended)
    }

    /// Asks the program to stop gracefully because its task has lost its lease. Returns `false` if none is running.
    pub(crate) fn revoke(&self) -> bool {
        let mut state = self.state();
        let is_running = state.started.is_some() && state.ended.is_none();
        state.is_revoked |= state.is_suspended || is_running;
        if let Some(blobs) = &self.blobs {
            blobs.stop_retrying();
        }
        state.is_revoked
    }

    /// Asks the program to stop because the hub has preempted its task. The program gets its full grace period to exit.
    pub(crate) fn preempt(&self) {
        self.state().is_preempted = true;
    }

    /// Raises the program's total time limit to `time_left`. Does nothing if the limit is already higher.
    pub(crate) fn raise_time(&self, time_left: DurationMs) {
        let extra_ms = self.terms().map_or(0, |terms| time_left.0.saturating_sub(terms.time_left.0));
        let mut state = self.state();
        state.extra_time = state.extra_time.max(Duration::from_millis(extra_ms));
    }

    /// Returns by how much the hub has raised the task's time limit. Returns zero until the program starts, so that the
    /// steps that prepare the task are not extended.
    pub(crate) fn extra_time(&self) -> Duration {
        let state = self.state();
        if state.started.is_some() { state.extra_time } else { Duration::ZERO }
    }

    /// Records the CPU time and peak memory that the program has used since the previous measurement. Usage from before
    /// the program started is ignored.
    pub(crate) fn add_usage(&self, cpu_time: Duration, peak_memory_bytes: u64) {
        let mut state = self.state();
        if let Some(started) = state.started {
            state.gauge.add(started.elapsed(), cpu_time, peak_memory_bytes);
        }
    }

    /// Returns what the program is using, if it is running and has been measured.
    pub(crate) fn sample(&self) -> Option<TaskSample> {
        let state = self.state();
        if state.ended.is_some() {
            return None;
        }
        state.gauge.sample(self.lease, state.started?.elapsed())
    }

    /// Records that the client's program is about to start with these options. From then on, the agent cannot tell the
    /// hub that the program never started.
    pub(crate) fn record_launch(&self, options: &TaskOptions) {
        self.state().launched = Some(if options.in_place.is_some() { Location::InPlace } else { Location::Scratch });
    }

    /// Records that the operating system has refused to execute the program, so that it has not started after all.
    pub(crate) fn revert_launch(&self) {
        self.state().launched = None;
    }

    /// Returns whether the client's program may have started.
    pub(crate) fn has_launched(&self) -> bool {
        self.state().launched.is_some()
    }

    /// Returns whether the task runs directly in a folder of its user ("in place") and may already have started. Such a
    /// task must not run twice, so a failure must not be blamed on this machine, because the hub would then retry the
    /// task elsewhere.
    pub(crate) fn is_unrepeatable(&self) -> bool {
        self.state().launched == Some(Location::InPlace)
    }

    pub(crate) fn set_may_checkpoint(&self, may_checkpoint: bool) {
        self.state().may_checkpoint = may_checkpoint;
    }

    /// Marks a task whose lease is about to be revoked as suspended, which lets it save a checkpoint or finish
    /// uploading one. Returns `false` if the task has no checkpoint and cannot save one.
    pub(crate) fn suspend(&self) -> bool {
        let mut state = self.state();
        if state.may_checkpoint && !state.is_suspended {
            state.is_suspended = true;
            state.unsaved_time = state.started.map_or(Duration::ZERO, |started| started.elapsed());
        }
        state.is_suspended
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.state().is_suspended
    }

    /// Returns whether a checkpoint would be of use: the task still has its lease, or is being suspended.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        let state = self.state();
        state.is_suspended || !state.is_revoked
    }

    /// Returns whether the task has lost its lease, so that its logs are still wanted but its result is not.
    pub(crate) fn is_revoked(&self) -> bool {
        self.state().is_revoked
    }

    /// Returns `None` while the program may keep running. Once it has to get SIGTERM, because the agent is shutting
    /// down, the lease was revoked or the task is preempted, returns how long it may take to exit.
    pub(crate) fn stop_within(&self, grace_period: Duration, can_checkpoint: bool) -> Option<Duration> {
        let state = *self.state();

        // After a revocation the grace period is capped, but not below the running time that a checkpoint would save.
        let revoked_grace = grace_period.min(REVOKED_GRACE_MAX.max(state.unsaved_time));
        match self.shutdown.stop_within(Instant::now(), grace_period, can_checkpoint) {
            None if state.is_revoked => Some(revoked_grace),
            None if state.is_preempted => Some(grace_period),
            time_left => time_left,
        }
    }

    /// Returns the task's status for the hub. Reporting that it is building its software may make it give up its CPU.
    pub(crate) fn status(&self, transferred_bytes: u64) -> Option<AttemptStatus> {
        let terms = self.terms()?;
        if self.placement.waited + self.created.elapsed() < REPORTED_AGE_MIN {
            return None;
        }
        let state = *self.state();
        let now = Instant::now();
        let may_park = forge_event::is_parked_by_build(self.lease, terms.attempt);
        let phase = match state {
            RunState { started: None, .. } if self.build.report(may_park) => Phase::Building,
            RunState { started: None, .. } => Phase::Fetching,
            RunState { ended: None, .. } => Phase::Running,
            _ => Phase::Delivering,
        };
        let ran = state.started.map_or(Duration::ZERO, |started| state.ended.unwrap_or(now) - started);
        let is_final = state.is_batch_final || state.ended.is_some();
        let reports_batch = terms.batch_size > 1 && is_final && ran >= REPORTED_AGE_MIN;
        let batch_size = if reports_batch { Some(state.call_count) } else { None };
        let ran = DurationMs(ran.as_millis() as u64);
        Some(AttemptStatus { lease: self.lease, phase, ran, batch_size, transferred_bytes })
    }

    /// Sets the context in which the attempt runs: its project, its GPUs, and the resources that the agent's idle
    /// processes may occupy meanwhile.
    pub fn placed(self, placement: Placement) -> Attempt {
        Attempt { placement, ..self }
    }

    /// Returns the context in which the attempt runs: its project, its GPUs, and the resources that the agent's idle
    /// processes may occupy meanwhile.
    pub fn placement(&self) -> Placement {
        self.placement
    }

    /// Returns the lease under which the attempt runs.
    pub fn lease(&self) -> LeaseId {
        self.lease
    }

    /// Returns the shard's access to blobs. All shards of an agent share one cache, and one download of each blob.
    pub fn blobs(&self) -> Option<&ShardBlobs> {
        self.blobs.as_ref()
    }

    /// Starts the logs, each of which keeps at most `bytes_max` bytes. The hub can read them from now on.
    pub fn capture(&self, bytes_max: u64) -> Logs {
        let folder = || self.blobs().map_or_else(crate::machine::temp_dir, |blobs| blobs.scratch_folder().to_owned());
        self.logs.get_or_init(|| Logs::new(bytes_max, &folder())).clone()
    }

    /// Returns the logs, once they have been [started](Attempt::capture).
    pub fn logs(&self) -> Option<&Logs> {
        self.logs.get()
    }

    /// Sets the task's output files, which are sorted by path.
    pub fn attach(&self, outputs: Vec<OutputFile>) {
        *self.outputs.lock().unwrap_or_else(PoisonError::into_inner) = outputs;
    }

    /// Stores a task's return value for upload as a blob. It is used for values that are too large to be sent inside
    /// the task's result.
    pub fn attach_value(&self, value: Contents, sums: CallSums) {
        *self.value.lock().unwrap_or_else(PoisonError::into_inner) = Some((value, sums));
    }

    /// Removes and returns the [attached](Attempt::attach_value) value.
    pub fn take_value(&self) -> Option<(Contents, CallSums)> {
        self.value.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Removes and returns the [attached](Attempt::attach) files.
    pub fn take_outputs(&self) -> Vec<OutputFile> {
        std::mem::take(&mut self.outputs.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// What an executor sees of its agent: the services that every kernel gets, and the [`Attempt`] that it is running.
pub trait AgentHost: BlobHost {
    /// Returns the shard's attempt, or `None` if the shard is computed outside an agent, as in a test.
    fn attempt(&self) -> Option<&Attempt>;
}

impl AgentHost for Bare {
    fn attempt(&self) -> Option<&Attempt> {
        None
    }
}

impl<H: AgentHost> BlobHost for H {
    fn shard_blobs(&self) -> Option<&ShardBlobs> {
        self.attempt()?.blobs()
    }
}

#[cfg(test)]
mod tests {
    use super::{Attempt, Duration, Instant, LeaseId};

    #[test]
    fn stopped_task_gets_its_whole_grace_period_only_to_save_as_much_work() {
        let grace_period = Duration::from_secs(600);
        for (may_checkpoint, ran_s, expected_s) in [(true, 3600, 600..601), (true, 60, 60..600), (false, 3600, 10..11)]
        {
            let attempt = Attempt::new(LeaseId { job: forge_event::JobId(7), shard: 0, attempt: 1 }, None);
            attempt.state().started = Instant::now().checked_sub(Duration::from_secs(ran_s));
            attempt.set_may_checkpoint(may_checkpoint);
            attempt.suspend();
            attempt.revoke();
            let granted = attempt.stop_within(grace_period, may_checkpoint).expect("the task has to stop");
            assert!(expected_s.contains(&granted.as_secs()), "got {granted:?} after {ran_s} s");
        }
    }
}
