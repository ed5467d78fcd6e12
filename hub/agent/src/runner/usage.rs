//! Measures what the descendants of this process use.
//!
//! Memory is sampled, because many agents have no cgroups and `RLIMIT_AS` breaks programs that reserve
//! address space without using it.

use rustix::process::{Pid, getpid};
use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The memory that is counted against a task for each of its processes, on top of the process's own pages. Because of
/// this charge, the memory limit also limits the number of processes.
const PROCESS_BYTES: u64 = 1 << 20;
/// The fields of `/proc/PID/status` for private and for shared memory. Pages of files do not count, since the kernel
/// can drop them.
const RESIDENT_FIELDS: [&[&str]; 2] = [&["RssAnon:", "VmSwap:", "VmPTE:"], &["RssShmem:"]];
/// The fields for private and shared memory in `/proc/PID/smaps_rollup`, which divides each page among its processes.
const PROPORTIONAL_FIELDS: [&[&str]; 2] = [&["Pss_Anon:", "SwapPss:"], &["Pss_Shmem:"]];
/// The unit of the times in `/proc/PID/stat`.
const TICK: Duration = Duration::from_millis(10);
/// The disk space that is counted against a task for each file or folder, on top of its contents. Because of this
/// charge, the disk limit also limits the number of files.
pub const ENTRY_BYTES: u64 = 4096;
const ENTRIES_MAX: usize = 4 * forge_tasks::command::TREE_ENTRIES_MAX;
/// Enough for most of the files in `/proc` that are read here.
const PROC_FILE_BYTES: usize = 4096;

/// Reads a file in `/proc`, or returns `None` if that fails. Such files report a size of 0, so `fs::read` would start
/// with a tiny buffer and need many system calls.
pub fn read_proc(path: impl AsRef<Path>) -> Option<String> {
    let mut bytes = Vec::with_capacity(PROC_FILE_BYTES);
    // `take` hides the file's size from `read_to_end`.
    fs::File::open(path).ok()?.take(u64::MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns all descendants of this process, parents first.
pub fn descendants() -> Vec<Pid> {
    let mut found = vec![getpid()];
    let mut visited = 0;
    while let Some(parent) = found.get(visited).copied() {
        for thread in fs::read_dir(format!("/proc/{}/task", parent.as_raw_pid())).into_iter().flatten().flatten() {
            let children = read_proc(thread.path().join("children")).unwrap_or_default();
            found.extend(children.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)));
        }
        visited += 1;
    }
    // The first entry is this process.
    found.split_off(1)
}

/// Returns the memory that all descendants use, or `peak_bytes` if that is more.
///
/// `shm_owner` is a process in the sandbox. The files in the `/dev/shm` that it sees count as shared memory, whether or
/// not they are mapped. `held` is further memory that is not part of any process's resident size.
pub fn peak_memory_bytes(peak_bytes: u64, shm_owner: Option<Pid>, held: super::held::HeldMemory) -> u64 {
    let files = shm_owner.and_then(|pid| rustix::fs::statvfs(format!("/proc/{}/root/dev/shm", pid.as_raw_pid())).ok());
    let file_bytes = files.map_or(0, |files| (files.f_blocks - files.f_bfree) * files.f_frsize);
    let total = |processes: &[Pid], of_process: &dyn Fn(Pid) -> Option<[u64; 2]>| {
        let mut private = processes.len() as u64 * PROCESS_BYTES + held.kernel_bytes;
        let mut shared = 0;
        for [own_private, own_shared] in processes.iter().filter_map(|pid| of_process(*pid)) {
            private += own_private;
            shared += own_shared;
        }

        // Mapped shared memory is in both measures, so take the larger instead of their sum.
        private.saturating_add(file_bytes.saturating_add(held.shared_bytes).max(shared))
    };
    let resident = |pid| memory_of(pid, "status", RESIDENT_FIELDS);
    let processes = descendants();
    let resident_bytes = total(&processes, &resident);
    // The sum of resident sizes counts a page once for each process that shares it, which overstates forked workers.
    // The exact, proportional measure is much slower, so use it only if the sum would set a new peak and the task has
    // several processes besides the confined one.
    if resident_bytes <= peak_bytes || processes.len() <= 2 {
        return resident_bytes.max(peak_bytes);
    }
    let proportional = |pid| memory_of(pid, "smaps_rollup", PROPORTIONAL_FIELDS).or_else(|| resident(pid));
    total(&descendants(), &proportional).max(peak_bytes)
}

