//! Denies the system calls with which a task could reach past its file restrictions or its limits.

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};
use std::collections::BTreeMap;

/// Calls that the `libc` crate does not name on every architecture. They have the same numbers on all.
const FCHMODAT2: i64 = 452;
const SETXATTRAT: i64 = 463;

const DENIED: &[i64] = &[
    // The network, and services that listen on Unix sockets.
    libc::SYS_socket,
    libc::SYS_bind,
    libc::SYS_connect,
    // Its operations bypass seccomp.
    libc::SYS_io_uring_setup,
    // Other processes.
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_pidfd_getfd,
    // Permissions, which Landlock does not control, and which protect the blobs in the scratch directory.
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chmod,
    libc::SYS_fchmod,
    libc::SYS_fchmodat,
    FCHMODAT2,
    libc::SYS_setxattr,
    libc::SYS_lsetxattr,
    libc::SYS_fsetxattr,
    SETXATTRAT,
    // Older versions of Landlock do not control this either.
    libc::SYS_truncate,
    // Memory and disk space that the supervisor would miss.
    libc::SYS_memfd_create,
    libc::SYS_shmget,
    libc::SYS_msgget,
    libc::SYS_semget,
    libc::SYS_mq_open,
    libc::SYS_fallocate,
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

/// Installs the filter for this thread and its future children.
pub fn apply() -> Result<(), seccompiler::Error> {
    let when = |argument, operator, value| {
        SeccompRule::new(vec![SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value)?])
    };
    let new_user = libc::CLONE_NEWUSER as u64;
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = DENIED.iter().map(|call| (*call, Vec::new())).collect();
    rules.extend([
        (libc::SYS_clone, vec![when(0, SeccompCmpOp::MaskedEq(new_user), new_user)?]),
        // A datagram socket can send to any path. The mask matches `SOCK_DGRAM` and `SOCK_RAW`.
        (libc::SYS_socketpair, vec![when(1, SeccompCmpOp::MaskedEq(0b110), 0b010)?]),
        // The limits of other processes.
        (libc::SYS_prlimit64, vec![when(0, SeccompCmpOp::Ne, 0)?]),
    ]);
    deny(rules, libc::EPERM)?;
    // The flags of `clone3` are out of a filter's reach. On `ENOSYS`, the C library falls back to `clone`.
    deny(BTreeMap::from([(libc::SYS_clone3, Vec::new())]), libc::ENOSYS)
}

fn deny(mut rules: BTreeMap<i64, Vec<SeccompRule>>, errno: i32) -> Result<(), seccompiler::Error> {
    if cfg!(target_arch = "x86_64") {
        // The x32 ABI offers the same calls with this bit set, some of them under numbers of their own.
        const X32: i64 = 1 << 30;
        let aliases: Vec<i64> = rules.keys().copied().chain(512..=547).collect();
        rules.extend(aliases.into_iter().map(|call| (call | X32, Vec::new())));
    }
    let architecture = std::env::consts::ARCH.try_into()?;
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Errno(errno as u32), architecture)?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)
}
