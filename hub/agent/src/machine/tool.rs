//! Runs a trusted program that is installed on this machine, such as `nvidia-smi` or `squeue`, outside the sandbox and
//! with a timeout.

use rustix::process::{Pid, Signal, kill_process_group};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// The interval between checks while waiting for a program to exit.
pub const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How much of the end of a program's output is read.
const OUTPUT_BYTES_MAX: u64 = 64 << 10;

/// Why a program did not succeed. The message continues a sentence that begins with the program's name.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    #[error("could not be run: {0}")]
    Io(#[from] io::Error),
    #[error("did not finish within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("failed ({status}): {output}")]
    Failed { status: ExitStatus, output: String },
}

/// Returns a command that does not inherit the agent's own variables, which include its token.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"FORGE_")) {
        command.env_remove(name);
    }
    command
}

/// A process that is killed on drop, with its process group.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
            let _ = self.0.wait();
        }
    }
}

/// Runs a program, and returns the end of what it printed to stdout and stderr.
///
/// # Errors
/// If the program cannot start, fails, or runs for longer than `time_max`.
pub fn run(command: &mut Command, time_max: Duration) -> Result<String, ToolError> {
    // Unlike a pipe, a file never blocks the program.
    let log = tempfile::tempfile_in(super::temp_dir())?;
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?).process_group(0);
    let mut running = Running(command.spawn()?);
    let began = Instant::now();
    loop {
        if let Some(status) = running.0.try_wait()? {
            let output = tail(log)?;
            return if status.success() { Ok(output) } else { Err(ToolError::Failed { status, output }) };
        }
        if began.elapsed() > time_max {
            return Err(ToolError::Timeout(time_max));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the last [`OUTPUT_BYTES_MAX`] bytes of a file as trimmed text.
fn tail(mut log: File) -> io::Result<String> {
    let first = log.metadata()?.len().saturating_sub(OUTPUT_BYTES_MAX);
    let mut bytes = Vec::new();
    log.seek(SeekFrom::Start(first))?;
    log.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}
