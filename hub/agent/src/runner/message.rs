//! The messages between the agent and the two helper processes of a sandbox: the supervisor, which enforces the limits,
//! and the confined process, which starts the tasks. Together, the two are called a runner.
//!
//! Each runner process has a socket to its parent as its standard input. It receives a [`Profile`] and answers with
//! [`Ready`]. Then it answers each [`Order`] with a [`Report`], which a supervisor wraps in a [`Status`].

use super::request::{Action, Isolation, Limits};
use forge_spec::encoding::{decode, encode};
use forge_tasks::command::ClientPaths;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, FdFlags, fcntl_setfd, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use rustix::process::WaitStatus;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// Maximum size of a message: enough for a profile that names every input of a job.
const MESSAGE_BYTES_MAX: u32 = 128 << 20;

/// The user and group ID of `nobody`, as whom an agent started as root runs its tasks.
pub const NOBODY: u32 = 65534;
/// The user name that a command sees as its own inside the sandbox.
pub const USER: &str = "forge";
/// The working directory, relative to the base of a scratch directory.
pub const WORK: &str = "work";
/// A command's home and temporary directories, which are next to [`WORK`].
pub const HOME: &str = "home";
pub const TMP: &str = "tmp";
/// In a sandbox with its own mount namespace, the directory that contains the task's working directory ([`WORK`]) and
/// home directory ([`HOME`]). Its temporary directory ([`TMP`]) is `/tmp`.
pub const MOUNTED_BASE: &str = "/task";
/// The path at which the persistent cache folder of a task's submitter ([`HomeCache`]) is mounted in a sandbox with its
/// own mount namespace.
pub const MOUNTED_CACHE: &str = "/task/cache";

/// The description of a sandbox: its isolation level, its limits and the files that are visible in it. The agent sends
/// it to the sandbox's helper processes when they start, and it applies to all tasks that they run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Profile {
    pub isolation: Isolation,
    pub limits: Limits,
    /// Absolute paths that tasks may read and execute. None lies beneath another.
    pub readable: Vec<String>,
    /// Files and folders to hide from tasks, although they lie within the readable paths or the mounts. With
    /// namespaces, these are the paths as tasks see them. Without, they are the real paths on the machine.
    pub private: Vec<OsString>,
    /// The inode numbers of the inputs in the working directory ([`WORK`]). These files and directories do not count
    /// towards a task's disk limit.
    pub input_inodes: BTreeSet<u64>,
    /// Additional settings if the sandbox runs users' own programs, which need more access to the system. `None` for
    /// ffmpeg and the NetCDF reader.
    pub commands: Option<CommandProfile>,
    pub cgroup: Option<super::cgroup::Cgroup>,
}

/// The part of a sandbox's profile that applies only if it runs users' own programs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CommandProfile {
    pub has_network: bool,
    pub is_installer: bool,
    pub is_interactive: bool,
    /// Whether tasks run in a writable copy of the client's folder, instead of having read-only inputs.
    pub has_workdir: bool,
    /// Further devices that tasks may read and write.
    pub devices: Vec<String>,
    /// The read-only inputs. Each pair has a path in the working directory ([`WORK`]), and the copy of that file or
    /// directory, shared between sandboxes, to mount there.
    pub inputs: Vec<(String, OsString)>,
    /// The files and directories to mount for tasks, outermost first.
    pub mounts: Vec<Mount>,
    /// The folder of the job's unpacked container image, if it has one. The image supplies everything in the sandbox's
    /// root directory that is not mounted from elsewhere.
    pub image: Option<String>,
    /// The client's own absolute paths, at which the task's home directory ([`HOME`]) and folders of its working
    /// directory ([`WORK`]) are mounted a second time, so that paths from the client's machine still work.
    pub client: ClientPaths,
    /// The folder in which tasks start instead of [`WORK`].
    pub folder: Option<String>,
    pub umask: Option<u32>,
    pub home_cache: Option<HomeCache>,
}

/// A writable folder that tasks see as `~/.cache`. It is kept on the agent from one task to the next.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HomeCache {
    pub source: String,
    /// The folder's size limit. A task that makes the folder larger than this fails as out of disk space.
    pub bytes_max: u64,
}

impl CommandProfile {
    /// Returns where tasks start in a mount namespace.
    pub(super) fn start_folder(&self) -> String {
        let root = self.client.folders.iter().find(|folder| folder.input == ".");
        root.map_or_else(|| format!("{MOUNTED_BASE}/{WORK}"), |folder| folder.path.clone())
    }

    /// Returns the home folder of tasks in a mount namespace.
    pub(super) fn home(&self) -> String {
        self.client.home.clone().unwrap_or_else(|| format!("{MOUNTED_BASE}/{HOME}"))
    }
}

