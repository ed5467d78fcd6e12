//! A pool's engine: the three shell commands that start, list and cancel machines on a system such as Slurm.
//!
//! Values reach the commands as environment variables and arguments, so nothing has to be quoted.

use crate::terminal::fail::Failure;
use forge_api::pool::{ListedMachine, MachineStart};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::{Duration, SystemTime};
use tokio::process::{Child, Command};

const BUILT_IN: [(&str, &str); 3] = [
    ("slurm", include_str!("engines/slurm.toml")),
    ("kubernetes", include_str!("engines/kubernetes.toml")),
    ("ssh", include_str!("engines/ssh.toml")),
];
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// The default time between two runs of the `list` command. It is long, to limit the load on a shared batch system.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const LISTING_BYTES_MAX: u64 = 16 << 20;
/// How much of the end of a command's stderr is read.
const STDERR_BYTES_MAX: u64 = 64 << 10;
/// Maximum length of an engine's error message, or of its note about a machine. Of a longer text, the end is kept.
const MESSAGE_BYTES_MAX: usize = 800;
/// Environment variables that are hidden from the engine's commands. Most hold secrets, and batch systems copy the
/// environment to the machines that they start.
const PRIVATE_VARIABLES: [&str; 6] = [
    "FORGE_KEY",
    "FORGE_CLUSTER_SECRET",
    "FORGE_INVITATION",
    "FORGE_AGENT_TOKEN",
    "FORGE_AGENT_TOKEN_FILE",
    "NOTIFY_SOCKET",
];

/// The shell commands that start, list and cancel a pool's machines, as read from an engine's TOML file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Templates {
    start: String,
    list: String,
    cancel: String,
    /// The engine's own default for `--poll-interval`.
    poll_interval_s: Option<u64>,
}

impl Templates {
    pub fn is_built_in(name: &str) -> bool {
        BUILT_IN.iter().any(|(known, _)| *known == name)
    }

    /// Returns how often to list the pool's machines if `--poll-interval` is not given.
    pub fn poll_interval(&self) -> Duration {
        self.poll_interval_s.map_or(POLL_INTERVAL, Duration::from_secs)
    }

    /// Returns whether any of the commands mentions a variable.
    pub fn uses(&self, variable: &str) -> bool {
        [&self.start, &self.list, &self.cancel].iter().any(|code| code.contains(variable))
    }

    /// Returns the built-in engine with this name, or else the one in the file at this path.
    ///
    /// # Errors
    /// A usage error if the file is missing or malformed.
    pub fn load(name: &str) -> Result<Templates, Failure> {
        let invalid = |why: &str| {
            Failure::usage(format!("cannot load the engine `{name}`: {why}"))
                .with_fix("use slurm, kubernetes, ssh, or a TOML file with the commands `start`, `list` and `cancel`")
        };
        let text = match BUILT_IN.iter().find(|(known, _)| *known == name) {
            Some((_, text)) => (*text).to_owned(),
            None => std::fs::read_to_string(name).map_err(|error| invalid(&error.to_string()))?,
        };
        toml::from_str(&text).map_err(|error| invalid(error.message()))
    }
}

