//! Runs code that parses a client's bytes in a sandbox, with limits on memory, scratch space and time.
//!
//! Confining a child between `fork` and `exec` needs `unsafe`, so the agent starts its own executable again, twice:
//!
//! ```text
//! agent ── supervisor ── confined process ── program
//! ```
//!
//! * The *supervisor* is not confined and never reads a client's bytes. It enforces the limits, and kills all its
//!   descendants when the task ends or its socket to the agent closes, which happens however the agent dies.
//! * The *confined process* gives up its privileges, then runs the [`Task`].
//!
//! Both start with an empty environment. The operating guide describes what each [`Isolation`] level guarantees.

mod confined;
mod launch;
#[cfg_attr(target_os = "linux", path = "linux/mod.rs")]
#[cfg_attr(not(target_os = "linux"), path = "portable.rs")]
mod platform;
mod request;
mod scratch;
mod supervisor;
mod usage;

pub(crate) use launch::killed;
pub use launch::{LOG, STDOUT, Sandbox};
pub use request::{Isolation, Limits, Program, Task};
pub use scratch::Scratch;
pub(crate) use scratch::{FOLDER, split, sweep};

use forge_kernels::host::Stop;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The first argument of a supervisor and of a confined process. The second one is the request.
const SUPERVISE: &str = "--runner-supervise";
const CONFINE: &str = "--runner-confine";

/// An executable whose `main` calls [`init`].
static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Makes this executable the runner of the agents that it hosts. Call it first in `main`, before any thread starts.
///
/// If the process was started as a runner, this does not return. Without a call to `init` or [`use_program`], agents
/// do not offer `ffmpeg` and cannot read NetCDF-4 files.
pub fn init() {
    let mut arguments = std::env::args_os().skip(1);
    let main = match arguments.next() {
        Some(role) if role == SUPERVISE => supervisor::main,
        Some(role) if role == CONFINE => confined::main,
        _ => return platform::own_executable().into_iter().for_each(use_program),
    };
    std::process::exit(main(&arguments.next().unwrap_or_default().to_string_lossy()));
}

/// Uses another executable of the same build as the runner, such as `forge-runner`. Only the first call has an effect.
pub fn use_program(path: impl Into<PathBuf>) {
    PROGRAM.get_or_init(|| path.into());
}

/// Returns the strongest sandbox that works on this machine. The first call finds it by running a task in `folder`.
///
/// # Errors
/// Fails with `sandbox-unavailable` if no level works.
pub fn sandbox(folder: &Path) -> Result<&'static Sandbox, Stop> {
    static SANDBOX: OnceLock<Result<Sandbox, String>> = OnceLock::new();
    let unavailable = |reason: &str| Stop::failed("sandbox-unavailable", format!("the agent has no sandbox: {reason}"));
    let program = PROGRAM.get().ok_or_else(|| unavailable("its program does not call `forge_agent::runner::init`"))?;
    SANDBOX.get_or_init(|| probe(program, folder)).as_ref().map_err(|reason| unavailable(reason))
}

fn probe(program: &Path, folder: &Path) -> Result<Sandbox, String> {
    let mut reasons: Vec<String> = Vec::new();
    for isolation in Isolation::ALL {
        let sandbox = Sandbox::new(program, isolation);
        match sandbox.check(folder) {
            Ok(()) if reasons.is_empty() => tracing::info!(isolation = isolation.name(), "sandbox ready"),
            Ok(()) => {
                tracing::warn!(isolation = isolation.name(), reason = reasons.join("; "), "sandbox is degraded");
            }
            Err(reason) => {
                reasons.extend(Some(reason).filter(|reason| !reasons.contains(reason)));
                continue;
            }
        }
        return Ok(sandbox);
    }
    let reason = reasons.join("; ");
    tracing::warn!(reason, "no sandbox is available; this agent cannot run ffmpeg or read NetCDF-4 files");
    Err(reason)
}