/// A file or directory of the machine (`source`) that tasks see at the path `target`. A sandbox without a mount
/// namespace can only grant access, so there `target` must already lead to `source`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Mount {
    pub source: String,
    pub target: String,
    pub is_writable: bool,
}

impl Mount {
    /// Returns a read-only mount that has the same path inside the sandbox as outside.
    pub fn read_only(path: String) -> Mount {
        Mount { source: path.clone(), target: path, is_writable: false }
    }
}

impl Profile {
    /// Returns whether this sandbox is for installing a job's software environment, rather than for running its tasks.
    pub(super) fn is_installer(&self) -> bool {
        self.commands.as_ref().is_some_and(|commands| commands.is_installer)
    }

    pub(super) fn home_cache(&self) -> Option<&HomeCache> {
        self.commands.as_ref()?.home_cache.as_ref()
    }

    /// Returns the path of the [`HomeCache`] as tasks see it.
    pub(super) fn cache_path(&self) -> Option<String> {
        let source = &self.home_cache()?.source;
        Some(if self.isolation.has_namespaces() { MOUNTED_CACHE.into() } else { source.clone() })
    }

    pub(super) fn mounts(&self) -> impl Iterator<Item = &Mount> {
        self.commands.iter().flat_map(|commands| &commands.mounts)
    }
}

/// A sandbox's first answer to the agent: `Ok` once it has set up its restrictions, or the reason why it could not.
pub type Ready = Result<(), String>;

/// The agent's message that tells a sandbox's helper processes (the runner) to start a task.
#[derive(Debug, Serialize, Deserialize)]
pub struct Order {
    pub action: Action,
    /// The size of the inputs that only this task has, which is added to the limit on disk space.
    pub input_bytes: u64,
    /// Whether the task is a long-lived worker process that serves many requests. If so, this message is followed by a
    /// socket, which becomes the worker's standard input.
    pub is_worker: bool,
}

/// A request to one of a sandbox's helper processes. Requests about a task that is already running go only to the
/// supervisor, the process that enforces the limits.
///
/// The type parameter lets the sender serialize a borrowed `Order`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request<O = Order> {
    /// Start a task.
    Run(O),
    /// Let the task run this much longer than the profile allows.
    Extend(Duration),
    /// Measure the running task's resource usage, and answer with a [`Status`].
    Measure,
    /// Send SIGTERM, and SIGKILL after the grace period or after this long, whichever is sooner.
    Terminate(Duration),
}

/// A message from a sandbox's supervisor process to the agent, which says whether the current task is still running and
/// what it has used.
#[derive(Debug, Serialize, Deserialize)]
pub enum Status {
    /// What the task has used since the last status, and how long to wait before the next [`Request::Measure`].
    Running { usage: Usage, interval: Duration, is_interrupted: bool },
    /// The task has ended. The usage in the report counts from the last status.
    Ended(Report),
}

/// What a task's processes have used in some period.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// The CPU time of all the task's processes, which is counted in steps of 10 ms.
    pub cpu_time: Duration,
    /// The largest memory sample, or 0 if none was taken.
    pub peak_memory_bytes: u64,
}

impl Usage {
    /// Adds the usage of a later period: the CPU times are summed, and the higher memory peak is kept.
    pub fn add(&mut self, later: Usage) {
        self.cpu_time += later.cpu_time;
        self.peak_memory_bytes = self.peak_memory_bytes.max(later.peak_memory_bytes);
    }
}

/// How a task ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum End {
    Exited(i32),
    Signalled(i32),
    MemoryExceeded,
    DiskExceeded,
    TimeExceeded,
    /// The program could not be executed, with this `errno`.
    NotExecuted(i32),
}

impl End {
    pub(super) fn of(status: WaitStatus) -> End {
        match status.terminating_signal() {
            Some(signal) => End::Signalled(signal),
            None => End::Exited(status.exit_status().unwrap_or(-1)),
        }
    }
}

/// How a task ended and what it used. None of its processes is left.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Report {
    pub end: End,
    /// The code with which the program exited, even if that was after it had exceeded a limit.
    pub exit_code: Option<i32>,
    pub duration: Duration,
    /// The CPU time of all the task's processes, which is counted in steps of 10 ms.
    pub cpu_time: Duration,
    /// The highest memory usage that was measured, or 0 if the task ended before the first measurement.
    pub peak_memory_bytes: u64,
    /// Whether the task was told to stop, by the agent or by a signal to all of the agent's processes.
    pub is_interrupted: bool,
    /// The device and inode numbers of the files that processes had open for writing when they were killed, after the
    /// program had exited with 0.
    pub unfinished_files: BTreeSet<(u64, u64)>,
    /// Whether the sandbox's helper processes can run another task. If not, they exit.
    pub(super) is_reusable: bool,
}

