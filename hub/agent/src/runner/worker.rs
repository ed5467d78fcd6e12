//! A program that keeps running in a workspace, and serves requests over a socket that is its standard input.
//!
//! The agent talks to the program directly, so requests do not pass through the supervisor, the process that watches
//! the sandbox. The supervisor still enforces the limits on memory and disk space. It measures usage at the full rate
//! only while the agent waits for a reply, because the agent then asks for each measurement.

use super::backoff::INTERVAL_MIN;
use super::message::{self, End, Order, Status, Usage};
use super::process::{Observer, Runner, lost, unavailable};
use super::request::{Action, ProcessSpec};
use super::supervisor::sample_interval;
use super::workspace::Workspace;
use forge_kernels::host::Stop;
use rustix::event::{PollFd, PollFlags};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// Why a [`Worker`] did not reply. In either case, the worker cannot be used any more.
#[derive(Debug)]
pub enum Halt {
    /// The program has ended, or has exceeded a limit or its deadline.
    Ended(End),
    /// An error from the observer, or a failure of the runner.
    Stopped(Stop),
}

impl From<Stop> for Halt {
    fn from(stop: Stop) -> Halt {
        Halt::Stopped(stop)
    }
}

/// A running program. Dropping it kills all of its processes and removes its files.
#[derive(Debug)]
pub struct Worker {
    /// Declared first, so that the runner's processes are gone before the workspace is removed.
    runner: Runner,
    pub workspace: Workspace,
    /// The non-blocking socket to the program. `None` once the program has closed it.
    channel: Option<UnixStream>,
    end: Option<End>,
    /// Whether the program was told to stop, by the agent or by a signal to all of the agent's processes.
    pub is_interrupted: bool,
    /// The resource usage since the last call of [`Worker::take_usage`].
    usage: Usage,
    /// When the program's resource usage is next due to be measured, assuming the shortest sampling interval.
    measure_at: Instant,
    /// When the agent was last waiting on the program or reading its output. `measure_at` is postponed by the idle time
    /// since then.
    polled_at: Instant,
}

impl Worker {
    /// Starts `program`. The workspace's time limit applies to its whole life.
    ///
    /// # Errors
    /// An error from `observer`, or `sandbox_unavailable`.
    pub fn start(mut workspace: Workspace, program: ProcessSpec, observer: &mut dyn Observer) -> Result<Worker, Stop> {
        let runner = workspace.take_runner(observer)?;
        let no_socket = |error: io::Error| unavailable(format!("cannot create a socket: {error}"));
        let (channel, theirs) = UnixStream::pair().map_err(no_socket)?;
        channel.set_nonblocking(true).map_err(no_socket)?;
        let order = Order { action: Action::Exec(program), input_bytes: 0, is_worker: true };
        message::send_order(runner.socket(), &order, Some(theirs.into())).map_err(lost)?;
        let usage = Usage::default();
        let polled_at = Instant::now();
        let measure_at = polled_at + sample_interval(Duration::ZERO);
        Ok(Worker {
            runner,
            workspace,
            channel: Some(channel),
            end: None,
            is_interrupted: false,
            usage,
            measure_at,
            polled_at,
        })
    }

    /// Prepares an idle worker for its next request, and discards what it has printed while idle. Returns `false` if
    /// the program has ended or has sent something unasked, and so cannot be reused.
    pub fn wake(&mut self) -> bool {
        let now = Instant::now();

        // Postpone the next measurement by the time that the worker has been idle.
        self.measure_at += now - self.polled_at;
        self.polled_at = now;
        if self.end.is_some() {
            return false;
        }
        let Some(channel) = &self.channel else { return false };
        let sources = Vec::from_iter([channel.as_fd()].into_iter().chain(self.runner.sources()));
        match message::await_input(&sources, Duration::ZERO).as_deref() {
            // The first two sources are the sockets of the program and its supervisor, which are silent while it is
            // idle.
            Ok([false, false, pipes @ ..]) => !pipes.contains(&true) || self.runner.drain(&mut || Ok(())).is_ok(),
            _ => false,
        }
    }

