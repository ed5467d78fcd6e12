//! The confined process, which is the part of the runner that is inside the sandbox. It gives up its privileges once,
//! and then starts one task after another as its supervisor process tells it to.

use super::message::{self, Context, End, Profile, Ready, Report};
use super::request::{Action, Isolation, ProcessSpec, on_path};
use super::{netcdf, platform};
use forge_tasks::command::checkpoint;
use rustix::fs::{Mode, OFlags, fchmod, fcntl_setfl};
use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, Signal, WaitOptions, geteuid, getuid, setrlimit, wait, waitpgid};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How often starting a program is retried after `ETXTBSY`. A file that the agent has just written is busy for as long
/// as a child that another thread is starting has it open.
const BUSY_RETRIES_MAX: u32 = 100;
const BUSY_INTERVAL: Duration = Duration::from_millis(10);
const BACKGROUND_INTERVAL: Duration = Duration::from_millis(5);
const BACKGROUND_NOTE: &str = "forge: killing the processes that the program has left running. If they write its outputs, \
    those are incomplete: wait for them in the program, or raise the job's grace period.\n";

/// Confines this process, and then carries out the supervisor's orders until the supervisor kills it. The process
/// starts in the base of the scratch directory.
pub fn main() -> io::Result<()> {
    let supervisor = message::parent_socket()?;
    let profile: Profile = message::receive(&supervisor)?;
    let is_signalled = message::catch_sigterm()?;
    let ready: Ready = confine(&profile).map_err(|error| error.to_string());
    message::send(&supervisor, &ready)?;
    ready.map_err(io::Error::other)?;
    loop {
        let (order, channel) = message::receive_order(&supervisor)?;
        let report = match order.action {
            Action::Probe => Report::last(End::Exited(0)),
            Action::Netcdf { variable, file_bytes } => {
                let channel = channel.expect("this order comes with a socket");
                Report::last(End::Exited(netcdf::main(variable.as_deref(), file_bytes, channel)))
            }
            Action::Unpack { layer_count } => Report::last(End::Exited(super::layers::main(layer_count))),
            Action::Exec(program) => run(&program, channel, &profile, &is_signalled)?,
        };
        message::send(&supervisor, &report)?;
    }
}

/// Applies the profile's limits and restrictions to this process, and so to all of its tasks.
fn confine(profile: &Profile) -> io::Result<()> {
    // One byte more than the limit, so that a task that ignores `SIGXFSZ` is still found to have exceeded it.
    let file_bytes_max = profile.limits.disk_bytes.map(|bytes| bytes.saturating_add(1));
    for (resource, limit) in [(Resource::Core, Some(0)), (Resource::Fsize, file_bytes_max)] {
        if limit.is_some() {
            // This fails only if the limit is already lower.
            let _ = setrlimit(resource, Rlimit { current: limit, maximum: limit });
        }
    }
    if let Some(cgroup) = &profile.cgroup {
        cgroup.enter(profile.limits, profile.is_installer())?;
    }
    platform::confine(profile)?;
    if profile.isolation != Isolation::Host && (getuid().is_root() || geteuid().is_root()) {
        return Err(io::Error::other("cannot run tasks as root; start the agent as another user"));
    }
    let Some(commands) = &profile.commands else { return Ok(()) };
    if let Some(folder) = &commands.folder {
        std::env::set_current_dir(folder).context(&format!("enter {folder}"))?;
    }
    if let Some(mask) = commands.umask {
        rustix::process::umask(Mode::from_raw_mode(mask as _));
    }
    Ok(())
}

