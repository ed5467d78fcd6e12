//! A scratch directory and a runner that serve the commands of one job, one after another.
//!
//! The inputs that all tasks share are staged once. Between tasks, everything else is removed.

mod additions;
mod client;
mod copy;
mod links;
mod read_only;
mod written;

pub use written::Written;

use super::container::SharedFolders;
use super::input_space::{InputSpace, Reservation};
use super::launch::Sandbox;
use super::message::{CommandProfile, HOME, HomeCache, Mount, NOBODY, Order, Profile, Report, TMP, WORK};
use super::process::{Observer, Runner};
use super::readable;
use super::request::{Action, Isolation, Limits};
use super::scratch::{Scratch, unwritable};
use super::shared_copies::SharedCopies;
use super::staging;
use super::staging::Permission;
use super::tree::Identity;
use super::tree::{self, Snapshot};
use super::usage::ENTRY_BYTES;
use super::workdir::Workdir;
use crate::blobs::BlobHost;
use forge_event::Digest;
use forge_kernels::host::Stop;
use forge_tasks::command::{ClientPaths, EntryKind, InputFile};
use rustix::fs::{CWD, Mode, mkdirat, renameat, symlinkat};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};

/// Where an input is assembled, in the base of the scratch directory.
const INCOMING: &str = "incoming";

/// What a workspace's tasks may use of the machine, besides the system's programs and libraries.
#[derive(Debug, Default)]
pub struct Access {
    pub readable: Vec<PathBuf>,
    /// The root folder of the software environment that the agent has installed for the job, as an absolute path
    /// without links. It may be listed in `readable` although it lies in a directory that is hidden from tasks, which
    /// no other path may. It is not searched for credentials.
    pub job_software: Option<PathBuf>,
    pub devices: Vec<String>,
    pub has_network: bool,
    /// Whether the tasks install software. If so, `chmod` is ignored where it would otherwise be denied.
    pub is_installer: bool,
    /// Whether the tasks read this process's stdin and, with namespaces, may trace processes as a debugger does.
    pub is_interactive: bool,
    /// Whether the tasks get blobs through [`Workspace::link_blob`].
    pub maps_blobs: bool,
    pub mounts: Vec<Mount>,
    /// The names and targets of symbolic links in the working directory.
    pub links: Vec<(String, String)>,
    /// The folder of an unpacked image, which replaces the system's programs and libraries.
    pub image: Option<String>,
    pub client: ClientPaths,
    /// For a job that runs in place, the existing folder on this machine in which its tasks start. `None` if they start
    /// in the workspace's own working directory.
    pub folder: Option<String>,
    pub umask: Option<u32>,
    pub home_cache: Option<HomeCache>,
    /// Whether more shared inputs may be added while the workspace is in use, with [`Workspace::add_shared_inputs`].
    pub is_extensible: bool,
}

/// The inputs that all tasks of a workspace have.
#[derive(Clone, Copy, Debug)]
pub struct SharedInputs<'a> {
    pub files: &'a [InputFile],
    /// The input folders to which a task can add files, including the parents of each.
    pub writable_folders: &'a BTreeSet<String>,
    /// The folder in which tasks run and write their outputs, with a final slash. It is empty for the root.
    pub prefix: &'a str,
    /// Whether the files are a copy that tasks may change.
    pub is_workdir: bool,
}

