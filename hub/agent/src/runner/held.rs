//! Measures the memory and disk space that a task's processes hold through file descriptors and memory mappings, such
//! as pipe buffers and deleted files that are still open. This usage shows up neither in their resident size nor in any
//! folder, so a task could otherwise use it to evade its limits.
//!
//! Source: proc_pid_fd(5), proc_pid_fdinfo(5), proc_pid_maps(5), proc_pid_io(5) and proc_net(5).

use super::usage::{ENTRY_BYTES, read_proc};
use rustix::process::Pid;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::{fs, io};

/// The estimated kernel memory that is charged to a task for each of its threads. `OBJECT_BYTES` is the charge for each
/// file descriptor or memory mapping.
const THREAD_BYTES: u64 = 32 << 10;
const OBJECT_BYTES: u64 = 512;
/// The default capacities of a pipe and a socket. They are charged in full, because their contents cannot be measured.
const PIPE_BYTES: u64 = 64 << 10;
const SOCKET_BYTES: u64 = 256 << 10;
/// A deleted file that a task still has mapped does not count as its disk usage if the path starts with one of these
/// prefixes. Such files either count as memory, or are system libraries that have been upgraded.
const NOT_SCRATCH: [&str; 3] = ["/dev/shm/", "/usr/lib", "/lib"];
/// How many deleted files of unknown size a task may hold before its disk usage is estimated more strictly. A few are
/// normal, because runtimes unpack libraries, load them and delete them.
const UNMEASURED_MAX: usize = 16;
/// `O_WRONLY` and `O_RDWR`.
const WRITE_FLAGS: u32 = 0o3;

/// Memory that is not part of any process's resident size.
#[derive(Clone, Copy, Default)]
pub struct HeldMemory {
    pub kernel_bytes: u64,
    pub shared_bytes: u64,
}

/// The kernel objects and deleted files that one scan has found a task's processes to hold. They are keyed by inode
/// number, so an object that several processes share counts once.
#[derive(Default)]
pub struct Held {
    object_bytes: u64,
    pipes: BTreeSet<u64>,
    sockets: BTreeMap<u64, u64>,
    /// Anonymous shared memory, which stays allocated when its pages are unmapped.
    shared: BTreeMap<u64, u64>,
    /// Deleted files, with their sizes if those can be seen.
    deleted: BTreeMap<u64, Option<u64>>,
    /// Whether the task may have file descriptors that the scan could not inspect, because they were being passed
    /// through a socket, or belong to a process that denies access.
    is_incomplete: bool,
    /// What the processes and their reaped children have written to disk.
    written_bytes: u64,
}

impl Held {
    /// Scans the open files and memory mappings of a task's `processes`. A deleted file counts as disk usage if it is
    /// on the file system of the working directory, unless its inode is among the task's `inputs`.
    pub fn scan(processes: impl Iterator<Item = Pid>, inputs: &BTreeSet<u64>) -> Held {
        let mut held = Held::default();
        let mut net_folder = None;
        for pid in processes {
            let Ok(threads) = fs::read_dir(format!("/proc/{}/task", pid.as_raw_pid())) else { continue };
            let threads = Vec::from_iter(threads.flatten());
            held.object_bytes += THREAD_BYTES * threads.len() as u64;
            // Inspect the process through a thread that is still alive. For one that has exited, which can be the main
            // thread, `/proc` shows no descriptors or mappings.
            let is_alive =
                |thread: &Path| read_proc(thread.join("statm")).is_some_and(|sizes| !sizes.starts_with("0 "));
            let Some(thread) = threads.iter().map(fs::DirEntry::path).find(|thread| is_alive(thread)) else { continue };

            // A live process that denies inspection could be hiding any amount of data, so assume the worst.
            if held.add(&thread).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
                && is_alive(&thread)
            {
                held.is_incomplete = true;
                held.written_bytes = u64::MAX;
            }
            let counters = read_proc(thread.join("../../io")).unwrap_or_default();
            let written = counters.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
            held.written_bytes = held.written_bytes.saturating_add(written.unwrap_or(0));
            net_folder = Some(thread.join("net"));
        }
        // If the task has many sockets, charge its TCP connections for the bytes that they actually have queued. The
        // kernel's TCP tables are slow to read, so for a few sockets the flat estimate is kept.
        if held.sockets.len() > 8
            && let Some(net_folder) = net_folder
        {
            let tables =
                String::from_iter(["tcp", "tcp6"].into_iter().filter_map(|name| read_proc(net_folder.join(name))));
            for (inode, queued) in tables.lines().filter_map(connection) {
                held.sockets.entry(inode).and_modify(|bytes| *bytes = ENTRY_BYTES + queued);
            }
        }
        held.deleted.retain(|inode, _| !inputs.contains(inode));
        held
    }

