//! Builds a virtual environment with uv, in a sandbox and within the reservation of the task that needs it.
//!
//! A build has the network and the owner's credentials for an index, so it still executes no package's code. Only
//! wheels are installed, and an environment's own interpreter is never started once it has any.

use super::discovery::Python;
use super::settings::Settings;
use crate::executors::TaskConfig;
use crate::machine::disk;
use crate::runner::readable::{self, Shared};
use crate::runner::{
    Access, End, InputSpace, Limits, NOBODY, Observer, ProcessSpec, Sandbox, SharedInputs, Workspace, tree,
};
use forge_adapters::python::{ENVIRONMENT_FAILED, is_requirement};
use forge_event::ProjectId;
use forge_kernels::host::{Host, Stop};
use rustix::fs::{CWD, renameat};
use std::collections::BTreeSet;
use std::fs::{self, DirEntry, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown, lchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// uv's cache of downloads. In the agent's data directory it has a folder for each project, which a build borrows.
const DOWNLOADS: &str = "uv-cache";
const PREFIX: &str = "venv";
/// Timeout for each step of a build.
const STEP_TIME_MAX: Duration = Duration::from_secs(30 * 60);
/// What uv may use even for a task that has reserved less.
const MEMORY_BYTES_MIN: u64 = 256 << 20;
/// How much of the end of a step's output is kept.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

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
    sandbox: Sandbox,
    data: PathBuf,
    /// The limit for all environments together, and also for uv's cache.
    pub bytes_max: u64,
}

impl Builder {
    pub fn new(config: &TaskConfig, sandbox: Sandbox, uv: Option<PathBuf>) -> Builder {
        Builder {
            uv,
            sandbox,
            data: std::path::absolute(&config.data).unwrap_or_else(|_| config.data.clone()),
            bytes_max: if config.cache_bytes == 0 { u64::MAX } else { config.cache_bytes },
        }
    }

    /// Builds an environment that has `packages` and their dependencies.
    ///
    /// # Errors
    /// Fails with `environment-failed` if the packages cannot be installed, with another code if that is due to this
    /// machine, or if `host` cancels.
    pub fn build(
        &self,
        project: ProjectId,
        python: &Python,
        packages: &[String],
        host: &mut dyn Host,
    ) -> Result<Directory, Stop> {
        // The hub has checked this too, but a path or a URL would make uv run a package's code.
        if let Some(invalid) = packages.iter().find(|package| !is_requirement(package)) {
            return Err(failed(&format!("{invalid:?} is not a requirement such as `numpy==2.1.0`")));
        }
        let uv = self.uv.as_ref().ok_or_else(|| Stop::failed("uv-not-found", "this agent does not have uv"))?;
        let (version, began) = (&python.version, Instant::now());
        tracing::info!(%version, packages = packages.len(), "building a Python environment");
        let downloads = self.data.join(DOWNLOADS);
        // That leaves at least half of the limit for this build.
        if tree_bytes(&downloads) > self.bytes_max / 2 {
            tree::remove(CWD, &downloads).map_err(unwritable)?;
        }
        fs::create_dir_all(&downloads).map_err(unwritable)?;
        let (mut build, downloads) = (self.start(uv, python, host)?, downloads.join(project.to_string()));
        // Without its cache, a build is only slower.
        let _ = renameat(CWD, &downloads, build.workspace.work(), DOWNLOADS);
        let installed = build.install(&uv.to_string_lossy(), python, packages, host);
        let _ = build.move_out(DOWNLOADS, &downloads);
        installed?;
        let directory = self.adopt(&build).map_err(unwritable)?;
        let (mib, seconds) = (directory.bytes >> 20, began.elapsed().as_secs());
        tracing::info!(%version, mib, seconds, "built a Python environment");
        Ok(directory)
    }

