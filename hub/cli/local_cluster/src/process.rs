//! Child processes that print JSON lines.

use crate::WAIT;
use anyhow::{Context, Result, bail};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// The binary that runs nodes and agents. It must accept the arguments of `forge hub start` and `forge agent run`.
#[derive(Clone, Debug)]
pub struct Executable {
    pub path: PathBuf,
    /// Extra environment variables for its processes.
    pub environment: Vec<(String, String)>,
}

impl Executable {
    /// Returns the currently running binary.
    ///
    /// # Errors
    /// Fails if its path cannot be determined.
    pub fn current() -> Result<Executable> {
        let path = std::env::current_exe().context("locating the current executable")?;
        Ok(Executable { path, environment: Vec::new() })
    }
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Process {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    /// The file that receives its stderr.
    log: PathBuf,
}

impl Process {
    /// Spawns `program` with `arguments`, appending its stderr to `stderr.log` in `directory`.
    ///
    /// # Errors
    /// Fails if the log file cannot be opened or the process cannot be spawned.
    pub fn start(program: &Executable, arguments: &[&str], directory: &Path) -> Result<Process> {
        let log = directory.join("stderr.log");
        let file = std::fs::File::options().create(true).append(true).open(&log);
        let file = file.with_context(|| format!("opening {}", log.display()))?;
        let mut command = Command::new(&program.path);
        // The user's environment may point at a different hub, so the process must not inherit these variables.
        for name in ["FORGE_URL", "FORGE_KEY", "FORGE_CA", "FORGE_CONTEXT"] {
            command.env_remove(name);
        }
        command.envs(program.environment.iter().map(|(name, value)| (name, value))).args(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(file).kill_on_drop(true);
        let mut child = command.spawn().with_context(|| format!("starting {}", program.path.display()))?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (input, output) = pipes.expect("the process was spawned with pipes for its stdin and stdout");
        Ok(Process { child, input, output: BufReader::new(output).lines(), log })
    }

    /// Reads the next line of stdout as JSON.
    ///
    /// # Errors
    /// Fails if the process exits or prints nothing within `wait`. The error includes its stderr.
    pub async fn read(&mut self, wait: Duration) -> Result<Value> {
        match tokio::time::timeout(wait, self.output.next_line()).await {
            Ok(Ok(Some(line))) => serde_json::from_str(&line).with_context(|| format!("invalid JSON line `{line}`")),
            Ok(_) => bail!("a process of the local cluster exited unexpectedly; its stderr: {}", self.stderr().trim()),
            Err(_) => bail!(
                "a process of the local cluster did not respond within {} s; its stderr: {}",
                wait.as_secs(),
                self.stderr().trim()
            ),
        }
    }

    /// Writes a line to stdin.
    ///
    /// # Errors
    /// Fails if the pipe is closed.
    pub async fn write(&mut self, line: &str) -> Result<()> {
        self.input.write_all(format!("{line}\n").as_bytes()).await.context("writing to a process")?;
        self.input.flush().await.context("writing to a process")
    }

    /// Returns everything written to stderr, including by earlier processes in the same directory.
    pub fn stderr(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the process ID, or `None` after it has exited.
    pub fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Kills the process with SIGKILL, simulating a crash.
    ///
    /// # Errors
    /// Fails if the signal cannot be sent.
    pub async fn kill(mut self) -> Result<()> {
        self.child.kill().await.context("killing a process")
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// Fails after [`WAIT`].
    pub async fn exit(mut self) -> Result<ExitStatus> {
        match tokio::time::timeout(WAIT, self.child.wait()).await {
            Ok(status) => status.context("waiting for a process"),
            Err(_) => bail!("process did not exit within {} s: {}", WAIT.as_secs(), self.stderr().trim()),
        }
    }
}
