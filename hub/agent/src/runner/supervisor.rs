//! The supervisor process of a sandbox. It starts the confined process, which runs the tasks, enforces each task's
//! limits from outside, and makes sure that none of a task's processes is left running.

use super::backoff::{ACTIVITY_BYTES_MIN, Backoff, INTERVAL_MIN};
use super::cgroup::Cgroup;
use super::held::{Held, HeldMemory, files_being_written};
use super::message::{self, Context, End, HOME, Order, Profile, Ready, Report, Request, Status, TMP, Usage, WORK};
use super::{CONFINE, platform, usage};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, setsid, wait, waitpid};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The interval between memory samples grows to this multiple of what a sample takes, but not beyond [`SLOW_INTERVAL_MAX`].
const SAMPLE_COST_FACTOR: u32 = 20;
const SLOW_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// The shortest interval between measurements of a task's disk usage. It is longer than that for memory, because each
/// measurement walks the task's directories.
const SCRATCH_INTERVAL: Duration = Duration::from_millis(200);
/// A task's `~/.cache` may have many files, so it is measured only once the disk has lost this much free space.
const CACHE_GROWTH_BYTES_MIN: u64 = 16 << 20;
/// The interval between measurements of a task's disk usage while the task seems inactive, because neither its memory
/// nor the free disk space changes. Otherwise [`SCRATCH_INTERVAL`] applies.
const QUIET_SCRATCH_INTERVAL: Duration = Duration::from_secs(3);
/// How long the confined process may take to finish a report that it has begun to send.
const REPORT_DEADLINE: Duration = Duration::from_secs(1);
/// When a task is stopped, its processes get SIGTERM one by one, parents first, and each that dies of it is waited for
/// before the next is signalled. This limits the total time of those waits.
const DYING_TIME_MAX: Duration = Duration::from_millis(500);
const FIRST_INHERITED_FD: i32 = 3;
const REAP_INTERVAL: Duration = Duration::from_micros(500);

/// The main function of a sandbox's supervisor process, which starts in the scratch directory. It runs the tasks that
/// the agent sends, until the agent closes its socket or a task leaves the sandbox unfit for reuse.
pub fn main() -> io::Result<()> {
    let agent = message::parent_socket()?;
    let mut confined = match Confined::start(message::receive(&agent)?) {
        Ok(confined) => confined,
        Err(error) => return message::send(&agent, &Ready::Err(error.to_string())),
    };
    let served = confined.serve(&agent);
    confined.kill();
    if let Some(cgroup) = &confined.profile.cgroup {
        cgroup.remove();
    }
    if !cfg!(target_os = "linux") {
        // Descendants cannot be listed on this platform, but most of them are in this process's group.
        let _ = kill_process_group(getpid(), Signal::KILL);
    }
    served
}

/// Returns how long to wait before measuring a task's memory again, given that the last measurement took `cost`.
/// Expensive measurements are repeated less often.
pub fn sample_interval(cost: Duration) -> Duration {
    (cost * SAMPLE_COST_FACTOR).clamp(INTERVAL_MIN, SLOW_INTERVAL_MAX)
}

/// The supervisor's handle to the confined process: the child inside the sandbox that starts the tasks. It also holds
/// the state of the current task.
struct Confined {
    pid: Pid,
    socket: UnixStream,
    profile: Profile,
    /// The free disk space when the current task started.
    free_bytes: u64,
    /// The total CPU time of this sandbox's tasks that has already been reported to the agent.
    cpu_time: Duration,
    is_reaped: bool,
    /// Whether this process has received SIGTERM during the current task.
    is_signalled: Arc<AtomicBool>,
    /// Set once the task has been told to stop.
    stopping: Option<Stopping>,
}

#[derive(Clone, Copy)]
struct Stopping {
    kill_at: Instant,
    cause: StopCause,
}

/// Why a task is told to stop.
#[derive(Clone, Copy, PartialEq)]
enum StopCause {
    Timeout,
    Interruption,
}

