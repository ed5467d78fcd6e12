//! The agent's side of a runner, the pair of helper processes that runs tasks in a sandbox. This code starts the
//! runner's supervisor process, sends it tasks, and reads their output and the reports on how they ended.

use super::SUPERVISE;
use super::backoff::Backoff;
use super::message::{self, NOBODY, Order, Profile, Ready, Report, Request, Status, Usage};
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use forge_protocol::limits::PROGRESS_INTERVAL_MS;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use std::fs::File;
use std::io::{self, PipeReader, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// How long the agent waits for a sandbox's supervisor process to kill the task's processes and exit, before it kills
/// the supervisor.
const STOP_DEADLINE: Duration = Duration::from_secs(10);
/// How long a task runs before the agent first asks for its resource usage. For a shorter task, the usage comes only
/// from the report at its end, which costs nothing extra.
const FIRST_MEASUREMENT: Duration = Duration::from_secs(1);
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(PROGRESS_INTERVAL_MS);
const READ_BYTES: usize = 64 << 10;
/// The most reads with which a task's output pipe is emptied after the task has ended. It is enough for the largest
/// pipe that an unprivileged process can ask for.
const FINAL_READS_MAX: usize = 256;

/// Callbacks through which the caller receives a running task's output and resource usage, and can stop the task. An
/// error from any method stops the task.
pub trait Observer {
    /// Called several times per second while the task runs. Returning an error, such as a cancellation, stops the task.
    fn tick(&mut self) -> Result<(), Stop>;

    /// Returns `None` while the task may keep running. Once the task should be stopped gracefully with SIGTERM, returns
    /// the most time that it may take to exit. Its own grace period applies if that is shorter.
    fn stop_within(&self) -> Option<Duration> {
        None
    }

    /// Returns by how much the task's time limit has been raised. It never decreases.
    fn extra_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Receives what the running task has used since the last call.
    fn used(&mut self, _: Usage) {}

    /// Receives what the task wrote to its standard output (`stream` 0) or standard error (1).
    fn output(&mut self, _stream: usize, _bytes: &[u8]) -> Result<(), Stop> {
        Ok(())
    }
}

impl<F: FnMut() -> Result<(), Stop>> Observer for F {
    fn tick(&mut self) -> Result<(), Stop> {
        self()
    }
}

/// The agent's handle to a sandbox's two helper processes: the supervisor, which enforces the limits, and the confined
/// process, which starts the tasks. Dropping it ends both, and any task that is running.
#[derive(Debug)]
pub struct Runner {
    process: Child,
    socket: UnixStream,
    /// The standard output and error of all tasks, unless those go to files.
    pipes: Vec<PipeReader>,
    buffer: Vec<u8>,
    is_reaped: bool,
    /// Whether the supervisor process has been asked to stop the running task. After that, it cannot be given another
    /// task.
    is_terminating: bool,
    /// Determines the longest wait between two calls of [`Observer::tick`]. The wait grows while the task is inactive.
    pub backoff: Backoff,
}

impl Runner {
    /// Starts the helper executable `program` in the scratch directory `base`, and waits until it has set up the
    /// sandbox that `profile` describes.
    ///
    /// The tasks' standard output and error go to `files` if given, and otherwise to an [`Observer`].
    pub fn start(
        program: &Path,
        base: &Path,
        profile: &Profile,
        files: Option<[File; 2]>,
        observer: &mut dyn Observer,
    ) -> Result<Runner, Stop> {
        let spawned = Runner::spawn(program, base, files);
        let mut runner =
            spawned.map_err(|error| unavailable(format!("cannot start {}: {error}", program.display())))?;
        message::send(&runner.socket, profile).map_err(lost)?;
        runner.await_answer(observer)?;
        message::receive::<Ready>(&runner.socket).map_err(lost)?.map_err(unavailable)?;
        Ok(runner)
    }

    /// Starts the supervisor process in `base`, with a socket to the agent as its standard input.
    fn spawn(program: &Path, base: &Path, files: Option<[File; 2]>) -> io::Result<Runner> {
        let mut pipes = Vec::new();
        let mut pipe = || -> io::Result<OwnedFd> {
            let (reader, writer) = io::pipe()?;
            // Reads must not block. A task can reopen its own output pipe and empty it after `poll` has reported data,
            // which would otherwise hang the agent.
            fcntl_setfl(&reader, OFlags::NONBLOCK)?;
            if geteuid().is_root() {
                // Otherwise a task could not open `/dev/stdout`.
                let _ = std::os::unix::fs::fchown(&writer, Some(NOBODY), Some(NOBODY));
            }
            pipes.push(reader);
            Ok(writer.into())
        };
        let [stdout, stderr] = match files {
            Some(files) => files.map(OwnedFd::from),
            None => [pipe()?, pipe()?],
        };
        let (socket, theirs) = UnixStream::pair()?;
        let mut command = Command::new(program);
        command.arg0("forge-runner").arg(SUPERVISE).env_clear().current_dir(base);
        let process = command.stdin(OwnedFd::from(theirs)).stdout(stdout).stderr(stderr).spawn()?;
        Ok(Runner {
            process,
            socket,
            pipes,
            buffer: vec![0; READ_BYTES],
            is_reaped: false,
            is_terminating: false,
            backoff: Backoff::start(),
        })
    }

    /// Whether the sandbox's helper processes are still running, and so can take another task.
    pub fn is_alive(&self) -> bool {
        !self.is_reaped
    }

    /// Runs a task. None of its processes is left when this returns. `channel` is the socket that the task needs, if any.
    pub fn run(
        &mut self,
        order: &Order,
        channel: Option<OwnedFd>,
        observer: &mut dyn Observer,
    ) -> Result<Report, Stop> {
        let report = self.exchange(order, channel, observer);
        if self.is_terminating || !report.as_ref().is_ok_and(|report| report.is_reusable) {
            self.stop();
        }
        let report = report?;
        self.drain(observer)?;
        Ok(report)
    }

    /// Reads all output that is waiting in the task's stdout and stderr pipes, and passes it to `observer`.
    pub fn drain(&mut self, observer: &mut dyn Observer) -> Result<(), Stop> {
        for stream in 0..self.pipes.len() {
            for _ in 0..FINAL_READS_MAX {
                if !self.read(stream, observer)? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Sends the order to start a task, and waits for the report that it has ended. Meanwhile, it passes the task's
    /// output and usage to `observer`, and forwards the observer's requests to stop the task or extend its time limit.
    fn exchange(
        &mut self,
        order: &Order,
        channel: Option<OwnedFd>,
        observer: &mut dyn Observer,
    ) -> Result<Report, Stop> {
        self.backoff.note_activity();
        // Python workers do not use this method. Here, `is_worker` marks an interactive command, which needs our stdin.
        let channel = if order.is_worker { Some(forward_stdin().map_err(lost)?) } else { channel };
        message::send_order(&self.socket, order, channel).map_err(lost)?;
        let mut extra_time = Duration::ZERO;
        let mut total = Usage::default();
        // When to next ask the supervisor for the task's resource usage. It is `None` while such a request is
        // unanswered.
        let mut measure_at = Some(Instant::now() + FIRST_MEASUREMENT);
        loop {
            if self.poll(observer)? {
                match self.status(observer)? {
                    Status::Running { usage, .. } => {
                        observer.used(usage);
                        total.add(usage);
                        measure_at = Some(Instant::now() + MEASUREMENT_INTERVAL);
                    }
                    Status::Ended(report) => {
                        total.add(Usage { cpu_time: report.cpu_time, peak_memory_bytes: report.peak_memory_bytes });
                        return Ok(Report {
                            cpu_time: total.cpu_time,
                            peak_memory_bytes: total.peak_memory_bytes,
                            ..report
                        });
                    }
                }
            }
            if let Some(time_max) = observer.stop_within() {
                self.terminate(time_max);
            }
            if observer.extra_time() > extra_time {
                extra_time = observer.extra_time();
                self.request(&Request::Extend(extra_time));
            }
            if measure_at.take_if(|at| *at <= Instant::now()).is_some() {
                self.request(&Request::Measure);
            }
        }
    }

    /// Returns the socket to the supervisor.
    pub fn socket(&self) -> &UnixStream {
        &self.socket
    }

    /// Returns the file descriptors to poll: first the socket to the supervisor process, and then the pipes of the
    /// task's stdout and stderr.
    pub fn sources(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        [self.socket.as_fd()].into_iter().chain(self.pipes.iter().map(AsFd::as_fd))
    }

    /// Waits for the supervisor's next message.
    pub fn status(&mut self, observer: &mut dyn Observer) -> Result<Status, Stop> {
        self.await_answer(observer)?;
        message::receive(&self.socket).map_err(|error| match self.stop() {
            Some(signal) => killed("the runner", signal),
            None => lost(error),
        })
    }

    /// Waits until the supervisor sends a message or exits.
    fn await_answer(&mut self, observer: &mut dyn Observer) -> Result<(), Stop> {
        while !self.poll(observer)? {}
        Ok(())
    }

    /// Waits for at most one polling interval, and returns whether the supervisor process has sent a message or exited.
    /// If it has not, any output of the task is passed to `observer`, whose `tick` is then called.
    fn poll(&mut self, observer: &mut dyn Observer) -> Result<bool, Stop> {
        let has_input = message::await_input(&Vec::from_iter(self.sources()), self.backoff.interval()).map_err(lost)?;

        // The first source is the supervisor's socket, and the others are the task's output pipes.
        let has_answer = has_input[0];
        if !has_answer {
            self.read_pipes(&has_input[1..], observer)?;
            observer.tick()?;
        }
        Ok(has_answer)
    }

    /// Tells the supervisor to send the running task SIGTERM, and to kill it after its grace period or `time_max`,
    /// whichever is shorter. Only the first call has an effect.
    pub fn terminate(&mut self, time_max: Duration) {
        if !self.is_terminating {
            self.is_terminating = true;
            self.request(&Request::Terminate(time_max));
        }
    }

    /// Sends the supervisor a request about its running task.
    pub fn request(&self, request: &Request) {
        // An error means that the supervisor has exited. It is ignored, because the task's final report can still be
        // read from the socket.
        let _ = message::send(&self.socket, request);
    }

    /// Reads once from each pipe that has input.
    pub fn read_pipes(&mut self, has_input: &[bool], observer: &mut dyn Observer) -> Result<(), Stop> {
        for (stream, is_ready) in has_input[..self.pipes.len()].iter().enumerate() {
            if *is_ready {
                self.read(stream, observer)?;
            }
        }
        Ok(())
    }

    /// Reads once from the task's stdout (`stream` 0) or stderr (1), and passes the bytes to `observer`. Returns
    /// whether there were any.
    fn read(&mut self, stream: usize, observer: &mut dyn Observer) -> Result<bool, Stop> {
        let Ok(bytes @ 1..) = self.pipes[stream].read(&mut self.buffer) else { return Ok(false) };
        observer.output(stream, &self.buffer[..bytes]).map(|()| true)
    }

    /// Ends the supervisor and its descendants. Returns the signal that ended it, if any.
    fn stop(&mut self) -> Option<i32> {
        if self.is_reaped {
            return None;
        }
        self.is_reaped = true;
        // Closing the socket tells the supervisor to exit, and reading to the end waits for that.
        let _ = self.socket.shutdown(Shutdown::Write);
        let _ = self.socket.set_read_timeout(Some(STOP_DEADLINE));
        let _ = self.socket.read_to_end(&mut Vec::new());
        // This kills what is left if the supervisor itself was killed. It has not been reaped, so its ID, which is also
        // that of its group, cannot have been reused.
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _ = self.process.kill();
        self.process.wait().ok()?.signal()
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns a pipe with all that arrives on this process's stdin. A task must not get hold of the terminal itself.
fn forward_stdin() -> io::Result<OwnedFd> {
    let (reader, mut writer) = io::pipe()?;
    // This thread is never joined. A read from a terminal cannot be interrupted, so it may block until the process
    // exits.
    std::thread::Builder::new().name("stdin".into()).spawn(move || {
        let mut buffer = vec![0; READ_BYTES];
        // `io::copy` would use `splice`, which locks the pipe while it waits.
        while let Ok(bytes @ 1..) = io::stdin().read(&mut buffer)
            && writer.write_all(&buffer[..bytes]).is_ok()
        {}
    })?;
    Ok(reader.into())
}

/// Returns the failure of a shard whose sandbox does not work.
pub fn unavailable(reason: String) -> Stop {
    Stop::failed(FailureCode::SandboxUnavailable, reason)
}

/// Returns the failure of a task that was ended by a signal from outside its sandbox.
pub(crate) fn killed(name: &str, signal: i32) -> Stop {
    if signal != Signal::KILL.as_raw() {
        return Stop::failed(FailureCode::Killed, format!("{name} was terminated by signal {signal}"));
    }
    let detail =
        format!("{name} was killed by SIGKILL while within its limits; the agent's machine may have run out of memory");
    Stop::failed(FailureCode::Killed, detail)
}

/// Returns the shard failure for a sandbox whose helper process has exited without reporting how the task ended.
pub fn lost(error: io::Error) -> Stop {
    unavailable(format!(
        "the sandbox's helper process (forge-runner) exited without a report on how the task ended: {error}"
    ))
}
