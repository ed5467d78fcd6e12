//! The sandbox in which a job's software environment is built, by installing its packages or unpacking its image.

use super::Key;
use super::installed::Installed;
use super::manifest::{self, Depth, walk};
use crate::attempt::AgentHost;
use crate::executors::TaskConfig;
use crate::machine::disk;
use crate::runner::{
    Access, Action, End, InputSpace, Limits, NOBODY, Observer, ProcessSpec, Sandbox, SandboxPolicy, SharedInputs,
    Workspace, staging, tree,
};
use forge_event::{Digest, FailureCode, ProjectId, Resources, build_memory_bytes};
use forge_kernels::host::Stop;
use forge_tasks::command::{InputFile, TreeEntry};
use rustix::fs::{CWD, renameat};
use rustix::process::geteuid;
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for each step of a build.
const STEP_TIME_MAX: Duration = Duration::from_secs(30 * 60);
/// The number of CPUs for building a software environment. Other tasks may be using the agent's CPUs meanwhile, so a
/// build gets only one, however many its task asked for.
pub const CPUS: u32 = 1;
/// How much of the end of a step's output is kept.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// The folder for environments in the agent's data directory.
pub const FOLDER: &str = "environments";
/// The name of the folder in which `uv`, the Python package installer, caches downloads. In the agent's data directory
/// it has a subfolder for each project, which is moved into the sandbox for the duration of a build.
pub const DOWNLOADS: &str = "uv-cache";

/// Returns the limits of each step of a build, given what its task has asked for.
fn limits(task: Resources, disk_bytes: u64) -> Limits {
    let mut limits = Limits::new(Resources { cpus: CPUS, ..task }, STEP_TIME_MAX);
    limits.memory_bytes = limits.memory_bytes.map(build_memory_bytes);
    limits.disk_bytes = Some(disk_bytes);
    limits
}

/// Builds the software environments of jobs on one agent, each in a sandbox.
#[derive(Debug)]
pub struct Builder {
    sandbox: Sandbox,
    pub data: PathBuf,
    /// The most disk space that all software environments together may take. The same limit applies separately to the
    /// cache of the package installer `uv`.
    pub bytes_max: u64,
}

impl Builder {
    /// Returns a builder that installs environments into the agent's data directory, inside `sandbox`.
    pub fn new(config: &TaskConfig, sandbox: Sandbox) -> Builder {
        Builder {
            sandbox,
            data: std::path::absolute(&config.data).unwrap_or_else(|_| config.data.clone()),
            bytes_max: if config.cache_bytes == 0 { u64::MAX } else { config.cache_bytes },
        }
    }

    /// Returns the policy of the builds' sandboxes.
    pub fn policy(&self) -> &SandboxPolicy {
        self.sandbox.policy()
    }

    /// Whether environments have to be in the system's temporary directory. An agent that runs as root runs its tasks
    /// as `nobody`, and without a mount namespace that user cannot reach files in the private data directory.
    fn is_public(&self) -> bool {
        geteuid().is_root() && !self.sandbox.isolation().has_namespaces()
    }

    /// Returns the folder that caches a project's downloaded packages.
    pub fn downloads(&self, project: ProjectId) -> PathBuf {
        self.data.join(DOWNLOADS).join(project.to_string())
    }

    /// Returns the software environments that earlier runs of this agent left on disk, oldest first. Leftovers that are
    /// not usable environments are deleted.
    pub(super) fn load(&self) -> Vec<(Key, Installed)> {
        let Ok(folders) = self.data.join(FOLDER).canonicalize().and_then(fs::read_dir) else { return Vec::new() };
        let isolation = self.sandbox.isolation();
        let mut saved = Vec::from_iter(folders.flatten().filter_map(|entry| Installed::load(entry.path(), isolation)));
        saved.sort_by_key(|(_, installed)| installed.built_at);
        saved
    }

    /// Records a finished environment on disk, so that the agent can reuse it after a restart. Does nothing if
    /// environments are in the system's temporary directory, where a restarted agent does not look.
    pub(super) fn save(&self, key: &Key, installed: Installed) -> Result<Installed, Stop> {
        if !self.is_public() {
            installed.save(key.clone(), self.sandbox.isolation()).map_err(unwritable)?;
        }
        Ok(installed)
    }

