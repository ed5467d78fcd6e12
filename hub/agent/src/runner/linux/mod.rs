//! Confinement on Linux. Every function here requires a process with a single thread.

mod mounts;
mod seccomp;

use super::container::SHARED_FOLDERS;
use super::message::{Context, HOME, NOBODY, Profile, TMP, WORK};
use super::readable::add_visible;
use super::request::Isolation;
use landlock::{
    ABI, Access, AccessFs, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, RulesetStatus, Scope,
    path_beneath_rules,
};
use rustix::fs::Mode;
use rustix::net::{AddressFamily, SocketType};
use rustix::process::{self, DumpableBehavior, Gid, Signal, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets, UnshareFlags};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::{fs, io};

/// The devices that every task may read and write.
const DEVICES: [&str; 5] = ["/dev/full", "/dev/null", "/dev/random", "/dev/urandom", "/dev/zero"];
const SHARED_MEMORY: &str = "/dev/shm";
/// The only files in `/proc` that a task may read if it has no PID namespace of its own. The rest of `/proc` would then
/// expose the other processes of the agent's user.
const PROC_FILES: [&str; 3] = ["/proc/cpuinfo", "/proc/meminfo", "/proc/stat"];
/// The niceness of tasks, which is the default of `nice`. A task gets about 10% of a CPU that a normal process also
/// wants.
const NICENESS: i32 = 10;
/// The niceness with which software environments are built. It gives a build about a quarter of a task's CPU weight.
const BUILD_NICENESS: i32 = 16;
const OOM_SCORE_FILE: &str = "/proc/self/oom_score_adj";
const OOM_SCORE_MAX: i32 = 1000;
/// The newest Landlock version that the rules were written for. An older kernel enforces the part that it knows.
const LANDLOCK: ABI = ABI::V6;

/// Returns a path to the running executable that stays valid, and refers to the same version, even if the file is
/// replaced by an upgrade.
pub fn own_executable() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// Prepares this process to supervise a sandbox. It will adopt orphaned descendants and, if the isolation level uses
/// namespaces, its next child will be the first process of a new PID namespace.
///
/// # Errors
/// If the kernel refuses a step. The process must then run no task.
pub fn prepare_supervisor(isolation: Isolation) -> io::Result<()> {
    process::set_child_subreaper(Some(process::getpid()))
        .context("become a subreaper, which adopts the task's orphaned processes")?;
    if isolation.has_seccomp() {
        fs::metadata("/proc/thread-self/children").context("list child processes in /proc")?;
    }
    if !isolation.has_namespaces() {
        return Ok(());
    }
    if !process::geteuid().is_root() {
        enter_user_namespace().context("create a user namespace")?;
    }
    unshare(UnshareFlags::NEWPID).context("create a PID namespace")
}

