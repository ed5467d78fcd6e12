//! The `forge` binary. Results go to stdout; everything else goes to stderr.

#![warn(clippy::print_stdout, clippy::print_stderr, reason = "use `output`, which escapes control characters")]

mod arguments;
mod commands;
mod jobs;
mod local;
mod remote;
mod session;
mod software;
mod submission;
mod terminal;
#[cfg(test)]
mod tests;

use arguments::{kind_help, spec_arguments};
use clap::{FromArgMatches, Parser};
use commands::agent::Verb as AgentVerb;
use commands::args::{Cli, TopLevel};
use commands::help;
use commands::local::HubVerb;
use std::ffi::OsString;
use std::process::ExitCode;
use terminal::{diagnostics, fail, output, stdio};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns the help for a job kind if the command line, without its help flag, submits a job of that kind.
fn help_of_kind() -> Option<String> {
    let cli = Cli::try_parse_from(std::env::args_os().filter(|word| word != "--help" && word != "-h")).ok()?;
    let TopLevel::Submit(request) = cli.command else {
        return None;
    };
    Some(kind_help::text(&spec_arguments::describe(&request.kind?)?, &request.pairs))
}

/// Returns the command line, with `--` inserted after the `sbatch` subcommand. All later options are then read as
/// Slurm's, so that its `-o`, for example, is not taken for the global option of `forge`.
fn arguments() -> Vec<OsString> {
    let mut words = Vec::from_iter(std::env::args_os());
    if let Some(position) = words.iter().position(|word| word == "sbatch")
        && words.get(position + 1).is_some_and(|next| next != "-h" && next != "--help")
        && Cli::try_parse_from(&words[..=position]).is_ok_and(|cli| matches!(cli.command, TopLevel::Sbatch(_)))
    {
        words.insert(position + 1, "--".into());
    }
    words
}

fn main() -> ExitCode {
    forge_agent::runner::init();
    if let Some(code) = local::installed::answer_node() {
        return code;
    }
    forge_network::install_crypto_provider();
    let cli =
        match help::command().try_get_matches_from(arguments()).and_then(|matches| Cli::from_arg_matches(&matches)) {
            Ok(cli) => cli,
            Err(error) => {
                if error.kind() == clap::error::ErrorKind::DisplayHelp
                    && let Some(help) = help_of_kind()
                {
                    output::out(&help);
                    return ExitCode::SUCCESS;
                }
                let code = if error.use_stderr() { fail::USAGE } else { 0 };
                // A closed stdout is not an error.
                let _ = error.print();
                return ExitCode::from(code);
            }
        };
    output::set_color(cli.global.color);
    let is_daemon = matches!(
        cli.command,
        TopLevel::Hub(HubVerb::Start { .. })
            | TopLevel::Agent(AgentVerb::Run { .. })
            | TopLevel::Pool(commands::pool::Verb::Run(_))
            | TopLevel::Dev(_)
    );
    let _output = is_daemon.then(stdio::detach);
    let format = cli.global.format;
    // With JSON output, warnings on stderr become JSON too. Daemons are exempt, because their stderr is a text log.
    if format.is_json() && !is_daemon {
        diagnostics::use_json();
    }
    let is_single_run = matches!(&cli.command, TopLevel::Run(options) if options.is_single());
    match commands::run(cli) {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            failure.print(format);
            ExitCode::from(if is_single_run { failure.exit_of_run() } else { failure.exit })
        }
    }
}