    fn start(&self, uv: &Path, python: &Python, host: &mut dyn Host) -> Result<Build<'_>, Stop> {
        let (settings, mut limits) = (Settings::read(), Limits::new(host.resources(), STEP_TIME_MAX));
        limits.memory_bytes = limits.memory_bytes.map(|bytes| bytes.max(MEMORY_BYTES_MIN));
        limits.scratch_bytes = Some(self.bytes_max);
        let mut readable = [readable::for_commands(), python.readable.clone(), vec![uv.into()]].concat();
        readable.extend(settings.paths());
        let access = Access { readable, devices: Vec::new(), has_network: true, is_installer: true };
        let inputs = SharedInputs { files: &[], writable_folders: &BTreeSet::new(), has_other_tasks: false };
        let folder = self.data.join(disk::SCRATCH_FOLDER);
        let workspace = Workspace::new(&self.sandbox, &folder, &InputSpace::new(0), limits, access, inputs, host)?;
        settings.files.iter().try_for_each(|(path, text)| workspace.add_setting(path, text)).map_err(unwritable)?;
        let ([_, home, tmp], mut environment) = (workspace.directories(), settings.variables);
        let own = [
            ("XDG_CONFIG_DIRS", format!("{home}/{}", Settings::SYSTEM)),
            ("HOME", home),
            ("TMPDIR", tmp),
            ("PATH", std::env::var("PATH").unwrap_or_default()),
            ("UV_CONCURRENT_INSTALLS", host.resources().cores.clamp(1, crate::machine::cores()).to_string()),
        ];
        environment.extend(own.map(|(name, value)| (name.into(), value)));
        environment.extend(std::env::var("LD_LIBRARY_PATH").map(|path| ("LD_LIBRARY_PATH".into(), path)));
        Ok(Build { builder: self, workspace, limits, environment })
    }

    /// Moves a finished environment to where workers can read it.
    fn adopt(&self, build: &Build<'_>) -> io::Result<Directory> {
        // Tasks then run as `nobody` without a root of their own, and so cannot pass through the data directory.
        let is_public = rustix::process::geteuid().is_root() && !self.sandbox.isolation().has_namespaces();
        let folder = if is_public { std::env::temp_dir() } else { self.data.join(disk::SCRATCH_FOLDER) };
        let parent = tempfile::Builder::new()
            .prefix("python-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(folder.canonicalize()?)?;
        let prefix = parent.path().join(PREFIX);
        build.move_out(PREFIX, &prefix)?;
        if is_public {
            // No read-only mount protects the files from their owner.
            walk(parent.path()).try_for_each(|entry| lchown(entry.path(), Some(0), Some(0)))?;
            chown(parent.path(), None, Some(NOBODY))?;
            fs::set_permissions(parent.path(), Permissions::from_mode(0o710))?;
        }
        Ok(Directory { bytes: tree_bytes(&prefix), prefix: readable::share(prefix), _parent: parent })
    }
}

/// The sandbox of one build.
struct Build<'a> {
    builder: &'a Builder,
    workspace: Workspace,
    limits: Limits,
    environment: Vec<(String, String)>,
}

