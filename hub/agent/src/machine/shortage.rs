//! The signs that this machine has run out of something that its shards share.

use forge_event::FailureCode;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// The file descriptors that the agent needs for itself, and for each running task.
const OWN_FILES: u64 = 64;
const FILES_PER_TASK: u64 = 12;

const ERRORS: [(Errno, FailureCode); 6] = [
    (Errno::NOSPC, FailureCode::AgentDiskFull),
    (Errno::DQUOT, FailureCode::AgentDiskFull),
    (Errno::MFILE, FailureCode::AgentOutOfFiles),
    (Errno::NFILE, FailureCode::AgentOutOfFiles),
    (Errno::NOMEM, FailureCode::AgentOutOfMemory),
    (Errno::AGAIN, FailureCode::AgentOutOfProcesses),
];

/// How the C library, dash, BusyBox and Python report those errors. `EMFILE` and `ENOMEM` are left out, because a
/// program has its own limits on open files and memory.
const MESSAGES: [(&str, FailureCode); 7] = [
    ("No space left on device", FailureCode::AgentDiskFull),
    ("Disk quota exceeded", FailureCode::AgentDiskFull),
    ("Too many open files in system", FailureCode::AgentOutOfFiles),
    ("Resource temporarily unavailable", FailureCode::AgentOutOfProcesses),
    ("Cannot fork", FailureCode::AgentOutOfProcesses),
    ("can't fork", FailureCode::AgentOutOfProcesses),
    ("can't start new thread", FailureCode::AgentOutOfProcesses),
];

/// Returns the shortage behind one of the agent's own failures, from the number of the system error in its `detail`.
pub fn of_error(detail: &str) -> Option<FailureCode> {
    let is_quoted = |errno: Errno| detail.contains(&format!("(os error {})", errno.raw_os_error()));
    let (errno, code) = ERRORS.into_iter().find(|(errno, _)| is_quoted(*errno))?;
    // The limits on namespaces have the error of a full disk. Source: unshare(2).
    if errno == Errno::NOSPC && detail.contains(" namespace: ") {
        return Some(FailureCode::AgentOutOfProcesses);
    }
    Some(code)
}

/// Returns the message with which a program has complained of a shortage, and its code.
pub fn of_output(text: &str) -> Option<(&'static str, FailureCode)> {
    MESSAGES.into_iter().find(|(message, _)| text.contains(*message))
}

/// Returns how many processes the kernel has killed for lack of memory since it booted, if that is known.
pub fn oom_kill_count() -> Option<u64> {
    let counters = std::fs::read_to_string("/proc/vmstat").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("oom_kill "))?.parse().ok()
}

/// Returns how many tasks this process has the file descriptors for, but at least 1.
pub fn tasks_max() -> u64 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (limit.saturating_sub(OWN_FILES) / FILES_PER_TASK).max(1)
}