/// Returns a process's private and shared bytes, or `None` if `file` does not have them.
fn memory_of(pid: Pid, file: &str, fields: [&[&str]; 2]) -> Option<[u64; 2]> {
    // Ask the threads, because a process whose main thread has exited reports no memory.
    let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_pid())).ok()?.flatten();
    let mut texts = threads.filter_map(|thread| read_proc(thread.path().join(file)));
    let text = texts.find(|text| text.lines().any(|line| line.starts_with(fields[0][0])))?;
    Some(fields.map(|fields| bytes_in(&text, fields)))
}

/// Returns the sum in bytes of some fields of a `/proc` file, which states them in KiB.
fn bytes_in(text: &str, fields: &[&str]) -> u64 {
    let values = text.lines().filter_map(|line| fields.iter().find_map(|field| line.strip_prefix(field)));
    values.filter_map(|value| value.split_whitespace().next()?.parse::<u64>().ok()).sum::<u64>() * 1024
}

/// Returns the CPU time of the exited children that `confined`, the sandboxed process that starts tasks, has waited
/// for.
pub fn reaped_cpu_time(confined: Pid) -> Duration {
    let [_, reaped] = cpu_times(confined);
    reaped
}

/// Returns the CPU time of all processes, running or exited, that descend from `confined`, the sandboxed process that
/// starts tasks.
pub fn cpu_time(confined: Pid) -> Duration {
    let alive = descendants().into_iter().filter(|pid| *pid != confined).flat_map(cpu_times);
    reaped_cpu_time(confined) + alive.sum::<Duration>()
}

/// Returns the CPU time of a process and that of its reaped children. Source: proc_pid_stat(5), fields 14 to 17.
fn cpu_times(pid: Pid) -> [Duration; 2] {
    let stat = read_proc(format!("/proc/{}/stat", pid.as_raw_pid())).unwrap_or_default();
    // The second field is the process's name in parentheses, and may contain anything.
    let fields = stat.rsplit(')').next().unwrap_or_default();

    // `fields` starts at field 3, so skipping 11 leads to field 14.
    let mut times = fields.split_whitespace().skip(11).map(|ticks| TICK * ticks.parse::<u32>().unwrap_or(0));
    // A CPU time is the sum of a user time and a system time.
    let own = times.by_ref().take(2).sum();
    let reaped = times.take(2).sum();
    [own, reaped]
}

/// Returns the size of everything below `folders` except the files and directories with these inode numbers, or
/// `u64::MAX` if a task has made that impossible to measure.
pub fn disk_bytes(folders: &[impl AsRef<Path>], excluded: &BTreeSet<u64>) -> u64 {
    let mut folders = Vec::from_iter(folders.iter().map(|folder| PathBuf::from(folder.as_ref())));
    let mut bytes = 0u64;
    let mut count = 0;
    let mut linked = BTreeSet::new();
    while let Some(folder) = folders.pop() {
        let entries = match fs::read_dir(folder) {
            Ok(entries) => entries,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => continue,
            Err(_) => return u64::MAX,
        };
        for entry in entries.flatten() {
            let file = match entry.metadata() {
                Ok(file) if !excluded.contains(&file.ino()) => file,
                Err(error) if error.kind() == ErrorKind::PermissionDenied => return u64::MAX,
                _ => continue,
            };
            count += 1;
            if count > ENTRIES_MAX {
                return u64::MAX;
            }
            if file.is_dir() {
                folders.push(entry.path());
            }
            let is_first_link = file.nlink() == 1 || linked.insert(file.ino());
            // A placeholder (an empty stand-in for an input that was not sent) is a sparse file and is never uploaded,
            // so its length does not count.
            let length = if super::staging::is_placeholder(&file) { 0 } else { file.len() };
            let content_bytes = if is_first_link { length.max(file.blocks() * 512) } else { 0 };
            bytes = bytes.saturating_add(content_bytes).saturating_add(ENTRY_BYTES);
        }
    }
    bytes
}

/// Returns the free space on the file system of the working directory.
pub fn free_bytes() -> u64 {
    rustix::fs::statvfs(".").map_or(0, |disk| disk.f_bfree * disk.f_frsize)
}
