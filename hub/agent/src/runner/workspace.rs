//! A scratch directory and a runner that serve the commands of one job, one after another.
//!
//! The inputs that all tasks share are staged once. Between tasks, everything else is removed.

use super::input_space::{Claim, InputSpace};
use super::launch::Sandbox;
use super::message::{CommandProfile, HOME, MOUNTED_BASE, NOBODY, Order, Profile, Report, TMP, WORK};
use super::process::{Observer, Runner};
use super::readable;
use super::request::{Action, Limits, ProcessSpec};
use super::scratch::{Scratch, unwritable};
use super::tree::{self, Snapshot};
use super::usage::ENTRY_BYTES;
use crate::blobs::ShardBlobs;
use crate::machine::disk::split;
use forge_adapters::command::InputFile;
use forge_kernels::host::{Host, Stop};
use rustix::fs::{AtFlags, CWD, Mode, fchmod, linkat, mkdirat, renameat};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};

/// Where an input is assembled, in the base of the scratch directory.
const INCOMING: &str = "incoming";

/// What a workspace's tasks may use of the machine, besides the system's programs and libraries.
#[derive(Debug)]
pub struct Access {
    pub readable: Vec<PathBuf>,
    pub devices: Vec<String>,
    pub has_network: bool,
}

/// The inputs that all tasks of a workspace have.
#[derive(Clone, Copy, Debug)]
pub struct SharedInputs<'a> {
    pub files: &'a [InputFile],
    /// The folders among them to which a task can add files. It includes the parents of each.
    pub writable_folders: &'a BTreeSet<String>,
}

#[derive(Debug)]
pub struct Workspace {
    /// Comes first, so that its processes are gone before the directory is removed.
    runner: Option<Runner>,
    sandbox: Sandbox,
    profile: Profile,
    /// Of each directory that tasks can write to.
    snapshots: Vec<(&'static str, Snapshot)>,
    /// The [`identity`] of each input that only the current task has, by path.
    own_inputs: BTreeMap<String, [i64; 3]>,
    own_input_bytes: u64,
    work: OwnedFd,
    base: OwnedFd,
    /// Absolute.
    path: PathBuf,
    _scratch: Scratch,
    space: InputSpace,
    /// Of the shared inputs and of the current task's.
    shared_claims: Vec<Claim>,
    own_claims: Vec<Claim>,
}

impl Workspace {
    /// Creates a workspace in `folder`, downloads its inputs and starts its runner.
    ///
    /// # Errors
    /// Fails if an input cannot be downloaded or written, or with `sandbox-unavailable`.
    pub fn new(
        sandbox: &Sandbox,
        folder: &Path,
        space: &InputSpace,
        limits: Limits,
        access: Access,
        inputs: SharedInputs<'_>,
        host: &mut dyn Host,
    ) -> Result<Workspace, Stop> {
        let isolation = sandbox.isolation();
        // Programs use absolute paths, and without a root of its own, `nobody` cannot pass through the data directory.
        let is_public = is_root() && !isolation.has_namespaces();
        let scratch = Scratch::new(&if is_public { std::env::temp_dir() } else { folder.to_owned() })?;
        if is_public {
            // The machine's other users must not see the inputs and outputs.
            chown(scratch.base(), None, Some(NOBODY)).map_err(unwritable)?;
            fs::set_permissions(scratch.base(), Permissions::from_mode(0o710)).map_err(unwritable)?;
        }
        let path = scratch.base().canonicalize().map_err(unwritable)?;
        let base = tree::open_folder(CWD, &path).map_err(unwritable)?;
        let [work, home, tmp] = [WORK, HOME, TMP].map(|name| create_folder(&base, name, true));
        let work = home.and(tmp).and(work).map_err(unwritable)?;

        let Access { mut readable, devices, has_network } = access;
        readable.extend(readable::NETWORK.iter().filter(|_| has_network).map(PathBuf::from));
        readable.extend(readable::USERS.iter().filter(|_| !isolation.has_namespaces()).map(PathBuf::from));
        let readable = readable::resolve(readable.into_iter());
        let mut workspace = Workspace {
            runner: None,
            sandbox: sandbox.clone(),
            profile: Profile { isolation, limits, readable, input_inodes: BTreeSet::new(), commands: None },
            snapshots: Vec::new(),
            own_inputs: BTreeMap::new(),
            own_input_bytes: 0,
            work,
            base,
            path,
            _scratch: scratch,
            space: space.clone(),
            shared_claims: Vec::new(),
            own_claims: Vec::new(),
        };
        for file in inputs.files {
            workspace.stage(file, Some(inputs.writable_folders), host)?;
        }
        let inputs = workspace.seal(inputs).map_err(unwritable)?;
        workspace.profile.commands = Some(CommandProfile { has_network, devices, inputs });
        // The runner creates mount points in the temporary directory, which belong in the snapshot.
        workspace.runner(&mut || host.progress(0, 1))?;
        for name in [WORK, HOME, TMP] {
            let snapshot = Snapshot::take(workspace.base.as_fd(), name.as_ref(), &workspace.profile.input_inodes);
            workspace.snapshots.push((name, snapshot.map_err(unwritable)?));
        }
        Ok(workspace)
    }