impl Confined {
    /// Prepares this process to supervise, and starts the process that will confine itself.
    fn start(profile: Profile) -> io::Result<Confined> {
        // Detach from the agent's terminal, so that Ctrl-C drains the agent without killing its tasks.
        setsid().context("start a new process session for the sandbox")?;
        // The agent may have inherited open files from its parent. Tasks must not inherit them, since they bypass the
        // sandbox.
        close_fds::set_fds_cloexec(FIRST_INHERITED_FD, &[]);
        platform::prepare_supervisor(profile.isolation)?;
        let (socket, theirs) = UnixStream::pair()?;
        let mut command = Command::new(platform::own_executable()?);
        command.arg0("forge-runner").arg(CONFINE).stdin(OwnedFd::from(theirs));
        let pid = Pid::from_child(&command.spawn().context("start the helper process inside the sandbox")?);
        Ok(Confined {
            pid,
            socket,
            profile,
            free_bytes: 0,
            cpu_time: Duration::ZERO,
            is_reaped: false,
            is_signalled: message::catch_sigterm()?,
            stopping: None,
        })
    }

    /// Sends the sandbox's settings to the confined process, and tells the agent whether it could apply them. Then runs
    /// the tasks that the agent sends, until one leaves the sandbox unfit for reuse.
    fn serve(&mut self, agent: &UnixStream) -> io::Result<()> {
        let ready = message::send(&self.socket, &self.profile).and_then(|()| message::receive::<Ready>(&self.socket));
        message::send(
            agent,
            &ready.unwrap_or_else(|error| {
                Err(format!("the helper process inside the sandbox failed while starting: {error}"))
            }),
        )?;
        self.socket.set_read_timeout(Some(REPORT_DEADLINE))?;
        loop {
            let (order, channel) = message::receive_order(agent)?;
            let report = self.run(&order, channel, agent)?;
            message::send(agent, &Status::Ended(report.clone()))?;
            if !report.is_reusable {
                return Ok(());
            }
        }
    }

    /// Runs one task, and kills the confined process afterwards unless it can take another.
    fn run(&mut self, order: &Order, channel: Option<OwnedFd>, agent: &UnixStream) -> io::Result<Report> {
        let start = Instant::now();
        self.is_signalled.store(false, Ordering::Relaxed);
        self.free_bytes = usage::free_bytes();
        message::send_order(&self.socket, order, channel)?;
        let mut peak_memory_bytes = 0;
        let Report { end, exit_code, is_reusable, .. } = self.watch(order, agent, &mut peak_memory_bytes)?;
        let duration = start.elapsed();
        let is_out_of_memory = self.is_out_of_memory();
        let is_reusable = is_reusable && self.stopping.is_none() && !is_out_of_memory;
        let total_cpu_time = if is_reusable { usage::reaped_cpu_time(self.pid) } else { usage::cpu_time(self.pid) };
        let cpu_time = self.unreported(total_cpu_time);

        // A successful program may have left background processes. Note what they are writing before they are killed.
        let may_have_writers = !is_reusable && end == End::Exited(0);
        let unfinished_files =
            if may_have_writers { files_being_written(&usage::descendants()) } else { BTreeSet::new() };
        if !is_reusable {
            self.kill();
        }
        // The agent walks a writable copy after each task anyway, so it checks the size of the changes itself.
        let has_workdir = self.profile.commands.as_ref().is_some_and(|commands| commands.has_workdir);
        let end = match end {
            _ if self.stopping.is_some_and(|stopping| stopping.cause == StopCause::Timeout) => End::TimeExceeded,
            _ if is_out_of_memory => {
                peak_memory_bytes = peak_memory_bytes.max(self.profile.limits.memory_bytes.unwrap_or(0));
                End::MemoryExceeded
            }
            End::Signalled(signal) if signal == Signal::XFSZ.as_raw() => End::DiskExceeded,
            End::Exited(_) if !has_workdir && self.exceeds_scratch(order, &Held::default()) => End::DiskExceeded,
            end => end,
        };
        Ok(Report {
            end,
            exit_code,
            duration,
            cpu_time,
            peak_memory_bytes,
            is_interrupted: self.is_interrupted(),
            unfinished_files,
            is_reusable,
        })
    }

    fn is_out_of_memory(&self) -> bool {
        self.profile.cgroup.as_ref().is_some_and(Cgroup::is_out_of_memory)
    }

    fn is_interrupted(&self) -> bool {
        self.stopping.is_some_and(|stopping| stopping.cause == StopCause::Interruption)
    }

    /// Starts the task's grace period, or shortens it to `time_max`.
    fn terminate(&mut self, time_max: Duration, cause: StopCause) {
        let kill_at = Instant::now() + self.profile.limits.grace_period.min(time_max);
        // Slurm and systemd signal every process themselves, and some programs take a second SIGTERM as an order to
        // abort.
        if self.stopping.is_none() && !self.is_signalled.load(Ordering::Relaxed) {
            terminate_descendants();
        }
        let stopping = self.stopping.get_or_insert(Stopping { kill_at, cause });
        stopping.kill_at = stopping.kill_at.min(kill_at);
    }