/// Enters a user namespace with unchanged IDs, and lets child processes inherit the rights to set up other namespaces.
fn enter_user_namespace() -> io::Result<()> {
    let user = process::geteuid().as_raw();
    let group = process::getegid().as_raw();
    unshare(UnshareFlags::NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    let inheritable = CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN;
    thread::set_capabilities(None, CapabilitySets { inheritable, ..thread::capabilities(None)? })?;
    thread::configure_capability_in_ambient_set(CapabilitySet::SYS_ADMIN, true)?;
    Ok(thread::configure_capability_in_ambient_set(CapabilitySet::NET_ADMIN, true)?)
}

#[expect(deprecated, reason = "`unshare` is unsound only with `UnshareFlags::FILES`, which is never passed")]
fn unshare(namespaces: UnshareFlags) -> io::Result<()> {
    Ok(thread::unshare(namespaces)?)
}

/// Restricts this process and its future children as `profile` says, with namespaces, Landlock, seccomp and dropped
/// privileges. It also changes from the scratch directory to the task's working directory, [`WORK`].
///
/// Paths are opened before the process switches to another user, so the agent's data directory may be anywhere, and
/// need not be accessible to that user.
///
/// # Errors
/// If the kernel refuses a step. The process must then run no task.
pub fn confine(profile: &Profile) -> io::Result<()> {
    let isolation = profile.isolation;
    raise_oom_score(profile);
    // Our allocator turns huge pages off, and tasks would inherit that. NumPy relies on them for large arrays.
    let _ = thread::disable_transparent_huge_pages(false);
    if isolation == Isolation::Host {
        return std::env::set_current_dir(WORK).context("enter the scratch directory").and_then(|()| adopt_task());
    }
    if isolation.has_namespaces() {
        // A process group spans PID namespaces, so `kill(0, SIGSTOP)` would otherwise reach the supervisor.
        process::setsid().context("start a new process session for the sandbox")?;
    }
    lower_priority(profile);
    process::umask(Mode::from_raw_mode(0o022));
    let is_root = process::geteuid().is_root();
    if is_root {
        std::os::unix::fs::chown(WORK, Some(NOBODY), Some(NOBODY)).context("hand the scratch directory to `nobody`")?;
    }
    let may_set_group = allows_setgid(profile);
    let is_offline = profile.commands.as_ref().is_some_and(|commands| !commands.has_network);
    // Some machines allow every namespace except the network namespace. Sockets are then denied altogether.
    let has_loopback = isolation.has_namespaces() && is_offline && enter_private_network().is_ok();
    if isolation.has_namespaces() {
        unshare(UnshareFlags::NEWNS | UnshareFlags::NEWIPC).context("create a mount namespace")?;
        mounts::enter_private_root(profile)?;
    }
    std::env::set_current_dir(WORK).context("enter the scratch directory")?;
    let enforce = || restrict_files(profile).context("apply the Landlock rules");
    if isolation.has_landlock() && enforce()? == RulesetStatus::NotEnforced {
        return Err(io::Error::other("the kernel does not support Landlock"));
    }
    if let Some(commands) = profile.commands.as_ref().filter(|_| isolation.has_namespaces()) {
        std::env::set_current_dir(commands.start_folder()).context("enter the client's folder")?;
    }
    drop_privileges(is_root)?;
    // A change of user clears the death signal, so it is set afterwards.
    adopt_task()?;

    if isolation.has_seccomp() {
        let has_sockets = has_loopback || (profile.commands.is_some() && !is_offline);
        let allowed = allowed_calls(profile, is_root, has_sockets, may_set_group);
        seccomp::apply(allowed).context("install the seccomp filter")?;
    }
    Ok(())
}

/// Gives up root and all capabilities, for this process and its future children.
fn drop_privileges(is_root: bool) -> io::Result<()> {
    if is_root {
        become_nobody().context("switch to the user `nobody`")?;
    }
    let none = CapabilitySet::empty();
    let sets = CapabilitySets { effective: none, permitted: none, inheritable: none };
    thread::set_capabilities(None, sets).context("drop capabilities")?;
    thread::set_no_new_privs(true).context("disable setuid programs")?;
    // Tasks have the same user, and could otherwise reach this process's memory and socket through `/proc`.
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .context("protect the memory of the sandbox's helper process from its tasks")
}

/// Decides which normally denied system calls the seccomp filter allows for this sandbox. `was_root` says whether the
/// process started as root and has switched to `nobody`.
fn allowed_calls(profile: &Profile, was_root: bool, has_sockets: bool, may_set_group: bool) -> seccomp::Allowed {
    let isolation = profile.isolation;
    let is_container = isolation == Isolation::Container && profile.commands.is_some();
    seccomp::Allowed {
        // Landlock cannot restrict `chmod`. It is therefore allowed only where something else protects the machine's
        // files: a mount namespace, running as `nobody`, or a dedicated container.
        permissions: match &profile.commands {
            Some(_) if isolation.has_namespaces() => seccomp::Permissions::Allowed,
            Some(commands) if commands.is_installer => seccomp::Permissions::Ignored,
            Some(_) if was_root || is_container => seccomp::Permissions::Allowed,
            _ => seccomp::Permissions::Denied,
        },
        truncate: profile.commands.is_some() && (isolation.has_namespaces() || was_root),
        setgid: may_set_group,
        tracing: isolation.has_namespaces()
            && profile.commands.as_ref().is_some_and(|commands| commands.is_interactive),
        // Only a task that has reserved all CPUs may pin itself to some. Programs such as `mpirun` assume that the
        // machine is theirs, so concurrent tasks would all choose the same first CPUs.
        pinning: has_all_cpus(profile),
        internet_sockets: has_sockets,
        // Without a mount namespace, Unix sockets would reach the machine's services, such as Docker and systemd.
        unix_sockets: is_container || has_sockets && isolation.has_namespaces(),
        cuda: profile.commands.as_ref().is_some_and(|commands| !commands.devices.is_empty()),
        runner_control: profile.commands.is_none(),
    }
}

/// Asks the kernel to kill builds first if the machine runs out of memory, then tasks, and the agent last.
fn raise_oom_score(profile: &Profile) {
    let inherited: i32 = fs::read_to_string(OOM_SCORE_FILE).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
    // A task's score is halfway between the agent's and the maximum.
    let task_score = OOM_SCORE_MAX - (OOM_SCORE_MAX - inherited.max(0)) / 2;
    let score = if profile.is_installer() { OOM_SCORE_MAX } else { task_score };
    let _ = fs::write(OOM_SCORE_FILE, score.to_string());
}

/// Lowers this process's CPU and I/O priority, so that the machine's other users go first.
fn lower_priority(profile: &Profile) {
    let niceness = if profile.is_installer() { BUILD_NICENESS } else { NICENESS };
    let _ = process::nice(niceness);
    // Lower the priority of the whole session too. Without a CPU cgroup, the kernel divides time among sessions first,
    // and `nice` counts only within one. Source: sched(7), "The autogroup feature".
    let _ = fs::write("/proc/self/autogroup", niceness.to_string());
}

/// Returns whether the task has reserved every CPU that this process may run on.
fn has_all_cpus(profile: &Profile) -> bool {
    let available = thread::sched_getaffinity(None).map_or(u32::MAX, |cpus| cpus.count());
    profile.limits.cpus.is_some_and(|cpus| cpus >= available)
}

/// Returns whether `chmod` may set the setgid bit.
///
/// The bit is harmless if the task cannot leave files where others can reach them. It is needed if a volume is a
/// group's shared folder, whose subfolders all have the bit, so that `cp -a` and `chmod -R` would otherwise fail.
fn allows_setgid(profile: &Profile) -> bool {
    let is_shared = |folder: &str| fs::metadata(folder).is_ok_and(|found| found.mode() & libc::S_ISGID != 0);
    let is_contained = profile.isolation.confines_files() && profile.mounts().all(|mount| !mount.is_writable);
    profile.is_installer() || is_contained || profile.mounts().any(|mount| is_shared(&mount.source))
}

/// Makes this process adopt the task's orphans, and end with its supervisor.
fn adopt_task() -> io::Result<()> {
    process::set_child_subreaper(Some(process::getpid()))
        .context("become a subreaper, which adopts the task's orphaned processes")?;
    process::set_parent_process_death_signal(Some(Signal::KILL))
        .context("set the signal that ends the sandbox when its parent process dies")
}

/// Whether the last task left no files in the sandbox's private `/dev/shm`. The agent cannot clean that folder from
/// outside, so the sandbox can be reused only if it is empty.
pub fn is_clean(profile: &Profile) -> bool {
    let is_empty = |folder| fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_none());
    !profile.isolation.has_namespaces() || is_empty(SHARED_MEMORY)
}

