//! The seccomp filter, which denies the system calls with which a task could get around its file restrictions or its
//! resource limits.

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};
use std::collections::BTreeMap;

/// Calls that the `libc` crate does not name on every architecture. They have the same numbers on all.
const FCHMODAT2: i64 = 452;
const SETXATTRAT: i64 = 463;

/// Exceptions to the seccomp filter: what the tasks in one sandbox may do, although it is denied by default.
#[derive(Clone, Copy)]
pub struct Allowed {
    pub permissions: Permissions,
    /// Whether tasks may truncate a file by its path. Landlock restricts that only since Linux 6.2, so on earlier
    /// kernels it would reach files outside the sandbox.
    pub truncate: bool,
    /// Whether tasks may set the setgid bit with `chmod`. The bit is dangerous on a program and harmless on a folder,
    /// but a seccomp filter cannot tell the two apart.
    pub setgid: bool,
    /// Whether tasks may bind themselves to particular CPUs. If not, `sched_setaffinity` reports success but has no
    /// effect.
    pub pinning: bool,
    pub internet_sockets: bool,
    pub unix_sockets: bool,
    /// Whether tasks may do what NVIDIA's libraries need. CUDA listens on a Unix socket of the type `SOCK_SEQPACKET`
    /// when it starts, and can call `memfd_create`. NCCL sizes its shared memory with `fallocate`.
    pub cuda: bool,
    /// Whether tasks may signal the helper process that starts them, and change its scheduling. This is denied if that
    /// process runs several tasks in turn, because the next task would inherit the changes.
    pub runner_control: bool,
    /// Whether tasks may use `ptrace`. This is safe only in a PID namespace, which limits it to the task's own
    /// processes.
    pub tracing: bool,
}

/// How the sandbox treats a task's calls to `chmod`.
#[derive(Clone, Copy, PartialEq)]
pub enum Permissions {
    Allowed,
    /// `chmod` reports success, but has no effect.
    Ignored,
    Denied,
}

const DENIED: &[i64] = &[
    // io_uring operations bypass seccomp.
    libc::SYS_io_uring_setup,
    // Calls that inspect or change other processes.
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_pidfd_getfd,
    // System V IPC objects and POSIX message queues hold memory that the supervisor cannot measure, and that would
    // outlive the task.
    libc::SYS_shmget,
    libc::SYS_msgget,
    libc::SYS_semget,
    libc::SYS_mq_open,
    // The user's keyrings.
    libc::SYS_add_key,
    libc::SYS_keyctl,
    libc::SYS_request_key,
    // Common starting points of kernel exploits.
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_userfaultfd,
    libc::SYS_setns,
    libc::SYS_unshare,
];

/// The `chmod` calls, which Landlock does not control and which could alter the blobs in the cache.
/// Each is listed with the position of its mode argument.
const PERMISSIONS: &[(i64, u8)] = &[
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_chmod, 1),
    (libc::SYS_fchmod, 1),
    (libc::SYS_fchmodat, 2),
    (FCHMODAT2, 2),
];

/// The system calls that always create a file, each with the index of its mode argument.
const CREATING: &[(i64, u8)] = &[
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_creat, 1),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_mknod, 1),
    (libc::SYS_mknodat, 2),
];

/// The system calls that create a file if their flags say so, each with the index of its mode argument. The flags are
/// the argument before the mode.
const OPENING: &[(i64, u8)] = &[
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_open, 2),
    (libc::SYS_openat, 3),
];

/// The file mode bits that make a program run as the file's owner (`SETUID`), or as the file's group (`SETGID`).
const SETUID: u32 = libc::S_ISUID;
const SETGID: u32 = libc::S_ISGID | libc::S_IXGRP;

/// System calls that fail with `EOPNOTSUPP`, which programs tolerate because some file systems do not support them.
/// Extended attributes could change a file's permissions through an access control list, and `fallocate` could fill the
/// disk before a task's usage is next measured.
const UNSUPPORTED: &[i64] =
    &[libc::SYS_setxattr, libc::SYS_lsetxattr, libc::SYS_fsetxattr, SETXATTRAT, libc::SYS_fallocate];