    /// Creates the empty folder of an environment.
    pub fn create(&self) -> io::Result<Installed> {
        let folder = if self.is_public() { crate::machine::temp_dir() } else { self.data.join(FOLDER) };
        fs::create_dir_all(&folder)?;
        let parent = tempfile::Builder::new()
            .prefix("software-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(folder.canonicalize()?)?;
        let installed = Installed::new(parent.keep());
        fs::create_dir(installed.prefix())?;
        fs::set_permissions(installed.prefix(), Permissions::from_mode(0o755))?;

        // Under an agent that runs as root, the installer runs as `nobody`, and has to write here.
        if geteuid().is_root() {
            chown(installed.prefix(), Some(NOBODY), Some(NOBODY))?;
        }
        if self.is_public() {
            chown(installed.folder(), None, Some(NOBODY))?;
            fs::set_permissions(installed.folder(), Permissions::from_mode(0o710))?;
        }
        Ok(installed)
    }

    /// Starts the sandbox for a build. Each of the `archives`, given as (path, digest of a blob), is a file in its
    /// working directory.
    pub fn start(
        &self,
        access: Access,
        archives: impl IntoIterator<Item = (String, Digest)>,
        host: &mut dyn AgentHost,
    ) -> Result<Build<'_>, Stop> {
        let limits = limits(host.resources(), self.bytes_max);
        let archives = Vec::from_iter(archives);
        // Fetch the first byte of every archive concurrently, which also caches their sizes. Asking for each size below
        // would otherwise take one round trip after another.
        let first_bytes =
            Vec::from_iter(archives.iter().map(|(_, digest)| TreeEntry::of_blob(String::new(), *digest, 1)));
        staging::fetch(&first_bytes, host)?;
        let file = |(path, digest)| Ok(TreeEntry::of_blob(path, digest, host.blobs().bytes(&digest)?).into());
        let files = archives.into_iter().map(file).collect::<Result<Vec<InputFile>, Stop>>()?;
        let space = InputSpace::new(self.bytes_max);
        space.check(files.iter()).map_err(|_| failed(&self.too_large()))?;
        let inputs = SharedInputs { files: &files, writable_folders: &BTreeSet::new(), prefix: "", is_workdir: false };
        let folder = self.data.join(disk::SCRATCH_FOLDER);
        let access = Access { is_installer: true, ..access };
        let workspace = Workspace::new(&self.sandbox, &folder, &space, limits, access, inputs, host)?;
        let [_, home, tmp] = workspace.directories();
        let mut variables = vec![("HOME".into(), home), ("TMPDIR".into(), tmp)];
        variables.extend(std::env::var("PATH").map(|path| ("PATH".into(), path)));
        Ok(Build { builder: self, workspace, limits, variables })
    }

    /// Makes all files of an environment executable if it was built in a sandbox without namespaces, where the
    /// installer's `chmod` calls have no effect. None of the build's programs may be running.
    pub fn make_executable(&self, installed: &Installed) -> Result<(), Stop> {
        if self.sandbox.isolation().has_namespaces() {
            return Ok(());
        }
        for entry in walk(installed.prefix()) {
            if entry.file_type().is_ok_and(|kind| kind.is_file()) {
                fs::set_permissions(entry.path(), Permissions::from_mode(0o755)).map_err(unwritable)?;
            }
        }
        Ok(())
    }

    /// Returns the reason to give for an environment that exceeds the limit on disk space.
    fn too_large(&self) -> String {
        format!(
            "the installation exceeds the agent's limit of {} MiB, or has too many files or an unreadable folder",
            self.bytes_max >> 20
        )
    }
}

/// The sandbox of one build.
pub struct Build<'a> {
    builder: &'a Builder,
    pub workspace: Workspace,
    limits: Limits,
    pub variables: Vec<(String, String)>,
}