/// Why an engine's command did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("cannot run the engine's command: {0}")]
    Io(#[from] io::Error),
    #[error("the engine's `{0}` command did not finish within {seconds} s", seconds = COMMAND_TIMEOUT.as_secs())]
    Timeout(&'static str),
    #[error("the engine's `{0}` command failed without a message ({1})")]
    Silent(&'static str, ExitStatus),
    #[error("{}", last_part(.0))]
    Failed(String),
    #[error("the engine's `list` command printed more than 16 MiB; list only the machines of this pool")]
    ListingTooLong,
}

/// The commands that start, list and cancel the machines of one pool, together with that pool's settings for them.
#[derive(Debug)]
pub struct Engine {
    pub templates: Templates,
    /// The words that every command gets as `"$@"`.
    pub arguments: Vec<String>,
    pub variables: BTreeMap<&'static str, String>,
    /// The shell code that runs the agent on a machine.
    pub agent_script: String,
    /// The contents of `--patch`. Commands read a copy in the pool's folder, because the original may be deleted.
    pub patch: Option<Vec<u8>>,
}

impl Engine {
    /// Runs the `start` command with the agent's script on its stdin. The token is removed from its error output.
    pub async fn start(&self, machine: &MachineStart) -> Result<(), EngineError> {
        let token = forge_api::readable::shell_word(&machine.token);
        // Pass the request time in an environment variable, because an agent of another release might reject an unknown
        // option.
        let now = humantime::format_rfc3339_seconds(SystemTime::now());
        let script =
            format!("#!/bin/sh\nexport FORGE_AGENT_TOKEN={token} POOL_REQUESTED_AT={now}\n{}\n", self.agent_script);
        match self.run("start", &self.templates.start, &machine.name, &script).await {
            Err(EngineError::Failed(stderr)) => Err(EngineError::Failed(stderr.replace(&machine.token, "[token]"))),
            outcome => outcome.map(drop),
        }
    }

    /// Lists the machines whose names start with `tag`.
    pub async fn list(&self, tag: &str) -> Result<Vec<ListedMachine>, EngineError> {
        let stdout = self.run("list", &self.templates.list, "", "").await?;
        if stdout.metadata()?.len() > LISTING_BYTES_MAX {
            return Err(EngineError::ListingTooLong);
        }
        Ok(parse_listing(&read_end(&stdout, LISTING_BYTES_MAX)?, tag))
    }

    pub async fn cancel(&self, machine: &str) -> Result<(), EngineError> {
        self.run("cancel", &self.templates.cancel, machine, "").await.map(drop)
    }

    /// Runs the engine's shell `code` with `input` on its stdin, and returns a file with its stdout. `name` says which
    /// of the engine's commands it is.
    async fn run(&self, name: &'static str, code: &str, machine: &str, input: &str) -> Result<File, EngineError> {
        // Use files for stdio: a pipe would stay open as long as any process that the command leaves in the background.
        let unnamed_file = || tempfile::tempfile_in(forge_agent::machine::temp_dir());
        let stdin = unnamed_file()?;
        let stdout = unnamed_file()?;
        let stderr = unnamed_file()?;
        stdin.write_all_at(input.as_bytes(), 0)?;
        let mut command = Command::new("/bin/sh");
        command.args(["-ec", code, name]).args(&self.arguments).envs(&self.variables).env("POOL_MACHINE", machine);
        // The folder in which the pool was started may be deleted, and sbatch fails without a working directory.
        let home = std::env::home_dir().filter(|home| home.is_dir());
        command.current_dir(home.as_deref().unwrap_or(Path::new("/")));
        for variable in PRIVATE_VARIABLES {
            command.env_remove(variable);
        }
        command.stdin(stdin).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?).process_group(0);
        let mut group = ProcessGroup(command.spawn()?);
        let ended = tokio::time::timeout(COMMAND_TIMEOUT, group.0.wait()).await;
        let status = ended.map_err(|_| EngineError::Timeout(name))??;
        if status.success() {
            return Ok(stdout);
        }
        let message = Vec::from_iter(read_end(&stderr, STDERR_BYTES_MAX)?.trim().lines()).join("; ");
        Err(if message.is_empty() { EngineError::Silent(name, status) } else { EngineError::Failed(message) })
    }
}

/// A command's processes, which are killed on drop unless the command itself has ended.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0.id().and_then(|id| Pid::from_raw(id as i32)) {
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Returns the error with which an agent has exited, if its log can be read and has one.
pub fn logged_error(log: &Path) -> Option<String> {
    let text = read_end(&File::open(log).ok()?, STDERR_BYTES_MAX).ok()?;
    let line = text.lines().rfind(|line| line.starts_with("error["))?;
    Some(last_part(line).to_owned())
}

/// Returns at most the last `bytes_max` bytes of a file as text.
fn read_end(file: &File, bytes_max: u64) -> io::Result<String> {
    let length = file.metadata()?.len();
    let mut bytes = vec![0; length.min(bytes_max) as usize];
    file.read_exact_at(&mut bytes, length.saturating_sub(bytes_max))?;
    Ok(String::from_utf8_lossy(&bytes).into())
}

fn last_part(message: &str) -> &str {
    &message[message.floor_char_boundary(message.len().saturating_sub(MESSAGE_BYTES_MAX))..]
}

/// Parses lines of the form `NAME`, `NAME NOTE` or `NAME failed: ERROR`.
fn parse_listing(listing: &str, tag: &str) -> Vec<ListedMachine> {
    let mut machines = BTreeMap::new();
    for line in listing.lines().map(str::trim).filter(|line| line.starts_with(tag)) {
        let (name, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let error = rest.trim().strip_prefix("failed:");
        let note = match last_part(error.unwrap_or(rest).trim()) {
            "" => None,
            note => Some(note.to_owned()),
        };
        machines.insert(name, ListedMachine { name: name.into(), note, failed: error.is_some() });
    }
    machines.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_engines_are_valid_shell() {
        for (name, _) in BUILT_IN {
            let Templates { start, list, cancel, .. } = Templates::load(name).expect(name);
            for code in [start, list, cancel] {
                let checked = std::process::Command::new("sh").args(["-nc", &code]).output().expect("sh runs");
                assert!(checked.status.success(), "{name}: {checked:?}");
            }
        }
    }

    #[test]
    fn listing_has_each_of_the_pools_machines_once() {
        let machines = parse_listing("NAME STATE\nthesis R\n t-1\nt-1\n\nt-2\tin line\nt-3  failed: no image", "t-");
        let found = Vec::from_iter(machines.iter().map(|machine| (machine.note.as_deref(), machine.failed)));
        assert_eq!(found, [(None, false), (Some("in line"), false), (Some("no image"), true)]);
    }
}
