//! Runs one program in a sandbox that is started just for it, and converts the way it ended into a shard failure if
//! necessary.

use super::message::{End, Order, Profile};
use super::policy::SandboxPolicy;
use super::process::{Runner, killed, unavailable};
use super::readable;
use super::request::{Action, Isolation, Limits};
use super::scratch::Scratch;
use forge_event::{FailureCode, Resources};
use forge_kernels::host::Stop;
use rustix::process::Signal;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The scratch files that receive a task's standard output and standard error.
pub const STDOUT: &str = "stdout";
pub const LOG: &str = "log";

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

/// The settings for running programs in isolation: the helper executable (the runner), the isolation level, and the
/// policy for files. If the level cannot be set up, a task fails instead of running with less isolation.
#[derive(Clone, Debug)]
pub struct Sandbox {
    program: PathBuf,
    isolation: Isolation,
    /// The isolation level with which this sandbox was first created. If `isolation` is later switched off, installers
    /// and tasks with their own software still use this level.
    strongest: Isolation,
    policy: SandboxPolicy,
}

impl Sandbox {
    /// Returns a sandbox whose policy hides nothing.
    ///
    /// `program` is an executable that calls [`init`](super::init). See also [`sandbox`](super::sandbox).
    pub fn new(program: impl Into<PathBuf>, isolation: Isolation) -> Sandbox {
        Sandbox { program: program.into(), isolation, strongest: isolation, policy: SandboxPolicy::default() }
    }

    /// Returns a copy of this sandbox with another policy for which files tasks may read.
    pub fn with_policy(&self, policy: SandboxPolicy) -> Sandbox {
        Sandbox { policy, ..self.clone() }
    }

    pub(crate) fn policy(&self) -> &SandboxPolicy {
        &self.policy
    }

    /// Returns a copy of this sandbox with another isolation level.
    pub fn at(&self, isolation: Isolation) -> Sandbox {
        Sandbox { isolation, ..self.clone() }
    }

    /// Returns the sandbox for package installers, and for tasks that bring their own software. Both always need
    /// isolation, so if it is switched off for other tasks, they use the level with which this sandbox was created.
    pub fn for_software(&self) -> Sandbox {
        self.at(if self.isolation == Isolation::Host { self.strongest } else { self.isolation })
    }

    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    /// Returns the sandbox's isolation level.
    pub fn isolation(&self) -> Isolation {
        self.isolation
    }

    /// Checks that this isolation level works on this machine, by running an empty task in `folder`.
    ///
    /// # Errors
    /// A message that says why the level does not work.
    pub fn check(&self, folder: &Path) -> Result<(), String> {
        let limits = Limits::new(Resources::NONE, PROBE_TIME_MAX);
        match Scratch::new(folder).and_then(|scratch| self.run(Action::Probe, &scratch, limits, &mut || Ok(()))) {
            Ok(0) => Ok(()),
            Err(Stop::Failed { detail, .. }) => Err(detail),
            other => Err(format!("an empty task that was run to test the sandbox ended with {other:?}")),
        }
    }

    /// Runs a task in `scratch` and returns its exit code. None of its processes is left when this returns.
    ///
    /// `tick` is called several times per second, and stops the task by returning an error.
    ///
    /// # Errors
    /// The error from `tick`, or one of these codes:
    ///
    /// | Code | Cause |
    /// |---|---|
    /// | `out_of_memory`, `disk_limit`, `time_limit` | the task exceeded one of its `limits` |
    /// | `crashed` | a fault in the task, such as a segmentation fault or a stack overflow |
    /// | `killed` | a signal from outside, which says nothing about the task |
    /// | `sandbox_unavailable` | the task could not be confined or started |
    pub fn run(
        &self,
        action: Action,
        scratch: &Scratch,
        limits: Limits,
        tick: &mut dyn FnMut() -> Result<(), Stop>,
    ) -> Result<i32, Stop> {
        self.run_with(action, None, scratch, limits, tick)
    }

    /// Like [`Sandbox::run`], with the socket that [`Action::Netcdf`] needs.
    pub(crate) fn run_with(
        &self,
        action: Action,
        channel: Option<OwnedFd>,
        scratch: &Scratch,
        limits: Limits,
        mut tick: &mut dyn FnMut() -> Result<(), Stop>,
    ) -> Result<i32, Stop> {
        let wanted = match &action {
            Action::Exec(program) => program.readable.iter().map(PathBuf::from).chain(self.policy.granted()).collect(),
            _ => Vec::new(),
        };
        let readable = readable::resolve(&self.policy, wanted, None);
        let input_inodes = scratch.blob_inodes();
        let profile = Profile {
            isolation: self.isolation,
            limits,
            private: super::private_files::find(self, &readable, &[], None)?,
            readable,
            input_inodes,
            commands: None,
            cgroup: super::cgroup::Cgroup::new(limits),
        };
        let files = [scratch.create(STDOUT)?, scratch.create(LOG)?];
        let mut runner = Runner::start(&self.program, scratch.base(), &profile, Some(files), &mut tick)?;
        let order = Order { action, input_bytes: 0, is_worker: false };
        outcome(runner.run(&order, channel, &mut tick)?.end, &order.action, limits)
    }
}

/// Returns the exit code of a task that has exited, and otherwise the failure that says what ended it.
fn outcome(end: End, action: &Action, limits: Limits) -> Result<i32, Stop> {
    let name = action.name();
    let mebibytes = |limit: Option<u64>| limit.unwrap_or_default().div_ceil(1 << 20);
    let (code, detail) = match end {
        End::Exited(code) => return Ok(code),
        End::MemoryExceeded => (
            FailureCode::OutOfMemory,
            format!("{name} exceeded its memory limit of {} MiB", mebibytes(limits.memory_bytes)),
        ),
        End::DiskExceeded => {
            let limit = mebibytes(limits.disk_bytes);
            (FailureCode::DiskLimit, format!("{name} exceeded its limit of {limit} MiB of disk space"))
        }
        End::TimeExceeded => {
            (FailureCode::TimeLimit, format!("{name} exceeded its time limit of {} s", limits.time.as_secs()))
        }
        End::NotExecuted(errno) => {
            let path = if let Action::Exec(program) = action { &program.path } else { name };
            let error = io::Error::from_raw_os_error(errno);
            return Err(unavailable(format!("cannot run {path} as the sandbox's user: {error}")));
        }
        End::Signalled(signal) => match CRASHES.iter().find(|(crash, _)| crash.as_raw() == signal) {
            Some((_, signal)) => (FailureCode::Crashed, format!("{name} crashed with {signal}")),
            None => return Err(killed(name, signal)),
        },
    };
    Err(Stop::failed(code, detail))
}