    /// Creates an input. `writable_folders` is given for one that all tasks share.
    fn stage(
        &mut self,
        input: &InputFile,
        writable_folders: Option<&BTreeSet<String>>,
        host: &mut dyn Host,
    ) -> Result<Metadata, Stop> {
        let InputFile { path, digest, offset, bytes, executable, .. } = input;
        host.progress(0, 1)?;
        // A link to the cache is safe from a task that does not own the file, or cannot make it writable.
        let isolation = self.profile.isolation;
        let is_protected =
            if isolation.has_namespaces() { writable_folders.is_some() } else { isolation.has_seccomp() };
        let (incoming, range) = (self.path.join(INCOMING), *offset..offset.saturating_add(*bytes));
        let is_whole = *bytes > 0 && *offset == 0 && host.blobs().bytes(digest)? == *bytes;
        let cache = ShardBlobs::of(host).filter(|_| is_whole && !executable && (is_root() || is_protected));
        if !cache.map_or(Ok(false), |blobs| blobs.link(digest, std::slice::from_ref(&range), &incoming))? {
            let claims = if writable_folders.is_some() { &mut self.shared_claims } else { &mut self.own_claims };
            claims.push(self.space.claim(input)?);
            let mut file = File::create_new(&incoming).map_err(unwritable)?;
            for part in split(range) {
                let mut buffer = vec![0; (part.end - part.start) as usize];
                host.read(digest, part.start, &mut buffer)?;
                file.write_all(&buffer).map_err(unwritable)?;
            }
            let mode = if *executable { 0o555 } else { 0o444 };
            file.set_permissions(Permissions::from_mode(mode)).map_err(unwritable)?;
        }
        let place = || {
            let (staged, mut folder) = (fs::metadata(&incoming)?, self.work.try_clone()?);
            for parent in parents(path) {
                let is_writable = writable_folders.is_none_or(|folders| folders.contains(parent));
                folder = create_folder(&folder, last_name(parent), is_writable)?;
            }
            renameat(&self.base, INCOMING, &folder, last_name(path))?;
            Ok(staged)
        };
        place().map_err(unwritable)
    }

    /// Makes the staged folders read-only, and returns the outermost read-only files and folders.
    fn seal(&mut self, inputs: SharedInputs<'_>) -> io::Result<Vec<String>> {
        let is_sealed = |path: &&str| !inputs.writable_folders.contains(*path);
        let paths = || inputs.files.iter().map(|file| file.path.as_str());
        for folder in BTreeSet::from_iter(paths().flat_map(parents).filter(is_sealed)) {
            fchmod(tree::open_folders(self.work.as_fd(), folder)?, Mode::from_raw_mode(0o555))?;
        }
        let outermost = BTreeSet::from_iter(paths().map(|path| parents(path).find(is_sealed).unwrap_or(path)));
        for path in &outermost {
            let (_, inode) = tree::inspect(&self.work, path)?;
            self.profile.input_inodes.insert(inode);
            // A second link keeps the number from going to a file with which a task replaces this one.
            let _ = linkat(&self.work, *path, &self.base, format!("input-{inode}"), AtFlags::empty());
        }
        Ok(outermost.into_iter().map(String::from).collect())
    }

