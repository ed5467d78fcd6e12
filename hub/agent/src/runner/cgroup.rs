//! Creates a Linux cgroup for each sandbox, if the agent is allowed to. The cgroup limits the memory, CPU time and
//! number of processes of the sandbox's tasks.
//!
//! With a cgroup, the kernel counts all resident memory and enforces the limit immediately. The supervisor process
//! still samples a task's memory, to measure its peak and to count swap.
//!
//! Source: the Linux kernel's `admin-guide/cgroup-v2.rst` and `admin-guide/cgroup-v1/`, and systemd's
//! `CGROUP_DELEGATION.md`.

use super::Limits;
use super::message::Context;
use crate::machine::{Finding, tool};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;
use std::{fs, io};

const ROOT: &str = "/sys/fs/cgroup";
const PREFIX: &str = "forge-task-";
/// Added to a cgroup's memory limit. The kernel charges a cgroup for the program's code and the files that it reads,
/// which should not count towards the task's own limit.
const PAGE_CACHE_BYTES: u64 = 32 << 20;
/// The kernel's default period for CPU quotas.
const CPU_PERIOD_US: u64 = 100_000;
/// Maximum number of processes and threads for each reserved CPU.
const PROCESSES_PER_CPU_MAX: u64 = 1024;
/// The build of a software environment gets a task's CPU weight divided by this, so that running tasks have priority.
/// It does not run at idle priority, because it would then time out on every busy agent.
const BUILD_WEIGHT_DIVISOR: u32 = 4;
/// A sandbox's cgroup that is empty and this old was left behind by a process that was killed, and is removed.
const STALE_AFTER: Duration = Duration::from_secs(60);
const SYSTEMCTL_TIME_MAX: Duration = Duration::from_secs(30);

/// The cgroup under which this process creates the cgroups of its sandboxes, or the reason why it cannot create any.
static PARENT: LazyLock<io::Result<Cgroup>> = LazyLock::new(take_over);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
enum Controller {
    Memory,
    Cpu,
    Pids,
}

impl Controller {
    const ALL: [Controller; 3] = [Controller::Memory, Controller::Cpu, Controller::Pids];

    fn name(self) -> &'static str {
        match self {
            Controller::Memory => "memory",
            Controller::Cpu => "cpu",
            Controller::Pids => "pids",
        }
    }

    fn limit_file(self, is_v2: bool) -> &'static str {
        match (self, is_v2) {
            (Controller::Memory, true) => "memory.max",
            (Controller::Memory, false) => "memory.limit_in_bytes",
            (Controller::Cpu, true) => "cpu.max",
            (Controller::Cpu, false) => "cpu.cfs_quota_us",
            (Controller::Pids, _) => "pids.max",
        }
    }

    /// Returns the value for this controller's limit file, or `None` if the task has no such limit.
    fn limit(self, limits: Limits) -> Option<u64> {
        match self {
            Controller::Memory => limits.memory_bytes.map(|bytes| bytes.saturating_add(PAGE_CACHE_BYTES)),
            Controller::Cpu => limits.cpus.map(|cpus| u64::from(cpus) * CPU_PERIOD_US),
            Controller::Pids => limits.cpus.map(|cpus| u64::from(cpus) * PROCESSES_PER_CPU_MAX),
        }
    }
}

/// The Linux control group that enforces one sandbox's resource limits.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Cgroup {
    /// The cgroup's folder for each controller. With cgroup v2, they are all the same.
    folders: BTreeMap<Controller, PathBuf>,
    is_v2: bool,
}

/// Returns the cgroup under which this process creates the cgroups of its sandboxes, or `None` if it cannot create any.
/// The first call finds and prepares that cgroup.
pub fn parent() -> Option<&'static Cgroup> {
    PARENT.as_ref().ok()
}

/// Reports which limits the kernel enforces for the tasks of this process.
pub fn findings() -> Vec<Finding> {
    let has_systemd = Path::new("/run/systemd/system").exists();
    let parent = match &*PARENT {
        Ok(parent) => parent,
        Err(reason) => {
            let summary = format!(
                "tasks get no cgroups, so their memory limits are sampled (checked only periodically), and CPU time is \
                 not limited: {reason}"
            );
            let remedy = if has_systemd {
                "install the agent as a service, or start it with `systemd-run --user --scope -p Delegate=yes`"
            } else {
                "give the agent a writable cgroup of its own, or limit its container as a whole"
            };
            return vec![Finding::warning(summary, remedy)];
        }
    };
    let missing = Controller::ALL.into_iter().filter(|controller| !parent.folders.contains_key(controller));
    let missing = Vec::from_iter(missing.map(Controller::name)).join(", ");
    if missing.is_empty() {
        return vec![Finding::ok("the kernel limits each task's memory, CPU time and processes")];
    }
    let remedy = "set `Delegate=cpu memory pids` in the agent's unit and, for a user service, in `user@.service`";
    vec![Finding::warning(
        format!(
            "tasks have cgroups, but these controllers are missing, so the kernel cannot enforce the matching limits: \
             {missing}"
        ),
        remedy,
    )]
}