    /// Returns the part of the `total` CPU time that has not been reported yet, and counts it as reported.
    fn unreported(&mut self, total: Duration) -> Duration {
        // The measured total can briefly drop while a process is being reaped, before its time is added to its
        // parent's. Never let it fall below what has been reported.
        let total = total.max(self.cpu_time);
        total - std::mem::replace(&mut self.cpu_time, total)
    }

    /// Waits until the task ends, a limit is exceeded or the agent closes its socket.
    ///
    /// A long-lived Python worker is idle most of the time, so its usage is measured rarely, except when the agent asks
    /// for a measurement.
    fn watch(&mut self, order: &Order, agent: &UnixStream, peak_memory_bytes: &mut u64) -> io::Result<Report> {
        let start = Instant::now();
        let limits = self.profile.limits;
        let has_shared_memory = self.profile.commands.is_some() && self.profile.isolation.has_namespaces();
        let shared_memory_owner = if has_shared_memory { Some(self.pid) } else { None };
        // A worker's files are checked with each sample if that is cheap, so that the call that wrote them is blamed.
        let scratch_interval = if order.is_worker { Duration::ZERO } else { SCRATCH_INTERVAL };
        let mut scratch_due = start + scratch_interval;
        let mut last_walk = start;
        let mut free_bytes_at_walk = self.free_bytes;
        let mut interval = INTERVAL_MIN;
        let mut time_limit = limits.time;
        let mut backoff = Backoff::start();
        let mut highest_bytes = 0;
        let mut held_memory = HeldMemory::default();
        loop {
            let timeout = match self.stopping {
                Some(_) => interval,
                None if order.is_worker => SLOW_INTERVAL_MAX,
                None => interval.max(backoff.interval()).min(time_limit.saturating_sub(start.elapsed())),
            };
            let has_input = message::await_input(&[agent.as_fd(), self.socket.as_fd()], timeout)?;
            let has_request = has_input[0];
            let has_report = has_input[1];
            let abandoned = |_| io::Error::other("the agent abandoned the task");
            let request = if has_request { Some(message::receive::<Request>(agent).map_err(abandoned)?) } else { None };
            if self.is_signalled.load(Ordering::Relaxed) {
                self.terminate(Duration::MAX, StopCause::Interruption);
            }
            if has_report {
                // If no report can be read, the confined process has died, so report how.
                return message::receive(&self.socket).or_else(|_| Ok(Report::last(self.reap()?)));
            }
            match request {
                Some(Request::Terminate(time_max)) => self.terminate(time_max, StopCause::Interruption),
                Some(Request::Extend(extra)) => time_limit = limits.time.saturating_add(extra),
                _ => {}
            }

            let sample_start = Instant::now();
            *peak_memory_bytes = usage::peak_memory_bytes(*peak_memory_bytes, shared_memory_owner, held_memory);
            interval = sample_interval(sample_start.elapsed());
            // Each status report resets the peak. Track the overall peak too, so that a return to an earlier level does
            // not speed up sampling.
            highest_bytes = (*peak_memory_bytes).max(highest_bytes);
            backoff.note_memory(if order.is_worker { *peak_memory_bytes } else { highest_bytes });
            if limits.memory_bytes.is_some_and(|limit| *peak_memory_bytes > limit) || self.is_out_of_memory() {
                return Ok(Report::last(End::MemoryExceeded));
            }
            if start.elapsed() > time_limit {
                self.terminate(Duration::MAX, StopCause::Timeout);
            }
            if self.stopping.is_some_and(|stopping| stopping.kill_at <= Instant::now()) {
                return Ok(Report::last(End::Signalled(Signal::KILL.as_raw())));
            }

            // Walking the task's files is slow, so a quiet task gets fewer walks.
            let walk_start = Instant::now();
            let is_quiet =
                || backoff.is_slowest() && usage::free_bytes().abs_diff(free_bytes_at_walk) < ACTIVITY_BYTES_MIN;
            if walk_start > scratch_due && (walk_start > last_walk + QUIET_SCRATCH_INTERVAL || !is_quiet()) {
                last_walk = walk_start;
                free_bytes_at_walk = usage::free_bytes();
                let held = Held::scan(
                    usage::descendants().into_iter().filter(|pid| *pid != self.pid),
                    &self.profile.input_inodes,
                );
                held_memory = held.memory();
                if self.exceeds_scratch(order, &held) {
                    return Ok(Report::last(End::DiskExceeded));
                }
                scratch_due = walk_start + scratch_interval.max(walk_start.elapsed() * SAMPLE_COST_FACTOR);
            }
            if let Some(Request::Measure) = request {
                let cpu_time = self.unreported(usage::cpu_time(self.pid));
                let usage = Usage { cpu_time, peak_memory_bytes: std::mem::take(peak_memory_bytes) };
                message::send(agent, &Status::Running { usage, interval, is_interrupted: self.is_interrupted() })?;
            }
        }
    }

