//! A separate executable for the runner, the helper process that starts each task in its sandbox. An agent normally
//! starts its own executable in that role. Programs that embed an agent but do not control their `main`, such as tests,
//! use this one instead.

use std::process::ExitCode;

fn main() -> ExitCode {
    forge_agent::runner::init();
    eprintln!(
        "forge-runner is a helper that is started by an agent, and is not meant to be run by hand; see \
         `forge_agent::runner::use_program`"
    );
    ExitCode::FAILURE
}
