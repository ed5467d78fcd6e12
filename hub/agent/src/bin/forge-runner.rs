//! A stand-alone runner, for programs that embed an agent but do not control their `main`, such as tests.

use std::process::ExitCode;

fn main() -> ExitCode {
    forge_agent::runner::init();
    eprintln!("forge-runner is started by an agent; see `forge_agent::runner::use_program`");
    ExitCode::FAILURE
}