impl Build<'_> {
    /// Ends the build, and readies its environment for tasks.
    pub fn finish(self, installed: Installed) -> Result<Installed, Stop> {
        let Build { builder, workspace, .. } = self;
        drop(workspace);
        installed.measure();
        if installed.bytes() >= builder.bytes_max {
            return Err(failed(&builder.too_large()));
        }
        builder.make_executable(&installed)?;
        if builder.is_public() {
            // Give the files to root. They were written by `nobody`, as whom tasks also run, and without a mount
            // namespace there is no read-only mount to stop a task from changing them.
            walk(installed.folder())
                .try_for_each(|entry| lchown(entry.path(), Some(0), Some(0)))
                .map_err(unwritable)?;
        }
        manifest::write(installed.prefix(), Depth::Contents).map_err(unwritable)?;
        Ok(installed)
    }

    /// Returns the action that runs `argv` with the build's environment variables.
    pub fn program(&self, argv: &[&str]) -> Action {
        Action::Exec(ProcessSpec {
            name: argv[0].into(),
            path: argv[0].into(),
            arguments: argv[1..].iter().map(|argument| (*argument).into()).collect(),
            environment: self.variables.clone(),
            readable: Vec::new(),
            stdout: None,
        })
    }

    /// Runs one step of a build in its sandbox. Returns how the step ended, and the last bytes of what it printed.
    pub fn run(&mut self, action: Action, host: &mut dyn AgentHost) -> Result<(End, String), Stop> {
        let mut output = Output { host, tail: Vec::new() };
        let end = self.workspace.run(action, &mut output)?.end;
        Ok((end, String::from_utf8_lossy(&output.tail).trim().into()))
    }

    /// Runs one step of a build, and returns an error unless it exits with 0. `name` identifies the step in that error.
    pub fn step(&mut self, name: &str, action: Action, host: &mut dyn AgentHost) -> Result<(), Stop> {
        let (end, output) = self.run(action, host)?;
        let memory_mib = self.limits.memory_bytes.unwrap_or(0) >> 20;
        Err(failed(&match end {
            End::Exited(0) => return Ok(()),
            End::NotExecuted(errno) => {
                return Err(Stop::failed(
                    FailureCode::InstallerNotStarted,
                    format!("cannot run `{name}` in the sandbox: {}", io::Error::from_raw_os_error(errno)),
                ));
            }
            End::Signalled(signal) => return Err(crate::runner::killed(name, signal)),
            End::MemoryExceeded => format!(
                "`{name}` exceeded {memory_mib} MiB; a build may use the task's memory, up to {} MiB",
                build_memory_bytes(u64::MAX) >> 20
            ),
            End::DiskExceeded => self.builder.too_large(),
            End::TimeExceeded => format!("`{name}` did not finish within {} s", STEP_TIME_MAX.as_secs()),
            _ if disk::is_full(&self.builder.data) => {
                return Err(disk::full_fault("cannot build an environment").into());
            }
            End::Exited(code) => format!("`{name}` failed with exit code {code}: {output}"),
        }))
    }

    /// Moves the folder `name` from the build's working directory to `target`. Fails if a package has replaced the
    /// folder with a symbolic link.
    pub fn move_out(&self, name: &str, target: &Path) -> io::Result<()> {
        tree::open_folder(self.workspace.work(), name)?;
        Ok(renameat(self.workspace.work(), name, CWD, target)?)
    }
}

struct Output<'a> {
    host: &'a mut dyn AgentHost,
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

/// Returns the disk usage of a directory tree, or `u64::MAX` if part of it cannot be measured.
pub fn tree_bytes(root: &Path) -> u64 {
    crate::runner::disk_bytes(&[root], &BTreeSet::new())
}

/// Returns the failure of a task whose software cannot be installed.
pub fn failed(reason: &str) -> Stop {
    Stop::failed(FailureCode::EnvironmentFailed, format!("cannot install the job's software: {reason}"))
}

/// Converts an error writing an environment's directory to a shard failure.
pub fn unwritable(error: io::Error) -> Stop {
    disk::fault(FailureCode::ScratchUnwritable, "the directory of an environment", &error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_task_does_not_get_a_large_build() {
        let limits = limits(Resources { cpus: 64, memory_bytes: 1 << 40, ..Resources::NONE }, 1);
        assert_eq!(limits.cpus, Some(1));
        assert_eq!(limits.memory_bytes, Some(2 << 30));
    }
}
