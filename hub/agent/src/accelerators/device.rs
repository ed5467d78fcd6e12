//! One GPU as built-in shards see it: its worker process, its compiled programs, and the line of shards that wait for it.

use super::worker::{self, Connection, Process, WorkerError};
use super::{Offered, OpenClSettings, lock};
use forge_event::GpuUse;
use forge_kernels::gpu::{self, Launch, Output};
use forge_kernels::host::{Bare, Host, Stop};
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How many shards take turns on a GPU. One of them launches while the other adds up its output. With more, they would
/// all finish at once, and the GPU would then be idle until the hub had sent new ones.
const SEATS: usize = 2;
/// How long a driver may take to open its GPU, or to compile a program.
const COMPILE_TIME_MAX: Duration = Duration::from_secs(60);
/// How often a waiting shard checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a GPU stays reserved after a task, because the job's next task is probably on its way.
const TASK_LINGER: Duration = Duration::from_secs(2);
/// An unused worker is stopped after this long, to free the GPU's memory.
const IDLE_TIME_MAX: Duration = Duration::from_secs(300);
/// A GPU is not used once its driver has failed this often within [`RETEST_INTERVAL`].
const FAILURES_MAX: u32 = 3;
/// How long a GPU stays unused before it is tested again, unless its results have differed.
const RETEST_INTERVAL: Duration = Duration::from_secs(600);
/// A worker is restarted once it has compiled this many programs, which bounds its memory.
const PROGRAMS_MAX: usize = 256;

/// Whether a GPU is used, with what it takes to explain that or to use it.
#[derive(Clone, PartialEq, Debug)]
pub struct Verdict {
    pub state: GpuUse,
    /// Details of why the GPU is not used. May be empty.
    pub detail: String,
    /// See [`gpu::Gpu::launch_cost_ns`].
    pub launch_cost_ns: u64,
}

impl Verdict {
    pub fn unused(state: GpuUse, detail: impl Into<String>) -> Verdict {
        Verdict { state, detail: detail.into(), launch_cost_ns: 0 }
    }
}

/// Why a launch has no output.
#[derive(Debug)]
pub enum NoOutput {
    /// A task has taken the GPU, or the worker has been stopped for another reason.
    Evicted,
    /// The worker could not open the GPU.
    NotOpened(WorkerError),
    Failed(WorkerError),
    Stopped(Stop),
}

#[derive(Debug, Default)]
struct State {
    /// `None` until the self-test has run.
    verdict: Option<Verdict>,
    /// When the verdict was reached, or `failure_count` was last reset.
    judged_at: Option<Instant>,
    failure_count: u32,
    task_count: u32,
    task_ended_at: Option<Instant>,
    process: Option<Process>,
    /// `None` while a launch is using the connection, or if there is no worker.
    connection: Option<Connection>,
    /// Counts the workers that have been stopped, so that a launch can tell whether its own has.
    generation: u64,
    used_at: Option<Instant>,
    compiled: BTreeSet<String>,
    /// The programs that the driver could not compile.
    rejected: BTreeSet<String>,
    is_compiling: bool,
    /// The tickets of the shards that use the GPU or wait for it, oldest first.
    line: VecDeque<u64>,
    next_ticket: u64,
}

impl State {
    fn is_reserved(&self) -> bool {
        self.task_count > 0 || self.task_ended_at.is_some_and(|at| at.elapsed() < TASK_LINGER)
    }

    fn is_usable(&self) -> bool {
        !self.is_reserved() && self.verdict.as_ref().is_some_and(|verdict| verdict.state == GpuUse::Used)
    }

    fn can_run(&self, source: &str) -> bool {
        self.is_usable() && self.compiled.contains(source)
    }

    /// Kills the worker, and waits until it has released the GPU. A launch that is running returns as evicted.
    fn stop_worker(&mut self) {
        self.process = None;
        self.connection = None;
        self.compiled.clear();
        self.generation += 1;
    }

    fn judge(&mut self, verdict: Verdict) {
        if verdict.state != GpuUse::Used {
            self.stop_worker();
        }
        self.verdict = Some(verdict);
        self.judged_at = Some(Instant::now());
        self.failure_count = 0;
    }
}