    /// Returns whether the task's files, including the deleted ones that it still holds, exceed its disk limit.
    fn exceeds_scratch(&self, order: &Order, held: &Held) -> bool {
        let Some(limit) = self.profile.limits.disk_bytes else { return false };
        let mut folders = Vec::new();
        // An installer's mounts are on the agent's disk, so they count towards the limit. A task's volumes do not.
        if self.profile.is_installer() {
            folders.extend(self.profile.mounts().map(|mount| mount.source.as_str()));
        }
        folders.extend([WORK, HOME, TMP]);
        let listed_bytes = usage::disk_bytes(&folders, &self.profile.input_inodes);
        let lost_bytes = || self.free_bytes.saturating_sub(usage::free_bytes());
        let has_overfilled_cache = self.profile.home_cache().is_some_and(|cache| {
            lost_bytes() > CACHE_GROWTH_BYTES_MIN
                && usage::disk_bytes(&[&cache.source], &BTreeSet::new()) > cache.bytes_max
        });
        has_overfilled_cache || held.disk_bytes(listed_bytes, lost_bytes) > limit.saturating_add(order.input_bytes)
    }

    /// Kills and reaps the confined process, and returns how it ended. If it sent no report, this is the task's
    /// outcome.
    fn reap(&mut self) -> io::Result<End> {
        // If the process is already exiting, SIGKILL has no effect, so `waitpid` still returns its real exit status.
        let _ = kill_process(self.pid, Signal::KILL);
        self.is_reaped = true;
        let (_, status) = waitpid(Some(self.pid), WaitOptions::empty())?.ok_or(io::ErrorKind::NotFound)?;
        Ok(End::of(status))
    }

    /// Kills and reaps all descendants. Orphans become children of this process, so none is left once it has no
    /// children.
    fn kill(&mut self) {
        if !self.is_reaped {
            self.is_reaped = true;
            let _ = kill_process(self.pid, Signal::KILL);
        }
        loop {
            for pid in usage::descendants() {
                let _ = kill_process(pid, Signal::KILL);
            }
            loop {
                // Reap those that have died. `Ok(None)` means that some still run, and an error that no child is left.
                match wait(WaitOptions::NOHANG) {
                    Ok(Some(_)) => {}
                    Ok(None) => break std::thread::sleep(REAP_INTERVAL),
                    Err(_) => return,
                }
            }
        }
    }
}

/// Sends SIGTERM to all descendants, parents first.
///
/// A process that the signal kills must have begun to exit before its children are signalled. Otherwise a wrapper
/// script could still reap its child just before dying, and the child's exit code, which may announce a checkpoint,
/// would be lost.
fn terminate_descendants() {
    let deadline = Instant::now() + DYING_TIME_MAX;
    for pid in usage::descendants() {
        let _ = kill_process(pid, Signal::TERM);
        while Instant::now() < deadline && has_fatal_signal_pending(pid) {
            std::thread::sleep(REAP_INTERVAL);
        }
    }
    if !cfg!(target_os = "linux") {
        let _ = kill_process_group(getpid(), Signal::TERM);
    }
}

/// Returns whether a process is about to be killed by a signal that it has not acted on yet. Linux marks such a process
/// with a pending SIGKILL. Source: `complete_signal` in `kernel/signal.c`.
fn has_fatal_signal_pending(pid: Pid) -> bool {
    let status = usage::read_proc(format!("/proc/{}/status", pid.as_raw_pid())).unwrap_or_default();
    let pending = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigPnd:")?.trim(), 16).ok());
    pending.is_some_and(|mask| mask & (1 << (Signal::KILL.as_raw() - 1)) != 0)
}
