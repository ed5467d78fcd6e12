//! Confinement on Linux. Every function here requires a process with a single thread.

mod mounts;
mod seccomp;

use super::request::{Context, Isolation};
use super::scratch::WORK;
use landlock::{
    ABI, Access, AccessFs, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, RulesetStatus, Scope,
    path_beneath_rules,
};
use rustix::fs::Mode;
use rustix::process::{self, Gid, Signal, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets, UnshareFlags};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The user and group ID of `nobody`, as whom an agent started as root runs its tasks.
const NOBODY: u32 = 65534;
/// The devices that a task may read and write.
const DEVICES: [&str; 4] = ["/dev/null", "/dev/random", "/dev/urandom", "/dev/zero"];
/// The newest Landlock version that the rules were written for. An older kernel enforces the part that it knows.
const LANDLOCK: ABI = ABI::V6;

/// Returns a path that still refers to this build after the executable has been replaced.
pub fn own_executable() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// Makes this process adopt orphaned descendants, and its next child the first process of a PID namespace.
pub fn prepare_supervisor(isolation: Isolation) -> io::Result<()> {
    process::set_child_subreaper(Some(process::getpid())).context("become a subreaper")?;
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

/// Enters a user namespace with unchanged IDs, and lets child processes inherit the right to mount.
fn enter_user_namespace() -> io::Result<()> {
    let (user, group) = (process::geteuid().as_raw(), process::getegid().as_raw());
    unshare(UnshareFlags::NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    let sets = CapabilitySets { inheritable: CapabilitySet::SYS_ADMIN, ..thread::capabilities(None)? };
    thread::set_capabilities(None, sets)?;
    Ok(thread::configure_capability_in_ambient_set(CapabilitySet::SYS_ADMIN, true)?)
}

#[expect(deprecated, reason = "`unshare` is unsound only with `UnshareFlags::FILES`, which is never passed")]
fn unshare(namespaces: UnshareFlags) -> io::Result<()> {
    Ok(thread::unshare(namespaces)?)
}

/// Confines this process and its future children, and moves it from the base of the scratch directory to [`WORK`].
///
/// Paths are opened before the user changes, so the data directory may be anywhere and may be private.
pub fn confine(isolation: Isolation, readable: &[&Path]) -> io::Result<()> {
    // If the machine runs out of memory, the kernel should kill a task rather than the agent.
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    process::umask(Mode::from_raw_mode(0o022));
    let is_root = process::geteuid().is_root();
    if is_root {
        std::os::unix::fs::chown(WORK, Some(NOBODY), Some(NOBODY)).context("hand the scratch directory to `nobody`")?;
    }
    if isolation.has_namespaces() {
        unshare(UnshareFlags::NEWNS | UnshareFlags::NEWIPC).context("create a mount namespace")?;
        mounts::enter_private_root(readable)?;
    }
    std::env::set_current_dir(WORK).context("enter the scratch directory")?;
    if isolation.has_landlock() {
        // Outside a PID namespace, /proc would expose the user's other processes.
        let proc = if isolation.has_namespaces() { "/proc" } else { "/proc/cpuinfo" };
        let readable = readable.iter().copied().chain([Path::new(proc)]);
        if restrict_files(readable).context("apply the Landlock rules")? == RulesetStatus::NotEnforced {
            return Err(io::Error::other("the kernel does not support Landlock"));
        }
    }
    if is_root {
        become_nobody().context("switch to the user `nobody`")?;
    }
    let none = CapabilitySet::empty();
    let sets = CapabilitySets { effective: none, permitted: none, inheritable: none };
    thread::set_capabilities(None, sets).context("drop capabilities")?;
    thread::set_no_new_privs(true).context("disable setuid programs")?;
    // A change of user clears the death signal, so it is set afterwards.
    process::set_parent_process_death_signal(Some(Signal::KILL)).context("set the death signal")?;
    if isolation.has_namespaces() {
        // A process group spans PID namespaces, so `kill(0, SIGSTOP)` would otherwise reach the supervisor.
        process::setsid().context("start a session")?;
    }
    if isolation.has_seccomp() {
        seccomp::apply().context("install the seccomp filter")?;
    }
    Ok(())
}

fn become_nobody() -> rustix::io::Result<()> {
    let (user, group) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(group, group, group)?;
    thread::set_thread_res_uid(user, user, user)
}

/// Allows reading `readable`, and writing the working directory and [`DEVICES`].
fn restrict_files<'a>(readable: impl Iterator<Item = &'a Path>) -> Result<RulesetStatus, RulesetError> {
    let all = AccessFs::from_all(LANDLOCK);
    let ruleset = Ruleset::default().handle_access(all)?.scope(Scope::from_all(LANDLOCK))?.create()?;
    let ruleset = ruleset
        .add_rules(path_beneath_rules(readable, AccessFs::from_read(LANDLOCK)))?
        .add_rules(path_beneath_rules(DEVICES, AccessFs::ReadFile | AccessFs::WriteFile))?
        .add_rules(path_beneath_rules(["."], all))?;
    Ok(ruleset.restrict_self()?.ruleset)
}