    /// Sends all of `bytes`, unless the program has closed its socket, which the next [`Worker::receive`] reports.
    ///
    /// # Errors
    /// See [`Halt`].
    pub fn send(&mut self, mut bytes: &[u8], deadline: Instant, observer: &mut dyn Observer) -> Result<(), Halt> {
        self.runner.backoff.note_activity();
        while !bytes.is_empty()
            && self.end.is_none()
            && let Some(channel) = &mut self.channel
        {
            match channel.write(bytes) {
                Ok(count) => bytes = &bytes[count..],
                Err(error) if is_transient(&error) => _ = self.wait(PollFlags::OUT, deadline, observer)?,
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// Receives at least one byte. What the program sent before it ended is not lost.
    ///
    /// # Errors
    /// See [`Halt`].
    pub fn receive(
        &mut self,
        buffer: &mut [u8],
        deadline: Instant,
        observer: &mut dyn Observer,
    ) -> Result<usize, Halt> {
        loop {
            let is_ready = self.end.is_none() && self.await_reply(deadline, observer)?;
            if (is_ready || self.end.is_some())
                && let Some(channel) = &mut self.channel
            {
                match channel.read(buffer) {
                    Ok(count @ 1..) => return Ok(count),
                    Err(error) if is_transient(&error) => {}

                    // The socket is closed. Keep waiting until the supervisor reports how the program has ended.
                    _ => self.channel = None,
                }
            }
            if let Some(end) = &self.end {
                return Err(Halt::Ended(end.clone()));
            }
        }
    }

    /// Returns whether the program is running, and all that it has sent has been received.
    pub fn is_silent(&self) -> bool {
        self.end.is_none() && self.channel.as_ref().is_some_and(|channel| rustix::io::ioctl_fionread(channel) == Ok(0))
    }

    /// Waits for one polling interval at most, and returns whether the program has sent something to receive.
    ///
    /// # Errors
    /// See [`Halt`].
    pub fn await_reply(&mut self, deadline: Instant, observer: &mut dyn Observer) -> Result<bool, Halt> {
        self.wait(PollFlags::IN, deadline, observer)
    }

    /// Waits for one polling interval at most, and returns whether the socket to the program is ready for `events`.
    /// Stops the program if `deadline` has passed or `observer` asks for a stop.
    fn wait(&mut self, events: PollFlags, deadline: Instant, observer: &mut dyn Observer) -> Result<bool, Halt> {
        observer.tick()?;
        let now = Instant::now();
        let deadline = deadline + observer.extra_time();
        if now > deadline {
            self.terminate(Duration::MAX, observer)?;
            // The supervisor reports any request to terminate as an interruption, but this is a timeout.
            self.is_interrupted = false;
            return Err(Halt::Ended(End::TimeExceeded));
        }
        if let Some(time_max) = observer.stop_within() {
            return Err(Halt::Ended(self.terminate(time_max, observer)?));
        }
        let interval = self.runner.backoff.interval();
        // `measure_at` assumes the shortest interval, so it is postponed by as much as the interval has grown.
        if now + INTERVAL_MIN >= self.measure_at + interval {
            self.measure(observer)?;
        }
        if self.end.is_some() {
            return Ok(false);
        }
        // In order: the supervisor's socket, the output pipes, and the channel if it is open.
        let mut sources = Vec::from_iter(self.runner.sources().map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        sources.extend(self.channel.iter().map(|channel| PollFd::new(channel, events)));
        let mut is_ready = message::await_events(sources, interval.min(deadline - now)).map_err(lost)?;
        let is_channel_ready = self.channel.is_some() && is_ready.pop() == Some(true);
        if is_channel_ready {
            self.runner.backoff.note_activity();
        }
        self.runner.read_pipes(&is_ready[1..], observer)?;
        if is_ready[0] {
            self.receive_status(observer)?;
        }
        Ok(is_channel_ready)
    }

    /// Sends SIGTERM, allows the grace period, and waits until the program has ended.
    fn terminate(&mut self, time_max: Duration, observer: &mut dyn Observer) -> Result<End, Stop> {
        self.runner.terminate(time_max);
        // Close the program's input too, so that one that survives SIGTERM exits when it tries to read its next
        // request.
        self.close_input();
        loop {
            match &self.end {
                Some(end) => return Ok(end.clone()),
                None => self.receive_status(observer)?,
            }
        }
    }

    /// Tells the program that there will be no more requests.
    pub fn close_input(&self) {
        let _ = self.channel.as_ref().map(|channel| channel.shutdown(std::net::Shutdown::Write));
    }

    /// Waits until the program has ended or `deadline` has passed, and discards what it prints.
    pub fn await_end(&mut self, deadline: Instant) {
        let mut check_deadline = || if Instant::now() < deadline { Ok(()) } else { Err(Stop::Cancelled) };
        while self.end.is_none() && check_deadline().is_ok() && self.receive_status(&mut check_deadline).is_ok() {}
    }

    /// Has the supervisor sample the program's usage, and end the program if it exceeds a limit.
    ///
    /// # Errors
    /// An error from `observer`, or `sandbox_unavailable` or `killed` if the runner fails.
    pub fn measure(&mut self, observer: &mut dyn Observer) -> Result<(), Stop> {
        if self.end.is_some() {
            return Ok(());
        }
        self.runner.request(&message::Request::Measure);
        self.receive_status(observer)
    }

    /// Waits for the supervisor's next message, and records the program's usage and whether it has ended.
    fn receive_status(&mut self, observer: &mut dyn Observer) -> Result<(), Stop> {
        let usage = match self.runner.status(observer)? {
            Status::Running { usage, interval, is_interrupted } => {
                self.is_interrupted = is_interrupted;
                self.polled_at = Instant::now();
                self.measure_at = self.polled_at + interval;
                observer.used(usage);
                usage
            }
            Status::Ended(report) => {
                self.end = Some(report.end);
                self.is_interrupted = report.is_interrupted;
                Usage { cpu_time: report.cpu_time, peak_memory_bytes: report.peak_memory_bytes }
            }
        };
        self.runner.backoff.note_memory(usage.peak_memory_bytes);
        self.usage.add(usage);
        Ok(())
    }

    /// Returns the CPU time and peak memory that have been measured since the last call, and resets them.
    pub fn take_usage(&mut self) -> Usage {
        std::mem::take(&mut self.usage)
    }

    /// Passes everything that the program has printed so far to `observer`.
    ///
    /// # Errors
    /// An error from `observer`.
    pub fn flush(&mut self, observer: &mut dyn Observer) -> Result<(), Stop> {
        self.polled_at = Instant::now();
        self.runner.drain(observer)
    }
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}
