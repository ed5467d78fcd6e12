//! Confinement on systems other than Linux, where the only level is [`Isolation::Process`].

use super::request::Isolation;
use super::scratch::WORK;
use std::io;
use std::path::{Path, PathBuf};

pub fn own_executable() -> io::Result<PathBuf> {
    std::env::current_exe()
}

pub fn prepare_supervisor(isolation: Isolation) -> io::Result<()> {
    if isolation == Isolation::Process { Ok(()) } else { Err(io::Error::other("confinement requires Linux")) }
}

pub fn confine(_: Isolation, _readable: &[&Path]) -> io::Result<()> {
    std::env::set_current_dir(WORK)
}