/// System calls that fail with `ENOSYS`, which programs tolerate because older kernels lack them. A seccomp filter
/// cannot inspect the arguments of `clone3` and `openat2`. The others let a task hold memory that the sandbox cannot
/// measure.
const MISSING: &[i64] =
    &[libc::SYS_clone3, libc::SYS_openat2, libc::SYS_memfd_create, libc::SYS_memfd_secret, libc::SYS_vmsplice];

/// The system calls that signal a process or change its scheduling, and that take its ID as their first argument.
const CONTROL: [i64; 9] = [
    libc::SYS_kill,
    libc::SYS_tkill,
    libc::SYS_tgkill,
    libc::SYS_rt_sigqueueinfo,
    libc::SYS_rt_tgsigqueueinfo,
    libc::SYS_sched_setaffinity,
    libc::SYS_sched_setattr,
    libc::SYS_sched_setparam,
    libc::SYS_sched_setscheduler,
];

/// Installs the filter for this thread and its future children.
pub fn apply(allowed: Allowed) -> Result<(), seccompiler::Error> {
    use SeccompCmpOp::{Eq, MaskedEq, Ne};
    let condition =
        |argument, operator, value| SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value);
    let when = |argument, operator, value| SeccompRule::new(vec![condition(argument, operator, value)?]);
    let always = |calls: &[i64]| BTreeMap::from_iter(calls.iter().map(|call| (*call, Vec::new())));
    let new_user = libc::CLONE_NEWUSER as u64;

    // `rules` lists what is denied. A call is denied if any of its rules matches, or always if it has none.
    let mut rules = always(DENIED);
    if allowed.tracing {
        rules.remove(&libc::SYS_ptrace);
    }
    // A thread with descriptors of its own would hide them from the supervisor.
    let thread = libc::CLONE_THREAD as u64;
    let files = libc::CLONE_FILES as u64;
    let unshare = libc::CLOSE_RANGE_UNSHARE.into();
    rules.insert(
        libc::SYS_clone,
        vec![when(0, MaskedEq(new_user), new_user)?, when(0, MaskedEq(thread | files), thread)?],
    );
    rules.insert(libc::SYS_close_range, vec![when(2, MaskedEq(unshare), unshare)?]);
    // Deny access to the resource limits of other processes.
    rules.insert(libc::SYS_prlimit64, vec![when(0, Ne, 0)?]);
    if !allowed.truncate {
        rules.extend(always(&[libc::SYS_truncate]));
    }
    if allowed.permissions != Permissions::Allowed {
        let calls = PERMISSIONS.iter().map(|(call, _)| (*call, Vec::new())).collect();
        deny(calls, if allowed.permissions == Permissions::Ignored { 0 } else { libc::EPERM })?;
    }
    if !allowed.pinning {
        // With an error number of 0, the call does nothing but appears to succeed.
        deny(always(&[libc::SYS_sched_setaffinity]), 0)?;
    }
    if !allowed.internet_sockets && !allowed.unix_sockets {
        rules.extend(always(&[libc::SYS_connect]));
        if !allowed.cuda {
            rules.extend(always(&[libc::SYS_bind]));
        }
    }
    rules.insert(libc::SYS_socket, socket_rules(allowed)?);
    if !allowed.unix_sockets {
        // Deny datagram socket pairs, because such a socket can also send to any other Unix socket by its path. The bit
        // mask matches the types `SOCK_DGRAM` and `SOCK_RAW`.
        rules.insert(libc::SYS_socketpair, vec![when(1, MaskedEq(0b110), 0b010)?]);
    }
    if !allowed.runner_control {
        let runner = u64::from(std::process::id());
        for call in CONTROL {
            rules.insert(call, vec![when(0, Eq, runner)?]);
        }
        // Deny `kill(-1)`, which signals all processes of the user.
        rules.entry(libc::SYS_kill).or_default().push(when(0, Eq, u64::from(u32::MAX))?);
        // These calls change the priority of a process, a group or a user, as their first argument selects. Allow them
        // only for a single process other than the runner.
        for (call, process) in [(libc::SYS_setpriority, 0), (libc::SYS_ioprio_set, 1)] {
            rules.insert(call, vec![when(0, Ne, process)?, when(1, Eq, runner)?]);
        }
    }
    rules.extend(setuid_rules(allowed)?);
    deny(rules, libc::EPERM)?;
    let mut unsupported = always(UNSUPPORTED);
    if allowed.cuda {
        // Without flags, the call is subject to the limit on the size of a file.
        unsupported.insert(libc::SYS_fallocate, vec![when(1, Ne, 0)?]);
    }
    deny(unsupported, libc::EOPNOTSUPP)?;
    let mut missing = always(MISSING);
    if allowed.cuda {
        // The driver already lets such a task hold memory that the sandbox cannot measure.
        missing.remove(&libc::SYS_memfd_create);
    }
    deny(missing, libc::ENOSYS)
}