/// Enters a network namespace that has only a loopback interface, and brings that up. Source: rtnetlink(7).
fn enter_private_network() -> io::Result<()> {
    unshare(UnshareFlags::NEWNET)?;
    let loopback_index = 1u32.to_ne_bytes();
    let up = (libc::IFF_UP as u32).to_ne_bytes();
    let kind = libc::RTM_NEWLINK.to_ne_bytes();
    let flags = (libc::NLM_F_REQUEST as u16).to_ne_bytes();
    // The request has 32 bytes. A `nlmsghdr` has the length, the type, the flags, and a zero sequence number and port.
    // An `ifinfomsg` has a zero family and type, the interface, its new flags, and the mask of the flags to change.
    let request: [&[u8]; 8] = [&32u32.to_ne_bytes(), &kind, &flags, &[0; 8], &[0; 4], &loopback_index, &up, &up];
    rustix::io::write(rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, None)?, &request.concat())?;
    Ok(())
}

/// Returns the device files that tasks may use: the standard ones such as `/dev/null`, and those that the profile
/// grants. Devices that do not exist on this machine are left out.
fn devices(profile: &Profile) -> impl Iterator<Item = &str> {
    let granted = profile.commands.iter().flat_map(|commands| &commands.devices);
    DEVICES.into_iter().chain(granted.map(String::as_str)).filter(|device| fs::metadata(device).is_ok())
}

