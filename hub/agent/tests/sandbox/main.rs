//! Tests the sandbox with shell scripts, and the NetCDF-4 reader that runs in it.

mod netcdf4;
#[cfg(target_os = "linux")]
mod runner;

const RUNNER: &str = env!("CARGO_BIN_EXE_forge-runner");
