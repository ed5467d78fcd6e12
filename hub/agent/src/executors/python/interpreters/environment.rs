//! Builds a virtual environment with uv.
//!
//! A build needs the network and the owner's settings, so it runs outside the sandbox, and nothing in it may execute a
//! package's code. Only wheels are installed, and an environment's own interpreter is never started once it has any.

use super::discovery::Python;
use super::tool::{self, ToolError};
use crate::executors::TaskConfig;
use crate::machine::disk;
use crate::runner::readable::{self, Shared};
use crate::runner::{Isolation, NOBODY};
use forge_adapters::python::{ENVIRONMENT_FAILED, is_requirement};
use forge_kernels::host::{Host, Stop};
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// uv's cache of downloads, relative to the agent's data directory. It outlives the agent's process.
const DOWNLOADS: &str = "uv-cache";
/// Timeout for each step of a build.
const STEP_TIME_MAX: Duration = Duration::from_secs(30 * 60);
/// How often a build measures what it has downloaded.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);

/// The files of an environment. They are deleted on drop.
#[derive(Debug)]
pub struct Directory {
    prefix: Shared,
    /// Contains the prefix, and keeps the machine's other users out.
    _parent: TempDir,
    pub bytes: u64,
}

impl Directory {
    /// Returns the absolute path of the virtual environment.
    pub fn prefix(&self) -> &Path {
        self.prefix.path()
    }
}

/// The settings for the builds of one agent.
#[derive(Debug)]
pub struct Builder {
    uv: Option<PathBuf>,
    data: PathBuf,
    /// Whether tasks run as `nobody` without a root of their own, and so cannot pass through the data directory.
    is_public: bool,
    cores: u32,
    /// The limit for all environments together, and also for uv's cache.
    pub bytes_max: u64,
}

impl Builder {
    pub fn new(config: &TaskConfig, isolation: Isolation, uv: Option<PathBuf>) -> Builder {
        Builder {
            uv,
            data: std::path::absolute(&config.data).unwrap_or_else(|_| config.data.clone()),
            is_public: rustix::process::geteuid().is_root() && !isolation.has_namespaces(),
            cores: config.cores,
            bytes_max: if config.cache_bytes == 0 { u64::MAX } else { config.cache_bytes },
        }
    }

    /// Builds an environment that has `packages` and their dependencies.
    ///
    /// # Errors
    /// Fails with `environment-failed` if the packages cannot be installed, with another code if that is due to this
    /// machine, or if `host` cancels.
    pub fn build(&self, python: &Python, packages: &[String], host: &mut dyn Host) -> Result<Directory, Stop> {
        // The hub has checked this too, but these become arguments of a program outside the sandbox.
        if let Some(invalid) = packages.iter().find(|package| !is_requirement(package)) {
            return Err(failed(&format!("{invalid:?} is not a requirement such as `numpy==2.1.0`")));
        }
        let uv = self.uv.as_ref().ok_or_else(|| Stop::failed("uv-not-found", "this agent does not have uv"))?;
        let (version, began) = (&python.version, Instant::now());
        tracing::info!(%version, packages = packages.len(), "building a Python environment");
        let downloads = self.data.join(DOWNLOADS);
        // That leaves at least half of the limit for this build.
        if tree_bytes(&downloads) > self.bytes_max / 2 {
            fs::remove_dir_all(&downloads).map_err(unwritable)?;
        }
        let mut directory = self.directory().map_err(unwritable)?;
        let prefix = directory.prefix();
        let uv = |arguments: &[&str]| {
            let mut command = command(uv);
            command.args(["--quiet", "--color=never", "--no-python-downloads", "--cache-dir"]).arg(&downloads);
            command.args(arguments);
            command
        };
        self.run("uv venv", uv(&["venv", "--no-project", "--python", &python.executable]).arg(prefix), host)?;
        if !packages.is_empty() {
            // To compile bytecode, uv would start the environment's interpreter, which runs the wheels' `.pth` files.
            let mut install = uv(&["pip", "install", "--no-build", "--no-compile-bytecode"]);
            // Symbolic links would lead to uv's cache, which tasks cannot read. uv copies if it cannot link.
            install.args(["--link-mode=hardlink", "--python"]).arg(prefix).arg("--").args(packages);
            self.run("uv pip install", &mut install, host)?;
            self.compile(python, prefix, host)?;
        }
        directory.bytes = tree_bytes(prefix);
        self.check_size(directory.bytes)?;
        let (mib, seconds) = (directory.bytes >> 20, began.elapsed().as_secs());
        tracing::info!(%version, mib, seconds, "built a Python environment");
        Ok(directory)
    }