/// Makes the calling thread run as `nobody`, for good.
pub fn become_nobody() -> rustix::io::Result<()> {
    let user = Uid::from_raw(NOBODY);
    let group = Gid::from_raw(NOBODY);
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(group, group, group)?;
    thread::set_thread_res_uid(user, user, user)
}

/// Allows reading the profile's paths, and writing its devices and the task's own directories.
fn restrict_files(profile: &Profile) -> Result<RulesetStatus, RulesetError> {
    let has_private_root = profile.isolation.has_namespaces();
    // In a mount namespace, the root directory contains only what the task may read, so all of it can be allowed.
    let mut readable: Vec<&str> = if has_private_root {
        vec!["/"]
    } else {
        profile.readable.iter().map(String::as_str).chain(PROC_FILES).collect()
    };
    let mut writable: Vec<String> = match (&profile.commands, has_private_root) {
        (None, _) => Vec::new(),
        // `/proc` has to be writable, because CUDA sets the names of its threads there.
        (Some(_), true) => vec![format!("../{HOME}"), format!("/{TMP}"), SHARED_MEMORY.into(), "/proc".into()],
        (Some(_), false) => vec![format!("../{HOME}"), format!("../{TMP}")],
    };
    // CUDA fails unless it can name its threads, and a rule for `/proc/self` would not cover the task's processes. Landlock
    // still protects the memory, environment and files of other processes, but not their command lines.
    let is_container = profile.isolation == Isolation::Container;
    if !has_private_root
        && profile.commands.as_ref().is_some_and(|commands| is_container || !commands.devices.is_empty())
    {
        writable.push("/proc".into());
        if is_container {
            writable.extend(SHARED_FOLDERS.map(String::from));
        }
    }
    let client_folders = profile.commands.iter().flat_map(|commands| &commands.client.folders);
    writable.extend(client_folders.map(|folder| folder.path.clone()));
    writable.extend(profile.cache_path());
    for mount in profile.mounts() {
        let path = if has_private_root { &mount.target } else { &mount.source };
        if mount.is_writable { writable.push(path.clone()) } else { readable.push(path) }
    }
    // Without a mount namespace to hide private files, they are left out of the Landlock rules. Their folders can still
    // be listed, which imports need.
    let private = if has_private_root { Vec::new() } else { profile.private.iter().map(PathBuf::from).collect() };
    let mut visible = Vec::new();
    let mut listable = Vec::new();
    for real in readable.into_iter().filter_map(|path| fs::canonicalize(path).ok()) {
        add_visible(real.clone(), &real, &private, &mut visible);
        if real.is_dir() {
            listable.push(real);
        }
    }
    let all = AccessFs::from_all(LANDLOCK);
    let ruleset = Ruleset::default().handle_access(all)?.scope(Scope::from_all(LANDLOCK))?.create()?;
    let ruleset = ruleset
        .add_rules(path_beneath_rules(visible, AccessFs::from_read(LANDLOCK)))?
        .add_rules(path_beneath_rules(listable, AccessFs::ReadDir))?
        .add_rules(path_beneath_rules(devices(profile), AccessFs::ReadFile | AccessFs::WriteFile | AccessFs::IoctlDev))?
        .add_rules(path_beneath_rules(writable.iter().map(String::as_str).chain(["."]), all))?;
    Ok(ruleset.restrict_self()?.ruleset)
}
