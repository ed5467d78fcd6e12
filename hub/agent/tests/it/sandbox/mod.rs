//! Tests the sandbox with shell scripts, and the commands, Python calls and NetCDF reader that run in it.

#[cfg(target_os = "linux")]
mod commands;
#[cfg(target_os = "linux")]
mod escapes;
#[cfg(target_os = "linux")]
mod gpus;
#[cfg(target_os = "linux")]
mod job;
mod netcdf;
#[cfg(target_os = "linux")]
mod python;
#[cfg(target_os = "linux")]
mod runner;
#[cfg(target_os = "linux")]
mod shares;
#[cfg(target_os = "linux")]
mod workdir;

const RUNNER: &str = env!("CARGO_BIN_EXE_forge-runner");