/// Returns the seccomp rules that match the calls of `socket` which are denied. Without any rule, all are.
fn socket_rules(allowed: Allowed) -> Result<Vec<SeccompRule>, seccompiler::Error> {
    use SeccompCmpOp::{Eq, MaskedEq, Ne};
    /// The bits of a socket's type that are not flags.
    const TYPE_MASK: u64 = 0xf;
    let condition = |argument, operator, value: i32| {
        SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value as u64)
    };

    let mut families = Vec::new();
    if allowed.internet_sockets {
        families.extend([libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK]);
    }
    if allowed.unix_sockets || allowed.cuda {
        families.push(libc::AF_UNIX);
    }
    if families.is_empty() {
        return Ok(Vec::new());
    }
    let other_family = families.into_iter().map(|family| condition(0, Ne, family)).collect::<Result<_, _>>()?;
    // Deny all netlink protocols except `NETLINK_ROUTE`, which the C library needs to list the network interfaces.
    let other_netlink = vec![condition(0, Eq, libc::AF_NETLINK)?, condition(2, Ne, libc::NETLINK_ROUTE)?];
    let mut rules = vec![SeccompRule::new(other_family)?, SeccompRule::new(other_netlink)?];
    if !allowed.unix_sockets {
        // CUDA needs none of the types with which services such as Docker, D-Bus and systemd listen.
        for kind in [libc::SOCK_STREAM, libc::SOCK_DGRAM, libc::SOCK_RAW] {
            rules.push(SeccompRule::new(vec![
                condition(0, Eq, libc::AF_UNIX)?,
                condition(1, MaskedEq(TYPE_MASK), kind)?,
            ])?);
        }
    }
    Ok(rules)
}

/// Returns the seccomp rules that match system calls which would create a setuid or setgid file. Such a file would let
/// anyone act as the task's user or group.
fn setuid_rules(allowed: Allowed) -> Result<BTreeMap<i64, Vec<SeccompRule>>, seccompiler::Error> {
    let has_bits = |argument: u8, bits: u32| {
        SeccompCondition::new(argument, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(bits.into()), bits.into())
    };
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = BTreeMap::new();
    for bits in [SETUID, SETGID] {
        let chmod_has_effect = allowed.permissions == Permissions::Allowed;
        let may_set_bits = bits == SETGID && allowed.setgid;
        let checks_chmod = chmod_has_effect && !may_set_bits;
        let chmod_calls = if checks_chmod { PERMISSIONS } else { &[] };
        for &(call, mode_argument) in CREATING.iter().chain(chmod_calls) {
            rules.entry(call).or_default().push(SeccompRule::new(vec![has_bits(mode_argument, bits)?])?);
        }
        for &(call, mode_argument) in OPENING {
            for flags in [libc::O_CREAT, libc::O_TMPFILE] {
                // These calls take their flags just before the mode, which matters only if they create a file.
                let conditions = vec![has_bits(mode_argument - 1, flags as u32)?, has_bits(mode_argument, bits)?];
                rules.entry(call).or_default().push(SeccompRule::new(conditions)?);
            }
        }
    }
    Ok(rules)
}

/// Installs a filter under which the matching calls do nothing, and return `errno`. With 0, they appear to succeed.
fn deny(mut rules: BTreeMap<i64, Vec<SeccompRule>>, errno: i32) -> Result<(), seccompiler::Error> {
    if cfg!(target_arch = "x86_64") {
        // The x32 ABI offers the same calls with this bit set, some of them under the numbers 512 to 547. Deny those
        // too, or they would bypass the filter.
        const X32: i64 = 1 << 30;
        let aliases: Vec<i64> = rules.keys().copied().chain(512..=547).collect();
        rules.extend(aliases.into_iter().map(|call| (call | X32, Vec::new())));
    }
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Errno(errno as u32), architecture)?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)
}
