//! The confined process: gives up its privileges, then runs the task.

use super::platform;
use super::request::{Context, Program, Report, Request, Task};
use crate::executors::climate_pca;
use rustix::process::{Pid, Resource, Rlimit, WaitOptions, geteuid, getuid, setrlimit, wait};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// Starts in the base of the scratch directory. Returns the exit code.
pub fn main(argument: &str) -> i32 {
    Report::respond(argument, run)
}

fn run(request: &Request) -> io::Result<Report> {
    // One byte more than the limit, so that a task that ignores `SIGXFSZ` is still found to have exceeded it.
    let file_bytes_max = request.limits.scratch_bytes.map(|bytes| bytes.saturating_add(1));
    for (resource, limit) in [(Resource::Core, Some(0)), (Resource::Fsize, file_bytes_max)] {
        if limit.is_some() {
            // This fails only if the limit is already lower.
            let _ = setrlimit(resource, Rlimit { current: limit, maximum: limit });
        }
    }
    platform::confine(request.isolation, &request.task.readable())?;
    if getuid().is_root() || geteuid().is_root() {
        return Err(io::Error::other("cannot run tasks as root; start the agent as another user"));
    }
    match &request.task {
        Task::Probe => Ok(Report::Exited(0)),
        Task::Netcdf4 { variable, first } => {
            Ok(Report::Exited(climate_pca::read_in_sandbox(variable.as_deref(), *first)))
        }
        Task::Program(program) => {
            let step = format!("run {} as user {}", program.path, getuid().as_raw());
            run_program(program, request.isolation.has_namespaces()).context(&step)
        }
    }
}

fn run_program(program: &Program, is_init: bool) -> io::Result<Report> {
    let mut command = Command::new(&program.path);
    command.arg0(&program.name).args(&program.arguments).envs(program.environment.iter().cloned());
    command.stdin(Stdio::null());
    if !is_init {
        // The program inherits this process's death signal.
        return Err(command.exec());
    }
    // The first process of a PID namespace ignores most signals and has to reap orphans, which programs do not expect.
    let child = Pid::from_child(&command.spawn()?);
    loop {
        if let Some((_, status)) = wait(WaitOptions::empty())?.filter(|(pid, _)| *pid == child) {
            return Ok(Report::of(status));
        }
    }
}
