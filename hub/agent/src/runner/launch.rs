//! The agent's side of a runner: starts a supervisor, waits for its report, and names the cause of a failure.

use super::SUPERVISE;
use super::request::{Isolation, Limits, Report, Request, Task};
use super::scratch::Scratch;
use forge_event::Resources;
use forge_kernels::host::Stop;
use rustix::process::{Pid, Signal, kill_process_group};
use std::io::{self, Read};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

/// The scratch files that receive a task's standard output and standard error.
pub const STDOUT: &str = "stdout";
pub const LOG: &str = "log";

/// How often the caller's `tick` is called.
const TICK_INTERVAL: Duration = Duration::from_millis(20);
/// How long a supervisor may take to kill its descendants.
const STOP_DEADLINE: Duration = Duration::from_secs(10);
const PROBE_TIME_MAX: Duration = Duration::from_secs(30);

/// The signals with which a faulty program ends.
const CRASHES: [(Signal, &str); 7] = [
    (Signal::ABORT, "SIGABRT"),
    (Signal::BUS, "SIGBUS"),
    (Signal::FPE, "SIGFPE"),
    (Signal::ILL, "SIGILL"),
    (Signal::SEGV, "SIGSEGV"),
    (Signal::SYS, "SIGSYS"),
    (Signal::TRAP, "SIGTRAP"),
];

/// Runs tasks at one isolation level. A task fails rather than run at a lower one.
#[derive(Clone, Debug)]
pub struct Sandbox {
    program: PathBuf,
    isolation: Isolation,
}

impl Sandbox {
    /// `program` is an executable that calls [`init`](super::init). See also [`sandbox`](super::sandbox).
    pub fn new(program: impl Into<PathBuf>, isolation: Isolation) -> Sandbox {
        Sandbox { program: program.into(), isolation }
    }

    pub fn isolation(&self) -> Isolation {
        self.isolation
    }

    /// Checks that this level works on this machine, by running an empty task in `folder`.
    ///
    /// # Errors
    /// The reason why it does not.
    pub fn check(&self, folder: &Path) -> Result<(), String> {
        let limits = Limits::new(Resources::NONE, PROBE_TIME_MAX);
        match Scratch::new(folder).and_then(|scratch| self.run(Task::Probe, &scratch, limits, &mut || Ok(()))) {
            Ok(0) => Ok(()),
            Err(Stop::Failed { detail, .. }) => Err(detail),
            other => Err(format!("the sandbox probe ended with {other:?}")),
        }
    }

    /// Runs a task in `scratch` and returns its exit code. None of its processes is left when this returns.
    ///
    /// `tick` is called every few milliseconds, and stops the task by returning an error.
    ///
    /// # Errors
    /// The error from `tick`, or one of these codes:
    ///
    /// | Code | Cause |
    /// |---|---|
    /// | `out-of-memory`, `scratch-limit`, `time-limit` | the task exceeded one of its `limits` |
    /// | `crashed` | a fault in the task, such as a segmentation fault or a stack overflow |
    /// | `killed` | a signal from outside, which says nothing about the task |
    /// | `sandbox-unavailable` | the task could not be confined or started |
    pub fn run(
        &self,
        task: Task,
        scratch: &Scratch,
        limits: Limits,
        tick: &mut dyn FnMut() -> Result<(), Stop>,
    ) -> Result<i32, Stop> {
        let request = Request { task, isolation: self.isolation, limits, blob_inodes: scratch.blob_inodes() };
        let mut command = Command::new(&self.program);
        command.arg0("forge-runner").arg(SUPERVISE).arg(serde_json::to_string(&request).expect("a request is JSON"));
        command.env_clear().current_dir(scratch.base()).stdout(scratch.create(STDOUT)?).stderr(scratch.create(LOG)?);
        let report = match Supervisor::start(command) {
            Ok(mut supervisor) => supervisor.wait(tick)?,
            Err(error) => Report::NotStarted(format!("cannot start {}: {error}", self.program.display())),
        };
        outcome(report, request.task.name(), limits)
    }
}

/// A supervisor process. Dropping it ends its task.
struct Supervisor {
    process: Child,
    socket: UnixStream,
    is_reaped: bool,
}

impl Supervisor {
    /// Takes `command` by value, because it must not keep the supervisor's end of the socket open.
    fn start(mut command: Command) -> io::Result<Supervisor> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(TICK_INTERVAL))?;
        Ok(Supervisor { process: command.stdin(OwnedFd::from(theirs)).spawn()?, socket, is_reaped: false })
    }

    fn wait(&mut self, tick: &mut dyn FnMut() -> Result<(), Stop>) -> Result<Report, Stop> {
        let mut text = Vec::new();
        while self.socket.read_to_end(&mut text).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            tick()?;
        }
        let signal = self.reap();
        let lost = || signal.map_or(Report::NotStarted("the runner exited without a report".into()), Report::Signalled);
        Ok(Report::read(text.as_slice()).unwrap_or_else(lost))
    }

    /// Kills what is left if the supervisor itself was killed, and returns the signal that ended it.
    fn reap(&mut self) -> Option<i32> {
        self.is_reaped = true;
        // The process has not been reaped, so its ID, which is also that of its group, cannot have been reused.
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _ = self.process.kill();
        self.process.wait().ok()?.signal()
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        if !self.is_reaped {
            let _ = self.socket.shutdown(Shutdown::Write);
            let _ = self.socket.set_read_timeout(Some(STOP_DEADLINE));
            let _ = self.socket.read_to_end(&mut Vec::new());
            self.reap();
        }
    }
}

fn outcome(report: Report, name: &str, limits: Limits) -> Result<i32, Stop> {
    let mebibytes = |limit: Option<u64>| limit.unwrap_or_default().div_ceil(1 << 20);
    let (code, detail) = match report {
        Report::Exited(code) => return Ok(code),
        Report::MemoryExceeded => {
            ("out-of-memory", format!("{name} exceeded its memory limit of {} MiB", mebibytes(limits.memory_bytes)))
        }
        Report::ScratchExceeded => {
            let limit = mebibytes(limits.scratch_bytes);
            ("scratch-limit", format!("{name} exceeded its limit of {limit} MiB of scratch space"))
        }
        Report::TimeExceeded => {
            ("time-limit", format!("{name} exceeded its time limit of {} s", limits.time.as_secs()))
        }
        Report::NotStarted(reason) => ("sandbox-unavailable", reason),
        Report::Signalled(signal) => match CRASHES.iter().find(|(crash, _)| crash.as_raw() == signal) {
            Some((_, signal)) => ("crashed", format!("{name} crashed with {signal}")),
            None => return Err(killed(name, signal)),
        },
    };
    Err(Stop::failed(code, detail))
}

/// Returns the failure of a task that was ended by a signal from outside its sandbox.
pub(crate) fn killed(name: &str, signal: i32) -> Stop {
    if signal != Signal::KILL.as_raw() {
        return Stop::failed("killed", format!("{name} was terminated by signal {signal}"));
    }
    let detail =
        format!("{name} was killed by SIGKILL while within its limits; the agent's machine may have run out of memory");
    Stop::failed("killed", detail)
}