impl Build<'_> {
    fn install(&mut self, uv: &str, python: &Python, packages: &[String], host: &mut dyn Host) -> Result<(), Stop> {
        let uv = [uv, "--quiet", "--color=never", "--no-python-downloads", "--cache-dir", DOWNLOADS];
        let create = ["venv", "--no-project", "--relocatable", "--python", &python.executable, PREFIX];
        self.step("uv venv", &[&uv[..], &create].concat(), host)?;
        if packages.is_empty() {
            return Ok(());
        }
        // To compile bytecode, uv would start the environment's interpreter, which runs the wheels' `.pth` files.
        // Symbolic links would lead to uv's cache, which tasks cannot read. uv copies if it cannot link.
        let install =
            ["pip", "install", "--no-build", "--no-compile-bytecode", "--link-mode=hardlink", "--python", PREFIX, "--"];
        let packages = Vec::from_iter(packages.iter().map(String::as_str));
        self.step("uv pip install", &[&uv[..], &install, &packages].concat(), host)?;
        // Workers cannot write to an environment, so each would compile its modules again. Test suites are about half of
        // the scientific packages. A module without bytecode still works, so this step may fail.
        let compile =
            [&python.executable, "-I", "-S", "-m", "compileall", "-qq", "-x", "/site-packages/.*/tests/", PREFIX];
        self.run(&compile, host).map(drop)
    }

    fn run(&mut self, argv: &[&str], host: &mut dyn Host) -> Result<(End, String), Stop> {
        let program = ProcessSpec {
            name: argv[0].into(),
            path: argv[0].into(),
            arguments: argv[1..].iter().map(|argument| (*argument).into()).collect(),
            environment: self.environment.clone(),
            readable: Vec::new(),
            stdout: None,
        };
        let mut output = Output { host, tail: Vec::new() };
        let end = self.workspace.run(program, &mut output)?.end;
        Ok((end, String::from_utf8_lossy(&output.tail).trim().into()))
    }

    fn step(&mut self, name: &str, argv: &[&str], host: &mut dyn Host) -> Result<(), Stop> {
        let (end, output) = self.run(argv, host)?;
        let [memory, space] =
            [self.limits.memory_bytes, self.limits.scratch_bytes].map(|bytes| bytes.unwrap_or(0) >> 20);
        Err(failed(&match end {
            End::Exited(0) => return Ok(()),
            End::NotExecuted(errno) => {
                return Err(Stop::failed(
                    "uv-not-started",
                    format!("cannot run uv in the sandbox: {}", io::Error::from_raw_os_error(errno)),
                ));
            }
            End::Signalled(signal) => return Err(crate::runner::killed(name, signal)),
            End::MemoryExceeded => format!("`{name}` exceeded the task's memory of {memory} MiB"),
            End::ScratchExceeded => {
                format!("they exceed the agent's limit of {space} MiB, which is a quarter of its disk space")
            }
            End::TimeExceeded => format!("`{name}` did not finish within {} s", STEP_TIME_MAX.as_secs()),
            _ if disk::is_full(&self.builder.data) => {
                return Err(disk::full_fault("cannot build a Python environment").into());
            }
            End::Exited(code) => format!("`{name}` failed with exit code {code}: {output}"),
        }))
    }

    /// Takes a folder out of the sandbox, unless a package has replaced it with a link.
    fn move_out(&self, name: &str, target: &Path) -> io::Result<()> {
        tree::open_folder(self.workspace.work(), name)?;
        Ok(renameat(self.workspace.work(), name, CWD, target)?)
    }
}

struct Output<'a> {
    host: &'a mut dyn Host,
    tail: Vec<u8>,
}

impl Observer for Output<'_> {
    fn tick(&mut self) -> Result<(), Stop> {
        self.host.progress(0, 1)
    }

    fn output(&mut self, _: usize, bytes: &[u8]) -> Result<(), Stop> {
        self.tail.extend(bytes);
        self.tail.drain(..self.tail.len().saturating_sub(OUTPUT_BYTES_MAX));
        Ok(())
    }
}

/// Lists everything beneath a directory, without following links.
fn walk(root: &Path) -> impl Iterator<Item = DirEntry> {
    let list = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    let mut pending = Vec::from_iter(list(root));
    std::iter::from_fn(move || {
        let entry = pending.pop()?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            pending.extend(list(&entry.path()));
        }
        Some(entry)
    })
}

fn tree_bytes(root: &Path) -> u64 {
    walk(root).flat_map(|entry| entry.metadata()).map(|file| file.len()).sum()
}

fn failed(reason: &str) -> Stop {
    Stop::failed(ENVIRONMENT_FAILED, format!("cannot install the job's packages: {reason}"))
}

fn unwritable(error: io::Error) -> Stop {
    disk::fault("scratch-unwritable", "the directory of a Python environment", &error).into()
}