    fn directory(&self) -> io::Result<Directory> {
        let folder = if self.is_public { std::env::temp_dir() } else { self.data.join(disk::SCRATCH_FOLDER) };
        fs::create_dir_all(&folder)?;
        let parent = tempfile::Builder::new().prefix("python-").tempdir_in(folder.canonicalize()?)?;
        if self.is_public {
            chown(parent.path(), None, Some(NOBODY))?;
        }
        fs::set_permissions(parent.path(), Permissions::from_mode(if self.is_public { 0o710 } else { 0o700 }))?;
        Ok(Directory { prefix: readable::share(parent.path().join("venv")), _parent: parent, bytes: 0 })
    }

    /// Compiles the modules to bytecode. Workers cannot write to an environment, so each would do that again.
    fn compile(&self, python: &Python, prefix: &Path, host: &mut dyn Host) -> Result<(), Stop> {
        let mut command = command(&python.executable);
        // Test suites are about half of the scientific packages.
        command.args(["-I", "-S", "-m", "compileall", "-qq", "-x", "/site-packages/.*/tests/", "-j"]);
        command.arg(self.cores.to_string()).arg(prefix.join("lib"));
        match tool::run(&mut command, STEP_TIME_MAX, &mut || host.progress(0, 1)) {
            Err(ToolError::Stopped(stop)) => Err(stop),
            // Packages contain files that are not meant to compile, and a module without bytecode still works.
            _ => Ok(()),
        }
    }

    fn run(&self, name: &str, command: &mut Command, host: &mut dyn Host) -> Result<(), Stop> {
        let mut measured = Instant::now();
        let mut tick = || {
            if measured.elapsed() > MEASURE_INTERVAL {
                self.check_size(tree_bytes(&self.data.join(DOWNLOADS)))?;
                measured = Instant::now();
            }
            host.progress(0, 1)
        };
        match tool::run(command, STEP_TIME_MAX, &mut tick) {
            Ok(_) => Ok(()),
            Err(ToolError::Stopped(stop)) => Err(stop),
            Err(ToolError::Io(error)) => Err(disk::fault("uv-not-started", "cannot run uv", &error).into()),
            Err(_) if disk::is_full(&self.data) => Err(disk::full_fault("cannot build a Python environment").into()),
            Err(error) => Err(failed(&format!("`{name}` {error}"))),
        }
    }

    fn check_size(&self, bytes: u64) -> Result<(), Stop> {
        if bytes <= self.bytes_max {
            return Ok(());
        }
        let mib = self.bytes_max >> 20;
        Err(failed(&format!(
            "the packages exceed the agent's limit of {mib} MiB, which is a quarter of its disk space"
        )))
    }
}

/// Returns a command whose files `nobody` can read, and that finds no project's settings in its working directory.
fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = tool::command("/bin/sh");
    command.args(["-c", "umask 022 && exec \"$@\"", "sh"]).arg(program).current_dir("/");
    command
}

/// Returns the size of the files beneath a directory, without following links.
fn tree_bytes(root: &Path) -> u64 {
    let (mut folders, mut bytes) = (vec![root.to_owned()], 0);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let Ok(file) = entry.metadata() else { continue };
            bytes += file.len();
            folders.extend(file.is_dir().then(|| entry.path()));
        }
    }
    bytes
}

fn failed(reason: &str) -> Stop {
    Stop::failed(ENVIRONMENT_FAILED, format!("cannot install the job's packages: {reason}"))
}

fn unwritable(error: io::Error) -> Stop {
    disk::fault("scratch-unwritable", "the directory of a Python environment", &error).into()
}