impl Report {
    /// Returns a report without measurements that says that the sandbox cannot run another task.
    pub(super) fn last(end: End) -> Report {
        Report::new(end, false)
    }

    /// Returns a report that has no measurements yet.
    pub(super) fn new(end: End, is_reusable: bool) -> Report {
        Report {
            exit_code: if let End::Exited(code) = end { Some(code) } else { None },
            end,
            duration: Duration::ZERO,
            cpu_time: Duration::ZERO,
            peak_memory_bytes: 0,
            is_interrupted: false,
            unfinished_files: BTreeSet::new(),
            is_reusable,
        }
    }
}

/// Installs a handler so that SIGTERM sets the returned flag instead of ending this process. Programs that this process
/// starts do not inherit the handler.
pub fn catch_sigterm() -> io::Result<Arc<AtomicBool>> {
    let flag = Arc::default();
    signal_hook::flag::register(signal_hook::consts::SIGTERM, Arc::clone(&flag))?;
    Ok(flag)
}

/// Returns the socket to the parent process. It is closed on `exec`, so programs do not inherit it.
pub fn parent_socket() -> io::Result<UnixStream> {
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// Writes a message, prefixed with its length.
pub fn send(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let body = encode(message);
    socket.write_all(&[&(body.len() as u32).to_le_bytes(), body.as_slice()].concat())
}

/// Reads a length-prefixed message.
///
/// # Errors
/// If the socket fails or closes, or the message is too large or malformed.
pub fn receive<T: Serialize + DeserializeOwned>(mut socket: &UnixStream) -> io::Result<T> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "a message of {length} bytes between the agent and its sandbox exceeds the limit of {MESSAGE_BYTES_MAX}"
        )));
    }
    let mut body = vec![0; length as usize];
    socket.read_exact(&mut body)?;
    decode(&body).ok_or_else(|| io::Error::other("malformed message between the agent and its sandbox"))
}

/// Sends the order to start a task. If the task is a long-lived worker, `channel` is the socket for its standard input,
/// which is passed along with the order and then closed in this process.
pub fn send_order(socket: &UnixStream, order: &Order, channel: Option<OwnedFd>) -> io::Result<()> {
    send(socket, &Request::Run(order))?;
    let Some(channel) = channel else { return Ok(()) };
    let files = [channel.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    assert!(control.push(SendAncillaryMessage::ScmRights(&files)), "the buffer has room for one file");
    // A descriptor can only be sent along with data, hence the single byte.
    retry_on_intr(|| sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::empty()))?;
    Ok(())
}

/// Receives what [`send_order`] has sent.
pub fn receive_order(socket: &UnixStream) -> io::Result<(Order, Option<OwnedFd>)> {
    let order = loop {
        // Any other request was meant for the last task, which ended before it arrived.
        if let Request::Run(order) = receive::<Request>(socket)? {
            break order;
        }
    };
    if !order.is_worker && !matches!(order.action, Action::Netcdf { .. }) {
        return Ok((order, None));
    }
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    retry_on_intr(|| recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty()))?;
    let channel = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    let channel = channel
        .ok_or_else(|| io::Error::other("the request to start a task reached the sandbox without the task's socket"))?;
    fcntl_setfd(&channel, FdFlags::CLOEXEC)?;
    Ok((order, Some(channel)))
}

/// Waits at most `timeout` until one of `sources` has data to read or is closed. Returns, for each source, whether it
/// is ready in that way.
pub fn await_input(sources: &[BorrowedFd<'_>], timeout: Duration) -> io::Result<Vec<bool>> {
    await_events(sources.iter().map(|source| PollFd::new(source, PollFlags::IN)).collect(), timeout)
}

/// Like [`await_input`], for any events.
pub fn await_events(mut polled: Vec<PollFd<'_>>, timeout: Duration) -> io::Result<Vec<bool>> {
    let timeout = Timespec { tv_sec: timeout.as_secs() as _, tv_nsec: timeout.subsec_nanos() as _ };
    match poll(&mut polled, Some(&timeout)) {
        Ok(_) | Err(Errno::INTR) => Ok(polled.iter().map(|source| !source.revents().is_empty()).collect()),
        Err(error) => Err(error.into()),
    }
}

/// Adds context to an error, by turning it into the message "cannot `step`: error".
pub trait Context<T> {
    fn context(self, step: &str) -> io::Result<T>;
}

impl<T, E: std::fmt::Display> Context<T> for Result<T, E> {
    fn context(self, step: &str) -> io::Result<T> {
        self.map_err(|error| io::Error::other(format!("cannot {step}: {error}")))
    }
}
