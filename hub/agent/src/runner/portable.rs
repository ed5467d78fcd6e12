//! Confinement on systems other than Linux, where the only level is [`Isolation::Process`].

use super::message::{Profile, WORK};
use super::request::Isolation;
use std::io;
use std::path::PathBuf;

/// Returns the path of the running executable.
pub fn own_executable() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// Checks that the isolation level does not need Linux.
pub fn prepare_supervisor(isolation: Isolation) -> io::Result<()> {
    if !isolation.has_seccomp() { Ok(()) } else { Err(io::Error::other("confinement requires Linux")) }
}

/// Enters the task's working directory. No further confinement is available on this platform.
pub fn confine(_: &Profile) -> io::Result<()> {
    std::env::set_current_dir(WORK)
}

/// Always fails, because a single thread cannot change its user on this platform.
pub fn become_nobody() -> rustix::io::Result<()> {
    Err(rustix::io::Errno::PERM)
}

/// Always returns `false`. A task's orphaned processes cannot be found on this platform, so a runner is never reused.
pub fn is_clean(_: &Profile) -> bool {
    false
}