/// A sandboxed directory with a job's shared inputs, in which its tasks run one after another.
#[derive(Debug)]
pub struct Workspace {
    /// Declared first, so that the runner's processes are gone before the directory is removed.
    runner: Option<Runner>,
    sandbox: Sandbox,
    profile: Profile,
    /// The initial state of each directory that tasks can write to, which is restored between tasks.
    snapshots: Vec<(&'static str, Snapshot)>,
    /// The read-only inputs that all tasks share, by path. A read-only folder is listed without its contents.
    /// `own_inputs` has the read-only files that only the current task has.
    sealed_inputs: BTreeMap<String, Identity>,
    own_inputs: BTreeMap<String, Identity>,
    /// The current task's writable files, as they were staged.
    writable_inputs: BTreeMap<String, Identity>,
    own_input_bytes: u64,
    /// See [`SharedInputs::prefix`].
    pub prefix: String,
    /// The path of the tasks' persistent cache, if `~/.cache` could not be made a link to it because the agent's
    /// software is mounted there. Tasks then get this path in `XDG_CACHE_HOME`.
    pub unlinked_cache: Option<String>,
    /// The current shared inputs, if more can be added later, and otherwise `None`. A workspace that accepts additions
    /// has its own input folders, so that other workspaces do not see the added files.
    extensible_inputs: Option<Vec<InputFile>>,
    /// The paths of the read-only shared files that were added after the workspace was created. They may not be
    /// protected by a read-only mount, so a task may have changed them.
    added_files: Vec<String>,
    workdir: Option<Workdir>,
    shared_copies: SharedCopies,
    /// The copy of each mounted input, by the inode of the empty file or folder that it is mounted on.
    mounted_inputs: BTreeMap<u64, PathBuf>,
    /// The blobs that tasks can map, with their sizes.
    linked_blobs: Vec<(Digest, u64)>,
    work: OwnedFd,
    base: OwnedFd,
    /// The absolute path of the scratch directory.
    path: PathBuf,
    _scratch: Scratch,
    _shared_folders: Option<SharedFolders>,
    space: InputSpace,
    /// The disk space reserved for copies of the shared inputs. `own_reservations` covers the current task's inputs.
    shared_reservations: Vec<Reservation>,
    own_reservations: Vec<Reservation>,
}

impl Workspace {
    /// Creates a workspace in `folder`, downloads its inputs and starts its runner.
    ///
    /// # Errors
    /// Fails if an input cannot be downloaded or written, or with `sandbox_unavailable`.
    pub fn new(
        sandbox: &Sandbox,
        folder: &Path,
        space: &InputSpace,
        limits: Limits,
        access: Access,
        inputs: SharedInputs<'_>,
        host: &mut dyn BlobHost,
    ) -> Result<Workspace, Stop> {
        let isolation = sandbox.isolation();
        let cleans_container = isolation == Isolation::Container && !sandbox.policy().skips_container_cleanup;
        let shared_folders = if cleans_container { Some(SharedFolders::join()?) } else { None };
        // An agent that runs as root runs its tasks as `nobody`. Without a mount namespace, that user cannot reach
        // absolute paths in the private data directory, so the workspace goes in the system's temporary directory.
        let is_public = is_root() && !isolation.has_namespaces() && isolation != Isolation::Host;
        let scratch = if is_public { scratch_for_nobody()? } else { Scratch::new(folder)? };
        let path = scratch.base().canonicalize().map_err(unwritable)?;
        let base = tree::open_folder(CWD, &path).map_err(unwritable)?;
        let work = create_folder(&base, WORK, Permission::Writable).map_err(unwritable)?;
        for name in [HOME, TMP] {
            create_folder(&base, name, Permission::Writable).map_err(unwritable)?;
        }

        let readable = readable_paths(sandbox, &access);
        let Access { devices, has_network, is_installer, is_interactive, mut mounts, links, image, .. } = access;
        mounts.sort_by(|a, b| a.target.cmp(&b.target));
        let mut workspace = Workspace {
            runner: None,
            sandbox: sandbox.clone(),
            profile: Profile {
                isolation,
                limits,
                private: super::private_files::find(sandbox, &readable, &mounts, access.job_software.as_deref())?,
                readable,
                input_inodes: BTreeSet::new(),
                commands: None,
                cgroup: super::cgroup::Cgroup::new(limits),
            },
            snapshots: Vec::new(),
            sealed_inputs: BTreeMap::new(),
            own_inputs: BTreeMap::new(),
            writable_inputs: BTreeMap::new(),
            own_input_bytes: 0,
            prefix: inputs.prefix.into(),
            unlinked_cache: None,
            added_files: Vec::new(),
            extensible_inputs: (access.is_extensible && inputs.files.len() <= additions::FILES_MAX)
                .then(|| inputs.files.to_vec()),
            workdir: inputs.is_workdir.then(|| Workdir::new(inputs.prefix)),
            shared_copies: SharedCopies::default(),
            mounted_inputs: BTreeMap::new(),
            linked_blobs: Vec::new(),
            work,
            base,
            path,
            _scratch: scratch,
            _shared_folders: shared_folders,
            space: space.clone(),
            shared_reservations: Vec::new(),
            own_reservations: Vec::new(),
        };
        workspace.stage_shared(inputs, links, host)?;
        if access.maps_blobs {
            mounts.push(workspace.create_link_folder().map_err(unwritable)?);
        }
        let input_bytes: u64 = inputs.files.iter().map(staged_bytes).sum();
        let has_workdir = inputs.is_workdir;
        let inputs = if has_workdir { Vec::new() } else { workspace.seal(inputs).map_err(unwritable)? };
        if has_workdir || !protects_inputs(isolation) {
            // Nothing stops a task from changing the shared inputs. Count them as disk usage
            // like its other files, and raise the disk limit by their size.
            workspace.profile.input_inodes.clear();
            workspace.profile.limits.disk_bytes = limits.disk_bytes.map(|bytes| bytes.saturating_add(input_bytes));
        }
        let client = workspace.prepare_client_paths(&access.client, &mounts, image.as_deref()).map_err(unwritable)?;
        workspace.profile.commands = Some(CommandProfile {
            has_network,
            is_installer,
            is_interactive,
            has_workdir,
            devices,
            inputs,
            mounts,
            image,
            client,
            folder: access.folder,
            umask: access.umask,
            home_cache: access.home_cache,
        });
        // The runner creates mount points in the home and temporary directories, which belong in the snapshot.
        workspace.runner(&mut || host.progress(0, 1))?;
        workspace.create_cache_folder().map_err(unwritable)?;
        workspace.take_snapshots().map_err(unwritable)?;
        Ok(workspace)
    }

