//! Measures what the descendants of this process use.
//!
//! Memory is sampled, because cgroups are rarely delegated to an agent and `RLIMIT_AS` breaks programs that reserve
//! address space without using it.

use rustix::process::{Pid, getpid};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// What a process costs besides its own pages. Charging for it also limits the number of processes.
const PROCESS_BYTES: u64 = 1 << 20;
/// The fields of `/proc/PID/status` that count as memory. Pages of files do not, since the kernel can drop them.
const MEMORY_FIELDS: [&str; 4] = ["RssAnon:", "RssShmem:", "VmSwap:", "VmPTE:"];
/// What a directory entry costs besides its contents. Charging for it also limits the number of files.
const ENTRY_BYTES: u64 = 4096;
const ENTRIES_MAX: usize = 100_000;

/// Returns all descendants of this process, parents first.
pub fn descendants() -> Vec<Pid> {
    let mut found = vec![getpid()];
    let mut visited = 0;
    while let Some(parent) = found.get(visited).copied() {
        for thread in fs::read_dir(format!("/proc/{}/task", parent.as_raw_pid())).into_iter().flatten().flatten() {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            found.extend(children.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)));
        }
        visited += 1;
    }
    found.split_off(1)
}

/// Returns the memory that all descendants use.
pub fn memory_bytes() -> u64 {
    let of_process = |pid: Pid| {
        // Ask the threads, because a process whose main thread has exited reports no memory.
        let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_pid())).into_iter().flatten().flatten();
        let statuses = threads.filter_map(|thread| fs::read(thread.path().join("status")).ok());
        statuses.map(|status| memory_in(&String::from_utf8_lossy(&status))).find(|bytes| *bytes > 0).unwrap_or(0)
    };
    descendants().into_iter().map(|pid| PROCESS_BYTES + of_process(pid)).sum()
}

fn memory_in(status: &str) -> u64 {
    let values = status.lines().filter_map(|line| MEMORY_FIELDS.iter().find_map(|field| line.strip_prefix(field)));
    values.filter_map(|value| value.split_whitespace().next()?.parse::<u64>().ok()).sum::<u64>() * 1024
}

/// Returns the size of everything below `folder` except the files with these inode numbers, or `u64::MAX` if a task has
/// made that impossible to measure.
pub fn disk_bytes(folder: &Path, excluded: &[u64]) -> u64 {
    let (mut folders, mut bytes, mut count) = (vec![folder.to_owned()], 0u64, 0);
    while let Some(folder) = folders.pop() {
        let entries = match fs::read_dir(folder) {
            Ok(entries) => entries,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => continue,
            Err(_) => return u64::MAX,
        };
        for entry in entries.flatten() {
            count += 1;
            if count > ENTRIES_MAX {
                return u64::MAX;
            }
            let Ok(file) = entry.metadata() else { continue };
            if file.is_dir() {
                folders.push(entry.path());
            }
            let contents = if excluded.contains(&file.ino()) { 0 } else { file.len().max(file.blocks() * 512) };
            bytes = bytes.saturating_add(contents).saturating_add(ENTRY_BYTES);
        }
    }
    bytes
}
