//! Runs a client's program, or code that parses a client's bytes, in a sandbox with limits on memory, disk and time.
//!
//! Confining a child between `fork` and `exec` needs `unsafe`, so the agent starts its own executable again, twice:
//!
//! ```text
//! agent ── supervisor ── confined process ── program
//! ```
//!
//! * The *supervisor* is not confined and never reads a client's bytes. It enforces the limits, and kills all its
//!   descendants when a task leaves any behind or its socket to the agent closes, which happens however the agent dies.
//! * The *confined process* gives up its privileges once, then runs each [`Action`] that it is sent.
//!
//! Together they are a *runner*. Both start with an empty environment. [`Sandbox::run`] starts a runner for a single
//! task, a `Workspace` keeps one for the commands of a job, and a `Worker` is a single task that serves many requests.
//! The operating guide describes what each [`Isolation`] level guarantees.

mod backoff;
mod cgroup;
mod client_paths;
mod confined;
mod container;
mod held;
mod input_space;
mod launch;
pub(crate) mod layers;
mod listing;
mod message;
mod mode;
pub mod netcdf;
#[cfg_attr(target_os = "linux", path = "linux/mod.rs")]
#[cfg_attr(not(target_os = "linux"), path = "portable.rs")]
mod platform;
mod policy;
pub(crate) mod private_files;
mod process;
pub(crate) mod readable;
mod request;
mod scratch;
mod shared_copies;
pub(crate) mod staging;
mod supervisor;
pub(crate) mod tree;
mod usage;
pub(crate) mod workdir;
mod worker;
mod workspace;
pub(crate) mod writable;

pub use cgroup::findings as cgroup_findings;
pub(crate) use input_space::InputSpace;
pub use launch::{LOG, STDOUT, Sandbox};
pub(crate) use message::{End, HomeCache, Mount, NOBODY, Report, USER, Usage};
pub use mode::{SandboxMode, findings as sandbox_findings};
pub(crate) use platform::become_nobody;
pub use policy::SandboxPolicy;
pub(crate) use process::{Observer, killed};
pub(crate) use request::on_path;
pub use request::{Action, Isolation, Limits, ProcessSpec};
pub use scratch::Scratch;
pub(crate) use scratch::sweep;
pub(crate) use usage::disk_bytes;
pub(crate) use worker::{Halt, Worker};
pub(crate) use workspace::{Access, SharedInputs, Workspace, Written, parents};

use crate::accelerators::worker as gpu_worker;
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The command-line arguments that make this executable run as one of a sandbox's helper processes: `SUPERVISE` as the
/// supervisor, which enforces the limits, and `CONFINE` as the process that starts the tasks.
const SUPERVISE: &str = "--runner-supervise";
const CONFINE: &str = "--runner-confine";

const NO_PROGRAM: &str =
    "the program that hosts this agent does not call `forge_agent::runner::init`, which sandboxes need";

/// The executable that is started for the helper processes of each sandbox. Its `main` must call [`init`].
static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Lets the agents in this process start this same executable as the helper process (runner) of their sandboxes. Call
/// it first in `main`, before any thread starts.
///
/// If the process was started as a runner, this does not return. Without a call to `init` or [`use_program`], agents
/// do not offer `ffmpeg`, and can neither run commands, read NetCDF files nor compute on GPUs.
pub fn init() {
    let main = match std::env::args_os().nth(1) {
        Some(role) if role == SUPERVISE => supervisor::main,
        Some(role) if role == CONFINE => confined::main,
        Some(role) if role == gpu_worker::ROLE => gpu_worker::main,
        _ => {
            if let Ok(program) = platform::own_executable() {
                use_program(program);
            }
            return;
        }
    };
    std::process::exit(if main().is_ok() { 0 } else { 1 });
}

/// Makes agents start the executable at `path`, such as `forge-runner`, as the helper process of their sandboxes. It
/// must come from the same build as this program. Only the first call has an effect.
pub fn use_program(path: impl Into<PathBuf>) {
    PROGRAM.get_or_init(|| path.into());
}

/// Returns the executable of the agent's helper processes, or the reason why there is none.
pub(crate) fn program() -> Result<&'static Path, &'static str> {
    PROGRAM.get().map(PathBuf::as_path).ok_or(NO_PROGRAM)
}

/// Returns the strongest sandbox that works on this machine. The first call finds it by running a task in `folder`.
///
/// # Errors
/// Fails with `sandbox_unavailable` if no level works.
pub fn sandbox(folder: &Path, policy: &SandboxPolicy) -> Result<Sandbox, Stop> {
    let unavailable =
        |reason: &str| Stop::failed(FailureCode::SandboxUnavailable, format!("the agent has no sandbox: {reason}"));
    let probed = probed(folder).ok_or_else(|| unavailable(NO_PROGRAM))?;
    let strongest = probed.strongest.as_ref().ok_or_else(|| unavailable(&probed.obstacles))?;
    Ok(strongest.with_policy(policy.clone()))
}

struct Probed {
    strongest: Option<Sandbox>,
    /// The reasons why the isolation levels that are stronger than `strongest` do not work on this machine.
    obstacles: String,
}

/// Returns the strongest isolation that works on this machine, as [`probe`] found it at the first call. Returns `None`
/// if no executable has been registered for the sandbox's helper processes.
fn probed(folder: &Path) -> Option<&'static Probed> {
    static PROBED: OnceLock<Probed> = OnceLock::new();
    let program = PROGRAM.get()?;
    Some(PROBED.get_or_init(|| probe(program, folder)))
}

/// Tries the isolation levels in `folder`, strongest first, until one works.
fn probe(program: &Path, folder: &Path) -> Probed {
    // The cgroup has to be taken over before the first child process starts.
    cgroup::parent();
    let mut reasons: Vec<String> = Vec::new();
    let mut strongest = None;
    for isolation in Isolation::ALL {
        let sandbox = Sandbox::new(program, isolation);
        match sandbox.check(folder) {
            Ok(()) => {
                strongest = Some(sandbox);
                break;
            }
            Err(reason) => reasons.push(reason),
        }
    }
    reasons.dedup();
    Probed { strongest, obstacles: reasons.join("; ") }
}
