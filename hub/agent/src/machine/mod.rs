//! This machine's name, and the CPUs, memory and disk space that this process may use.

mod allocation;
pub(crate) mod disk;
mod finding;
pub(crate) mod mounts;
mod processors;
pub(crate) mod shortage;
pub(crate) mod stamp;
pub(crate) mod tool;

pub use allocation::Allocation;
pub use finding::{Finding, Level};
pub(crate) use processors::{cpu_class, has_fma};

use rustix::fs::Access;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Once};

/// Returns the environment variables of this process, except those that are not UTF-8.
pub fn variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Returns whether a file or folder is known to have been unchanged for longer than `age`.
pub fn is_older_than(path: &Path, age: std::time::Duration) -> bool {
    let Ok(modified) = path.metadata().and_then(|found| found.modified()) else { return false };
    modified.elapsed().is_ok_and(|elapsed| elapsed > age)
}

/// Returns the host name, or an empty string if it is unknown.
pub fn host_name() -> String {
    static NAME: LazyLock<String> = LazyLock::new(|| {
        let uname = || Some(std::process::Command::new("uname").arg("-n").output().ok()?.stdout);
        let bytes = fs::read("/proc/sys/kernel/hostname").ok().or_else(uname).unwrap_or_default();
        String::from_utf8_lossy(&bytes).trim().into()
    });
    NAME.clone()
}

/// Returns the host name in a form that suits the names of files and systemd units. It has no underscore.
pub fn host_label() -> String {
    let label = host_name().replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    if label.trim_matches('.').is_empty() { "localhost".into() } else { label }
}

/// Returns the folder for temporary files. That is `TMPDIR`, or `/tmp` or `/var/tmp` if `TMPDIR` cannot be written,
/// which is common because batch jobs and containers inherit the variable from another machine.
pub fn temp_dir() -> PathBuf {
    static WARNING: Once = Once::new();
    let named = std::env::temp_dir();
    let is_usable = |folder: &&Path| folder.is_dir() && rustix::fs::access(*folder, Access::WRITE_OK).is_ok();
    let candidates = [named.as_path(), Path::new("/tmp"), Path::new("/var/tmp")];
    let chosen = candidates.into_iter().find(is_usable).unwrap_or(&named);
    if chosen != named {
        WARNING.call_once(|| {
            tracing::warn!("cannot write temporary files to {} (TMPDIR); using {}", named.display(), chosen.display());
        });
    }
    chosen.into()
}

/// Returns the number of CPUs, respecting the affinity mask and the cgroup's CPU quota.
pub fn cpus() -> u32 {
    static CPUS: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    (*CPUS).min(forge_event::limits::CPUS_MAX as usize) as u32
}

/// Returns the machine's memory or the cgroup's limit, whichever is lower, or 0 if neither is known.
pub fn memory_bytes() -> u64 {
    static BYTES: LazyLock<u64> = LazyLock::new(|| memory_limit(|path| fs::read_to_string(path).ok()).unwrap_or(0));
    *BYTES
}

/// Returns whether this process's limits have been lowered since it first read them: it may now use fewer CPUs, or over
/// a tenth less memory.
pub(crate) fn has_shrunk() -> bool {
    let has_fewer_cpus = std::thread::available_parallelism().is_ok_and(|count| count.get() < cpus() as usize);
    has_fewer_cpus
        || memory_limit(|path| fs::read_to_string(path).ok()).is_some_and(|bytes| bytes < memory_bytes() / 10 * 9)
}

/// Returns the disk space that an agent uses by default: four fifths of the free space on the disk of `folder`, or 0 if
/// that is unknown.
pub fn disk_bytes(folder: &Path) -> u64 {
    folder.ancestors().chain([Path::new(".")]).find_map(disk::free_bytes).unwrap_or(0) / 5 * 4
}

/// Returns the lowest of the physical memory and the limits of this process's cgroup and of all its ancestors.
fn memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let physical = read(Path::new("/proc/meminfo")).and_then(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
    });
    let files = cgroup_limit_files(&read, "memory", "memory.limit_in_bytes");
    // A cgroup without a limit does not affect the minimum. In cgroup v2 its file says `max`, which fails to parse and
    // is skipped, and in v1 it has a huge number.
    files.iter().filter_map(|file| read(file)?.trim().parse().ok()).chain(physical).min()
}

/// Returns the paths of the files that hold the limit of a cgroup `controller`, such as `memory`, for this process's
/// cgroup and all its ancestors. `v1_file` is the file's name under cgroup v1.
///
/// Source: the Linux kernel's `admin-guide/cgroup-v2.rst` and `admin-guide/cgroup-v1/memory.rst`.
fn cgroup_limit_files(read: impl Fn(&Path) -> Option<String>, controller: &str, v1_file: &str) -> Vec<PathBuf> {
    let root = Path::new("/sys/fs/cgroup");
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let mut files = Vec::new();
    for line in groups.lines() {
        let [_, controllers, group] = Vec::from_iter(line.splitn(3, ':'))[..] else { continue };

        // The line for cgroup v2 names no controllers. In v1, only this controller's line matters.
        let (mount, file) = if controllers.is_empty() {
            (root.to_owned(), format!("{controller}.max"))
        } else if controllers.split(',').any(|name| name == controller) {
            (root.join(controller), v1_file.to_owned())
        } else {
            continue;
        };
        // List the limit files of this cgroup and of all its ancestors, up to the mount's root. That also covers a
        // container, where the process's own cgroup may be mounted as the root.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            files.push(mount.join(group).join(&file));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_with(files: &[(&str, &str)]) -> Option<u64> {
        let all = || files.iter().chain(&[("/proc/meminfo", "MemTotal:       1000 kB\nMemFree: 1 kB\n")]);
        memory_limit(|path| all().find(|(name, _)| Path::new(name) == path).map(|(_, text)| text.to_string()))
    }

    #[test]
    fn lowest_limit_of_any_enclosing_cgroup_applies() {
        assert_eq!(limit_with(&[]), Some(1_024_000));
        let version_2 = [
            ("/proc/self/cgroup", "0::/slurm/job_7\n"),
            ("/sys/fs/cgroup/slurm/job_7/memory.max", "max\n"),
            ("/sys/fs/cgroup/slurm/memory.max", "4096\n"),
        ];
        assert_eq!(limit_with(&version_2), Some(4096));
        let version_1 = |limit| {
            [
                ("/proc/self/cgroup", "5:cpu:/\n4:memory:/docker/ab\n"),
                ("/sys/fs/cgroup/memory/memory.limit_in_bytes", limit),
            ]
        };
        assert_eq!(limit_with(&version_1("8192\n")), Some(8192));
        assert_eq!(limit_with(&version_1("9223372036854771712\n")), Some(1_024_000));
    }
}
