//! Describes what to run in a sandbox, with which isolation level and under which resource limits.

use forge_event::Resources;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The mechanisms that confine a task. At every level it is a separate process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Isolation {
    /// Namespaces, Landlock and seccomp.
    Full,
    /// Namespaces and seccomp.
    Namespaces,
    /// Landlock and seccomp.
    Landlock,
    /// Like `Landlock`, but commands share `/tmp`, `/dev/shm` and `/proc`, and may use `chmod` and Unix sockets. The
    /// agent deletes new files in `/tmp` and `/dev/shm`, so it must run in a container of its own.
    Container,
    Seccomp,
    /// A separate process without namespaces, Landlock or seccomp.
    Process,
    /// No isolation: the task runs like an ordinary child process, with the agent's environment and user. This is the
    /// only level at which a task can run as root.
    Host,
}

impl Isolation {
    /// The levels that an agent falls back through, from strongest to weakest.
    pub const ALL: [Isolation; 5] =
        [Isolation::Full, Isolation::Namespaces, Isolation::Landlock, Isolation::Seccomp, Isolation::Process];

    /// Returns the level's name, such as `sandbox-full`. The agent advertises it as installed software, so that jobs
    /// can require it.
    pub fn name(self) -> &'static str {
        match self {
            Isolation::Full => "sandbox-full",
            Isolation::Namespaces => "sandbox-namespaces",
            Isolation::Landlock => "sandbox-landlock",
            Isolation::Container => "sandbox-container",
            Isolation::Seccomp => "sandbox-seccomp",
            Isolation::Process => "sandbox-process",
            Isolation::Host => "sandbox-none",
        }
    }

    /// Returns whether tasks get their own mount, PID and IPC namespaces.
    pub fn has_namespaces(self) -> bool {
        matches!(self, Isolation::Full | Isolation::Namespaces)
    }

    /// Returns whether Landlock restricts the files that tasks can access.
    pub fn has_landlock(self) -> bool {
        matches!(self, Isolation::Full | Isolation::Landlock | Isolation::Container)
    }

    /// Whether a task can open only the files that it was granted.
    pub fn confines_files(self) -> bool {
        self.has_namespaces() || self.has_landlock()
    }

    /// Returns whether a seccomp filter restricts the system calls of tasks.
    pub fn has_seccomp(self) -> bool {
        !matches!(self, Isolation::Process | Isolation::Host)
    }
}

/// What a task may use, together with all its descendants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Limits {
    /// How many CPUs' worth of time the task may use. The limit on its number of processes is proportional to this.
    /// Both limits are enforced only if the agent can create cgroups.
    pub cpus: Option<u32>,
    /// The limit on the task's anonymous memory, whether resident or swapped out. `None` means no limit.
    pub memory_bytes: Option<u64>,
    /// The limit on the size of the task's scratch directory, not counting its inputs. `None` means no limit.
    pub disk_bytes: Option<u64>,
    /// The task's time limit, in wall-clock time.
    pub time: Duration,
    /// The time between SIGTERM and SIGKILL.
    pub grace_period: Duration,
}

impl Limits {
    /// Returns the limits for a shard with this reservation, in which 0 means no limit.
    pub fn new(reserved: Resources, time: Duration) -> Limits {
        let limit = |bytes: u64| if bytes == 0 { None } else { Some(bytes) };
        Limits {
            cpus: if reserved.cpus == 0 { None } else { Some(reserved.cpus) },
            memory_bytes: limit(reserved.memory_bytes),
            disk_bytes: limit(reserved.disk_bytes),
            time,
            grace_period: Duration::ZERO,
        }
    }
}

/// What a task in the sandbox does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Does nothing, and exits once the sandbox has been set up. This tests whether an isolation level works.
    Probe,
    Exec(ProcessSpec),
    /// Describes a variable of a NetCDF file, which it reads through the order's socket.
    Netcdf {
        variable: Option<String>,
        file_bytes: u64,
    },
    /// Unpacks the layers of a container image.
    Unpack {
        layer_count: usize,
    },
}

impl Action {
    /// Returns the task's name in error messages.
    pub(super) fn name(&self) -> &str {
        match self {
            Action::Probe => "the sandbox probe",
            Action::Exec(program) => &program.name,
            Action::Netcdf { .. } => "the NetCDF reader",
            Action::Unpack { .. } => "the image unpacker",
        }
    }
}

/// A program to start in the sandbox, with its arguments and environment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProcessSpec {
    pub name: String,
    /// The program to execute: an absolute path, a path relative to the working directory, or a name to look up on the
    /// `PATH` in `environment`.
    pub path: String,
    pub arguments: Vec<String>,
    /// All environment variables of the program. It inherits no others.
    pub environment: Vec<(String, String)>,
    /// Absolute paths that the program may read and execute, besides the system's programs and libraries. Only
    /// [`Sandbox::run`](super::Sandbox::run) grants them; the paths of a workspace are fixed when it is created.
    pub readable: Vec<String>,
    /// A file in the working directory that receives stdout.
    pub stdout: Option<String>,
}

impl ProcessSpec {
    /// Looks up a program on the agent's `PATH`.
    ///
    /// The program is allowed to read the libraries that are installed next to it. It may also run programs of the same
    /// name later on the `PATH`, which a wrapper script needs.
    pub fn find(name: &str) -> Option<ProcessSpec> {
        let search_path = std::env::var("PATH").ok()?;
        let matches: Vec<PathBuf> = on_path(name, &search_path).filter_map(|path| path.canonicalize().ok()).collect();
        let path = matches.first()?.to_str()?.to_owned();
        let prefixes = matches.iter().filter_map(|path| path.parent().filter(|bin| bin.ends_with("bin"))?.parent());
        let libraries = prefixes.flat_map(|prefix| [prefix.join("lib"), prefix.join("lib64")]);
        let readable = libraries.chain(matches.iter().cloned());
        Some(ProcessSpec {
            name: name.into(),
            path,
            arguments: Vec::new(),
            stdout: None,
            environment: vec![("PATH".into(), search_path.clone())],
            readable: readable.filter_map(|path| path.into_os_string().into_string().ok()).collect(),
        })
    }
}

/// Returns the executable files called `name` in the directories of `search_path`.
pub(crate) fn on_path(name: &str, search_path: &str) -> impl Iterator<Item = PathBuf> {
    let is_executable =
        |path: &Path| path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
    std::env::split_paths(search_path).map(move |folder| folder.join(name)).filter(move |path| is_executable(path))
}
