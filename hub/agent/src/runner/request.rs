//! What the agent asks of a runner, and what the runner reports back.

use forge_event::Resources;
use rustix::process::WaitStatus;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// An environment variable of the agent that lists further paths that programs may read, separated by colons.
const READABLE_VARIABLE: &str = "FORGE_SANDBOX_READ";
const REPORT_BYTES_MAX: u64 = 64 << 10;

/// What dynamically linked programs and shell scripts need, as far as it exists.
const SYSTEM_PATHS: [&str; 21] = [
    "/bin",
    "/etc/alternatives",
    "/etc/ld.so.cache",
    "/gnu/store",
    "/lib",
    "/lib32",
    "/lib64",
    "/nix/store",
    "/sbin",
    "/sys/devices/system/cpu",
    "/sys/devices/system/node",
    "/usr/bin",
    "/usr/lib",
    "/usr/lib32",
    "/usr/lib64",
    "/usr/libexec",
    "/usr/local/bin",
    "/usr/local/lib",
    "/usr/local/lib64",
    "/usr/sbin",
    "/usr/share",
];

/// The mechanisms that confine a task. At every level it is a separate process and does not run as root.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Isolation {
    /// Namespaces, Landlock and seccomp.
    Full,
    /// Namespaces and seccomp.
    Namespaces,
    /// Landlock and seccomp.
    Landlock,
    Seccomp,
    /// None of them.
    Process,
}

impl Isolation {
    /// From strongest to weakest.
    pub const ALL: [Isolation; 5] =
        [Isolation::Full, Isolation::Namespaces, Isolation::Landlock, Isolation::Seccomp, Isolation::Process];

    /// Returns the name that the agent lists among its software.
    pub fn name(self) -> &'static str {
        match self {
            Isolation::Full => "sandbox-full",
            Isolation::Namespaces => "sandbox-namespaces",
            Isolation::Landlock => "sandbox-landlock",
            Isolation::Seccomp => "sandbox-seccomp",
            Isolation::Process => "sandbox-process",
        }
    }

    pub fn has_namespaces(self) -> bool {
        matches!(self, Isolation::Full | Isolation::Namespaces)
    }

    pub fn has_landlock(self) -> bool {
        matches!(self, Isolation::Full | Isolation::Landlock)
    }

    pub fn has_seccomp(self) -> bool {
        self != Isolation::Process
    }
}

/// What a task may use, together with all its descendants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Limits {
    /// Anonymous memory, resident or swapped.
    pub memory_bytes: Option<u64>,
    /// The size of the scratch directory, not counting blobs.
    pub scratch_bytes: Option<u64>,
    /// Wall-clock time.
    pub time: Duration,
}

impl Limits {
    /// Returns the limits for a shard with this reservation, in which 0 means no limit.
    pub fn new(reserved: Resources, time: Duration) -> Limits {
        let limit = |bytes: u64| (bytes > 0).then_some(bytes);
        Limits { memory_bytes: limit(reserved.memory_bytes), scratch_bytes: limit(reserved.scratch_bytes), time }
    }
}

/// What runs in the sandbox.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Task {
    /// Exits as soon as it is confined.
    Probe,
    Program(Program),
    /// Reads a slab of a variable of a NetCDF-4 file, from sample `first` on.
    Netcdf4 {
        variable: Option<String>,
        first: u64,
    },
}

impl Task {
    /// Returns the task's name in error messages.
    pub(super) fn name(&self) -> &str {
        match self {
            Task::Probe => "the sandbox probe",
            Task::Program(program) => &program.name,
            Task::Netcdf4 { .. } => "the NetCDF-4 reader",
        }
    }

    /// Returns the files and directories that the task may read and execute.
    pub(super) fn readable(&self) -> Vec<&Path> {
        let own: &[String] = if let Task::Program(program) = self { &program.readable } else { &[] };
        let paths = SYSTEM_PATHS.into_iter().chain(own.iter().map(String::as_str));
        paths.map(Path::new).filter(|path| path.exists()).collect()
    }
}