    /// Records the state to which [`Workspace::reset`] returns.
    fn take_snapshots(&mut self) -> io::Result<()> {
        let mut skipped = self.profile.input_inodes.clone();
        if self.workdir.is_some() {
            let (_, identity) = tree::inspect(&self.base, WORK)?;
            skipped.insert(identity.inode);
        }
        for name in [WORK, HOME, TMP] {
            self.snapshots.push((name, Snapshot::take(self.base.as_fd(), name.as_ref(), &skipped)?));
        }
        Ok(())
    }

    /// Creates the inputs and the symbolic `links` that all tasks share.
    fn stage_shared(
        &mut self,
        inputs: SharedInputs<'_>,
        links: Vec<(String, String)>,
        host: &mut dyn BlobHost,
    ) -> Result<(), Stop> {
        let prefix = inputs.prefix;
        if let Some(folder) = prefix.strip_suffix('/') {
            self.add_folder(folder)?;
            self.record(folder)?;
        }
        for (name, target) in links {
            let name = format!("{prefix}{name}");
            symlinkat(target, &self.work, &name).map_err(|error| unwritable(error.into()))?;
            let (_, identity) = tree::inspect(&self.work, &name).map_err(unwritable)?;
            self.record(&name)?;
            self.sealed_inputs.insert(name, identity);
        }
        if inputs.is_workdir {
            self.fill_workdir(inputs.files, host)?;
            self.shared_reservations.append(&mut self.own_reservations);
            return Ok(());
        }
        self.stage_read_only(inputs, host)
    }

    /// Creates an input in the working directory. For an input that all tasks share, `writable_folders` lists the
    /// folders to which tasks may add files. It is `None` for an input of a single task or of a writable copy, whose
    /// folders are all writable.
    fn stage(
        &mut self,
        input: &InputFile,
        writable_folders: Option<&BTreeSet<String>>,
        host: &mut dyn BlobHost,
    ) -> Result<Identity, Stop> {
        // This only checks for cancellation.
        host.progress(0, 1)?;
        let path = input.path();
        let incoming = self.path.join(INCOMING);
        let is_writable = |folder: &str| writable_folders.is_none_or(|folders| folders.contains(folder));
        let folder = self.create_folders(parents(path), is_writable).map_err(unwritable)?;
        let created = match &input.entry.kind {
            EntryKind::Folder => {
                create_folder(&folder, last_name(path), Permission::writable_if(is_writable(path))).map(drop)
            }
            EntryKind::Link { target } => symlinkat(target, &folder, last_name(path)).map_err(io::Error::from),
            // Root ignores permissions, but cannot open a link to itself.
            EntryKind::Placeholder { .. } if self.ignores_permissions() => {
                symlinkat(last_name(path), &folder, last_name(path)).map_err(io::Error::from)
            }
            EntryKind::Placeholder { bytes } => {
                let is_writable = parents(path).all(is_writable);
                let file =
                    staging::create_placeholder(&input.entry, *bytes, &incoming, Permission::writable_if(is_writable))
                        .map_err(unwritable)?;
                if is_writable && is_root() {
                    fchown(&file, Some(NOBODY), Some(NOBODY)).map_err(unwritable)?;
                }
                renameat(&self.base, INCOMING, &folder, last_name(path)).map_err(io::Error::from)
            }
            EntryKind::File { .. } => {
                let is_shared = writable_folders.is_some();
                self.create_file(input, is_shared, &incoming, host)?;
                renameat(&self.base, INCOMING, &folder, last_name(path)).map_err(io::Error::from)
            }
        };
        created.map_err(unwritable)?;
        let (_, identity) = tree::inspect(&folder, last_name(path)).map_err(unwritable)?;
        Ok(identity)
    }

