//! Detects whether a failure was caused by this machine running out of a resource that all its shards share: disk
//! space, memory, processes or file descriptors.

use forge_event::FailureCode;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use std::fs;
use std::io::Write;
use std::path::Path;

/// The file descriptors that the agent needs for itself, and for each running task.
const OWN_FILES: u64 = 64;
const FILES_PER_TASK: u64 = 12;
/// A disk with less free space than this counts as nearly full. It may have been completely full a moment ago, when a
/// task failed.
const LOW_DISK_BYTES: u64 = 1 << 30;

const ERRORS: [(Errno, FailureCode); 6] = [
    (Errno::NOSPC, FailureCode::AgentDiskFull),
    (Errno::DQUOT, FailureCode::AgentDiskFull),
    (Errno::MFILE, FailureCode::AgentOutOfFiles),
    (Errno::NFILE, FailureCode::AgentOutOfFiles),
    (Errno::NOMEM, FailureCode::AgentOutOfMemory),
    (Errno::AGAIN, FailureCode::AgentOutOfProcesses),
];

/// Error messages with which the C library, dash, BusyBox and Python report that disk space or processes have run out,
/// each with the matching failure code. The list has only shortages that the agent can confirm afterwards by examining
/// its machine.
const MESSAGES: [(&str, FailureCode); 6] = [
    ("No space left on device", FailureCode::AgentDiskFull),
    ("Disk quota exceeded", FailureCode::AgentDiskFull),
    ("Resource temporarily unavailable", FailureCode::AgentOutOfProcesses),
    ("Cannot fork", FailureCode::AgentOutOfProcesses),
    ("can't fork", FailureCode::AgentOutOfProcesses),
    ("can't start new thread", FailureCode::AgentOutOfProcesses),
];

/// Looks for an operating system error number in `detail`, the message of one of the agent's own failures. If the
/// number means that the machine ran out of disk space, memory, processes or file descriptors, returns the failure code
/// for that shortage.
pub fn of_error(detail: &str) -> Option<FailureCode> {
    // Only the last number counts, because a client chooses the names of files that come before it.
    let (_, rest) = detail.rsplit_once("(os error ")?;
    let number: i32 = rest.split_once(')')?.0.parse().ok()?;
    let (errno, code) = ERRORS.into_iter().find(|(errno, _)| errno.raw_os_error() == number)?;
    // Reaching the limit on namespaces gives the same error number as a full disk. Source: unshare(2).
    if errno == Errno::NOSPC && detail.contains(" namespace: ") {
        return Some(FailureCode::AgentOutOfProcesses);
    }
    Some(code)
}

/// Searches a program's output for an error message that says that disk space or processes ran out. Returns the message
/// that was found, and the failure code for that shortage.
pub fn of_output(text: &str) -> Option<(&'static str, FailureCode)> {
    MESSAGES.into_iter().find(|(message, _)| text.contains(*message))
}

/// Returns whether the disk of `folder` is nearly full, or refuses a write, as it does beyond a user's quota.
pub fn is_low_on_disk(folder: &Path) -> bool {
    let write = || {
        let mut file = tempfile::tempfile_in(folder)?;
        file.write_all(&[1; 64 << 10])?;
        file.sync_data()
    };
    super::disk::free_bytes(folder).is_some_and(|free| free < LOW_DISK_BYTES) || write().is_err()
}

/// Returns whether the agent may be short of processes: at least a quarter of a limit on processes and threads that it
/// shares with its tasks (of a cgroup, or `ulimit -u`) is in use.
pub fn is_low_on_processes() -> bool {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let number = |path: &Path| read(path)?.trim().parse::<u64>().ok();
    for file in super::cgroup_limit_files(read, "pids", "pids.max") {
        if number(&file).is_some_and(|limit| number(&file.with_file_name("pids.current")) >= Some(limit / 4)) {
            return true;
        }
    }
    let Some(limit) = getrlimit(Resource::Nproc).current else { return false };
    // The fourth field is `RUNNABLE/ALL`. Source: proc_loadavg(5).
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let thread_count = load.split([' ', '/']).nth(4).and_then(|count| count.parse::<u64>().ok());
    thread_count.is_some_and(|count| count >= limit / 4)
}

/// Returns how many processes the kernel has killed for lack of memory since it booted, if that is known.
pub fn oom_kill_count() -> Option<u64> {
    let counters = fs::read_to_string("/proc/vmstat").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("oom_kill "))?.parse().ok()
}

/// Returns how many tasks the agent can run at once without exceeding its limit on open files. The result is at least
/// 1.
pub fn tasks_max() -> u64 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (limit.saturating_sub(OWN_FILES) / FILES_PER_TASK).max(1)
}