/// A GPU that the agent offers.
#[derive(Debug)]
pub struct Accelerator {
    pub gpu: Offered,
    pub settings: OpenClSettings,
    state: Mutex<State>,
    changed: Condvar,
    /// A copy of the state's verdict, which can be read while the state is locked to stop a worker.
    verdict: Mutex<Option<Verdict>>,
}

impl Accelerator {
    pub fn new(gpu: Offered, settings: OpenClSettings) -> Accelerator {
        Accelerator { gpu, settings, state: Mutex::default(), changed: Condvar::new(), verdict: Mutex::default() }
    }

    /// Changes the state, and wakes whoever waits for a change.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = lock(&self.state);
        let value = change(&mut state);
        lock(&self.verdict).clone_from(&state.verdict);
        self.changed.notify_all();
        value
    }

    fn wait_until(
        &self,
        host: &mut dyn Host,
        is_ready: impl Fn(&State) -> bool,
    ) -> Result<MutexGuard<'_, State>, Stop> {
        let mut state = lock(&self.state);
        while !is_ready(&state) {
            host.progress(0, 1)?;
            state = self.changed.wait_timeout(state, POLL_INTERVAL).unwrap_or_else(PoisonError::into_inner).0;
        }
        Ok(state)
    }

    pub fn verdict(&self) -> Option<Verdict> {
        lock(&self.verdict).clone()
    }

    pub fn judge(&self, verdict: Verdict) {
        self.change(|state| state.judge(verdict));
    }

    /// Does what is due after time has passed, and returns whether the GPU should be tested.
    pub fn maintain(&self) -> bool {
        self.change(|state| {
            if state.connection.is_some() && state.used_at.is_some_and(|at| at.elapsed() > IDLE_TIME_MAX) {
                state.stop_worker();
            }
            let is_old = state.judged_at.is_none_or(|at| at.elapsed() > RETEST_INTERVAL);
            match state.verdict.as_ref().map(|verdict| verdict.state) {
                Some(GpuUse::Used) if is_old => {
                    state.failure_count = 0;
                    state.judged_at = Some(Instant::now());
                    state.rejected.clear();
                    false
                }
                Some(GpuUse::Used | GpuUse::Differs) => false,
                _ => is_old && !state.is_reserved(),
            }
        })
    }

    /// Takes the GPU away from built-in shards until [`Accelerator::end_task`]. When this returns, none is on it.
    pub fn begin_task(&self) {
        self.change(|state| {
            state.task_count += 1;
            state.stop_worker();
        });
    }

    #[cfg(test)]
    pub fn has_task(&self) -> bool {
        lock(&self.state).task_count > 0
    }

    pub fn end_task(&self) {
        self.change(|state| {
            state.task_count -= 1;
            state.task_ended_at = Some(Instant::now());
        });
    }

    /// Runs a launch once the worker is free, and starts a worker if there is none.
    pub fn run(&self, launch: &Launch, host: &mut dyn Host) -> Result<Output, NoOutput> {
        let is_free = |state: &State| state.connection.is_some() || state.process.is_none();
        let mut state = self.wait_until(host, is_free).map_err(NoOutput::Stopped)?;
        let is_compile = launch.groups == 0;
        if state.is_reserved() || !is_compile && !state.compiled.contains(&launch.source) {
            return Err(NoOutput::Evicted);
        }
        if is_compile && state.compiled.len() >= PROGRAMS_MAX {
            state.stop_worker();
        }
        let is_new = state.connection.is_none();
        if is_new {
            let started = worker::start(&self.gpu, &self.settings);
            let (process, connection) = started.map_err(|error| NoOutput::NotOpened(WorkerError::NotStarted(error)))?;
            state.process = Some(process);
            state.connection = Some(connection);
        }
        let mut connection = state.connection.take().expect("the worker is free");
        let generation = state.generation;
        drop(state);

        let opened = if is_new { connection.receive(COMPILE_TIME_MAX).map(drop) } else { Ok(()) };
        let time_max = if is_compile { COMPILE_TIME_MAX } else { self.settings.launch_time_max };
        let outcome = opened
            .map_err(NoOutput::NotOpened)
            .and_then(|()| connection.launch(launch, time_max).map_err(NoOutput::Failed));
        self.change(|state| {
            if state.generation != generation {
                return Err(NoOutput::Evicted);
            }
            if outcome.is_err() {
                state.stop_worker();
                return outcome;
            }
            state.connection = Some(connection);
            state.used_at = Some(Instant::now());
            if is_compile {
                state.compiled.insert(launch.source.clone());
            }
            outcome
        })
    }

    fn record_failure(&self, error: &WorkerError) {
        tracing::warn!("the driver of GPU {} {error}; its shards go on without it meanwhile", self.gpu.index);
        self.change(|state| {
            state.failure_count += 1;
            if state.failure_count >= FAILURES_MAX && state.is_usable() {
                state.judge(Verdict::unused(GpuUse::Failing, format!("the driver {error}")));
            }
        });
    }

    /// Returns the length of the line if the GPU can run a program now. If the program only needs compiling, this
    /// starts that in the background.
    pub fn prepare(self: &Arc<Self>, source: &str) -> Option<usize> {
        let mut state = lock(&self.state);
        if state.can_run(source) {
            return Some(state.line.len());
        }
        if state.is_usable() && !state.is_compiling && !state.rejected.contains(source) {
            let device = self.clone();
            let launch = Launch::compile(source);
            let thread = std::thread::Builder::new().name("forge-gpu-compile".into());
            state.is_compiling = thread.spawn(move || device.compile(launch)).is_ok();
        }
        None
    }

    fn compile(&self, launch: Launch) {
        match self.run(&launch, &mut Bare) {
            Ok(_) | Err(NoOutput::Evicted | NoOutput::Stopped(_)) => {}
            Err(NoOutput::NotOpened(error)) => self.record_failure(&error),
            // One client's expression must not take the GPU away from all others.
            Err(NoOutput::Failed(error)) => {
                tracing::warn!("a job runs on CPUs, because the driver of GPU {} {error}", self.gpu.index);
                self.change(|state| state.rejected.insert(launch.source));
            }
        }
        self.change(|state| state.is_compiling = false);
    }

    /// Waits in line. Returns `None` if the GPU can no longer run the program by then.
    pub fn take_seat(self: Arc<Self>, source: &str, host: &mut dyn Host) -> Result<Option<Seat>, Stop> {
        let ticket = self.change(|state| {
            state.next_ticket += 1;
            state.line.push_back(state.next_ticket);
            state.next_ticket
        });
        let seat = Seat { device: self, ticket };
        let has_seat = |state: &State| state.line.iter().take(SEATS).any(|seated| *seated == ticket);
        let can_run = seat.device.wait_until(host, |state| has_seat(state) || !state.can_run(source))?.can_run(source);
        Ok(if can_run { Some(seat) } else { None })
    }
}

/// A shard's place in the line for a GPU, which it gives up on drop.
#[derive(Debug)]
pub struct Seat {
    device: Arc<Accelerator>,
    ticket: u64,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.device.change(|state| state.line.retain(|ticket| *ticket != self.ticket));
    }
}

impl gpu::Gpu for Seat {
    fn launch_cost_ns(&self) -> u64 {
        self.device.verdict().map_or(0, |verdict| verdict.launch_cost_ns)
    }

    fn launch(&mut self, launch: &Launch, host: &mut dyn Host) -> Result<Option<Output>, Stop> {
        match self.device.run(launch, host) {
            Ok(output) => return Ok(Some(output)),
            Err(NoOutput::Stopped(stop)) => return Err(stop),
            Err(NoOutput::Evicted) => {}
            Err(NoOutput::NotOpened(error) | NoOutput::Failed(error)) => self.device.record_failure(&error),
        }
        Ok(None)
    }

    fn report_wrong(&mut self) {
        self.device.judge(Verdict::unused(GpuUse::Differs, "in a shard"));
    }
}