/// Starts a program, waits for it to end, and reports how it ended. `channel` is given only for a long-lived Python
/// worker, which gets that socket as its stdin. After such a worker, this process runs no other task.
fn run(
    program: &ProcessSpec,
    channel: Option<OwnedFd>,
    profile: &Profile,
    is_signalled: &AtomicBool,
) -> io::Result<Report> {
    let is_command = profile.commands.is_some();
    let is_worker = channel.is_some();
    if is_command {
        // Reset the flags and the mode of the stdout and stderr pipes, which an earlier task of this runner may have
        // changed. Mode 0600 lets a task reopen them through `/dev/stdout` and `/dev/stderr`.
        for pipe in [io::stdout().as_fd(), io::stderr().as_fd()] {
            let _ = (fcntl_setfl(pipe, OFlags::empty()), fchmod(pipe, Mode::from_raw_mode(0o600)));
        }
    }
    // A process group of its own keeps `kill 0`, with which scripts stop their children, away from the runner.
    let is_group_leader = is_command && cfg!(target_os = "linux");
    let child = match spawn(program, channel, is_group_leader) {
        Ok(child) => Pid::from_child(&child),
        Err(error) => return Ok(Report::new(End::NotExecuted(error.raw_os_error()), !is_worker)),
    };
    // This process adopts the task's orphans, and has to reap them.
    let status = loop {
        match wait(WaitOptions::empty()) {
            Ok(Some((pid, status))) if pid == child => break status,
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    };
    let has_succeeded = is_command && !is_worker && End::of(status) == End::Exited(0);
    if has_succeeded {
        await_group(child, profile.limits.grace_period);
    }
    if is_signalled.load(Ordering::Relaxed) {
        return Ok(Report::last(await_orphans(End::of(status))));
    }

    // Reap the children that have exited. `Ok(None)` means that some still run, and an error that none is left.
    let has_children = loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => break true,
            Err(_) => break false,
        }
    };
    if has_succeeded && has_children {
        let _ = io::stderr().write_all(BACKGROUND_NOTE.as_bytes());
    }
    let is_reusable = is_command && !is_worker && !has_children && platform::is_clean(profile);
    Ok(Report::new(End::of(status), is_reusable))
}

/// Waits up to `time_max` for the rest of a program's process group. A shell does not wait for `>(gzip > out.gz)`, which
/// is still writing when the shell exits. A daemon leaves the group, and so does not delay its task.
fn await_group(group: Pid, time_max: Duration) {
    let start = Instant::now();
    while start.elapsed() < time_max {
        // `Ok(Some(_))` has reaped a process, `Ok(None)` means that some still run, and an error that none is left.
        match waitpgid(group, WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => std::thread::sleep(BACKGROUND_INTERVAL),
            Err(_) => return,
        }
    }
}

/// Waits for all processes that remain of a task after SIGTERM, and returns how the task has ended. That is normally
/// `end`, the way its main process ended. The exception is a wrapper script that SIGTERM killed at once, while the
/// program that it started went on to save a checkpoint. That program's exit code is then returned instead.
fn await_orphans(mut end: End) -> End {
    let terminated = End::Signalled(Signal::TERM.as_raw());
    let checkpointed = End::Exited(checkpoint::EXIT_CODE.into());
    loop {
        match wait(WaitOptions::empty()) {
            Ok(Some((_, status))) if end == terminated && End::of(status) == checkpointed => end = End::of(status),
            Ok(_) | Err(Errno::INTR) => {}

            // No child is left.
            Err(_) => return end,
        }
    }
}

/// Starts a program as `execvp` would. `Command` could do the search, but would then use `fork`, which is slower.
fn spawn(program: &ProcessSpec, stdin: Option<OwnedFd>, is_group_leader: bool) -> Result<Child, Errno> {
    let path = if program.path.contains('/') {
        PathBuf::from(&program.path)
    } else {
        let (_, search_path) = program.environment.iter().find(|(name, _)| name == "PATH").ok_or(Errno::NOENT)?;
        Path::new(".").join(on_path(&program.path, search_path).next().ok_or(Errno::NOENT)?)
    };
    let start = |command: &mut Command| {
        let errno = |error: io::Error| Errno::from_io_error(&error).unwrap_or(Errno::INVAL);
        let stdin = match &stdin {
            Some(stdin) => Stdio::from(stdin.try_clone().map_err(errno)?),
            None => Stdio::null(),
        };
        command.args(&program.arguments).envs(program.environment.iter().cloned()).stdin(stdin);
        if let Some(path) = &program.stdout {
            // Append instead of truncating: if the task resumes from a checkpoint, the file already has its earlier
            // output.
            command.stdout(File::options().create(true).append(true).open(path).map_err(errno)?);
        }
        if is_group_leader {
            command.process_group(0);
        }
        command.spawn().map_err(errno)
    };
    for _ in 0..BUSY_RETRIES_MAX {
        match start(Command::new(&path).arg0(&program.name)) {
            // Some process still has the program's file open for writing.
            Err(Errno::TXTBSY) => std::thread::sleep(BUSY_INTERVAL),
            // A script without a `#!` line is run by the shell.
            Err(Errno::NOEXEC) if is_text(&path) => return start(Command::new("/bin/sh").arg(&path)),
            started => return started,
        }
    }
    Err(Errno::TXTBSY)
}

/// Returns whether a file looks like text, because its first bytes contain no NUL. This distinguishes a script without
/// a `#!` line from a binary for another system.
fn is_text(path: &Path) -> bool {
    let mut head = Vec::new();
    File::open(path).and_then(|file| file.take(80).read_to_end(&mut head)).is_ok() && !head.contains(&0)
}