/// Finds this process's own cgroup and prepares it to be the parent of the sandboxes' cgroups. Fails if this process
/// cannot create cgroups there.
fn take_over() -> io::Result<Cgroup> {
    let groups = fs::read_to_string("/proc/self/cgroup").context("find this process's cgroup")?;

    // The v2 hierarchy is listed with an empty controller name. Use it unless the memory controller is in v1.
    let mut parent = match own_group(&groups, "") {
        Some(own) if own_group(&groups, "memory").is_none() => take_over_v2(own)?,
        _ => {
            let folder = |name| Some(Path::new(ROOT).join(name).join(own_group(&groups, name)?));
            let folders =
                Controller::ALL.into_iter().filter_map(|candidate| Some((candidate, folder(candidate.name())?)));
            Cgroup { folders: folders.collect(), is_v2: false }
        }
    };
    parent.distinct_folders().into_iter().for_each(remove_stale);

    // Keep only the controllers with which a trial cgroup can be created.
    let trial = parent.child();
    parent.folders.retain(|controller, _| {
        let folder = &trial.folders[controller];
        fs::create_dir_all(folder).is_ok() && folder.join(controller.limit_file(trial.is_v2)).exists()
    });
    trial.remove();
    if parent.folders.is_empty() { Err(io::Error::other("this process cannot create cgroups")) } else { Ok(parent) }
}

/// Finds this process's cgroup for a controller in `groups`, the text of `/proc/self/cgroup`. For cgroup v2, pass an
/// empty `controller`.
fn own_group<'g>(groups: &'g str, controller: &str) -> Option<&'g str> {
    groups.lines().find_map(|line| {
        let (_hierarchy, rest) = line.split_once(':')?;
        let (controllers, group) = rest.split_once(":/")?;
        if controllers.split(',').any(|name| name == controller) { Some(group) } else { None }
    })
}

/// Prepares this process's own v2 cgroup to have children, and enables as many controllers for them as it can.
fn take_over_v2(own: &str) -> io::Result<Cgroup> {
    let path = Path::new(ROOT).join(own);
    let members = fs::read_to_string(path.join("cgroup.procs")).context("read this process's cgroup")?;
    if members.trim() != std::process::id().to_string() {
        return Err(io::Error::other(
            "this process shares its cgroup with others, so it cannot create cgroups for its tasks",
        ));
    }
    check_delegation(own)?;
    // Only a cgroup without processes can pass a controller on, so the agent moves into a child.
    fs::create_dir_all(path.join("agent")).context("create a cgroup")?;
    fs::write(path.join("agent/cgroup.procs"), "0").context("enter a cgroup")?;
    let enable = |controller: &Controller| {
        fs::write(path.join("cgroup.subtree_control"), format!("+{}", controller.name())).is_ok()
    };
    let folders = Controller::ALL.into_iter().filter(enable).map(|controller| (controller, path.clone())).collect();
    Ok(Cgroup { folders, is_v2: true })
}

/// Checks that, if `group` belongs to a systemd unit, the unit has `Delegate=yes`, so that the agent may manage the
/// cgroups inside it. File permissions do not show this, because a user can write to the cgroups of all their units.
/// Without delegation, systemd stops the whole unit when the kernel kills one task for exceeding its memory limit.
fn check_delegation(group: &str) -> io::Result<()> {
    let unit = group.rsplit('/').next().unwrap_or_default();
    if !unit.ends_with(".service") && !unit.ends_with(".scope") {
        return Ok(());
    }
    let manager = if group.contains("/user@") { "--user" } else { "--system" };
    let arguments = [manager, "show", "--property=Delegate", "--", unit];
    match tool::run(tool::command("systemctl").args(arguments), SYSTEMCTL_TIME_MAX) {
        Ok(output) if output.ends_with("Delegate=yes") => Ok(()),
        Ok(_) => Err(io::Error::other(format!("{unit} does not have `Delegate=yes`"))),
        Err(error) => Err(io::Error::other(format!("`systemctl show {unit}` {error}"))),
    }
}

