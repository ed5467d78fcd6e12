//! A memory cgroup for each runner, where the agent may create them.
//!
//! The kernel then counts all resident memory, and at once. The supervisor samples all the same, for the peak and for swap.
//!
//! Source: the Linux kernel's `admin-guide/cgroup-v2.rst` and `admin-guide/cgroup-v1/memory.rst`, and systemd's
//! `CGROUP_DELEGATION.md`.

use super::Limits;
use super::message::Context;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;
use std::{fs, io};

const PREFIX: &str = "forge-task-";
/// Room for the program's code and the files that it is reading, which samples do not count.
const PAGE_CACHE_BYTES: u64 = 32 << 20;
/// An empty cgroup of this age has lost its supervisor.
const STALE_AFTER: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Cgroup {
    path: PathBuf,
    is_v2: bool,
    memory_bytes: u64,
}

/// Returns the cgroup in which this process can create others. The first call finds it.
pub fn parent() -> Option<&'static Cgroup> {
    static PARENT: OnceLock<Option<Cgroup>> = OnceLock::new();
    let find = || {
        let found =
            claim().inspect_err(|reason| tracing::info!(%reason, "no cgroup is available; memory limits are sampled"));
        found.ok().inspect(|parent| tracing::info!(path = %parent.path.display(), "memory limits use cgroups"))
    };
    PARENT.get_or_init(find).as_ref()
}

fn claim() -> io::Result<Cgroup> {
    let groups = fs::read_to_string("/proc/self/cgroup")?;
    let own = |controller| {
        groups.lines().find_map(|line| line.split_once(':')?.1.strip_prefix(controller)?.strip_prefix(":/"))
    };
    let (path, is_v2) = match own("memory") {
        Some(own) => (Path::new("/sys/fs/cgroup/memory").join(own), false),
        None => (Path::new("/sys/fs/cgroup").join(own("").ok_or(io::ErrorKind::NotFound)?), true),
    };
    if is_v2 {
        // Only a cgroup without processes can pass a controller on, so the agent moves into a child.
        if fs::read_to_string(path.join("cgroup.procs"))?.trim() != std::process::id().to_string() {
            return Err(io::Error::other("the agent shares its cgroup with other processes"));
        }
        if !fs::read_to_string(path.join("cgroup.controllers"))?.split_whitespace().any(|name| name == "memory") {
            return Err(io::Error::other("the memory controller is not delegated to the agent's cgroup"));
        }
        fs::create_dir_all(path.join("agent")).context("create a cgroup")?;
        fs::write(path.join("agent/cgroup.procs"), "0")?;
        fs::write(path.join("cgroup.subtree_control"), "+memory")?;
    }
    for entry in fs::read_dir(&path)?.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX))
    {
        if entry
            .metadata()
            .and_then(|found| found.modified())
            .is_ok_and(|at| at.elapsed().is_ok_and(|age| age > STALE_AFTER))
        {
            let _ = fs::remove_dir(entry.path());
        }
    }
    let parent = Cgroup { path, is_v2, memory_bytes: u64::MAX };
    let trial = parent.child(0);
    let created = trial.create();
    trial.remove();
    created.map(|()| parent)
}

impl Cgroup {
    /// Names a cgroup for a runner, if its memory is limited and the agent has cgroups.
    pub fn new(limits: Limits) -> Option<Cgroup> {
        limits.memory_bytes.and_then(|bytes| Some(parent()?.child(bytes)))
    }

    fn child(&self, memory_bytes: u64) -> Cgroup {
        Cgroup {
            path: self.path.join(format!("{PREFIX}{:016x}", rand::random::<u64>())),
            is_v2: self.is_v2,
            memory_bytes,
        }
    }

    fn create(&self) -> io::Result<()> {
        // A runner that was killed leaves its cgroup behind, with its counters.
        self.remove();
        fs::create_dir_all(&self.path)?;
        let limit = self.path.join(if self.is_v2 { "memory.max" } else { "memory.limit_in_bytes" });
        fs::write(limit, self.memory_bytes.saturating_add(PAGE_CACHE_BYTES).to_string())
    }

    /// Creates the cgroup and moves this process, which has a single thread, into it.
    pub fn enter(&self) -> io::Result<()> {
        // Moving a thread takes no global lock, but only version 1 allows it.
        let members = self.path.join(if self.is_v2 { "cgroup.procs" } else { "tasks" });
        self.create().and_then(|()| fs::write(members, "0")).context("enter a cgroup")
    }

    /// Returns whether the kernel has been unable to stay within the limit by reclaiming memory.
    pub fn is_out_of_memory(&self) -> bool {
        let (file, counter) = if self.is_v2 { ("memory.events", "oom ") } else { ("memory.oom_control", "oom_kill ") };
        let events = fs::read_to_string(self.path.join(file)).unwrap_or_default();
        events.lines().any(|line| line.strip_prefix(counter).is_some_and(|count| count != "0"))
// Version 1 also counts kills for which the whole machine was out of memory.
&& !fs::read_to_string(self.path.join("memory.failcnt")).is_ok_and(|count| count.trim() == "0")
    }

    /// Removes the cgroup if it is empty.
    pub fn remove(&self) {
        let _ = fs::remove_dir(&self.path);
    }
}
