//! The supervisor process: starts the confined process, enforces its limits, and leaves no descendant behind.

use super::request::{Context, Report, Request};
use super::scratch::WORK;
use super::{CONFINE, platform, usage};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, setsid, wait};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// Bounds on the interval between memory samples. It starts short, so that the end of a short task is noticed early.
const INTERVAL_MIN: Duration = Duration::from_millis(2);
const INTERVAL_MAX: Duration = Duration::from_millis(20);
/// Scratch space is measured less often, because it takes a walk of the directory.
const SCRATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Runs in the base of the scratch directory. Returns the exit code.
pub fn main(argument: &str) -> i32 {
    Report::respond(argument, |request| supervise(request, argument))
}

fn supervise(request: &Request, argument: &str) -> io::Result<Report> {
    let agent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    // Leave the agent's terminal, where Ctrl-C asks the agent to finish its shards.
    setsid().context("start a session")?;
    platform::prepare_supervisor(request.isolation)?;
    let (reports, theirs) = UnixStream::pair()?;
    let mut command = Command::new(platform::own_executable()?);
    command.arg0("forge-runner").args([CONFINE, argument]).stdin(OwnedFd::from(theirs));
    let child = Pid::from_child(&command.spawn().context("start the confined process")?);
    drop(command);

    let ended = watch(child, request, agent);
    if !matches!(ended, Ok(Report::Exited(_) | Report::Signalled(_))) {
        let _ = kill_process(child, Signal::KILL);
    }
    kill_descendants();
    Ok(match ended? {
        // The confined process reports for the program that it started, unless it became that program.
        own @ (Report::Exited(_) | Report::Signalled(_)) => match Report::read(reports).unwrap_or(own) {
            Report::Signalled(signal) if signal == Signal::XFSZ.as_raw() => Report::ScratchExceeded,
            Report::Exited(_) if exceeds_scratch(request) => Report::ScratchExceeded,
            report => report,
        },
        exceeded => exceeded,
    })
}

/// Waits until `child` ends, a limit is exceeded or the agent closes its socket.
fn watch(child: Pid, request: &Request, mut agent: UnixStream) -> io::Result<Report> {
    let start = Instant::now();
    let mut scratch_measured = start;
    loop {
        agent.set_read_timeout(Some((start.elapsed() / 8).clamp(INTERVAL_MIN, INTERVAL_MAX)))?;
        match agent.read(&mut [0]) {
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            _ => return Err(io::Error::other("the agent abandoned the task")),
        }
        while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
            if pid == child {
                return Ok(Report::of(status));
            }
        }
        if request.limits.memory_bytes.is_some_and(|limit| usage::memory_bytes() > limit) {
            return Ok(Report::MemoryExceeded);
        }
        if start.elapsed() > request.limits.time {
            return Ok(Report::TimeExceeded);
        }
        if scratch_measured.elapsed() > SCRATCH_INTERVAL {
            if exceeds_scratch(request) {
                return Ok(Report::ScratchExceeded);
            }
            scratch_measured = Instant::now();
        }
    }
}

fn exceeds_scratch(request: &Request) -> bool {
    request.limits.scratch_bytes.is_some_and(|limit| usage::disk_bytes(Path::new(WORK), &request.blob_inodes) > limit)
}

/// Kills and reaps all descendants. Orphans become children of this process, so none is left once it has no children.
fn kill_descendants() {
    loop {
        for pid in usage::descendants() {
            let _ = kill_process(pid, Signal::KILL);
        }
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => std::thread::sleep(INTERVAL_MIN),
            Err(_) => return,
        }
    }
}