/// A program of the agent's machine, and how to start it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Program {
    pub name: String,
    /// Absolute, and without symbolic links.
    pub path: String,
    pub arguments: Vec<String>,
    /// The complete environment.
    pub environment: Vec<(String, String)>,
    /// Absolute paths that the program may read and execute, besides the system's programs and libraries.
    pub readable: Vec<String>,
}

impl Program {
    /// Looks up a program on the agent's `PATH`.
    ///
    /// It may read the libraries that are installed next to it, and start later matches, as a wrapper script does.
    pub fn find(name: &str) -> Option<Program> {
        let search_path = std::env::var("PATH").ok()?;
        let is_executable =
            |path: &PathBuf| path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
        let candidates = std::env::split_paths(&search_path).map(|folder| folder.join(name));
        let matches: Vec<PathBuf> =
            candidates.filter_map(|path| path.canonicalize().ok()).filter(is_executable).collect();
        let path = matches.first()?.to_str()?.to_owned();
        let prefixes = matches.iter().filter_map(|path| path.parent().filter(|bin| bin.ends_with("bin"))?.parent());
        let libraries = prefixes.flat_map(|prefix| [prefix.join("lib"), prefix.join("lib64")]);
        let granted = std::env::var(READABLE_VARIABLE).unwrap_or_default();
        let granted = std::env::split_paths(&granted).filter(|path| path.is_absolute());
        let readable = libraries.chain(granted).chain(matches.iter().cloned());
        Some(Program {
            name: name.into(),
            path,
            arguments: Vec::new(),
            environment: vec![("PATH".into(), search_path.clone())],
            readable: readable.filter_map(|path| path.into_os_string().into_string().ok()).collect(),
        })
    }
}

/// The argument of a supervisor and of a confined process, as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    pub task: Task,
    pub isolation: Isolation,
    pub limits: Limits,
    /// The inode numbers of the blobs in the scratch directory.
    pub blob_inodes: Vec<u64>,
}

/// How a task ended. A runner process writes this to its standard input, which is a socket to its parent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Report {
    Exited(i32),
    Signalled(i32),
    MemoryExceeded,
    ScratchExceeded,
    TimeExceeded,
    /// The task did not start, for this reason.
    NotStarted(String),
}

impl Report {
    pub fn of(status: WaitStatus) -> Report {
        status.terminating_signal().map_or(Report::Exited(status.exit_status().unwrap_or(-1)), Report::Signalled)
    }

    /// Reads a report, or returns `None` if the process ended without sending one.
    pub fn read(source: impl Read) -> Option<Report> {
        let mut text = Vec::new();
        source.take(REPORT_BYTES_MAX).read_to_end(&mut text).ok()?;
        serde_json::from_slice(&text).ok()
    }

    /// Parses `request`, passes it to `run`, and sends the report to the parent. Returns the process's exit code.
    pub fn respond(request: &str, run: impl FnOnce(&Request) -> io::Result<Report>) -> i32 {
        // The duplicate is closed on `exec`, so programs do not inherit it.
        let Ok(mut parent) = io::stdin().as_fd().try_clone_to_owned().map(File::from) else { return 1 };
        let request = serde_json::from_str(request).map_err(|error| io::Error::other(error.to_string()));
        let report = request.context("parse the request").and_then(|request| run(&request));
        let report = report.unwrap_or_else(|error| Report::NotStarted(error.to_string()));
        i32::from(parent.write_all(&serde_json::to_vec(&report).expect("a report is JSON")).is_err())
    }
}

/// Names the step that failed in an error.
pub(super) trait Context<T> {
    fn context(self, step: &str) -> io::Result<T>;
}

impl<T, E: std::fmt::Display> Context<T> for Result<T, E> {
    fn context(self, step: &str) -> io::Result<T> {
        self.map_err(|error| io::Error::other(format!("cannot {step}: {error}")))
    }
}