/// Removes the old, empty cgroups that runners have left in `parent`.
fn remove_stale(parent: &Path) {
    let Ok(entries) = fs::read_dir(parent) else { return };
    for entry in entries.flatten() {
        let belongs_to_runner = entry.file_name().to_string_lossy().starts_with(PREFIX);
        if belongs_to_runner && crate::machine::is_older_than(&entry.path(), STALE_AFTER) {
            let _ = fs::remove_dir(entry.path());
        }
    }
}

impl Cgroup {
    /// Chooses the name of a new cgroup for a sandbox, without creating it. Returns `None` if the agent has no cgroup
    /// controller for any of these `limits`.
    pub fn new(limits: Limits) -> Option<Cgroup> {
        let mut child = parent()?.child();
        child.folders.retain(|controller, _| controller.limit(limits).is_some());
        if child.folders.is_empty() { None } else { Some(child) }
    }

    /// Names a new child of this cgroup, without creating it.
    fn child(&self) -> Cgroup {
        let name = format!("{PREFIX}{:016x}", rand::random::<u64>());
        let folders = self.folders.iter().map(|(controller, folder)| (*controller, folder.join(&name)));
        Cgroup { folders: folders.collect(), is_v2: self.is_v2 }
    }

    fn distinct_folders(&self) -> BTreeSet<&Path> {
        self.folders.values().map(PathBuf::as_path).collect()
    }

    /// Creates the cgroup and moves this process, which has a single thread, into it.
    pub fn enter(&self, limits: Limits, is_installer: bool) -> io::Result<()> {
        // A runner that was killed may have left this cgroup behind. Remove it first, so that its old out-of-memory
        // counters are not blamed on the next task.
        self.remove();
        for (controller, folder) in &self.folders {
            fs::create_dir_all(folder).context("create a cgroup")?;
            let Some(limit) = controller.limit(limits) else { continue };
            match fs::write(folder.join(controller.limit_file(self.is_v2)), limit.to_string()) {
                // The kernel rejects a limit above its own maximum or, in cgroup v1, above the parent's limit. That
                // error is ignored, because a stricter limit then applies anyway.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                written => written.context("set a cgroup's limit")?,
            }
        }
        if is_installer && let Some(folder) = self.folders.get(&Controller::Cpu) {
            let (file, default) = if self.is_v2 { ("cpu.weight", 100) } else { ("cpu.shares", 1024) };
            let weight = default / BUILD_WEIGHT_DIVISOR;
            fs::write(folder.join(file), weight.to_string()).context("set a cgroup's CPU weight")?;
        }
        // In cgroup v1, write to `tasks`, which moves just this thread and avoids a slow global lock in the kernel. In
        // v2, only the whole process can be moved. "0" stands for the writer itself.
        let members = if self.is_v2 { "cgroup.procs" } else { "tasks" };
        self.distinct_folders()
            .iter()
            .try_for_each(|folder| fs::write(folder.join(members), "0"))
            .context("enter a cgroup")
    }

    /// Returns whether this cgroup has run out of memory: its processes reached the memory limit, and the kernel could
    /// not reclaim enough.
    pub fn is_out_of_memory(&self) -> bool {
        let Some(folder) = self.folders.get(&Controller::Memory) else { return false };
        let has_counted = |file: &str, counter: &str| {
            let text = fs::read_to_string(folder.join(file)).unwrap_or_default();
            text.lines().any(|line| line.strip_prefix(counter).is_some_and(|count| count != "0"))
        };
        if self.is_v2 {
            return has_counted("memory.events", "oom ");
        }
        // In cgroup v1, `oom_kill` also counts kills for which the whole machine was out of memory. `failcnt`
        // confirms that this cgroup has reached its own limit.
        has_counted("memory.oom_control", "oom_kill ") && has_counted("memory.failcnt", "")
    }

    /// Removes the cgroup if it is empty.
    pub fn remove(&self) {
        for folder in self.distinct_folders() {
            let _ = fs::remove_dir(folder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_that_share_a_hierarchy_are_found() {
        let groups = "4:cpuset:/\n3:cpu,cpuacct:/batch/7\n0::/user.slice\n";
        let found = ["cpu", "", "pids"].map(|controller| own_group(groups, controller));
        assert_eq!(found, [Some("batch/7"), Some("user.slice"), None]);
    }
}