    /// Adds the descriptors and mappings of a process, given the `/proc` folder of one of its threads.
    fn add(&mut self, thread: &Path) -> io::Result<()> {
        let device = fs::metadata(".")?.dev();
        for entry in fs::read_dir(thread.join("fd"))?.flatten() {
            self.object_bytes += OBJECT_BYTES;
            let Ok(file) = fs::metadata(entry.path()) else { continue };
            if file.file_type().is_fifo() {
                self.pipes.insert(file.ino());
            } else if file.file_type().is_socket() {
                self.sockets.insert(file.ino(), SOCKET_BYTES);
                let details = read_proc(thread.join("fdinfo").join(entry.file_name())).unwrap_or_default();
                // Descriptors that are in flight on a socket cannot be inspected.
                self.is_incomplete |=
                    details.lines().any(|line| line.strip_prefix("scm_fds: ").is_some_and(|count| count != "0"));
            } else if file.nlink() == 0 && file.dev() == device {
                self.deleted.insert(file.ino(), Some(file.blocks() * 512));
            }
        }
        for line in String::from_utf8_lossy(&fs::read(thread.join("maps"))?).lines() {
            self.object_bytes += OBJECT_BYTES;
            match line.strip_suffix(" (deleted)").and_then(mapping) {
                // Anonymous shared memory is listed as a deleted `/dev/zero`.
                Some((inode, end, "/dev/zero")) => {
                    let bytes = self.shared.entry(inode).or_default();
                    *bytes = end.max(*bytes);
                }

                // A deleted file that is only mapped is recorded with an unknown size, `None`.
                Some((inode, _, path)) if !NOT_SCRATCH.iter().any(|prefix| path.starts_with(prefix)) => {
                    self.deleted.entry(inode).or_default();
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the memory that the task holds in kernel objects, such as pipes and sockets, and in shared memory.
    pub fn memory(&self) -> HeldMemory {
        let buffers = PIPE_BYTES * self.pipes.len() as u64 + self.sockets.values().sum::<u64>();
        HeldMemory {
            kernel_bytes: self.object_bytes + buffers,
            shared_bytes: self.shared.values().copied().fold(0, u64::saturating_add),
        }
    }

    /// Returns a task's disk usage. `visible_bytes` is the size of its folders, and `lost_bytes` returns how much the
    /// disk's free space has shrunk since it started.
    ///
    /// If the task holds deleted files whose size cannot be seen, its usage is estimated from `lost_bytes` and from how
    /// much it has written.
    pub fn disk_bytes(&self, visible_bytes: u64, lost_bytes: impl FnOnce() -> u64) -> u64 {
        let measured = self
            .deleted
            .values()
            .map(|bytes| ENTRY_BYTES + bytes.unwrap_or(0))
            .fold(visible_bytes, u64::saturating_add);
        let unmeasured_count = self.deleted.values().filter(|bytes| bytes.is_none()).count();
        match unmeasured_count {
            0 if !self.is_incomplete => measured,
            ..=UNMEASURED_MAX => measured.max(lost_bytes().min(self.written_bytes)),
            // With this many deleted files of unknown size, charge the task for all the free space that the disk has
            // lost. `written_bytes` can be evaded, because it omits child processes that are never waited for.
            _ => measured.max(lost_bytes()),
        }
    }
}

/// Returns the device and inode numbers of the regular files that processes have open for writing.
pub fn files_being_written(processes: &[Pid]) -> BTreeSet<(u64, u64)> {
    let mut files = BTreeSet::new();
    for pid in processes {
        let process = Path::new("/proc").join(pid.as_raw_pid().to_string());
        for entry in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
            let Ok(file) = fs::metadata(entry.path()) else { continue };
            let details = read_proc(process.join("fdinfo").join(entry.file_name())).unwrap_or_default();
            let octal = details.lines().find_map(|line| line.strip_prefix("flags:")).unwrap_or_default();
            let is_writable = u32::from_str_radix(octal.trim(), 8).is_ok_and(|flags| flags & WRITE_FLAGS != 0);
            if file.is_file() && is_writable {
                files.insert((file.dev(), file.ino()));
            }
        }
    }
    files
}

fn hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

/// Parses a line of `maps` into the inode number, the end of the mapping within its file, and the start of the path.
fn mapping(line: &str) -> Option<(u64, u64, &str)> {
    let [range, _, offset, _, inode, path, ..] = Vec::from_iter(line.split_whitespace())[..] else { return None };
    let (start, end) = range.split_once('-')?;
    Some((inode.parse().ok()?, hex(offset)?.saturating_add(hex(end)? - hex(start)?), path))
}

/// Parses a line of `net/tcp` into the inode number and the bytes in both queues.
fn connection(line: &str) -> Option<(u64, u64)> {
    let fields = Vec::from_iter(line.split_whitespace());
    let (sending, receiving) = fields.get(4)?.split_once(':')?;
    let inode = fields.get(9)?.parse().ok()?;
    Some((inode, hex(sending)? + hex(receiving)?))
}