    /// Creates an input file at `path`. If the agent keeps a copy of the file for all of its workspaces, this creates
    /// only a mount point for that copy or a hard link to it. Otherwise, the workspace gets its own copy.
    fn create_file(
        &mut self,
        input: &InputFile,
        is_shared: bool,
        path: &Path,
        host: &mut dyn BlobHost,
    ) -> Result<(), Stop> {
        // A file that is added to a running worker is missing from the copy of its folder.
        if is_shared && let Some(copy) = self.shared_copies.locate(input.path()).filter(|copy| copy.exists()) {
            if self.profile.isolation.has_namespaces() {
                // The runner mounts the copy on this empty file.
                return File::create_new(path).map(drop).map_err(unwritable);
            }
            if !input.is_writable && staging::link(&input.entry, &copy, path).is_ok() {
                return Ok(());
            }
        }
        let reservations = if is_shared { &mut self.shared_reservations } else { &mut self.own_reservations };
        reservations.push(self.space.reserve([input])?);
        let is_writable = input.is_writable || self.workdir.is_some();
        let isolation = self.profile.isolation;
        let has_other_owner = is_root() && isolation != Isolation::Host;
        let has_write_bit = has_other_owner || is_writable || isolation == Isolation::Container;
        let file = staging::copy(&input.entry, path, has_write_bit, host)?;
        if is_writable && is_root() {
            fchown(&file, Some(NOBODY), Some(NOBODY)).map_err(unwritable)?;
        }
        Ok(())
    }

    /// Creates nested folders, outermost first, and opens the last one.
    fn create_folders<'p>(
        &self,
        paths: impl Iterator<Item = &'p str>,
        is_writable: impl Fn(&str) -> bool,
    ) -> io::Result<OwnedFd> {
        let mut folder = self.work.try_clone()?;
        for path in paths {
            folder = create_folder(&folder, last_name(path), Permission::writable_if(is_writable(path)))?;
            if self.extensible_inputs.is_some() {
                folder = self.behind_mount(folder)?;
            }
        }
        Ok(folder)
    }

    /// Creates a folder for the next task's outputs, unless an input is in the way.
    ///
    /// # Errors
    /// Fails if the folder cannot be written.
    pub fn add_folder(&self, path: &str) -> Result<(), Stop> {
        // The trailing slash makes `parents` include the folder itself.
        match self.create_folders(parents(&format!("{path}/")).filter(|path| !path.is_empty()), |_| true) {
            // `NOTDIR` and `LOOP` mean that an input file or link is in the way, which is no error.
            Err(error) if !matches!(Errno::from_io_error(&error), Some(Errno::NOTDIR | Errno::LOOP)) => {
                Err(unwritable(error))
            }
            _ => Ok(()),
        }
    }

    /// Returns the runner (the sandbox processes that run this workspace's tasks), and starts a new one if there is
    /// none or the last task has ended it.
    fn runner(&mut self, observer: &mut dyn Observer) -> Result<&mut Runner, Stop> {
        let runner = self.take_runner(observer)?;
        Ok(self.runner.insert(runner))
    }

    /// Hands the runner (the sandbox processes that run tasks) over to the caller, starting one if none is alive. The
    /// caller must drop the runner before the workspace.
    pub(super) fn take_runner(&mut self, observer: &mut dyn Observer) -> Result<Runner, Stop> {
        match self.runner.take().filter(Runner::is_alive) {
            Some(runner) => Ok(runner),
            None => Runner::start(self.sandbox.program(), &self.path, &self.profile, None, observer),
        }
    }

    /// Returns whether the sandbox processes that ran the last task are still alive, so that the next task would reuse
    /// them.
    pub fn has_runner(&self) -> bool {
        self.runner.as_ref().is_some_and(Runner::is_alive)
    }

    /// Returns whether tasks run in a container image instead of with the machine's own software.
    pub fn has_image(&self) -> bool {
        self.profile.commands.as_ref().is_some_and(|commands| commands.image.is_some())
    }

    /// Returns the isolation level at which tasks run.
    pub fn isolation(&self) -> Isolation {
        self.profile.isolation
    }

    /// Returns whether tasks run as root.
    pub fn ignores_permissions(&self) -> bool {
        is_root() && self.profile.isolation == Isolation::Host
    }

    /// Adds an input that only the next task has. It must not lie in a read-only folder.
    ///
    /// # Errors
    /// Fails if the input cannot be downloaded or written.
    pub fn add_input(&mut self, input: &InputFile, host: &mut dyn BlobHost) -> Result<(), Stop> {
        let staged = self.stage(input, None, host)?;
        if input.entry.kind != EntryKind::Folder {
            let inputs = if input.is_writable { &mut self.writable_inputs } else { &mut self.own_inputs };
            inputs.insert(input.path().into(), staged);
        }
        self.own_input_bytes += staged_bytes(input);
        self.record(input.path())
    }