    /// Returns the runner, and starts another if the last task has ended it.
    fn runner(&mut self, observer: &mut dyn Observer) -> Result<&mut Runner, Stop> {
        let runner = self.take_runner(observer)?;
        Ok(self.runner.insert(runner))
    }

    /// Gives up the runner, which must be dropped before the workspace.
    pub(super) fn take_runner(&mut self, observer: &mut dyn Observer) -> Result<Runner, Stop> {
        match self.runner.take().filter(Runner::is_alive) {
            Some(runner) => Ok(runner),
            None => Runner::start(self.sandbox.program(), &self.path, &self.profile, None, observer),
        }
    }

    /// Returns the working, home and temporary directories, as a task sees them.
    pub fn directories(&self) -> [String; 3] {
        if self.profile.isolation.has_namespaces() {
            return [format!("{MOUNTED_BASE}/{WORK}"), format!("{MOUNTED_BASE}/{HOME}"), format!("/{TMP}")];
        }
        [WORK, HOME, TMP].map(|name| self.path.join(name).to_string_lossy().into_owned())
    }

    /// Adds an input that only the next task has. It must not lie in a read-only folder.
    ///
    /// # Errors
    /// Fails if the input cannot be downloaded or written.
    pub fn add_input(&mut self, input: &InputFile, host: &mut dyn Host) -> Result<(), Stop> {
        let staged = self.stage(input, None, host)?;
        self.own_inputs.insert(input.path.clone(), identity(&staged));
        let entries = input.path.split('/').count() as u64;
        self.own_input_bytes += staged.len().max(staged.blocks() * 512) + 2 * entries * ENTRY_BYTES;
        Ok(())
    }

    /// Runs a task. None of its processes is left when this returns.
    ///
    /// # Errors
    /// An error from `observer`, or `sandbox-unavailable` or `killed` if the runner fails.
    pub fn run(&mut self, program: ProcessSpec, observer: &mut dyn Observer) -> Result<Report, Stop> {
        let order = Order { action: Action::Exec(program), input_bytes: self.own_input_bytes, is_worker: false };
        self.runner(observer)?.run(&order, observer)
    }

    /// Returns the working directory. A task controls its contents, so access them only through [`tree`].
    pub fn work(&self) -> BorrowedFd<'_> {
        self.work.as_fd()
    }

    /// Whether the entry at `path`, which has this inode number, is a shared input or an unchanged one of the task.
    pub fn is_input(&self, path: &str, inode: u64) -> bool {
        let found = || tree::open_file(self.work(), path).and_then(|file| file.metadata()).ok();
        self.profile.input_inodes.contains(&inode)
            || self.own_inputs.get(path).is_some_and(|staged| found().is_some_and(|file| identity(&file) == *staged))
    }

    /// Removes everything that the last task had or made. Returns `None` if it has removed or replaced a shared input.
    pub fn reset(mut self) -> Option<Workspace> {
        (self.own_inputs, self.own_input_bytes, self.own_claims) = Default::default();
        let restore = |(name, snapshot): &(&str, Snapshot)| snapshot.restore(self.base.as_fd(), name.as_ref()).is_ok();
        self.snapshots.iter().all(restore).then_some(self)
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns what changes when a file is written or replaced.
fn identity(file: &Metadata) -> [i64; 3] {
    [file.ino() as i64, file.mtime(), file.mtime_nsec()]
}

/// Returns the paths of the folders that a relative path passes through, outermost first.
pub fn parents(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..end])
}

fn last_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// Opens a directory, which is created if necessary. One that `is_writable` belongs to the tasks' user.
fn create_folder(parent: &OwnedFd, name: &str, is_writable: bool) -> io::Result<OwnedFd> {
    let mode = Mode::from_raw_mode(0o755);
    mkdirat(parent, name, mode).or_else(|error| if error == Errno::EXIST { Ok(()) } else { Err(error) })?;
    let folder = tree::open_folder(parent, name)?;
    if is_writable && is_root() {
        fchown(&folder, Some(NOBODY), Some(NOBODY))?;
    }
    Ok(folder)
}