    /// Runs a task. None of its processes is left when this returns.
    ///
    /// # Errors
    /// An error from `observer`, or `sandbox_unavailable` or `killed` if the runner fails.
    pub fn run(&mut self, action: Action, observer: &mut dyn Observer) -> Result<Report, Stop> {
        // An interactive command is marked as a worker, because the runner gives a standard input only to workers.
        let is_worker = self.profile.commands.as_ref().is_some_and(|commands| commands.is_interactive);
        let order = Order { action, input_bytes: self.own_input_bytes, is_worker };
        self.runner(observer)?.run(&order, None, observer)
    }

    /// Returns the working directory. A task controls its contents, so access them only through [`tree`].
    pub fn work(&self) -> BorrowedFd<'_> {
        self.work.as_fd()
    }

    /// Prepares the workspace for the next task by removing the last task's own inputs and all files that it created.
    ///
    /// Returns `None` if the workspace cannot be reused, for example because the task removed or replaced a shared
    /// input. A workspace whose inputs are a writable copy can be reused even then: call [`Workspace::fill_workdir`]
    /// before the next task to restore the missing inputs.
    pub fn reset(mut self) -> Option<Workspace> {
        self.own_inputs.clear();
        self.own_input_bytes = 0;
        self.own_reservations.clear();
        self.writable_inputs.clear();
        for (name, snapshot) in &self.snapshots {
            snapshot.restore(self.base.as_fd(), name.as_ref()).ok()?;
        }
        if let Some(workdir) = &mut self.workdir {
            workdir.remove_changes(self.work.as_fd()).ok()?;
            // The links to volumes are not staged again.
            if !self.sealed_inputs.keys().all(|link| workdir.contains(link)) {
                return None;
            }
        }
        Some(self)
    }
}

/// Returns an upper bound on the disk usage that is measured for an input once it is staged, including its parent
/// folders.
fn staged_bytes(input: &InputFile) -> u64 {
    let entries = input.path().split('/').count() as u64;
    input.entry.bytes() + 2 * entries * ENTRY_BYTES
}

/// Returns whether tasks cannot change their shared inputs: those are mounted read-only, belong to another user, or
/// have a read-only mode that a task may not `chmod`.
fn protects_inputs(isolation: Isolation) -> bool {
    isolation.has_namespaces() || (is_root() && isolation != Isolation::Host) || denies_chmod(isolation)
}

fn denies_chmod(isolation: Isolation) -> bool {
    matches!(isolation, Isolation::Landlock | Isolation::Seccomp)
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns the paths of the folders that a relative path passes through, outermost first.
pub fn parents(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..end])
}

fn last_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// Opens a directory, which is created if necessary. A writable one belongs to the tasks' user.
fn create_folder(parent: &OwnedFd, name: &str, permission: Permission) -> io::Result<OwnedFd> {
    let mode = Mode::from_raw_mode(0o755);
    match mkdirat(parent, name, mode) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let folder = tree::open_folder(parent, name)?;
    if permission == Permission::Writable && is_root() {
        fchown(&folder, Some(NOBODY), Some(NOBODY))?;
    }
    Ok(folder)
}

/// Creates a scratch directory that the user `nobody` can reach, in the system's temporary directory.
fn scratch_for_nobody() -> Result<Scratch, Stop> {
    let scratch = Scratch::new(&crate::machine::temp_dir())?;
    // The machine's other users must not see the inputs and outputs.
    chown(scratch.base(), None, Some(NOBODY)).map_err(unwritable)?;
    fs::set_permissions(scratch.base(), Permissions::from_mode(0o710)).map_err(unwritable)?;
    Ok(scratch)
}

/// Returns all paths of this machine that a workspace's tasks may read, given those in [`Access::readable`].
fn readable_paths(sandbox: &Sandbox, access: &Access) -> Vec<String> {
    let mut wanted = access.readable.clone();
    if access.has_network {
        wanted.extend(readable::NETWORK.map(PathBuf::from));
    }
    if !sandbox.isolation().has_namespaces() {
        wanted.extend(readable::USERS.map(PathBuf::from));
    }
    let mut readable = readable::resolve(sandbox.policy(), wanted, access.job_software.as_deref());

    // An image brings its own software, and needs only this machine's hardware details and network settings.
    if access.image.is_some() {
        readable.retain(|path| path.starts_with("/sys/") || readable::NETWORK.contains(&path.as_str()));
    }
    readable
}
